"""Random lives of requests: no wait is granted before its data, and visible data is granted.

The judge knows only the datastore and the steps. The exceptions that it allows are those of
docs/guarantees.md.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

import pytest
from hypothesis import Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)
from support import gates
from support.cluster import DAY, HOUR, MINUTE
from visibility_world import World, outcome, sent

from chaos.benches.virtual_time import VirtualLoop, advance
from rendezvous_raft import RequestExpired, RequestNotFound
from rendezvous_raft.cluster.core.commands import EVIDENCE_VERSION, GROUPS_VERSION
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION
from rendezvous_raft.context import Session

pytestmark = pytest.mark.slow

SERVICES = ("shop", "media")
services = st.sampled_from(SERVICES)
picks = st.integers(0, 7)
delays = st.sampled_from([11 * MINUTE, 62 * MINUTE, 3 * HOUR, 2 * DAY, 15 * DAY])
fates = st.sampled_from(["registered", "overtaken by the message", "delayed", "lost"])


@dataclass
class Write:
    branch_id: str
    service: str
    request_id: str
    at_s: float
    registration: str = "never arrived"
    is_late: bool = False


@dataclass
class Process:
    """A service at work on a request, or a message."""

    session: Session
    follows: list[Write] = field(default_factory=list)
    """The writes that it must see."""
    delayed: list = field(default_factory=list)


class Lives(RuleBasedStateMachine):
    version = COMMAND_VERSION

    def __init__(self):
        super().__init__()
        self.loop = VirtualLoop()
        self.run = self.loop.run_until_complete
        self.world = self.run(World().open(self.version, SERVICES))
        self.processes, self.messages, self.writes = [], [], []
        self.excused = set()
        """The requests about which the cluster may say that it cannot know."""
        self.is_blurred = False
        self.backup = None

    def fault(self, kind):
        raise AssertionError(kind)

    def now_s(self):
        return self.loop.time() + self.world.clock.skipped_s

    def on_loop(self, function, *arguments):
        async def call():
            await advance(0.01)
            return function(*arguments)

        return self.run(call())

    @initialize(is_chosen=st.booleans(), fate=fates)
    def first_request(self, is_chosen, fate):
        self.begin_request(is_chosen, fate)

    @rule(is_chosen=st.booleans(), fate=fates)
    def begin_request(self, is_chosen, fate, service="shop"):
        request_id = f"order-{len(self.writes)}" if is_chosen else None
        self.processes.append(Process(self.on_loop(self.world.new_request, request_id)))
        self.write(-1, service, fate)

    @rule(service=services)
    def serve_another_request(self, service):
        self.begin_request(False, "registered", service)
        self.replicate(None, service)

    @precondition(lambda self: self.processes)
    @rule(pick=picks, service=services, fate=fates)
    def write(self, pick, service, fate):
        process = self.processes[pick % len(self.processes)]
        if len(process.follows) >= 12:
            return
        branch_id, register = self.on_loop(self.world.write, process.session, service)
        write = Write(branch_id, service, process.session.request_id, self.now_s())
        write.is_late = any(write.at_s - w.at_s > 10 * MINUTE for w in process.follows)
        self.writes.append(write)
        process.follows.append(write)
        if fate == "registered":
            self.register(write, register)
        self.send(pick)
        if fate == "overtaken by the message":
            self.register(write, register)
        elif fate == "delayed":
            process.delayed.append((write, register))

    def register(self, write, register):
        write.registration = self.run(outcome(register()))

    @rule()
    def deliver_registrations(self):
        """They leave together, as from the queue of a client, and so share commands."""
        delayed = [one for process in self.processes for one in reversed(process.delayed)]
        for process in self.processes:
            process.delayed.clear()
        calls = [self.loop.create_task(outcome(register())) for _, register in delayed]
        for (write, _), call in zip(delayed, calls, strict=True):
            write.registration = self.run(call)

    @rule(first=services, second=services)
    def serve_two_requests(self, first, second):
        self.begin_request(False, "delayed", first)
        self.begin_request(False, "delayed", second)
        self.deliver_registrations()

    @precondition(lambda self: self.processes)
    @rule(pick=picks)
    def send(self, pick):
        process = self.processes[pick % len(self.processes)]
        self.messages.append(Process(sent(process.session), list(process.follows)))

    @precondition(lambda self: self.processes)
    @rule(pick=picks)
    def kill_writer(self, pick):
        del self.processes[pick % len(self.processes)]

    @rule(pick=picks, service=services)
    def consume(self, pick, service):
        message = self.messages[-1 - pick % len(self.messages)]
        self.processes.append(Process(sent(message.session), list(message.follows)))
        self.read(self.processes[-1], service)

    @rule(pick=picks, seconds=delays, fate=fates)
    def consume_late_and_write(self, pick, seconds, fate):
        self.jump(seconds)
        self.consume(pick, "shop")
        self.write(-1, "shop", fate)

    @rule(count=st.sampled_from([None, 1]), service=st.sampled_from(["", *SERVICES]))
    def replicate(self, count, service=""):
        self.run(self.world.replicate(count, service))

    @rule(seconds=delays)
    def jump(self, seconds):
        self.run(advance(1))
        self.excuse_open(14 * DAY - seconds - HOUR)
        self.run(self.world.jump(seconds))

    @rule()
    def evict(self):
        self.is_blurred |= bool(self.excused)
        self.excuse_open(9 * MINUTE)
        if self.is_blurred:  # a range may replace the ids of lost requests, and covers others too
            self.excused |= {write.request_id for write in self.writes}
        self.run(self.world.run_out_of_memory())

    def excuse_open(self, age_s):
        """Excuses old requests with a write that has not arrived, or that no monitor has seen."""
        branches = self.world.state.branches
        for write in self.writes:
            is_open = write.branch_id in branches and branches[write.branch_id].open_mask
            if is_open and self.now_s() - write.at_s > age_s:
                self.excused.add(write.request_id)

    @rule()
    def snapshot(self):
        self.backup = self.world.backup()
        self.run(self.world.install_snapshot())

    @precondition(lambda self: self.backup and self.version >= EVIDENCE_VERSION)
    @rule()
    def restore_backup(self):
        self.run(self.world.replace_cluster(self.backup))
        self.excused |= {write.request_id for write in self.writes}

    def read(self, process, service):
        world, request_id = self.world, process.session.request_id
        is_blurred = self.is_blurred and request_id.startswith("order-")
        related = [write for write in self.writes if write.request_id == request_id]
        is_visible = all(write.branch_id in world.arrived for write in related)
        must_pass = is_visible and request_id not in self.excused and not is_blurred
        # Monitors check for old branches only every 30 s.
        answer = self.run(world.read(process.session, service, 60 if must_pass else 1))
        if answer != "granted":
            if must_pass:
                was_registered = all(write.registration == "granted" for write in related)
                self.fault(
                    "a late message is refused" if was_registered else "a dead writer blocks"
                )
            return
        for write in process.follows:
            is_stale = write.service == service and write.branch_id not in world.arrived
            if is_stale and not (is_blurred and request_id in self.excused):
                # Each service replicates in order, so the gap of overtaken writes cannot occur.
                is_refused = write.is_late and write.registration == "expired"
                self.fault("a late write is missed" if is_refused else "a long lag is missed")

    def teardown(self):
        try:
            for _ in ("with the lag", "without it"):
                for message in self.messages[-4:]:
                    self.read(Process(sent(message.session), message.follows), "shop")
                self.replicate(None)
        finally:
            self.run(self.world.close())
            self.run(self.loop.shutdown_asyncgens())
            assert not asyncio.all_tasks(self.loop)
            self.loop.close()


def test_the_machine_takes_the_path_of_production():
    lives = Lives()
    lives.serve_two_requests("shop", "shop")
    lives.teardown()
    assert lives.world.state.version == COMMAND_VERSION
    assert lives.world.streams[-1].shared_results == 1


def test_a_wait_depends_on_the_data_and_not_on_the_age():
    # semantics: T1, T2, T3, T4, T5, T6, T7
    run_state_machine_as_test(Lives, settings=settings(stateful_step_count=25))


@pytest.mark.parametrize(
    "wanted", ["a late write is missed", "a long lag is missed", "a late message is refused"]
)
@pytest.mark.long(reason="searches up to 500 histories for each planted fault")
def test_the_machine_finds_the_faults_of_final_expiry(wanted, monkeypatch):
    """With version 2 of the commands, and a reader that takes an absent request for settled."""

    class Guessing(Lives):
        version = GROUPS_VERSION

        def fault(self, kind):
            assert kind != wanted, kind

    guess = lambda: suppress(RequestNotFound, RequestExpired)
    monkeypatch.setattr(gates, "accepting_absence", guess)
    search = settings(
        max_examples=500,
        stateful_step_count=15,
        derandomize=True,
        phases=[Phase.generate],
        report_multiple_bugs=False,
    )
    with pytest.raises(AssertionError, match=wanted):
        run_state_machine_as_test(Guessing, settings=search)
