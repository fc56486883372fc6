"""Which closes a client and a monitor may send, whatever the node knows of the branch.

The fixture `secured` is a node that checks roles, and `secured.sdk(caller)` is a client with that
caller's rights. "monitor" watches the service `posts` in `eu`. "other-service" and "other-region"
are monitors that differ from it as their names say.
"""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import grpc
import pytest
from support.waiting import until

from rendezvous_raft import BranchNotFound, CloseSpec, PermissionDenied, Status
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.markers import DOCTOR_PREFIX

BOTH = ["eu", "us"]


def new_id(service):
    return IdFactory().branch_id(service)


def is_untouched(secured, branch_id):
    """Returns whether a branch is still open in all its regions."""
    branch = secured.node.branch(branch_id)
    return branch.open_mask == (1 << branch.slots) - 1


async def parked(secured, call):
    """Starts a call, and returns its task when it blocks on the node."""
    before = secured.node._admission.waits
    task = asyncio.create_task(call)
    await until(lambda: task.done() or secured.node._admission.waits > before)
    return task


class Lag:
    """Keeps the commands in their order, but applies none before `end`."""

    def __init__(self, replicator):
        self._replicator, self._submit, self.held = replicator, replicator.submit, []
        replicator.submit = self._hold

    def _hold(self, command, **options):
        answer = asyncio.get_running_loop().create_future()
        self.held.append((command, options, answer))
        return SimpleNamespace(answer=answer)

    def end(self):
        del self._replicator.submit
        for command, options, answer in self.held:
            self._submit(command, **options).answer.add_done_callback(
                lambda done, answer=answer: answer.set_result(done.result())
            )


@pytest.mark.parametrize("pipeline", [True, False])
async def test_each_close_of_a_batch_is_judged_on_its_own(secured, pipeline):
    await secured.start()
    app = await secured.sdk("client")
    # For each case: the fields of the branch, those of the close, and who may send it.
    cases = {
        "regional": ({"regions": BOTH}, {"region": "eu"}, {"monitor"}),
        "in-us": ({"regions": BOTH}, {"region": "us"}, {"other-region"}),
        "global": ({}, {}, {"monitor", "other-region"}),
        "withdrawn": ({"regions": BOTH}, {"all_regions": True}, {"client"}),
        "own": ({"regions": BOTH, "monitored": False}, {"region": "eu"}, {"client", "monitor"}),
    }
    for caller in ("client", "monitor", "other-service", "other-region", "operator"):
        closes = []
        for name, (branch, close, _) in cases.items():
            await app.register_branch(
                "posts", request_id="r", branch_id=f"{caller}-{name}", **branch
            )
            closes.append(CloseSpec(f"{caller}-{name}", **close))
        answer = await (await secured.sdk(caller, pipeline=pipeline)).close_branches(closes)
        for (name, (*_, callers)), result in zip(cases.items(), answer.results, strict=True):
            may = caller in {*callers, "operator"}
            assert result.closed == may, (caller, name)
            assert isinstance(result.failure, PermissionDenied) != may, (caller, name)
            assert is_untouched(secured, f"{caller}-{name}") != may, (caller, name)


async def test_a_refusal_keeps_its_place_among_invalid_closes(secured):
    await secured.start()
    await (await secured.sdk("client")).register_branch(
        "posts", regions=BOTH, request_id="r", branch_id="b"
    )
    places = [("", "eu"), ("b", "us"), ("unknown", "eu"), ("b", "eu")]
    closes = [pb.CloseSpec(branch_id=one, region=region) for one, region in places]
    answer = await secured.stub("monitor").CloseBranches(pb.CloseBranchesRequest(closes=closes))
    codes = [result.failure.code for result in answer.results]
    assert codes == ["invalid", "permission", "branch_not_found", ""]
    assert "monitor for posts in us" in answer.results[1].failure.message


@pytest.mark.parametrize(
    ("caller", "named"),
    [("client", "posts"), ("other-service", "posts"), ("other-region", "posts"), ("monitor", "x")],
)
async def test_a_close_of_an_unregistered_branch_releases_only_the_callers_own(
    secured, caller, named
):
    await secured.start()
    app, branch_id = await secured.sdk("client-2"), new_id(named)
    await app.register_request("r")
    closer = await secured.sdk(caller)
    close = await parked(secured, closer.close_branch(branch_id, "eu", await_registration=20))
    wait = pb.WaitRequestRequest(request_id="r", required_branches=[branch_id], look_once=True)
    wait.scope.region = "eu"
    assert (await secured.stub("client").WaitRequest(wait)).timed_out
    await app.register_branch("posts", regions=BOTH, request_id="r", branch_id=branch_id)
    if caller == "monitor":  # the id does not name the service, but the registration does
        assert (await close).closed
        return
    with pytest.raises(PermissionDenied):
        await close
    assert is_untouched(secured, branch_id)


async def test_a_monitor_releases_readers_of_its_service_before_the_registration(secured):
    await secured.start()
    app, branch_id = await secured.sdk("client"), new_id("posts")
    await app.register_request("r")
    monitor = await secured.sdk("monitor")
    close = await parked(secured, monitor.close_branch(branch_id, "eu", await_registration=20))
    wait = pb.WaitRequestRequest(request_id="r", required_branches=[branch_id], look_once=True)
    wait.scope.region = "eu"
    assert not (await secured.stub("client").WaitRequest(wait)).timed_out
    await app.register_branch("posts", regions=BOTH, request_id="r", branch_id=branch_id)
    assert (await close).closed


@pytest.mark.parametrize("named", ["posts", "likes"])
@pytest.mark.parametrize("caller", ["monitor", "other-service", "client"])
async def test_a_node_that_lags_judges_a_close_by_the_log(secured, caller, named):
    await secured.start()
    app, closer, branch_id = await secured.sdk("client-2"), await secured.sdk(caller), new_id(named)
    await app.register_request("r")
    wait = await parked(
        secured, app.wait_request("r", region="eu", required_branches=["never"], timeout=30)
    )
    lag = Lag(secured.node.replicator)
    register = asyncio.create_task(
        app.register_branch("posts", regions=BOTH, request_id="r", branch_id=branch_id)
    )
    await until(lambda: any(hasattr(command, "branches") for command, *_ in lag.held))
    before = secured.node.statistics().proposals_in_flight
    close = asyncio.create_task(closer.close_branches([CloseSpec(branch_id, "eu")]))
    await until(lambda: secured.node.statistics().proposals_in_flight > before)
    covered = []
    early, apply = secured.node._waits._early, secured.node._waits.wake

    def wake(wakes):
        if branch := secured.node.branch(branch_id):
            covered.append(early.covers(branch, "eu"))
        apply(wakes)

    secured.node._waits.wake = wake
    lag.end()
    await register
    (result,) = (await close).results
    assert result.closed == (caller == "monitor")
    assert isinstance(result.failure, PermissionDenied) == (caller != "monitor")
    assert is_untouched(secured, branch_id) == (caller != "monitor")
    assert any(covered) == (caller == "monitor" and named == "posts")
    wait.cancel()


async def test_only_a_monitor_of_the_service_answers_a_look_up(secured):
    await secured.start()
    subscription = secured.stub("monitor").Subscribe(
        pb.SubscribeRequest(service="posts", region="eu")
    )
    await subscription.read()
    await until(lambda: secured.state.is_announced("posts", "eu"))
    app, branch_id = await secured.sdk("client"), new_id("posts")
    await app.register_request("r")
    wait = asyncio.create_task(
        app.wait_request("r", region="eu", required_branches=[branch_id], timeout=30)
    )
    await until(lambda: branch_id in secured.state.look_ups)
    for caller in ("client", "other-service"):
        with pytest.raises(BranchNotFound):
            await (await secured.sdk(caller)).close_branch(branch_id, "eu")
    await app.close_branches([CloseSpec(branch_id, all_regions=True)])
    assert not secured.state.look_ups[branch_id].found
    assert not wait.done()
    assert (await (await secured.sdk("monitor")).close_branch(branch_id, "eu")).closed
    assert not (await wait).timed_out


async def test_a_monitor_registers_and_withdraws_only_what_the_doctor_needs(secured):
    await secured.start()
    monitor, name = await secured.sdk("monitor"), DOCTOR_PREFIX + "1"
    own = {"service": "posts", "regions": ["eu"], "request_id": name, "branch_id": name}
    changes = {"service": "likes", "regions": BOTH, "request_id": "r", "branch_id": new_id("posts")}
    for field, other in [*changes.items(), ("regions", [])]:
        with pytest.raises(PermissionDenied, match="needs the role client or operator"):
            await monitor.register_branch(**own | {field: other})
    await monitor.register_branch(**own)
    with pytest.raises(PermissionDenied):
        await (await secured.sdk("other-region")).close_branch(name, all_regions=True)
    await monitor.close_branch(name, all_regions=True)
    assert (await monitor.check_request(name)).status is Status.CLOSED


@pytest.mark.parametrize(("group", "code"), [("", None), ("g", grpc.StatusCode.PERMISSION_DENIED)])
async def test_a_viewer_observes_but_joins_no_group(secured, group, code):
    await secured.start()
    request = pb.SubscribeRequest(service="posts", region="eu", observe_only=True, group=group)
    try:
        await secured.stub("viewer").Subscribe(request).read()
        found = None
    except grpc.aio.AioRpcError as error:
        found = error.code()
    assert found is code


async def test_audit_serves_a_close_that_enforce_would_refuse_and_says_so(secured):
    await secured.start(authorization="audit")
    app = await secured.sdk("client")
    await app.register_branch("posts", regions=BOTH, request_id="r", branch_id="b")
    assert (await (await secured.sdk("monitor")).close_branch("b", "eu")).closed
    assert (await app.close_branch("b", "us")).closed
    (line,) = await secured.audit_lines()
    assert (line["identity"], line["decision"]) == ("client", "would_refuse")
    assert line["targets"] == {"branch_id": "b", "region": "us"}


@pytest.mark.parametrize("is_registered", [True, False])
@pytest.mark.parametrize("named", ["posts", "likes"])
@pytest.mark.parametrize("caller", ["monitor", "other-service", "client"])
async def test_a_release_needs_the_rights_of_its_close(secured, caller, named, is_registered):
    await secured.start()
    app, branch_id = await secured.sdk("client-2"), new_id(named)
    if is_registered:
        await app.register_branch("posts", regions=BOTH, request_id="r", branch_id=branch_id)
    closes = [pb.CloseSpec(), pb.CloseSpec(branch_id=branch_id, region="eu")]
    answer = await secured.stub(caller).CloseBranches(
        pb.CloseBranchesRequest(closes=closes, release_only=True)
    )
    if is_registered:
        assert (answer.results[1].failure.code == PermissionDenied.code) == (caller != "monitor")
    await app.register_branch("posts", regions=BOTH, request_id="r", branch_id=branch_id)
    counts = caller == "monitor" and (is_registered or named == "posts")
    assert (await app.wait_request("r", region="eu", timeout=0)).timed_out != counts
    assert is_untouched(secured, branch_id)
