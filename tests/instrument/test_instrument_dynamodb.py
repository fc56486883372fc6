"""The instrumentation of DynamoDB in boto3. moto simulates DynamoDB."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import boto3
import pytest
from boto3.dynamodb.conditions import Attr
from botocore.client import BaseClient
from botocore.exceptions import ClientError
from moto import mock_aws

from rendezvous_raft import DeadlineExceeded, Unavailable
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.instrument import NotSupported, Rule, confirm_writes, suppress
from rendezvous_raft.instrument import dynamodb as instrumentation
from rendezvous_raft.instrument.dynamodb import DynamoDbInstrumentor
from rendezvous_raft.instrument.s3 import S3Instrumentor
from rendezvous_raft.monitor.ports import PendingBranch
from rendezvous_raft.monitor.settings import DynamoDbProbeConfig
from rendezvous_raft.shims.branch_list import WriteConflict
from rendezvous_raft.shims.dynamodb import DynamoDbShim
from rendezvous_raft.shims.tracking import WRITTEN
from rendezvous_raft.testing import TestServer
from rendezvous_raft.tracking.reads import observations
from rendezvous_raft.types import BranchId

pytestmark = pytest.mark.slow


POSTS = Rule(service="posts", patterns=["posts"], regions=["eu", "us"], timeout=30)
IMAGES = Rule(service="images", patterns=["images/*"], regions=["eu"])
NOTES = Rule(service="notes", patterns=["notes"], regions=["eu"], on_timeout="proceed")
REGION = "us-east-1"


@pytest.fixture
def table(rendezvous_server: TestServer, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """The table `posts`. S3 is instrumented as well."""
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, "test")
    clients = {
        "client": rendezvous_server.client("us"),
        "async_client": rendezvous_server.async_client("us"),
    }
    original = BaseClient._make_api_call
    instrumentors = [
        DynamoDbInstrumentor([POSTS, NOTES], **clients),
        S3Instrumentor([IMAGES], **clients),
    ]
    with mock_aws():
        tables = boto3.resource("dynamodb", region_name=REGION)
        for name in ("posts", "notes", "others"):
            tables.create_table(
                TableName=name,
                KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
                AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
                BillingMode="PAY_PER_REQUEST",
            )
        for instrumentor in instrumentors:
            instrumentor.instrument()
        yield tables.Table("posts")
        for instrumentor in instrumentors:
            instrumentor.uninstrument()
    assert BaseClient._make_api_call is original


def test_an_observer_reports_what_would_wait_or_be_refused(
    request: pytest.FixtureRequest, rendezvous_server: TestServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    found: list[tuple[str, str]] = []
    monkeypatch.setenv("RENDEZVOUS_OBSERVE", "1")
    monkeypatch.setattr(observations, "note", lambda *all_of: found.append(all_of[:3:2]))
    table = request.getfixturevalue("table")
    with rendezvous_server.client().request():
        table.put_item(Item={"id": "1"})
        assert table.get_item(Key={"id": "1"})["Item"]["id"] == "1"
        rendezvous_server.open_branches()  # waits for the background
        table.delete_item(Key={"id": "1"})
    assert table.scan()["Items"] == []
    assert [finding for finding, _ in found] == ["stale", "refused"]
    assert all("test_instrument_dynamodb.py" in place for _, place in found)


def content(table: Any) -> Any:
    """Returns the item as it is stored."""
    with suppress():
        return table.get_item(Key={"id": "1"})["Item"]


async def test_writes_become_branches_that_a_monitor_finds(
    table: Any, rendezvous_server: TestServer
) -> None:
    store = boto3.client("dynamodb", region_name=REGION)
    raw = {"id": {"S": "1"}}
    with rendezvous_server.client().request() as request:
        table.put_item(Item={"id": "1", "likes": 1})
        store.put_item(TableName="posts", Item={**raw, "likes": {"N": "2"}, "tags": {"L": []}})
        answer = table.update_item(
            Key={"id": "1"},
            UpdateExpression="ADD likes :one",
            ConditionExpression=Attr("likes").eq(2),
            ExpressionAttributeValues={":one": 1},
            ReturnValues="UPDATED_NEW",
        )
        assert answer["Attributes"]["likes"] == 3
        store.update_item(
            TableName="posts",
            Key=raw,
            UpdateExpression="SET likes = likes + :one REMOVE tags",
            ExpressionAttributeValues={":one": {"N": "1"}},
        )
        table.meta.client.put_item(TableName="others", Item={"id": "1"})
        branches = rendezvous_server.open_branches("posts", "eu")
        assert len(branches) == len(rendezvous_server.open_branches()) == 4
        assert content(table)["likes"] == 4
        assert "tags" not in content(table)
        found = rendezvous_server.client().describe_request(request.request_id)
    pending = [PendingBranch(BranchId(one.branch_id), one.locator) for one in found.branches]
    probe = DynamoDbProbeConfig(endpoints=(f"dynamodb://posts?region={REGION}",)).build()
    assert (await probe.find_many(pending)).visible == set(branches)
    await probe.close()


def test_all_reads_wait_and_are_consistent(table: Any, rendezvous_server: TestServer) -> None:
    store = boto3.client("dynamodb", region_name=REGION)
    raw = {"id": {"S": "1"}}
    sent: list[dict[str, Any]] = []
    store.meta.events.register(
        "provide-client-params.dynamodb", lambda params, **_: sent.append(params)
    )
    with rendezvous_server.client().request():
        for read in (
            lambda: store.get_item(TableName="posts", Key=raw),
            lambda: store.scan(TableName="arn:aws:dynamodb:us-east-1:123456789012:table/posts"),
            lambda: store.batch_get_item(RequestItems={"posts": {"Keys": [raw]}}),
            lambda: store.transact_get_items(
                TransactItems=[{"Get": {"TableName": "posts", "Key": raw}}]
            ),
        ):
            table.put_item(Item={"id": "1"})
            rendezvous_server.when_blocked(lambda: rendezvous_server.become_visible("posts", "us"))
            assert "rv_bid" in str(read())
        table.put_item(Item={"id": "1"})
        rendezvous_server.when_blocked(lambda: rendezvous_server.clock.advance(30))
        with pytest.raises(DeadlineExceeded):
            store.get_item(TableName="posts", Key=raw)
        store.get_item(TableName="others", Key=raw)
    consistent = [params.get("ConsistentRead") for params in sent]
    assert consistent == [True, True, None, None, None]
    assert sent[2]["RequestItems"]["posts"]["ConsistentRead"]


def test_failed_writes(table: Any, rendezvous_server: TestServer) -> None:
    with rendezvous_server.client().request():
        with pytest.raises(ClientError, match="ConditionalCheckFailed"):
            table.put_item(Item={"id": "1"}, ConditionExpression="attribute_exists(id)")
        with pytest.raises(TypeError, match="Float"):
            table.put_item(Item={"id": "1", "price": 1.5})
        with pytest.raises(ClientError, match="ValidationException"):
            table.put_item(Item={"text": "no key"})
        assert not rendezvous_server.open_branches()
        rendezvous_server.fail_next(Unavailable("no node answers"), "register_branch")
        with confirm_writes(), pytest.raises(Unavailable) as caught:
            table.put_item(Item={"id": "1", "text": "written"})
        assert WRITTEN in caught.value.__notes__
    assert content(table)["text"] == "written"


def test_a_batch_writes_each_item_with_its_marker(
    table: Any, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client().request():
        table.put_item(Item={"id": "1", "old": True})
        with table.batch_writer() as batch:
            for number in range(3):
                batch.put_item(Item={"id": str(number), "n": number})
        requests = {name: [{"PutRequest": {"Item": {"id": "raw"}}}] for name in ("posts", "others")}
        answer = table.meta.client.batch_write_item(RequestItems=requests)
        assert answer["UnprocessedItems"] == {}
        branches = rendezvous_server.open_branches("posts", "eu")
        assert len(branches) == len(rendezvous_server.open_branches()) == 5
        found = content(table)
        assert found["n"] == 1
        assert "old" not in found
        assert [one.partition(";")[0] for one in found["rv_prev"]] == [branches[0], branches[2]]


def test_batches_get_their_markers_after_the_schema_has_changed(
    table: Any, rendezvous_server: TestServer
) -> None:
    store = table.meta.client
    with rendezvous_server.client().request():
        table.put_item(Item={"id": "1"})
        table.delete()
        store.create_table(
            TableName="posts",
            KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
            AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "N"}],
            BillingMode="PAY_PER_REQUEST",
        )
        for _ in range(2):
            store.batch_write_item(RequestItems={"posts": [{"PutRequest": {"Item": {"id": 1}}}]})
    _, first, second = rendezvous_server.open_branches()
    listed = table.get_item(Key={"id": 1})["Item"]["rv_prev"]
    assert [one.partition(";")[0] for one in listed] == [first, second]


async def test_a_transaction_marks_each_item(table: Any, rendezvous_server: TestServer) -> None:
    store = boto3.client("dynamodb", region_name=REGION)
    both = table.meta.client
    update = {"TableName": "posts", "UpdateExpression": "ADD n :one"}
    with rendezvous_server.client().request() as request:
        table.put_item(Item={"id": "1", "n": 1})
        both.transact_write_items(
            TransactItems=[
                {"Put": {"TableName": "others", "Item": {"id": "1"}}},
                {"Put": {"TableName": "posts", "Item": {"id": "2", "n": 5}}},
                {
                    "Update": {
                        **update,
                        "Key": {"id": "1"},
                        "ConditionExpression": "n = :one",
                        "ExpressionAttributeValues": {":one": 1},
                    }
                },
            ]
        )
        raw = {**update, "ExpressionAttributeValues": {":one": {"N": "1"}}}
        store.transact_write_items(
            TransactItems=[{"Update": {**raw, "Key": {"id": {"S": one}}}} for one in ("1", "2")]
        )
        assert content(table)["n"] == 3
        branches = rendezvous_server.open_branches("posts", "eu")
        assert len(branches) == len(rendezvous_server.open_branches()) == 5
        wrong = {**raw, "Key": {"id": {"S": "1"}}, "ConditionExpression": "n = :one"}
        with pytest.raises(ClientError, match="ConditionalCheckFailed"):
            store.transact_write_items(
                TransactItems=[
                    {"Put": {"TableName": "posts", "Item": {"id": {"S": "3"}}}},
                    {"Update": wrong},
                ]
            )
        assert rendezvous_server.open_branches() == branches
        found = rendezvous_server.client().describe_request(request.request_id)
    pending = [PendingBranch(BranchId(one.branch_id), one.locator) for one in found.branches]
    probe = DynamoDbProbeConfig(endpoints=(f"dynamodb://posts?region={REGION}",)).build()
    assert set(branches) <= (await probe.find_many(pending)).visible
    await probe.close()


def notes_of(store: Any) -> dict[str, bool]:
    """Returns the id of each item under the rule that fails open, and whether it has a marker."""
    with suppress():
        return {one["id"]["S"]: "rv_bid" in one for one in store.scan(TableName="notes")["Items"]}


def test_a_rule_that_fails_open_counts_what_it_cannot_track(
    table: Any, rendezvous_server: TestServer
) -> None:
    store = boto3.client("dynamodb", region_name=REGION)
    a, b, c = ({"id": {"S": name}} for name in "abc")
    note, transact = {"TableName": "notes"}, store.transact_write_items
    put_a, put_c = ({"Put": note | {"Item": item}} for item in (a, c))
    batch = {"notes": [{"DeleteRequest": {"Key": a}}, {"PutRequest": {"Item": b}}]}
    calls = [
        (lambda: transact(TransactItems=[put_a], ClientRequestToken="once"), {"a": False}),
        (lambda: store.batch_write_item(RequestItems=batch), {"b": True}),
        (lambda: transact(TransactItems=[{"Delete": note | {"Key": b}}, put_c]), {"c": True}),
        (lambda: store.delete_item(**note, Key=c), {}),
        (lambda: store.execute_statement(Statement="DELETE FROM notes WHERE id='a'"), {}),
    ]
    before = reads_without_evidence().get("cannot_know", 0)
    with rendezvous_server.client().request():
        for count, (call, expected) in enumerate(calls, before + 1):
            call()
            assert (notes_of(store), reads_without_evidence()["cannot_know"]) == (expected, count)
        with pytest.raises(NotSupported, match="of posts"):
            transact(
                TransactItems=[put_a, {"Put": {"TableName": table.name, "Item": a}}],
                ClientRequestToken="twice",
            )
    assert len(rendezvous_server.open_branches()) == 2


@pytest.mark.usefixtures("table")
@pytest.mark.parametrize("obstacle", ["size", "conflicts", "description"])
def test_a_rule_that_fails_open_fails_no_write_for_its_marker(
    rendezvous_server: TestServer, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    store, item = boto3.client("dynamodb", region_name=REGION), {"id": {"S": "a"}}
    before = reads_without_evidence().get("cannot_know", 0)

    def throttle(**_: object) -> None:
        raise ClientError({"Error": {"Code": "ThrottlingException"}}, "DescribeTable")

    if obstacle == "size":
        item["text"] = {"S": "x" * 404_950}  # moto allows 405,000 bytes
    elif obstacle == "conflicts":
        monkeypatch.setattr(instrumentation, "INSTRUMENTED_ATTEMPTS_MAX", 0)
    else:
        store.meta.events.register("before-call.dynamodb.DescribeTable", throttle)
    with rendezvous_server.client().request():
        with pytest.raises((ClientError, WriteConflict)):
            store.put_item(TableName="posts", Item=item)
        store.put_item(TableName="notes", Item=item)
        with pytest.raises(ClientError, match="ValidationException"):  # as without Rendezvous
            store.put_item(TableName="notes", Item={"name": {"S": "no key"}})
    is_tracked = obstacle == "description"
    assert notes_of(store) == {"a": is_tracked}
    assert reads_without_evidence().get("cannot_know", 0) == before + (not is_tracked)
    assert len(rendezvous_server.open_branches()) == is_tracked


def test_what_would_remove_the_marker_is_refused(table: Any, rendezvous_server: TestServer) -> None:
    store = boto3.client("dynamodb", region_name=REGION)
    raw = {"id": {"S": "1"}}
    post, other = ({"TableName": name, "Key": raw} for name in ("posts", "others"))
    put = {"PutRequest": {"Item": {"id": {"S": "2"}}}}
    deletes = [put, {"DeleteRequest": {"Key": raw}}]
    with rendezvous_server.client().request():
        table.put_item(Item={"id": "1"})
        for call, instead in (
            (lambda: table.delete_item(Key={"id": "1"}), "Mark the item as deleted"),
            (lambda: store.batch_write_item(RequestItems={"posts": deletes}), "Mark the item"),
            (
                lambda: store.transact_write_items(
                    TransactItems=[{"Delete": other}, {"Delete": post}]
                ),
                "Mark the item",
            ),
            (
                lambda: store.transact_write_items(
                    TransactItems=[{"Update": {**post, "UpdateExpression": "REMOVE n"}}],
                    ClientRequestToken="once",
                ),
                "Leave out the ClientRequestToken",
            ),
            (lambda: store.execute_statement(Statement="DELETE FROM posts WHERE id='1'"), "put_"),
            (
                lambda: store.batch_execute_statement(
                    Statements=[{"Statement": "insert into \"posts\" value {'id': '2'}"}]
                ),
                "put_item",
            ),
        ):
            with pytest.raises(NotSupported, match=instead) as caught:
                call()
            assert "nothing was written" in str(caught.value)
            assert "suppress()" in str(caught.value)
        store.transact_write_items(
            TransactItems=[
                {"ConditionCheck": {**post, "ConditionExpression": "attribute_exists(id)"}},
                {"Delete": other},
            ]
        )
        store.delete_item(**other)
        with suppress():
            assert [item["id"] for item in table.scan()["Items"]] == ["1"]
            table.delete_item(Key={"id": "1"})
    assert len(rendezvous_server.open_branches()) == 1


def test_other_writes_are_left_alone(table: Any, rendezvous_server: TestServer) -> None:
    table.put_item(Item={"id": "1"})
    client = rendezvous_server.client()
    with client.request():
        with suppress():
            table.put_item(Item={"id": "1"})
        assert content(table) == {"id": "1"}
        assert not rendezvous_server.calls
        branch_id = DynamoDbShim(client, table, "posts", regions=["eu"]).write({"id": "1"})
    assert rendezvous_server.open_branches() == [branch_id]
