"""S3: the markers, the probe and the shim, against real servers."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from io import BytesIO
from typing import Any
from unittest.mock import patch

import boto3
import pytest
import pytest_asyncio
from botocore.exceptions import ClientError
from contract import MarkerContract, find, probe_in, run_store, wait_until_found
from guides import run_guide
from instrumented_s3 import InstrumentationContract
from original import LAYOUTS, close_as_original

from rendezvous_raft import Client
from rendezvous_raft.lab.stores.s3 import S3Store
from rendezvous_raft.monitor.inspection import find_branch
from rendezvous_raft.monitor.ports import ListingProbe, PendingBranch, ProbeMisconfigured
from rendezvous_raft.monitor.probes.aws import AwsCalls
from rendezvous_raft.monitor.probes.s3 import S3Probe, prepare_bucket
from rendezvous_raft.monitor.settings import S3ProbeConfig
from rendezvous_raft.protocol.markers import Layout
from rendezvous_raft.shims.branch_list import MarkerOverflow
from rendezvous_raft.shims.s3 import S3Shim
from rendezvous_raft.testing import TestServer
from rendezvous_raft.types import BranchId

pytestmark = [
    pytest.mark.slow,
    pytest.mark.xdist_group("s3"),  # one start of the servers for all tests
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(180),
]


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def servers(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[S3Store]:
    async for store in run_store(S3Store(tmp_path_factory.mktemp("s3"), one_way_s=0.02)):
        yield store


class TestMarkers(MarkerContract):
    writes = 40

    @pytest_asyncio.fixture(loop_scope="module")
    async def store(self, servers: S3Store) -> S3Store:
        await servers.clear()
        return servers


class TestInstrumentation(InstrumentationContract):
    pass


@pytest.fixture
async def posts(servers: S3Store, rendezvous_server: TestServer) -> S3Shim:
    """A shim for the bucket of the writer's region."""
    store = servers.client(servers.writer_region)
    return S3Shim(rendezvous_server.client("eu"), store, servers.space, "posts", regions=["eu"])


async def test_a_shim_writes_the_data_with_its_marker(
    servers: S3Store, posts: S3Shim, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client("eu").request():
        first = await asyncio.to_thread(posts.write, "shim 1", b"old", Metadata={"color": "red"})
        store = servers.client("eu")
        found = await asyncio.to_thread(store.head_object, Bucket=servers.space, Key="shim 1")
        assert found["Metadata"]["color"] == "red"
        second = await asyncio.to_thread(posts.write, "shim 1", BytesIO(b"new"), new=True)
        assert await servers.read("eu", "shim 1") == b"new"
        assert rendezvous_server.open_branches("posts", "eu") == [first, second]
    async with probe_in(servers, "eu") as probe:
        assert await find(probe, [first, second]) == {first, second}


@pytest.mark.usefixtures("turned_off")
async def test_a_shim_that_is_turned_off_writes_only_the_data(
    servers: S3Store, posts: S3Shim
) -> None:
    await asyncio.to_thread(posts.write, "off", b"old", IfNoneMatch="*")
    with pytest.raises(ClientError, match="PreconditionFailed"):
        await asyncio.to_thread(posts.upload, "off", BytesIO(b"lost"), IfNoneMatch="*")
    await asyncio.to_thread(posts.upload, "off", BytesIO(b"new"), Metadata={"color": "red"})
    store = servers.client("eu")
    found = await asyncio.to_thread(store.head_object, Bucket=servers.space, Key="off")
    assert (found["Metadata"], await servers.read("eu", "off")) == ({"color": "red"}, b"new")


async def test_writers_of_one_object_do_not_hide_each_other(
    servers: S3Store, posts: S3Shim, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client("eu").request():
        writes = (asyncio.to_thread(posts.write, "shim 2", b"%d" % n) for n in range(5))
        branches = set(await asyncio.gather(*writes))
    async with probe_in(servers, "eu") as probe:
        assert await find(probe, branches) == branches


async def test_a_repeated_write_does_not_undo_a_newer_one(
    servers: S3Store, posts: S3Shim, rendezvous_server: TestServer
) -> None:
    with rendezvous_server.client("eu").request():
        await asyncio.to_thread(posts.write, "shim 3", b"old", branch_id="b1")
        await asyncio.to_thread(posts.write, "shim 3", b"new")
        await asyncio.to_thread(posts.write, "shim 3", b"old", branch_id="b1")
    assert await servers.read("eu", "shim 3") == b"new"


class Crash(BaseException):
    """Somebody killed the writer."""


async def test_a_writer_that_crashes_before_its_data_leaves_the_branch_invisible(
    servers: S3Store,
) -> None:
    store = servers.client("eu")
    put = store.put_object

    def put_marker(**options: Any) -> Any:
        if options["Key"] == "crashed":
            raise Crash
        return put(**options)

    await servers.write("crashed", b"old", "crashed 1")
    with patch.object(store, "put_object", put_marker), pytest.raises(Crash):
        await servers.write("crashed", b"new", "crashed 2")
    async with probe_in(servers, "eu") as here, probe_in(servers, "us") as there:
        assert isinstance(here, ListingProbe)
        listed = [marker.branch_id async for markers in here.list_markers() for marker in markers]
        assert {"crashed 1", "crashed 2"} <= set(listed)
        assert await find(here, ["crashed 1", "crashed 2"]) == {"crashed 1"}

        await servers.write("crashed", b"new", "crashed 2")
        await wait_until_found(there, ["crashed 1", "crashed 2"])
        assert await servers.read("us", "crashed") == b"new"


async def test_a_bucket_keeps_its_other_lifecycle_rules(servers: S3Store) -> None:
    store = servers.client("eu")
    own = {"ID": "own", "Status": "Enabled", "Filter": {"Prefix": "a/"}, "Expiration": {"Days": 9}}
    await asyncio.to_thread(store.create_bucket, Bucket="prepared")
    await asyncio.to_thread(
        store.put_bucket_lifecycle_configuration,
        Bucket="prepared",
        LifecycleConfiguration={"Rules": [own]},
    )
    for _ in range(2):
        await prepare_bucket(AwsCalls(store, "s3", "prepared"))
    rules = await asyncio.to_thread(store.get_bucket_lifecycle_configuration, Bucket="prepared")
    assert [rule["ID"] for rule in rules["Rules"]] == ["own", "rendezvous-markers"]
    versioning = await asyncio.to_thread(store.get_bucket_versioning, Bucket="prepared")
    assert versioning["Status"] == "Enabled"


@pytest.fixture
def _credentials(servers: S3Store, monkeypatch: pytest.MonkeyPatch) -> None:
    key = servers.client("eu")._request_signer._credentials
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", key.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", key.secret_key)
    monkeypatch.setattr("boto3.DEFAULT_SESSION", None)  # it keeps the keys of earlier tests


@pytest.mark.usefixtures("_credentials")
async def test_a_monitor_finds_a_bucket_by_its_endpoint(servers: S3Store) -> None:
    store = servers.client("eu")
    place = f"region=us-east-1&url={store.meta.endpoint_url}"
    await servers.write("endpoint", b"data", "endpoint 1")
    probe = S3ProbeConfig(endpoints=(f"s3://{servers.space}?{place}",)).build()
    assert probe.endpoints == (f"s3://{servers.space}",)
    assert not await probe.check()
    assert await find(probe, ["endpoint 1"]) == {"endpoint 1"}
    assert isinstance(probe, ListingProbe)
    listed = [marker.branch_id async for markers in probe.list_markers() for marker in markers]
    assert "endpoint 1" in listed
    await probe.close()


@pytest.mark.usefixtures("_credentials")
async def test_one_monitor_watches_all_buckets_of_a_service(
    servers: S3Store, rendezvous_server: TestServer
) -> None:
    store, client = servers.client("eu"), rendezvous_server.client("eu")
    place = f"region=us-east-1&url={store.meta.endpoint_url}"
    branches = set()
    with client.request():
        for bucket in ("several-1", "several-2"):
            await asyncio.to_thread(store.create_bucket, Bucket=bucket)
            shim = S3Shim(client, store, bucket, "images", regions=["eu"])
            branches.add(await asyncio.to_thread(shim.write, "k", b"data"))
    probe = S3ProbeConfig(endpoints=(f"s3://several-1?{place}", f"s3://several-2?{place}")).build()
    assert await find(probe, [*branches, "unknown"]) == branches
    assert isinstance(probe, ListingProbe)
    assert {one.branch_id async for batch in probe.list_markers() for one in batch} == branches
    looked = await find_branch(probe, min(branches))  # as `rendezvous monitor probe` does
    assert (looked.visible, sorted(one.visible for one in looked.reports)) == (
        {min(branches)},
        [0, 1],
    )
    await probe.close()

    deaf = socket.socket()
    deaf.bind(("127.0.0.1", 0))
    away = f"s3://away?region=us-east-1&url=http://127.0.0.1:{deaf.getsockname()[1]}"
    probe = S3ProbeConfig(endpoints=(f"s3://several-1?{place}", away)).build()
    result = await probe.find_many([PendingBranch(BranchId(one)) for one in (*branches, "unknown")])
    deaf.close()
    assert len(result.visible) == 1
    assert not result.absent, "the bucket without an answer may have them"
    await probe.close()


@pytest.mark.usefixtures("_credentials")
@pytest.mark.parametrize("layout", LAYOUTS)
async def test_monitors_of_the_original_find_the_writes(servers: S3Store, layout: Layout) -> None:
    store, bucket = servers.client("eu"), f"original-{layout}"  # no other test writes there
    await asyncio.to_thread(store.create_bucket, Bucket=bucket)
    style: dict[str, Any] = {"layout": layout, "prefix": f"{layout}/"}

    def write(client: Client) -> str:
        images = S3Shim(client, store, bucket, "images", regions=["eu"], **style)
        branch_id = images.write(f"{layout}.png", b"data")
        assert images.write(f"{layout}.png", b"data", branch_id=branch_id) == branch_id
        for new in (True, False):
            with pytest.raises(MarkerOverflow, match="Use a new key"):
                images.write(f"{layout}.png", b"other", new=new)
        return branch_id

    def find_object(bid: str) -> bool:
        marker = store.get_object(Bucket=bucket, Key=f"{layout}/{bid}")
        found = store.head_object(Bucket=bucket, Key=marker["Body"].read().decode())
        is_named = found["Metadata"].get("rdv_bid") == bid
        return is_named == (layout is Layout.COMPAT_WORDS23)

    branch_id = await close_as_original(layout, "images", write, find_object)
    place = f"s3://{bucket}?region=us-east-1&url={store.meta.endpoint_url}"
    for own in (style, {}):
        probe = S3ProbeConfig(endpoints=(place,), **own).build()
        assert await find(probe, [branch_id, "a:b"]) == {branch_id}
        assert isinstance(probe, ListingProbe)
        listed = [marker.branch_id async for batch in probe.list_markers() for marker in batch]
        assert listed.count(BranchId(branch_id)) == 1
        await probe.close()


@pytest.mark.usefixtures("_credentials")
async def test_a_monitor_finds_the_objects_of_the_original_rendezvous(servers: S3Store) -> None:
    store = servers.client("eu")
    probe = S3ProbeConfig(
        endpoints=(f"s3://{servers.space}?region=us-east-1&url={store.meta.endpoint_url}",),
        layout=Layout.COMPAT_MAIN,
        prefix="original/",
    ).build()

    async def put(key: str, body: bytes) -> None:
        await asyncio.to_thread(store.put_object, Bucket=servers.space, Key=key, Body=body)

    await put("original/rv_eu_1:r", b"original 1")
    await put("original/empty:r", b"")
    pending = [PendingBranch(BranchId(one)) for one in ("rv_eu_1:r", "rv_eu_2:r", "empty:r")]
    result = await probe.find_many(pending)
    assert result.absent == {"rv_eu_1:r", "rv_eu_2:r"}
    assert "is not a marker" in str(result.failed[BranchId("empty:r")])
    assert not result.reports[0].error
    await put("original 1", b"data")
    more = [f"rv_eu_{number}:r" for number in range(2, 30)]
    assert await find(probe, ["rv_eu_1:r", *more]) == {"rv_eu_1:r"}
    (warning,) = await probe.check()
    assert "any object with the key counts as visible" in warning
    assert isinstance(probe, ListingProbe)
    listed = [marker.branch_id async for markers in probe.list_markers() for marker in markers]
    assert listed == ["empty:r", "rv_eu_1:r"]
    await probe.close()


@pytest.mark.usefixtures("_credentials")
async def test_an_object_that_names_an_older_write_is_not_the_new_one(servers: S3Store) -> None:
    store = servers.client("eu")
    place = f"s3://{servers.space}?region=us-east-1&url={store.meta.endpoint_url}"
    probe = S3ProbeConfig(endpoints=(place,), layout=Layout.COMPAT_WORDS23).build()

    def put(key: str, body: bytes, **metadata: str) -> Any:
        store.put_object(Bucket=servers.space, Key=key, Body=body, Metadata=metadata)
        return store.head_object(Bucket=servers.space, Key=key)["LastModified"]

    written_at = await asyncio.to_thread(put, "overwritten", b"old", rdv_bid="eu_1:r")
    while await asyncio.to_thread(put, "rendezvous/eu_2:r", b"overwritten") <= written_at:
        await asyncio.sleep(0.1)  # tidy: allow sleeping-tests: S3 counts in seconds
    assert "eu_2:r" not in await find(probe, ["eu_2:r"])
    await asyncio.to_thread(put, "overwritten", b"new", rdv_bid="eu_3:r")
    assert "eu_2:r" in await find(probe, ["eu_2:r"])
    await probe.close()


@pytest.mark.usefixtures("_credentials")
async def test_the_program_of_the_guide_runs(
    servers: S3Store, rendezvous_server: TestServer
) -> None:
    store = servers.client("eu")
    await asyncio.to_thread(store.create_bucket, Bucket="images-eu")
    printed = await run_guide(
        "s3",
        rendezvous_server,
        service="images",
        endpoint=f"s3://images-eu?region=us-east-1&url={store.meta.endpoint_url}",
        AWS_ENDPOINT_URL=store.meta.endpoint_url,
    )
    assert not printed


@pytest.mark.parametrize("endpoint", ["posts", "s3://", "dynamodb://posts", "s3://a?zone=b"])
async def test_a_malformed_endpoint_is_refused(endpoint: str) -> None:
    with pytest.raises(ProbeMisconfigured, match="s3://NAME"):
        S3ProbeConfig(endpoints=(endpoint,)).build()


@pytest.fixture
def forbidden(servers: S3Store) -> Any:
    """A client of S3 without any permission."""
    return boto3.client(
        "s3",
        endpoint_url=servers.client("eu").meta.endpoint_url,
        region_name="us-east-1",
        aws_access_key_id="stranger",
        aws_secret_access_key="secret",  # noqa: S106 - of nobody
    )


async def test_a_write_that_s3_rejects_leaves_no_open_branch(
    forbidden: Any, rendezvous_server: TestServer
) -> None:
    client = rendezvous_server.client("eu")
    posts = S3Shim(client, forbidden, "posts", "posts", regions=["eu"])
    with client.request():
        for new in (True, False):
            with pytest.raises(ClientError):
                await asyncio.to_thread(posts.write, "k", b"data", new=new)
    assert not rendezvous_server.open_branches("posts")


async def test_a_probe_does_not_take_a_forbidden_object_for_an_absent_one(forbidden: Any) -> None:
    probe = S3Probe(AwsCalls(forbidden, "s3", "posts"))
    result = await probe.find_many([PendingBranch(BranchId("b1"))])
    assert set(result.failed) == {"b1"}
    with pytest.raises(ProbeMisconfigured, match="s3:ListBucket"):
        await probe.check()
    await probe.close()
