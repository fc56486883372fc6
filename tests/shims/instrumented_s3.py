"""What the instrumentation of S3 in boto3 must do."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from io import BytesIO
from pathlib import Path
from threading import Lock
from typing import Any

import pytest
import pytest_asyncio
from boto3.exceptions import S3UploadFailedError
from boto3.s3.transfer import TransferConfig
from botocore.exceptions import ClientError
from contract import find, in_thread, probe_in

from rendezvous_raft import DeadlineExceeded
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.instrument import NotSupported, Rule, suppress
from rendezvous_raft.instrument.propagate import ContextInstrumentor, Propagation
from rendezvous_raft.instrument.s3 import S3Instrumentor
from rendezvous_raft.lab.stores.s3 import S3Store
from rendezvous_raft.protocol.markers import S3_BRANCHES, s3_marker_key
from rendezvous_raft.shims.s3 import S3Shim
from rendezvous_raft.testing import TestServer

PART_BYTES = 5 * 1024 * 1024
"""The smallest part of a multipart upload."""
LARGE = b"x" * (PART_BYTES + 1)
IN_PARTS = TransferConfig(multipart_threshold=PART_BYTES, multipart_chunksize=PART_BYTES)


class InstrumentationContract:
    """The tests. A subclass is in the module that starts the servers."""

    @pytest_asyncio.fixture(loop_scope="module")
    async def cat(self, servers: S3Store, rendezvous_server: TestServer) -> AsyncIterator[Any]:
        """The name of an object that the instrumentation tracks."""
        await servers.clear()
        patterns = [f"{servers.space}/*.png"]
        images = Rule(service="images", patterns=patterns, regions=["eu", "us"], timeout=30)
        patterns = [f"{servers.space}/*.gif"]
        lenient = Rule(service="gifs", patterns=patterns, regions=["eu"], on_timeout="proceed")
        instrumentor = S3Instrumentor(
            [images, lenient],
            client=rendezvous_server.client("eu"),
            async_client=rendezvous_server.async_client("eu"),
        ).instrument()
        yield {"Bucket": servers.space, "Key": "cat.png"}
        instrumentor.uninstrument()

    @pytest.fixture
    def store(self, servers: S3Store) -> Any:
        return servers.client("eu")

    @in_thread
    def test_a_write_becomes_a_branch_with_a_marker(
        self, cat: Any, store: Any, rendezvous_server: TestServer
    ) -> None:
        with rendezvous_server.client().request():
            for body in (b"cat", "cat", bytearray(b"cat"), BytesIO(b"cat")):
                answer = store.put_object(**cat, Body=body, Metadata={"color": "red"})
                store.put_object(Bucket=cat["Bucket"], Key="cat.txt", Body=body)
                branch_id = rendezvous_server.open_branches()[-1]
                with suppress():
                    found = store.get_object(**cat)
                assert found["ETag"] == answer["ETag"]
                assert found["Body"].read() == b"cat"
                assert found["Metadata"]["color"] == "red"
                assert branch_id in found["Metadata"][S3_BRANCHES]
                assert store.head_object(Bucket=cat["Bucket"], Key=s3_marker_key(branch_id))
        assert len(rendezvous_server.open_branches("images", "us")) == 4

    @in_thread
    def test_all_reads_wait(
        self, cat: Any, store: Any, tmp_path: Path, rendezvous_server: TestServer
    ) -> None:
        def arrive() -> None:
            rendezvous_server.become_visible("images", "eu")

        copy = tmp_path / "cat.png"
        with rendezvous_server.client("eu").request():
            for read in (
                lambda: store.get_object(**cat),
                lambda: store.head_object(**cat),
                lambda: store.download_file(**cat, Filename=str(copy)),
                lambda: store.download_fileobj(**cat, Fileobj=BytesIO()),
            ):
                store.put_object(**cat, Body=b"cat")
                rendezvous_server.when_blocked(arrive)
                read()
            assert copy.read_bytes() == b"cat"
            store.put_object(**cat, Body=b"cat")
            rendezvous_server.when_blocked(lambda: rendezvous_server.clock.advance(30))
            with pytest.raises(DeadlineExceeded):
                store.head_object(**cat)

    @in_thread
    def test_an_upload_is_one_write_whatever_its_size(
        self, cat: Any, store: Any, tmp_path: Path, rendezvous_server: TestServer
    ) -> None:
        file = tmp_path / "cat.png"
        file.write_bytes(b"small")
        sent: list[int] = []
        with rendezvous_server.client().request():
            store.upload_file(str(file), *cat.values(), ExtraArgs={"Metadata": {"color": "red"}})
            store.upload_fileobj(
                BytesIO(LARGE), *cat.values(), Config=IN_PARTS, Callback=sent.append
            )
            branches = rendezvous_server.open_branches("images", "us")
            assert len(branches) == 2
            with suppress():
                found = store.get_object(**cat)
            assert found["Body"].read() == LARGE
            assert all(branch_id in found["Metadata"][S3_BRANCHES] for branch_id in branches)
            assert sum(sent) == len(LARGE)
            alone = TransferConfig(use_threads=False)
            store.upload_file(str(file), cat["Bucket"], "cat.txt", Config=alone)
            assert rendezvous_server.open_branches() == branches

    @in_thread
    def test_an_upload_hides_no_write_that_comes_in_between(
        self, cat: Any, store: Any, rendezvous_server: TestServer
    ) -> None:
        client = rendezvous_server.client()
        images = S3Shim(client, store, cat["Bucket"], "images", regions=["us"])
        others: list[str] = []
        alone = Lock()

        def overwrite(_: int) -> None:
            with alone:  # each part has a thread
                if not others:
                    with client.request():
                        others.append(images.write("cat.png", b"other"))

        with client.request():
            store.upload_fileobj(BytesIO(LARGE), *cat.values(), Config=IN_PARTS, Callback=overwrite)
        found = store.get_object(**cat)
        assert found["Body"].read() == LARGE
        branches = rendezvous_server.open_branches("images", "us")
        assert len(branches) == 2
        assert all(branch_id in found["Metadata"][S3_BRANCHES] for branch_id in branches)

    @in_thread
    def test_an_upload_that_fails_leaves_no_open_branch(
        self, cat: Any, store: Any, forbidden: Any, rendezvous_server: TestServer
    ) -> None:
        with rendezvous_server.client().request():
            with pytest.raises(FileNotFoundError):
                store.upload_file("no such file", *cat.values())
            with pytest.raises(S3UploadFailedError, match="calling the PutObject"):
                forbidden.upload_file(__file__, *cat.values())
        assert not rendezvous_server.open_branches()

    @in_thread
    def test_what_would_remove_the_marker_is_refused(
        self, cat: Any, store: Any, rendezvous_server: TestServer
    ) -> None:
        bucket = cat["Bucket"]
        source = {"Bucket": bucket, "Key": "other"}
        store.put_object(**source, Body=b"other")
        client = rendezvous_server.client()
        with client.request():
            store.put_object(**cat, Body=b"cat")
            for call, instead in (
                (lambda: store.delete_object(**cat), "Write an empty object"),
                (
                    lambda: store.delete_objects(
                        Bucket=bucket, Delete={"Objects": [{"Key": "other"}, {"Key": "cat.png"}]}
                    ),
                    "Write an empty object",
                ),
                (lambda: store.copy_object(**cat, CopySource=source), "put_object"),
                (lambda: store.copy(source, *cat.values()), "put_object"),
                (lambda: store.create_multipart_upload(**cat), "upload_fileobj"),
            ):
                with pytest.raises(NotSupported, match=instead) as caught:
                    call()
                assert "nothing was written" in str(caught.value)
                assert "suppress()" in str(caught.value)
            with suppress():
                assert store.get_object(**cat)["Body"].read() == b"cat"
                store.delete_object(**cat)
            store.copy_object(Bucket=bucket, Key="cat.txt", CopySource=source)
            store.delete_object(Bucket=bucket, Key="cat.txt")
        assert len(rendezvous_server.open_branches()) == 1

    @pytest.fixture
    def threads(self) -> Iterator[None]:
        """Takes the request into boto3's threads, as the generated rules do."""
        sender = ContextInstrumentor([Propagation(clients=["threads"])]).instrument()
        yield
        sender.uninstrument()

    @pytest.mark.usefixtures("threads")
    @in_thread
    def test_an_upload_is_one_write_although_its_threads_have_the_request(
        self, cat: Any, store: Any, rendezvous_server: TestServer
    ) -> None:
        with rendezvous_server.client().request():
            for count, body in enumerate((b"cat", LARGE), 1):
                store.upload_fileobj(BytesIO(body), *cat.values(), Config=IN_PARTS)
                assert len(rendezvous_server.open_branches()) == count
            with suppress():  # It neither waits for the open branches, nor is it refused.
                store.download_fileobj(*cat.values(), found := BytesIO())
                store.copy(cat, cat["Bucket"], "copy.png")
        assert found.getvalue() == LARGE

    @pytest.mark.usefixtures("threads")
    @in_thread
    def test_a_rule_that_fails_open_counts_what_it_cannot_track(
        self, cat: Any, store: Any, rendezvous_server: TestServer
    ) -> None:
        gif, source = cat | {"Key": "cat.gif"}, cat | {"Key": "other"}
        store.put_object(**source, Body=b"cat")
        own_key = {"SSECustomerKey": "k" * 32, "SSECustomerAlgorithm": "AES256"}
        both = {"Objects": [{"Key": "cat.gif"}, {"Key": "cat.png"}]}
        only_gif = {"Objects": both["Objects"][:1]}
        before = reads_without_evidence().get("cannot_know", 0)
        calls = [
            (lambda: store.copy_object(**gif, CopySource=source), True),
            (lambda: store.delete_object(**gif), False),
            (lambda: store.copy(source, *gif.values()), True),
            (lambda: store.delete_objects(Bucket=gif["Bucket"], Delete=only_gif), False),
            (lambda: store.create_multipart_upload(**gif), False),
            (lambda: store.put_object(**gif, Body=b"cat", **own_key), True),
            (lambda: store.upload_fileobj(BytesIO(b"cat"), *gif.values(), own_key), True),
        ]
        with rendezvous_server.client().request():
            for count, (call, exists) in enumerate(calls, before + 1):
                call()
                assert reads_without_evidence()["cannot_know"] == count
                with suppress():
                    listed = store.list_objects_v2(Bucket=gif["Bucket"], Prefix="cat.gif")
                assert ("Contents" in listed) == exists
            with pytest.raises(NotSupported, match=r"cat\.png"):
                store.delete_objects(Bucket=gif["Bucket"], Delete=both)
        assert reads_without_evidence()["cannot_know"] == before + len(calls)
        assert not rendezvous_server.open_branches()

    @in_thread
    def test_the_native_transfer_client_is_refused(
        self, cat: Any, store: Any, rendezvous_server: TestServer
    ) -> None:
        native = TransferConfig(preferred_transfer_client="crt")
        with rendezvous_server.client().request():
            with pytest.raises(NotSupported, match="classic"):
                store.upload_fileobj(BytesIO(b"cat"), *cat.values(), Config=native)
            store.upload_fileobj(BytesIO(b"cat"), *cat.values())
        assert len(rendezvous_server.open_branches()) == 1

    @in_thread
    def test_other_writes_are_left_alone(
        self, cat: Any, store: Any, rendezvous_server: TestServer
    ) -> None:
        store.put_object(**cat, Body=b"cat", IfNoneMatch="*")
        assert store.get_object(**cat)["Metadata"] == {}
        store.delete_object(**cat)
        assert not rendezvous_server.calls
        client = rendezvous_server.client("us")
        with client.request():
            images = S3Shim(client, store, cat["Bucket"], "images", regions=["us"])
            branches = [images.write("cat.png", b"cat") for _ in range(2)]
            assert rendezvous_server.open_branches() == branches

    @in_thread
    def test_a_write_keeps_the_condition_of_the_application(
        self, cat: Any, store: Any, rendezvous_server: TestServer
    ) -> None:
        with rendezvous_server.client().request():
            first = store.put_object(**cat, Body=b"1", IfNoneMatch="*")
            for condition in ({"IfNoneMatch": "*"}, {"IfMatch": '"another"'}):
                with pytest.raises(ClientError, match="PreconditionFailed"):
                    store.put_object(**cat, Body=b"2", **condition)
            assert len(rendezvous_server.open_branches()) == 1
            store.put_object(**cat, Body=b"3", IfMatch=first["ETag"])
            branches = rendezvous_server.open_branches()
        found = store.get_object(**cat)
        assert found["Body"].read() == b"3"
        assert len(branches) == 2
        assert all(branch in found["Metadata"][S3_BRANCHES] for branch in branches)

    async def test_a_monitor_finds_the_writes(
        self, cat: Any, store: Any, servers: S3Store, rendezvous_server: TestServer
    ) -> None:
        @in_thread
        def write() -> None:
            with rendezvous_server.client().request():
                store.put_object(**cat, Body=b"cat")
                store.upload_fileobj(BytesIO(LARGE), *cat.values(), Config=IN_PARTS)

        await write()
        branches = rendezvous_server.open_branches("images", "eu")
        async with probe_in(servers, "eu") as probe:
            assert await find(probe, branches) == set(branches)
        assert len(branches) == 2
