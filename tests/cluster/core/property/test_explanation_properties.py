"""The explanation of a wait agrees with the rules that decide it, for any request and scope."""

from __future__ import annotations

from history_strategies import (
    BRANCH_IDS,
    REGIONS,
    REQUEST_IDS,
    SERVICES,
    ZONES,
    History,
    crowds,
    replay,
    scopes,
)
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft.cluster.core import queries
from rendezvous_raft.cluster.core.commands import Scope
from rendezvous_raft.types import BranchKind, Region, Service, Verdict

whole_scopes = st.builds(
    Scope,
    region=st.sampled_from([Region(""), *REGIONS]),
    zone=st.sampled_from([None, *ZONES]),
    waiter_service=st.sampled_from([Service(""), *SERVICES]),
)
"""Of waits that name no services: those that leave out who waits."""
waits_for_services = st.builds(
    Scope, services=st.just(tuple(SERVICES)), waiter_service=st.sampled_from(SERVICES)
)
"""Of waits of a service for others, which those others leave out."""
asked_scopes = st.one_of(scopes, whole_scopes)


waiting = st.one_of(asked_scopes, waits_for_services)


@given(crowds(waiting), asked_scopes)
def test_a_branch_holds_a_wait_exactly_when_it_blocks_it(crowd: History, scope: Scope) -> None:
    # semantics: Q1, S1, S2, S3, S4, S5
    state = replay(crowd).state
    request = state.requests[REQUEST_IDS[0]]
    told = queries.verdicts(state, request, scope, request.branches)
    assert len(told) == len(request.branches) == len(BRANCH_IDS)
    holding = [b for b, v in zip(request.branches, told, strict=True) if v is Verdict.HOLDS]
    assert holding == list(queries.open_in_scope(state, request, scope))


@given(crowds(waiting), asked_scopes)
def test_what_is_left_out_breaks_the_rule_that_is_named(crowd: History, scope: Scope) -> None:
    # semantics: Q1, S1, S2, S3, S4, S5
    state = replay(crowd).state
    request = state.requests[REQUEST_IDS[0]]
    leases = state.leases_by_request.get(request.request_id, {}).values()
    waiting_zones = {lease.scope.zone for lease in leases if not lease.scope.services}
    waiting_services = {lease.scope.waiter_service for lease in leases}
    told = queries.verdicts(state, request, scope, request.branches)
    for branch, verdict in zip(request.branches, told, strict=True):
        match verdict:
            case Verdict.HOLDS:
                assert branch.open_mask
            case Verdict.CLOSED:
                assert branch.branch_id not in request.open_branches
            case Verdict.OTHER_SERVICE:
                assert branch.service not in queries.scope_services(request, scope)
            case Verdict.OTHER_TAG:
                assert branch.tag != scope.tag != ""
            case Verdict.OTHER_REGION:
                assert branch.kind is not BranchKind.GLOBAL
                assert scope.region not in ("", *branch.open_regions())
            case Verdict.OWN_ZONE:
                assert branch.zone == scope.zone
            case Verdict.ZONE_WAITS:
                assert not scope.services
                assert branch.zone in waiting_zones
                assert branch.zone > scope.zone
            case Verdict.SERVICE_WAITS:
                assert not scope.services
                assert branch.service in waiting_services
                assert scope.waiter_service
            case _:
                raise AssertionError(f"the core cannot say {verdict}")
