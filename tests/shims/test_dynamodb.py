"""DynamoDB: the markers, the probe and the shim, against a stand-in (see `stores/dynamodb.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import replace
from decimal import Decimal
from threading import Lock
from typing import Any

import boto3
import pytest
import pytest_asyncio
from boto3.dynamodb.conditions import Attr, Key
from botocore.exceptions import ClientError
from click.testing import CliRunner, Result
from contract import MarkerContract, run_store
from guides import run_guide
from original import LAYOUTS, close_as_original

from rendezvous_raft import Client
from rendezvous_raft.lab.stores.dynamodb import KEY, DynamoDbStore
from rendezvous_raft.monitor import inspection
from rendezvous_raft.monitor.ports import (
    ListingProbe,
    MarkersNotListed,
    PendingBranch,
    Probe,
    ProbeMisconfigured,
    ProbeResult,
    Selection,
)
from rendezvous_raft.monitor.probes import dynamodb
from rendezvous_raft.monitor.probes.aws import AwsCalls
from rendezvous_raft.monitor.probes.dynamodb import create_index
from rendezvous_raft.monitor.sdk import SdkMetadataService
from rendezvous_raft.monitor.settings import DynamoDbProbeConfig
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.protocol.markers import Layout, decode_dynamodb_item, dynamodb_index
from rendezvous_raft.shims.branch_list import MarkerOverflow
from rendezvous_raft.shims.dynamodb import DynamoDbShim, locate
from rendezvous_raft.testing import TestServer
from rendezvous_raft.types import BranchId, Region, Service

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("dynamodb"),  # one start of the servers for all tests
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(180),
]


ONE: dict[str, Any] = {"ExpressionAttributeValues": {":one": 1}}


class LocatingStore(DynamoDbStore):
    """Gives its probes the locators that a shim would register."""

    async def write(self, post_id: str, body: bytes, branch_id: str | None) -> None:
        if branch_id is not None:
            self.locators[branch_id] = locate(self.space, {KEY: post_id}, [KEY])
        await super().write(post_id, body, branch_id)

    async def clear(self) -> None:
        self.locators: dict[str, bytes] = {}
        await super().clear()

    def make_probe(self, region: str) -> Probe:
        probe = super().make_probe(region)
        find_many = probe.find_many

        async def find(pending: Sequence[PendingBranch]) -> ProbeResult:
            unknown = locate(self.space, {KEY: "unknown"}, [KEY])
            locators = [self.locators.get(one.branch_id, unknown) for one in pending]
            return await find_many(
                [replace(one, locator=at) for one, at in zip(pending, locators, strict=True)]
            )

        probe.find_many = find  # type: ignore[method-assign]
        return probe


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def servers(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LocatingStore]:
    store = LocatingStore(tmp_path_factory.mktemp("dynamodb"), one_way_s=0.02)
    async for running in run_store(store):
        yield running


class TestMarkers(MarkerContract):
    writes = 40

    @pytest_asyncio.fixture(loop_scope="module")
    async def store(self, servers: LocatingStore) -> LocatingStore:
        await servers.clear()
        return servers


@pytest.fixture(autouse=True)
def _credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "nobody")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "nothing")
    monkeypatch.setattr("boto3.DEFAULT_SESSION", None)  # it keeps the keys of earlier tests


@pytest.fixture
def posts(servers: LocatingStore, rendezvous_server: TestServer) -> DynamoDbShim:
    """A shim for the table of the writer's region."""
    client = rendezvous_server.client("eu")
    return DynamoDbShim(client, servers.table("eu"), "posts", regions=["eu"])


async def find_registered(
    servers: LocatingStore, server: TestServer, request_id: str
) -> dict[str, bool]:
    """Probes for the branches of a request as a monitor would, and says which are visible."""
    server.open_branches()  # waits for the registrations in the background
    request = server.client("eu").describe_request(request_id)
    pending = [PendingBranch(BranchId(one.branch_id), one.locator) for one in request.branches]
    assert all(one.locator for one in pending)
    probe = DynamoDbStore.make_probe(servers, "eu")
    result = await probe.find_many(pending)
    await probe.close()
    return {one.branch_id: one.branch_id in result.visible for one in pending}


@pytest.mark.usefixtures("turned_off")
async def test_a_shim_that_is_turned_off_writes_only_the_item(
    servers: LocatingStore, posts: DynamoDbShim
) -> None:
    key, values = {"id": "off"}, {":one": 1}
    await asyncio.to_thread(posts.write, key, ConditionExpression=Attr("id").not_exists())
    await asyncio.to_thread(posts.update, key, "ADD likes :one", ExpressionAttributeValues=values)
    found = await asyncio.to_thread(servers.table("eu").get_item, Key=key)
    assert found["Item"] == {"id": "off", "likes": 1}


async def test_a_shim_writes_the_item_with_its_marker(
    servers: LocatingStore, posts: DynamoDbShim, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client("eu").request() as request:
        item = {"id": "shim 1", "likes": Decimal(1)}
        first = await asyncio.to_thread(posts.write, item)
        second = await asyncio.to_thread(posts.write, item, ConditionExpression=Attr("id").exists())
        third = await asyncio.to_thread(
            posts.update,
            {"id": "shim 1"},
            "REMOVE nothing SET #likes = #likes + :one",
            ConditionExpression="#likes = :one",
            ExpressionAttributeNames={"#likes": "likes"},
            ExpressionAttributeValues={":one": 1},
        )
        fourth = await asyncio.to_thread(posts.update, {"id": "shim 1"}, "REMOVE nothing")
        only_marked = await asyncio.to_thread(posts.update, {"id": "shim 1"}, "")
    found = await asyncio.to_thread(servers.table("eu").get_item, Key={"id": "shim 1"})
    assert found["Item"]["likes"] == 2
    branches = [first, second, third, fourth, only_marked]
    assert rendezvous_server.open_branches("posts", "eu") == branches
    visible = await find_registered(servers, rendezvous_server, request.request_id)
    assert visible == dict.fromkeys(branches, True)


async def test_the_index_finds_branches_without_a_locator(servers: LocatingStore) -> None:
    for branch_id in ("older", "newer"):
        await servers.write("index 1", b"data", branch_id)
    foreign = {KEY: "index 2", "rv_bid": "foreign"}
    await asyncio.to_thread(servers.table("eu").put_item, Item=foreign)
    pending = [PendingBranch(BranchId(one)) for one in ("newer", "foreign", "unknown")]
    probe = DynamoDbStore.make_probe(servers, "eu")
    result = await probe.find_many(pending)
    assert result.visible == {"older", "newer", "foreign"}
    assert result.absent == {"unknown"}
    await probe.close()


def one_at_a_time(put: Callable[..., Any]) -> Callable[..., Any]:
    """Lets threads take turns. moto does not check a condition and write the item in one step."""
    lock = Lock()

    def put_item(**options: Any) -> Any:
        with lock:
            return put(**options)

    return put_item


async def test_writers_of_one_item_do_not_hide_each_other(
    servers: LocatingStore,
    posts: DynamoDbShim,
    rendezvous_server: TestServer,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    client = posts._client
    monkeypatch.setattr(client, "put_item", one_at_a_time(client.put_item))
    with rendezvous_server.client("eu").request() as request:
        writes = (asyncio.to_thread(posts.write, {"id": "shim 2", "n": n}) for n in range(5))
        branches = await asyncio.gather(*writes)
    visible = await find_registered(servers, rendezvous_server, request.request_id)
    assert visible == dict.fromkeys(branches, True)


async def test_a_write_that_dynamodb_rejects_leaves_no_open_branch(
    posts: DynamoDbShim, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client("eu").request():
        for condition in ("attribute_exists(id)", Attr("id").exists()):
            with pytest.raises(ClientError, match="ConditionalCheckFailed"):
                await asyncio.to_thread(
                    posts.write, {"id": "shim 3"}, ConditionExpression=condition
                )
        with pytest.raises(ValueError, match="'id', a part of its key"):
            await asyncio.to_thread(posts.write, {"text": "no key"})
        with pytest.raises(ValueError, match="at most 512"):
            await asyncio.to_thread(posts.write, {"id": "x" * 600})
    assert not rendezvous_server.open_branches("posts")


async def test_a_condition_can_fail_after_a_retry(
    servers: LocatingStore,
    posts: DynamoDbShim,
    rendezvous_server: TestServer,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """boto3 repeats a write that was throttled."""
    store = servers.table("eu").meta.client
    put = store.put_item

    def put_again(**options: Any) -> None:
        try:
            put(**options)
        except ClientError as error:
            error.response["ResponseMetadata"]["RetryAttempts"] = 1
            raise

    monkeypatch.setattr(store, "put_item", put_again)
    with rendezvous_server.client("eu").request(), pytest.raises(ClientError, match="Conditional"):
        await asyncio.to_thread(
            posts.write, {"id": "shim 5"}, ConditionExpression="attribute_exists(id)"
        )
    assert not rendezvous_server.open_branches("posts")


async def test_a_repeated_write_does_not_undo_a_newer_one(
    servers: LocatingStore, posts: DynamoDbShim, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client("eu").request():
        await asyncio.to_thread(posts.write, {"id": "shim 4", "n": 1}, branch_id="b1")
        await asyncio.to_thread(posts.write, {"id": "shim 4", "n": 2})
        await asyncio.to_thread(posts.write, {"id": "shim 4", "n": 1}, branch_id="b1")
    found = await asyncio.to_thread(servers.table("eu").get_item, Key={"id": "shim 4"})
    assert found["Item"]["n"] == 2


async def test_the_program_of_the_guide_runs(
    servers: LocatingStore, rendezvous_server: TestServer
) -> None:
    client = servers.table("eu").meta.client
    await asyncio.to_thread(create_table, client, "posts")
    printed = await run_guide(
        "dynamodb",
        rendezvous_server,
        service="posts",
        endpoint=endpoint_of(servers, "posts"),
        AWS_ENDPOINT_URL=client.meta.endpoint_url,
    )
    assert not printed


def endpoint_of(servers: LocatingStore, table: str) -> str:
    """Returns the endpoint of a table in the writer's region."""
    url = servers.table("eu").meta.client.meta.endpoint_url
    return f"dynamodb://{table}?region=eu-west-1&url={url}"


def create_table(client: Any, name: str, key: str = "id") -> None:
    """Creates a table without an index."""
    client.create_table(
        TableName=name,
        KeySchema=[{"AttributeName": key, "KeyType": "HASH"}],
        AttributeDefinitions=[{"AttributeName": key, "AttributeType": "S"}],
        BillingMode="PAY_PER_REQUEST",
    )


async def test_the_schema_can_be_applied_again(servers: LocatingStore) -> None:
    client = servers.table("eu").meta.client
    await asyncio.to_thread(create_table, client, "plain")
    for _ in range(2):
        await create_index(AwsCalls(client, "dynamodb", "plain"))
    table = (await asyncio.to_thread(client.describe_table, TableName="plain"))["Table"]
    assert [index["IndexName"] for index in table["GlobalSecondaryIndexes"]] == ["rv_bid-index"]


async def test_one_monitor_watches_all_tables_of_a_service(
    servers: LocatingStore, rendezvous_server: TestServer
) -> None:
    client = servers.table("eu").meta.client
    database = boto3.resource(
        "dynamodb", region_name="eu-west-1", endpoint_url=client.meta.endpoint_url
    )
    branches = []
    with rendezvous_server.client("eu").request() as request:
        for name, key in (("several-1", "id"), ("several-2", "post")):
            await asyncio.to_thread(create_table, client, name, key)
            shim = DynamoDbShim(
                rendezvous_server.client("eu"), database.Table(name), "posts", regions=["eu"]
            )
            branches.append(await asyncio.to_thread(shim.write, {key: "1"}))
    assert rendezvous_server.open_branches() == branches  # also waits for the registrations
    described = rendezvous_server.client("eu").describe_request(request.request_id)
    pending = [PendingBranch(BranchId(one.branch_id), one.locator) for one in described.branches]
    pending.append(PendingBranch(BranchId("unknown"), locate("several-2", {"post": "2"}, ["post"])))

    places = [endpoint_of(servers, f"several-{number}") for number in (1, 2)]
    probe = DynamoDbProbeConfig(endpoints=tuple(places)).build()
    assert probe.endpoints == ("dynamodb://several-1", "dynamodb://several-2")
    assert not await probe.check()
    result = await probe.find_many(pending)
    assert (result.visible, result.absent, result.failed) == (set(branches), {"unknown"}, {})
    assert [(one.visible, one.absent) for one in result.reports] == [(1, 0), (1, 1)]
    await probe.close()

    # A table that is missing in the settings does not disturb the others.
    probe = DynamoDbProbeConfig(endpoints=(places[0],)).build()
    result = await probe.find_many(pending)
    assert result.visible == {branches[0]}
    assert "add dynamodb://several-2" in str(result.failed[BranchId(branches[1])])
    await probe.close()
    with pytest.raises(ValueError, match="each table or bucket once"):
        DynamoDbProbeConfig(endpoints=(places[0], places[0]))


async def test_an_audit_lists_the_markers_if_there_is_an_index(
    servers: LocatingStore, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.async_client("eu")
    table = servers.table("eu")
    posts = DynamoDbShim(rendezvous_server.client("eu"), table, "audited", regions=["eu"])
    with rendezvous_server.client("eu").request():
        closed, late = [await asyncio.to_thread(posts.write, {"id": f"audit {n}"}) for n in "12"]
        assert len(rendezvous_server.open_branches()) == 2  # also waits for the registrations
        await asyncio.to_thread(rendezvous_server.client("eu").close_branch, closed, "eu")
    await asyncio.to_thread(create_table, table.meta.client, "no-index")

    async def audit(table_name: str) -> inspection.Audit:
        probe = DynamoDbProbeConfig(endpoints=(endpoint_of(servers, table_name),)).build()
        try:
            return await inspection.audit(
                Selection(Service("audited"), Region("eu")),
                SdkMetadataService(client),
                probe,
                older_than_s=0,
                limit=10_000,
                markers_max=10_000,
                timeout_s=10,
            )
        finally:
            await probe.close()

    found = await audit(servers.space)
    findings = {one.branch_id: one.finding for one in found.branches}
    assert findings[BranchId(late)] is inspection.Finding.VISIBLE
    assert findings[BranchId(closed)] is inspection.Finding.MARKER_ONLY
    assert (found.problem, found.hint) == ("", "")
    found = await audit("no-index")
    assert (found.markers, found.problem) == (None, "")
    assert "has no index rv_bid-index, so its markers are not listed" in found.hint


async def test_the_command_finds_a_branch_without_an_index(
    servers: LocatingStore, rendezvous_server: TestServer
) -> None:
    await asyncio.to_thread(create_table, servers.table("eu").meta.client, "probed")
    database = boto3.resource(
        "dynamodb",
        region_name="eu-west-1",
        endpoint_url=servers.table("eu").meta.client.meta.endpoint_url,
    )
    client = rendezvous_server.client("eu")
    posts = DynamoDbShim(client, database.Table("probed"), "probed", regions=["eu"])
    with client.request():
        branch_id = await asyncio.to_thread(posts.write, {"id": "1"})
    assert rendezvous_server.open_branches() == [branch_id]  # also waits for its registration

    async def probe(branch_id: str) -> Result:
        command = f"monitor probe {branch_id} --service probed --region eu --datastore dynamodb"
        places = ["--endpoint", endpoint_of(servers, "probed")]
        nodes = ["--endpoints", rendezvous_server.address]
        arguments = [*command.split(), *places, *nodes]
        return await asyncio.to_thread(CliRunner().invoke, app, arguments)

    found = await probe(branch_id)
    assert (found.exit_code, "visible" in found.stdout) == (0, True), found.output
    unknown = await probe("unknown")
    assert unknown.exit_code == 1
    assert "unknown is not open in eu" in unknown.stderr


async def test_the_index_lists_the_markers(
    servers: LocatingStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = servers.table("eu").meta.client
    await asyncio.to_thread(create_table, client, "listed")
    probe = DynamoDbProbeConfig(endpoints=(endpoint_of(servers, "listed"),)).build()
    assert isinstance(probe, ListingProbe)
    with pytest.raises(MarkersNotListed, match="monitor schema --datastore dynamodb --apply"):
        [batch async for batch in probe.list_markers()]
    await create_index(AwsCalls(client, "dynamodb", "listed"))
    items = [{"id": "1", "rv_bid": "b2", "rv_prev": ["b1;r;10", "b2;r;20"]}]
    items += [{"id": str(number), "rv_bid": f"foreign {number}"} for number in range(2, 5)]
    for item in [*items, {"id": "5"}]:
        await asyncio.to_thread(client.put_item, TableName="listed", Item=item)
    monkeypatch.setattr(dynamodb, "SCAN_PAGE_MAX", 2)
    pages = [
        {(one.branch_id, one.written_at_s) for one in page} async for page in probe.list_markers()
    ]
    assert len(pages) > 1
    assert set[tuple[str, float | None]]().union(*pages) == {
        *{("b1", 10.0), ("b2", 20.0)},
        *{(f"foreign {number}", None) for number in range(2, 5)},
    }
    await probe.close()


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_monitors_of_the_original_find_the_writes(
    servers: LocatingStore, layout: Layout
) -> None:
    client = servers.table("eu").meta.client
    name = f"original-{layout}"
    await asyncio.to_thread(create_table, client, name)
    table = boto3.resource(
        "dynamodb", region_name="eu-west-1", endpoint_url=client.meta.endpoint_url
    ).Table(name)

    def write(rendezvous: Client) -> str:
        posts = DynamoDbShim(rendezvous, table, "posts", regions=["eu"], layout=layout)
        with pytest.raises(ValueError, match=f"no index {layout.bid_name}-index"):
            posts.write({"id": "k"})
        asyncio.run(create_index(AwsCalls(client, "dynamodb", name), layout))
        branch_id = posts.write({"id": "k", "likes": 1})
        with pytest.raises(MarkerOverflow, match="have not seen"):
            posts.update({"id": "k"}, "SET likes = likes + :one", **ONE)
        rendezvous.close_branch(branch_id, all_regions=True)
        newer_id = posts.update({"id": "k"}, "SET likes = likes + :one", **ONE)
        posts.write({"id": "k", "likes": 1}, branch_id=branch_id)  # does not undo the update
        assert table.get_item(Key={"id": "k"})["Item"]["likes"] == 2
        return newer_id

    def find(bid: str) -> int:
        condition = Key(layout.bid_name).eq(bid)
        index = f"{layout.bid_name}-index"
        return int(table.query(IndexName=index, KeyConditionExpression=condition)["Count"])

    branch_id = await close_as_original(layout, "posts", write, find)
    probe = DynamoDbProbeConfig(endpoints=(endpoint_of(servers, name),), layout=layout).build()
    result = await probe.find_many([PendingBranch(BranchId(branch_id))])
    assert branch_id in result.visible
    await probe.close()


async def test_a_monitor_finds_the_items_of_the_original_rendezvous(
    servers: LocatingStore,
) -> None:
    client = servers.table("eu").meta.client
    await asyncio.to_thread(create_table, client, "blobs-rendezvous")
    probe = DynamoDbProbeConfig(
        endpoints=(endpoint_of(servers, "blobs-rendezvous"),),
        layout=Layout.COMPAT_MAIN,
    ).build()
    with pytest.raises(ProbeMisconfigured, match="no index rv_bid-index"):
        await probe.check()
    attributes = [{"AttributeName": name, "AttributeType": "S"} for name in ("id", "rv_bid")]
    index = {**dynamodb_index(), "Projection": {"ProjectionType": "ALL"}}  # also has the data
    await asyncio.to_thread(
        client.update_table,
        TableName="blobs-rendezvous",
        AttributeDefinitions=attributes,
        GlobalSecondaryIndexUpdates=[{"Create": index}],
    )
    (warning,) = await probe.check()
    assert "the branch that wrote it last" in warning
    item = {"id": "k", "b": b"data", "likes": 1, "rv_bid": "rv_eu_1:r"}
    await asyncio.to_thread(client.put_item, TableName="blobs-rendezvous", Item=item)
    pending = [PendingBranch(BranchId(one)) for one in ("rv_eu_1:r", "rv_eu_2:r")]
    result = await probe.find_many(pending)
    assert (result.visible, result.absent) == ({"rv_eu_1:r"}, {"rv_eu_2:r"})
    await probe.close()


async def test_a_locator_is_read_back() -> None:
    key = {"id": b"\xff\x00", "at": Decimal("1.5"), "name": "Zoë"}
    table, found = decode_dynamodb_item(locate("arn:aws:dynamodb:eu:1:table/a", key, list(key)))
    assert table == "a"
    assert found == {"id": {"B": b"\xff\x00"}, "at": {"N": "1.5"}, "name": {"S": "Zoë"}}
