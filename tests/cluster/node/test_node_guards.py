"""A caller closes, and releases early, only what its guard allows. The guard is a stand-in.

A *guard* comes with a close, and says which branches the caller may close. Here the caller is the
monitor of the service `post` in the region `eu`. Most branches have the name of their service as
their id, so the caller may close "post" and may not close "mail".

`bench` is a `NodeBench`. While its engine is `lagging`, the node does not apply what others commit.
While it is `holding`, the node's own proposals are not committed. A close *releases early* if it
ends a wait before its commit.
"""

from __future__ import annotations

from weakref import WeakSet

import pytest
from node_bench import R1, branch, close, failure_of, scope, timed

from chaos.benches.virtual_time import settle
from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import (
    Barrier,
    LookUpBranches,
    WantedBranch,
)
from rendezvous_raft.cluster.node.calls import BranchClosing

REFUSED = "region_not_of_branch"


class MonitorOfPosts:
    """A guard that allows only the closes of the service `post` in `eu`."""

    def allows(self, close, branch):
        return close.region == "eu" and branch and branch.service == "post"

    def monitors(self, service, region):
        return (service, region) == ("post", "eu")

    def monitors_by_id(self, close):
        return self.monitors(close.branch_id, close.region)


async def guarded(bench, *branch_ids, region="eu", await_s=0, note=id):
    """Closes branches under the guard. Returns the outcome of each, and the revision.

    The close waits up to `await_s` for a registration. `note` is called with the guard.
    """
    closing = BranchClosing(
        tuple(close(one, region) for one in branch_ids), await_s, guard=MonitorOfPosts()
    )
    note(closing.guard)
    result, revision = await bench.node.close_branches(closing, deadline_s=bench.deadline_s)
    return [one.value for one in result.outcomes], revision


@pytest.mark.parametrize("lags", [False, True])
@pytest.mark.parametrize(
    "outcomes",
    [
        {"post": "closed"},
        {"mail": REFUSED},
        {"none": "branch_unknown"},
        {"mail": REFUSED, "none": "branch_unknown", "post": "closed"},
    ],
)
async def test_the_outcomes_do_not_depend_on_the_lag_of_the_node(bench, lags, outcomes):
    bench.engine.lagging = lags
    bench.opened(branch("post", "eu"), branch("mail", "eu", service="mail"))
    call = bench.start(guarded(bench, *outcomes))
    await settle()
    bench.engine.lagging = False
    bench.engine.catch_up()
    assert (await call)[0] == list(outcomes.values())
    assert bench.node.branch("mail").open_mask
    # The node proposes one barrier if it lags, or if the call names only an unknown branch.
    assert len(bench.engine.proposed_of(Barrier)) == (lags or list(outcomes) == ["none"])


@pytest.mark.parametrize(("region", "waits"), [("us", False), ("eu", True)])
async def test_a_refused_close_neither_waits_nor_reaches_the_log(bench, region, waits):
    call = bench.start(guarded(bench, "post", region=region, await_s=5))
    await settle()
    assert (call.done(), bench.engine.proposed_of(Barrier)) == (not waits, [])
    bench.opened(branch("post", "eu", "us"))
    assert await call == ((["closed"], 2) if waits else ([REFUSED], 0))


@pytest.mark.parametrize("is_registered", [False, True])
@pytest.mark.parametrize("service", ["post", "mail"])
async def test_only_an_allowed_close_releases_a_wait_early(bench, is_registered, service):
    bench.opened(*[branch(service, "eu", service=service)] * is_registered)
    wait = await bench.blocked(bench.wait(scope(region="eu"), required=(service,)))
    bench.engine.holding = True
    guards = WeakSet()
    call = bench.start(guarded(bench, service, await_s=5, note=guards.add))
    await settle()
    bench.opened(branch(service, "eu", service=service))
    await settle()
    assert wait.done() == (service == "post")
    bench.engine.commit()
    await call
    assert not guards, "the node has kept the guard of a call that is over"


@pytest.mark.parametrize(
    ("fate", "outcome", "revision"),
    [("expired", "request_expired", 3), ("post", "closed", 5), ("mail", "branch_unknown", 4)],
)
async def test_a_branch_that_is_not_in_the_state_is_judged_by_what_is_left_of_it(
    bench, fate, outcome, revision
):
    """It has expired, or the monitors of a service look for it."""
    bench.remembering(("post", "eu"), ("mail", "eu"))
    if fate == "expired":
        bench.engine.machine.state.expired_branches.add(["b"], 0)
    else:
        bench.elsewhere(LookUpBranches(b"1", (WantedBranch("b", R1, fate),), 0))
    assert await timed(guarded(bench, "b")) == (([outcome], revision), 0)


@pytest.mark.parametrize(
    ("branch_ids", "error"),
    [(("known", "late"), errors.OutcomeUnknown), (("late",), errors.NoLeader)],
)
async def test_a_failure_is_definite_only_while_nothing_was_closed(bench, branch_ids, error):
    # semantics: G6.1
    bench.opened(branch("known", "eu"))
    bench.engine.lagging = True
    bench.opened(branch("late", "eu"))
    call = await bench.blocked(failure_of(guarded(bench, *branch_ids)))
    bench.engine.fail_next(errors.NoLeader("none"))
    bench.engine.catch_up()
    assert type(await call) is error


@pytest.mark.parametrize("is_kept", [False, True], ids=["close", "release"])
@pytest.mark.parametrize("is_registered", [False, True])
@pytest.mark.parametrize(
    ("branch_id", "service", "before", "after"),
    [("post", "post", True, True), ("post", "mail", True, False), ("mail", "mail", False, False)],
)
async def test_the_id_of_a_branch_speaks_for_it_only_until_it_is_registered(
    bench, is_kept, is_registered, branch_id, service, before, after
):
    """`before` and `after` say whether a wait is released before and after the registration.

    In the second row, the id suggests the service `post`, but the branch belongs to `mail`.
    """

    # semantics: R6.4, R6.5
    async def is_released():
        return not (await bench.wait(asked, required=(branch_id,), timeout_s=0)).open_branches

    asked, new = scope(region="eu"), branch(branch_id, "eu", service=service)
    bench.opened(*[new] * is_registered)
    bench.engine.holding = True
    if is_kept:
        bench.node.release([close(branch_id, "eu")], MonitorOfPosts())
    else:
        bench.start(guarded(bench, branch_id))
    await settle()
    assert await is_released() == (after if is_registered else before)
    bench.opened(new)
    assert await is_released() == after


async def test_a_guarded_close_that_ends_leaves_an_equal_one_in_force(bench):
    # semantics: R6.1
    calls = [await bench.blocked(guarded(bench, "post", await_s=9)) for _ in range(2)]
    for call, is_released in zip(calls, (True, False), strict=True):
        call.cancel()
        await settle()
        answer = await bench.wait(scope(region="eu"), required=("post",), timeout_s=0)
        assert answer.known == is_released
