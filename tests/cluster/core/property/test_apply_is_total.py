"""`apply` answers everything: also what no gate lets through."""

from __future__ import annotations

from unittest.mock import ANY

import msgpack
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft.cluster.core import batches, groups, queries, snapshot
from rendezvous_raft.cluster.core.commands import (
    ActivateVersion,
    Barrier,
    BeginWait,
    Close,
    CloseBranches,
    Command,
    EndWait,
    ExpireRequests,
    JoinGroup,
    LeaveGroups,
    NewBranch,
    Pulse,
    RegisterBranches,
    RegisterMany,
    RegisterNumbered,
    RegisterRequest,
    RenewMembers,
    Scope,
)
from rendezvous_raft.cluster.core.invariants import check_basic
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.results import Applied, ManyRegistered
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.types import (
    BranchId,
    BranchKind,
    CommandId,
    LeaseId,
    Region,
    RequestId,
    Service,
    SubscriberId,
)

names = st.sampled_from(["", "a", "b", "ä\x00", "\U00010d40"]) | st.text(
    st.characters(exclude_categories=["Cs"]), max_size=3
)
numbers = st.integers(-(2**40), 2**40) | st.integers(-2, 2)
command_ids = st.sampled_from([b"", b"1", b"2"]) | st.binary(max_size=4)
small_limits = st.builds(
    StateLimits,
    branches_per_request_max=st.integers(0, 3),
    regions_per_branch_max=st.integers(0, 3),
    requests_open_max=st.integers(0, 3),
    answer_ttl_ms=st.integers(0, 3),
    expire_branches_max=st.integers(0, 3),
    forget_pages_max=st.integers(0, 3),
    forget_answers_max=st.integers(0, 3),
    leases_max=st.integers(0, 3),
    group_members_max=st.integers(0, 3),
    members_per_group_max=st.integers(0, 2),
)

any_branch = st.builds(
    NewBranch,
    branch_id=names,
    service=names,
    tag=names,
    kind=st.sampled_from(BranchKind),
    regions=st.lists(names, max_size=4).map(tuple),  # unsorted, repeated, empty, of any kind
    zone=names,
    parent_branch_id=names,
    monitored=st.booleans(),
    locator=st.binary(max_size=3),
)
any_scope = st.builds(
    Scope,
    services=st.lists(names, max_size=3).map(tuple),
    region=names,
    tag=names,
    zone=st.none() | names,
    waiter_service=names,
    wait_dependencies=st.booleans(),
)
any_registration = st.builds(
    RegisterBranches, command_ids, names, st.lists(any_branch, max_size=4).map(tuple), numbers
)
any_command: st.SearchStrategy[Command] = st.one_of(
    st.builds(RegisterRequest, command_ids, names, numbers),
    any_registration,
    st.builds(  # the codec refuses columns that do not fit together
        batches.merge,
        command_ids,
        st.lists(any_registration, max_size=3),
        at_ms=numbers,
        caller=names,
        bytes_max=st.just(2**20),
    ),
    st.builds(
        RegisterNumbered,
        command_ids,
        st.just("") | names,
        names,
        st.lists(any_branch, max_size=4).map(tuple),
        numbers,
    ),
    st.builds(
        CloseBranches,
        command_ids,
        st.lists(st.builds(Close, names, names, st.booleans()), max_size=4).map(tuple),
        numbers,
    ),
    st.builds(BeginWait, command_ids, names, names, names, any_scope, numbers),
    st.builds(EndWait, command_ids, names),
    st.builds(
        JoinGroup,
        command_ids,
        names,
        names,
        names,
        names,
        st.lists(names, max_size=2).map(tuple),
        names,
        numbers,
    ),
    st.builds(RenewMembers, command_ids, st.lists(names, max_size=3).map(tuple), numbers),
    st.builds(LeaveGroups, command_ids, st.lists(names, max_size=3).map(tuple)),
    st.builds(Pulse, command_ids, numbers),
    st.builds(
        ExpireRequests,
        command_ids,
        numbers,
        numbers,
        numbers,
        st.lists(names, max_size=2).map(tuple),
        st.integers(-1, 4),
    ),
    st.builds(ActivateVersion, command_ids, numbers),
    st.builds(Barrier, command_ids),
)


@given(st.lists(any_command, max_size=30), small_limits | st.just(StateLimits()))
def test_apply_never_raises(history: list[Command], limits: StateLimits) -> None:
    machine = StateMachine(limits)
    number = 0
    for command in history:
        applied = machine.apply(command)
        number += 1
        if isinstance(command, RegisterMany) and applied.result == ManyRegistered(number, ANY):
            number += len(command.counts[1:])  # unless it got the answer to an earlier command
        assert isinstance(applied, Applied)
        assert applied.revision == machine.revision == number
    rows = [msgpack.unpackb(msgpack.packb(row)) for row in snapshot.rows(machine.state)]
    loaded = snapshot.load(rows, limits)
    assert snapshot.digest(loaded.state) == snapshot.digest(machine.state)


@given(st.lists(any_command, max_size=15), any_scope)
def test_questions_never_raise(history: list[Command], scope: Scope) -> None:
    machine = StateMachine()
    for command in history:
        machine.apply(command)
    state = machine.state
    for sentence in check_basic(state):
        assert isinstance(sentence, str)
    for request in state.requests.values():
        assert queries.is_blocked(state, request, scope) in (True, False)
        queries.status(state, request, scope)
        queries.status_by_tag(request, scope)
        queries.status_by_region(request, dict.fromkeys(scope.services))
        queries.fetch_dependencies(request, Service(scope.region), scope.zone)
    queries.branches_for_subscriber(state, Service(scope.tag), scope.region)
    for group in state.groups.values():
        assert groups.owner_of(group.values(), BranchId(scope.region), scope.tag) in (None, *group)
    queries.list_requests(state, queries.RequestFilter(), position=0, page_size=1)


def test_limits_bound_everything_that_grows() -> None:
    # semantics: L3
    limits = StateLimits(
        requests_open_max=2, leases_max=2, group_members_max=3, members_per_group_max=2
    )
    machine = StateMachine(limits)
    for number in range(50):
        request_id, lease_id = RequestId(f"r{number}"), LeaseId(f"w{number}")
        branches = (NewBranch(BranchId(f"b{number}"), Service("s")),)
        machine.apply(RegisterBranches(CommandId(b"r%d" % number), request_id, branches, 0))
        machine.apply(BeginWait(CommandId(b"w%d" % number), lease_id, request_id, "n", Scope(), 9))
        subscriber_id, group = SubscriberId(f"m{number}"), "gh"[number % 2]
        machine.apply(
            JoinGroup(
                CommandId(b"m%d" % number),
                subscriber_id,
                Service("s"),
                Region("eu"),
                group,
                (),
                "n",
                9,
            )
        )
        if number % 3 == 0:
            machine.apply(ExpireRequests(CommandId(b"e%d" % number), 0, 0, 99, (), 9))
        state = machine.state
        assert len(state.requests) <= limits.requests_open_max
        assert len(state.leases) <= limits.leases_max
        assert len(state.group_members) <= limits.group_members_max
        assert max(map(len, state.groups.values())) <= limits.members_per_group_max
    assert len(machine.state.group_members) == 3
    assert machine.revision == 50 * 3 + 17
