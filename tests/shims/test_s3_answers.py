"""S3: writes whose answer is lost, and the limit of the metadata. moto simulates S3."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from io import BytesIO
from typing import Any

import boto3
import pytest
from botocore.exceptions import ClientError
from moto import mock_aws

from rendezvous_raft.protocol.markers import S3_BRANCHES
from rendezvous_raft.shims.branch_list import ATTEMPTS_MAX, UNKNOWN, MarkerOverflow, WriteConflict
from rendezvous_raft.shims.s3 import METADATA_BYTES_MAX, S3Shim
from rendezvous_raft.testing import TestServer

pytestmark = pytest.mark.slow


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A client of S3 with the bucket `images`."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "test")
    with mock_aws():
        store = boto3.client("s3", region_name="us-east-1")
        store.create_bucket(Bucket="images")
        yield store


def refusal(code: str, status: int, *, retries: int = 0) -> ClientError:
    """Returns an error of S3. With `retries`, boto3 has sent the request several times."""
    facts: Any = {"HTTPStatusCode": status, "RetryAttempts": retries}
    return ClientError({"Error": {"Code": code}, "ResponseMetadata": facts}, "")


def let_puts_conflict(store: Any, *, executed: int, retries: int = 1) -> None:
    """Lets each write of an object fail with a conflict.

    Args:
        store: The client of S3.
        executed: The number of the attempt that is executed in spite of its error, from 1.
        retries: See `refusal`.
    """
    put: Callable[..., Any] = store.put_object
    attempts = 0

    def put_object(**options: Any) -> Any:
        nonlocal attempts
        if options["Key"] != "cat.png":
            return put(**options)
        attempts += 1
        if attempts == executed:
            put(**options)
        raise refusal("PreconditionFailed", 412, retries=retries)

    store.put_object = put_object


@pytest.mark.parametrize("executed", [1, ATTEMPTS_MAX])
def test_a_write_is_found_although_its_answer_was_lost(
    executed: int, store: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.client()
    let_puts_conflict(store, executed=executed)
    with client.request():
        branch_id = S3Shim(client, store, "images", "images", regions=["eu"]).write("cat.png", b"")
    assert rendezvous_server.open_branches() == [branch_id]


def test_a_file_can_be_written_again_after_an_error(
    store: Any, rendezvous_server: TestServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    put = store.put_object

    def put_object(**options: Any) -> Any:
        if options["Key"] == "cat.png":
            options["Body"].read()
            raise refusal("InternalError", 500)
        return put(**options)

    client = rendezvous_server.client()
    images = S3Shim(client, store, "images", "images", regions=["eu"])
    body = BytesIO(b"header, cat")
    body.seek(8)
    with client.request():
        with monkeypatch.context() as patch:
            patch.setattr(store, "put_object", put_object)
            with pytest.raises(ClientError):
                images.write("cat.png", body)
        images.write("cat.png", body, branch_id=rendezvous_server.open_branches()[0])
    assert store.get_object(Bucket="images", Key="cat.png")["Body"].read() == b"cat"


def test_nothing_is_written_if_all_attempts_conflict(
    store: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.client()
    let_puts_conflict(store, executed=0)
    with client.request(), pytest.raises(WriteConflict):
        S3Shim(client, store, "images", "images", regions=["eu"]).write("cat.png", b"")
    assert not rendezvous_server.open_branches()


@pytest.mark.parametrize("retries", [0, 1])
def test_a_write_may_be_executed_although_the_next_request_is_refused(
    retries: int, store: Any, rendezvous_server: TestServer
) -> None:
    def head_object(**_: object) -> None:
        raise refusal("403", 403)

    client = rendezvous_server.client()
    let_puts_conflict(store, executed=retries, retries=retries)
    store.head_object = head_object
    with client.request(), pytest.raises(ClientError, match="403") as caught:
        S3Shim(client, store, "images", "images", regions=["eu"]).write("cat.png", b"", new=True)
    branches = rendezvous_server.open_branches()
    assert len(branches) == retries
    assert getattr(caught.value, "__notes__", []) == [UNKNOWN.format(one) for one in branches]


def test_closed_branches_leave_room_for_the_metadata_of_the_application(
    store: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.client()
    images = S3Shim(client, store, "images", "images-" + "x" * 60, regions=["eu"])
    own = {"description": "y" * 1_000}

    def write(_: int) -> str:
        return images.write("cat.png", b"", Metadata=own)

    with client.request("r" * 100):
        for number in range(6):
            branch_id = write(number)
            assert rendezvous_server.open_branches() == [branch_id]  # waits for its registration
            client.close_branch(branch_id, all_regions=True)
            metadata = store.head_object(Bucket="images", Key="cat.png")["Metadata"]
            assert metadata["description"] == own["description"]
            assert branch_id in metadata[S3_BRANCHES]
            assert sum(map(len, [*metadata, *metadata.values()])) <= METADATA_BYTES_MAX
        with pytest.raises(MarkerOverflow):
            list(map(write, range(6)))  # no monitor closes these
