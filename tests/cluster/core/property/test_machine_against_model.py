"""The state machine and the model of the semantics get the same commands and must always agree."""

from __future__ import annotations

import hypothesis
import pytest
from history_strategies import (
    REGIONS,
    REQUEST_IDS,
    SERVICES,
    Table,
    begin_waits,
    closings,
    commands,
    durations_ms,
    expirations,
    joins,
    leaves,
    registration_of,
    registrations,
    renewals,
    request_ids,
    scopes,
    settlings,
    tables,
)
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.stateful import initialize, precondition, rule
from support.line_machine import LineMachine, run

from chaos.semantics.lines import command_of, line_of, write_scope
from chaos.semantics.reference import model_scope
from chaos.semantics.scenario import Scenario
from rendezvous_raft.cluster.core.commands import (
    BeginWait,
    CloseBranches,
    Command,
    ExpireRequests,
    JoinGroup,
    LeaveGroups,
    NewBranch,
    RegisterNumbered,
    RenewMembers,
    Scope,
)
from rendezvous_raft.types import BranchId, CommandId, RequestId, Service

QUESTIONS = (
    "check-all zone=",
    "check-all waiter=a",
    *(f"list {service} {region}" for service in SERVICES for region in (*REGIONS, "nowhere")),
)
"""Asked after every line. The checks are those that mutual waits influence most (S5, S5.1)."""


class MachineAgainstModel(LineMachine):
    """Lines for a scenario, which compares the state machine with the model after each."""

    optional = (
        r" \+ [^+]+?(?= \+| request=| at=|$)",
        r"(?<=open |lose )[^+]+ \+ ",
        r" (tag|zone|parent|locator|waiter|keep|at)=\S+",
        r" (unmonitored|dependencies)\b",
        r",[\w-]+",
    )

    def __init__(self) -> None:
        super().__init__()
        self.scenario = Scenario()

    def perform(self, line: str) -> None:
        for each in (line, *QUESTIONS):
            list(self.scenario.perform(each))

    def propose(self, command: Command) -> None:
        self.do(line_of(command))

    @initialize(
        table=tables,
        answers_ttl_ms=st.sampled_from([2, 1_000]),
        registered=st.integers(0, len(REQUEST_IDS)),
    )
    def start(self, table: Table, answers_ttl_ms: int, registered: int) -> None:
        self.registrations, self.closings = registrations(table), closings(table)
        self.do(f"remember {answers_ttl_ms}")
        for request_id in REQUEST_IDS[:registered]:
            self.propose(registration_of(table, request_id))

    @rule(request_id=request_ids)
    def register_request(self, request_id: RequestId) -> None:
        self.do(f"register {request_id}")

    @rule(choices=st.data())
    def register_branches(self, choices: st.DataObject) -> None:
        self.propose(choices.draw(self.registrations))

    @rule(choices=st.data())
    def register_more_branches(self, choices: st.DataObject) -> None:
        self.propose(choices.draw(self.registrations))

    @rule(
        request_id=st.just(RequestId("")) | request_ids,
        prefix=st.sampled_from(["p", "q"]),
        own=st.lists(st.sampled_from(["", "p_1", "p_2"]), max_size=3),
    )
    def register_numbered(self, request_id: RequestId, prefix: str, own: list[str]) -> None:
        branches = tuple(NewBranch(BranchId(name), Service("s")) for name in own)
        self.propose(RegisterNumbered(CommandId(b""), request_id, prefix, branches, 1))

    @rule(choices=st.data())
    def close_branches(self, choices: st.DataObject) -> None:
        self.propose(choices.draw(self.closings))

    @rule(command=settlings)
    def close_all_branches(self, command: CloseBranches) -> None:
        self.propose(command)

    @rule(command=begin_waits)
    def begin_wait(self, command: BeginWait) -> None:
        self.propose(command)

    @rule(name=st.sampled_from(["w1", "w2", "w3"]))
    def end_wait(self, name: str) -> None:
        self.do(f"end-lease {name}")

    @rule(command=joins)
    def join_group(self, command: JoinGroup) -> None:
        self.propose(command)

    @rule(command=renewals)
    def renew_members(self, command: RenewMembers) -> None:
        self.propose(command)

    @rule(command=leaves)
    def leave_groups(self, command: LeaveGroups) -> None:
        self.propose(command)

    @rule(elapsed_ms=durations_ms)
    def pulse(self, elapsed_ms: int) -> None:
        self.do(f"pulse {elapsed_ms}")

    @rule(command=expirations)
    def expire(self, command: ExpireRequests) -> None:
        self.propose(command)

    @rule(version=st.integers(0, 3))
    def activate_version(self, version: int) -> None:
        self.do(f"version {version}")

    @rule()
    def pass_barrier(self) -> None:
        self.do("barrier")

    @precondition(lambda self: self.scenario.proposed)
    @rule(number=st.integers(0, 99), is_retry=st.booleans())
    def repeat(self, number: int, is_retry: bool) -> None:
        """As a retry with the same command id, or as a new command."""
        proposed = list(self.scenario.proposed)
        line = proposed[number % len(proposed)]
        self.do(f"retry {line}" if is_retry else line)

    @rule(scope=scopes)
    def check(self, scope: Scope) -> None:
        self.do(f"check-all {write_scope(model_scope(scope))}")

    @precondition(lambda self: self.scenario.machine.state.requests)
    @rule(service=st.sampled_from(["", *SERVICES]), number=st.integers(0, 99))
    def ask_dependencies(self, service: str, number: int) -> None:
        requests = list(self.scenario.machine.state.requests)
        self.do(f"use {requests[number % len(requests)]}")
        self.do(f"dependencies {service}")


@pytest.mark.timeout(300)  # it only computes, and other programs may use the processors too
def test_the_state_machine_agrees_with_the_model() -> None:
    run(MachineAgainstModel, hypothesis.settings(stateful_step_count=50))


@given(tables.flatmap(commands))
def test_a_command_can_be_read_from_its_line(command: Command) -> None:
    assert command_of(line_of(command), command.command_id, RequestId("")) == command
