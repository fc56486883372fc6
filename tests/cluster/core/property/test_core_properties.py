"""Laws of the state machine that hold for every history.

A *history* is a list of commands that Hypothesis draws (`history_strategies.py`). Each command is
also a *line* of text, so `History(*history.lines, line)[-1]` is the command that `line` means after
that history. A *crowd* is a history of one request with many branches. A *place* is a branch in one
region. Equal digests mean equal states.
"""

from __future__ import annotations

from history_strategies import (
    BRANCH_IDS,
    REQUEST_IDS,
    History,
    command_lines,
    crowds,
    essence,
    histories,
    is_remembered,
    replay,
    request_ids,
    scopes,
    tables,
    with_command_id,
)
from hypothesis import assume, given
from hypothesis import strategies as st

from chaos.semantics.lines import line_of
from chaos.semantics.reference import Reference, model_scope
from rendezvous_raft.cluster.core import queries
from rendezvous_raft.cluster.core.commands import (
    BeginWait,
    Command,
    Pulse,
    RegisterBranches,
    RegisterRequest,
    Scope,
)
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.results import (
    BranchesRegistered,
    LeaseChanged,
    Rejected,
    RequestRegistered,
    RequestsExpired,
)
from rendezvous_raft.cluster.core.snapshot import digest
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.types import ALL_REGIONS, BranchId, CommandId, Region, Revision

LATE = 1_000
"""Number of a command that is proposed after a whole history."""


@given(histories())
def test_a_closed_region_never_opens_again(history: list[Command]) -> None:
    # semantics: W4, U2. The revision tells a branch from a later one with the same id.
    machine = StateMachine()
    closed: set[tuple[BranchId, Revision, Region]] = set()
    for command in history:
        machine.apply(command)
        listed = {
            (branch.branch_id, branch.revision, region)
            for queue in machine.state.queues.values()
            for branch in queue.after(0)
            for region in branch.open_regions() or (ALL_REGIONS,)
        }
        for branch in machine.state.branches.values():
            for region in branch.regions or (ALL_REGIONS,):
                place = (branch.branch_id, branch.revision, region)
                if branch.is_open_in(region) or (region == ALL_REGIONS and branch.open_mask):
                    assert place not in closed
                else:
                    closed.add(place)
        assert not listed & closed


@given(histories(), command_lines)
def test_a_command_applied_twice_changes_nothing_the_second_time(
    history: History, line: str
) -> None:
    # semantics: G2
    machine = replay(history)
    command = History(*history.lines, line)[-1]
    first = machine.apply(command)
    assume(not isinstance(command, Pulse) or command.elapsed_ms == 0)
    assume(not (isinstance(first.result, RequestsExpired) and first.result.more))
    before = digest(machine.state)
    second = machine.apply(command)
    assert digest(machine.state) == before
    if not isinstance(command, BeginWait):  # a lease is renewed, and others learn of that
        assert second.events == ()
    assert second.revision == first.revision + 1
    if is_remembered(first.result):
        assert second.result == first.result
    if isinstance(first.result, Rejected):
        assert second.result == first.result
    if isinstance(first.result, LeaseChanged):
        assert isinstance(second.result, LeaseChanged)


@given(histories(), st.integers(0, 99))
def test_a_late_retry_of_a_write_gets_the_first_answer_and_changes_nothing(
    history: History, which: int
) -> None:
    # semantics: G2. However much has happened since, expiry included.
    machine = StateMachine()
    answers = [(command, machine.apply(command).result) for command in history]
    writes = [(command, result) for command, result in answers if is_remembered(result)]
    assume(writes)
    command, result = writes[which % len(writes)]
    before = digest(machine.state)
    retried = machine.apply(command)
    assert retried.result == result
    assert retried.events == ()
    assert digest(machine.state) == before


@given(histories())
def test_a_write_is_idempotent_by_its_ids_when_its_answer_is_forgotten(
    history: list[Command],
) -> None:
    # semantics: G2. Every write is proposed twice, the second time as if by another node.
    machine = StateMachine(StateLimits(answer_ttl_ms=0))
    for number, command in enumerate(history):
        first = machine.apply(command)
        if not is_remembered(first.result):
            continue
        before = essence(machine)
        again = machine.apply(with_command_id(command, LATE + number))
        if isinstance(command, RegisterRequest):
            assert again.result == RequestRegistered(command.request_id, created=False)
        if isinstance(command, RegisterBranches):
            assert isinstance(again.result, BranchesRegistered)
            assert again.result.already_existed
        if request_still_there(machine, first.result):
            assert again.events == ()
            assert essence(machine) == before


def request_still_there(machine: StateMachine, result: object) -> bool:
    """A retry is answered from memory; its request may have gone since."""
    request_id = getattr(result, "request_id", None)
    return request_id is None or request_id in machine.state.requests


@st.composite
def batches(draw: st.DrawFn) -> str:
    """A line that registers any branches in any request."""
    table = draw(tables)
    chosen = draw(st.lists(st.sampled_from(BRANCH_IDS), min_size=1, max_size=6))
    branches = tuple(table[branch_id] for branch_id in chosen)
    return line_of(RegisterBranches(CommandId(b""), draw(request_ids), branches, 0))


@given(histories(), batches())
def test_a_batch_is_registered_as_a_whole_or_not_at_all(history: History, line: str) -> None:
    # semantics: W3
    machine = replay(history)
    command = History(*history.lines, line)[-1]
    assert isinstance(command, RegisterBranches)
    before, known = digest(machine.state), set(machine.state.branches)
    applied = machine.apply(command)
    if isinstance(applied.result, Rejected):
        assert digest(machine.state) == before
        assert applied.events == ()
    else:
        assert set(machine.state.branches) == known | {new.branch_id for new in command.branches}
        for new in command.branches:
            branch = machine.state.branches[new.branch_id]
            assert branch.request_id == command.request_id
            assert branch.has_content_of(new)


@given(crowds(), st.lists(scopes, min_size=3, max_size=6))
def test_the_predicate_is_the_definition(crowd: History, asked: list[Scope]) -> None:
    # semantics: S1, S2, S3, S4, S5
    machine, reference = replay(crowd), Reference()
    for command in crowd:
        reference.apply(command)
    model, request = reference.model, machine.state.requests[REQUEST_IDS[0]]
    for scope in asked:
        for mutual in (True, False):
            found = queries.open_in_scope(machine.state, request, scope, mutual_waits=mutual)
            expected = model.blocking(request.request_id, model_scope(scope), mutual=mutual)
            assert [branch.branch_id for branch in found] == expected
        tags = {tag: status.value for tag, status in queries.status_by_tag(request, scope).items()}
        assert tags == model.tags(request.request_id, model_scope(scope))


@given(histories())
def test_every_event_is_a_fact(history: list[Command]) -> None:
    # semantics: W6, U1. Opened and closed places, told by events alone, are those of the state.
    machine = StateMachine()
    told: set[tuple[BranchId, Region]] = set()
    settled: set[str] = set()
    for command in history:
        for event in machine.apply(command).events:
            match type(event).__name__:
                case "RequestOpened":
                    settled.add(event.request_id)
                case "BranchOpened":
                    told |= {(event.branch_id, region) for region in event.regions or ("",)}
                    settled.discard(event.request_id)
                case "BranchClosed":
                    for region in event.regions or ("",):
                        told.remove((event.branch_id, region))
                case "RequestSettled":
                    settled.add(event.request_id)
                case "RequestExpired":
                    assert event.settled == (event.request_id in settled)
                    settled.discard(event.request_id)
                    assert {b.branch_id for b in event.branches} <= {b for b, _ in told}
        told = {(b, region) for b, region in told if b in machine.state.branches}
        assert settled == set(machine.state.settled_order)
        assert told == {
            (branch.branch_id, region)
            for branch in machine.state.branches.values()
            if branch.open_mask
            for region in branch.open_regions() or (ALL_REGIONS,)
        }
