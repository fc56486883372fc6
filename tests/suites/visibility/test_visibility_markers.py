"""Random lives of requests whose reads check for markers, standalone and with a cluster.

Hypothesis drives three processes of `visibility_deployment.py` through random calls, messages,
redirects, writes, failovers and reads. Each read is judged by two promises:

- `STALE` is the failure of the first: a read has all writes that precede it, unless it fails or is
  *counted* as a read without evidence.
- `BLOCKED` is the failure of the second: a read goes ahead if its data is visible.

The judge never consults a context. It keeps its own record, a `Past`, of the writes that precede
each piece of work, and compares that with the data of the server.

A write is *lost* if a failover has dropped it. The judge excuses a read that lacks a write in two
cases: old markers were deleted while the write was lost or still open, an hour after it began
(`is_in_gap`); or the write is lost, and a context had no space for it. No read needs a write
that a reader has *released* after the end of its transaction.

A *released* SDK is one of an earlier release, which drops the fields of a context that it does not
know. A *stranger* is a program that writes without a marker.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import textwrap
from collections import Counter
from dataclasses import dataclass, field, replace

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    precondition,
    rule,
    run_state_machine_as_test,
)
from support.cluster import DAY, HOUR, MINUTE
from visibility_deployment import CHECKPOINT_S, RULES, Deployment, Work, released

from chaos.benches.virtual_time import VirtualLoop, advance, run_virtual
from rendezvous_raft.context import RendezvousContext, Session
from rendezvous_raft.context.session import ReadNeeds
from rendezvous_raft.instrument import server_clock
from rendezvous_raft.protocol.limits import CONTEXT_BRANCHES_MAX
from rendezvous_raft.tracking import database_identity
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints
from rendezvous_raft.tracking.reads import read_wait, required_writes, requirements
from rendezvous_raft.tracking.writes import write as writes

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

STANDALONE, CLUSTER = ("standalone",) * 3, ("cluster",) * 3
MIXED = ("cluster", "standalone", "cluster")
"""Each of these three deployments says for each process whether it uses a cluster."""
STALE, BLOCKED = "a stale read", "visible data is not read"
SHORT_S, LONG_S = 0.03, 60
"""The timeouts of reads. A read that must go ahead gets the long one, because monitors check for
old branches only every 30 s."""
JUDGED = Counter()
"""How many reads of each kind were judged, to show that the search has reached every kind."""

picks = st.integers(0, 3)
"""Chooses a step, a message or a transaction, counted back from the latest."""
hosts = st.integers(0, 2)
shards = st.sampled_from([0, 0, 1])
services = st.sampled_from(["shop", "shop", "shop", "media"])
endings = st.sampled_from(["commit", "commit", "roll back", "doubt"])
rarely = st.sampled_from([False, False, False, True])
skews = st.sampled_from([0, -50, 50, -2 * HOUR, 2 * HOUR])


@dataclass
class Past:
    """The writes that precede a call or a message, according to the judge's own record."""

    writes: list = field(default_factory=list)
    cookie: list = field(default_factory=list)
    """The writes of earlier requests of the browser."""
    is_vague: bool = False
    """Whether a released SDK or the size of the context may have removed the origin of a write."""

    def __add__(self, other):
        return Past(
            list(dict.fromkeys(self.writes + other.writes)),
            list(dict.fromkeys(self.cookie + other.cookie)),
            self.is_vague or other.is_vague,
        )


@dataclass(eq=False)
class Step:
    """The work on one page, call or message, with the judge's record of it."""

    work: Work
    past: Past
    caller: Step | None = None
    """The step that still waits for the response of this one."""
    is_behind_released: bool = False
    """Whether the call and its response pass through a released SDK."""
    own: list = field(default_factory=list)
    """The transactions that this step has begun itself."""


class Markers(RuleBasedStateMachine):
    """Each rule is one event in the deployment. The rules that read also judge the result.

    In the arguments of the rules, `host` is the index of a process, and `shard` is that of a shard
    of the datastore. `pick` counts back from the latest step, message or transaction.
    """

    deployments = (STANDALONE, STANDALONE, MIXED, CLUSTER)
    is_fresh_by_default = False
    """Whether every call takes a checkpoint, which would hide most faults of markers."""

    def __init__(self):
        super().__init__()
        self.loop, self.patch = VirtualLoop(), pytest.MonkeyPatch()
        self.steps, self.messages = [], []
        # One browser: its cookie, the writes that the cookie must name, and how often it was set.
        self.cookie, self.browsed, self.pages = "", Past(), 0
        self.is_cluster_sure = True
        """Whether the cluster has had no outage, and has dropped no request."""
        self.world = None

    def run(self, function, *arguments, **options):
        """Calls a plain or async function on the loop with virtual time, and returns its result."""

        async def call():
            result = function(*arguments, **options)
            return await result if inspect.isawaitable(result) else result

        return self.loop.run_until_complete(call())

    def fault(self, kind, detail):
        raise AssertionError(f"{kind}: {detail}")

    def step(self, pick):
        return self.steps[-1 - pick % len(self.steps)]

    @initialize(data=st.data(), has_names=st.booleans(), skews_s=st.tuples(skews, skews, skews))
    def deploy(self, data, has_names, skews_s):
        kinds = data.draw(st.sampled_from(self.deployments))
        self.world = Deployment(self.patch, has_names=has_names)
        if not self.is_fresh_by_default:
            self.patch.setattr(ReadNeeds, "make_fresh", lambda *_: None)
        self.processes = self.run(self.world.start, kinds, skews_s)
        self.open_page(0)

    # Contexts

    def open_page(self, host):
        work = self.run(self.world.visit, self.processes[host], self.cookie)
        self.steps.append(Step(work, Past([], self.browsed.writes, self.browsed.is_vague)))
        self.page = self.steps[-1]

    @precondition(lambda self: self.pages < 3)  # a cookie has space for only a few requests
    @rule(host=hosts)
    def redirect(self, host):
        """The browser takes the current page's cookie, if there is one, and opens another page."""
        if cookie := self.run(self.world.cookie_of, self.page.work):
            past, self.cookie, self.pages = self.page.past, cookie, self.pages + 1
            is_full = len(self.world.transactions) > CONTEXT_BRANCHES_MAX
            older = [] if is_full else past.cookie  # the cookie may or may not have kept them
            self.browsed = Past(past.writes + older, [], past.is_vague or is_full)
        self.open_page(host)

    @rule(pick=picks, is_released=rarely)
    def send(self, pick, is_released):
        step = self.step(pick)
        headers = self.run(self.world.send, step.work)
        past = step.past + Past(is_vague=is_released)
        if past.is_vague:
            past.cookie = []  # only the service that gets the cookie has all of it
        self.messages.append((released(headers) if is_released else headers, past))

    @precondition(lambda self: self.messages)
    @rule(pick=picks, host=hosts)
    def consume(self, pick, host):
        headers, past = self.messages[-1 - pick % len(self.messages)]
        self.steps.append(
            Step(self.run(self.world.receive, self.processes[host], headers), past + Past())
        )

    @rule(pick=picks, host=hosts, is_released=rarely)
    def call(self, pick, host, is_released):
        caller = self.step(pick)
        self.send(pick, is_released)
        self.consume(0, host)
        self.steps[-1].caller, self.steps[-1].is_behind_released = caller, is_released

    @precondition(lambda self: any(step.caller for step in self.steps))
    @rule()
    def respond(self):
        """The latest open call returns. Its caller learns its writes, and is the latest step."""
        callee = [step for step in self.steps if step.caller][-1]
        caller, callee.caller = callee.caller, None
        self.run(
            self.world.respond, callee.work, caller.work, is_released=callee.is_behind_released
        )
        caller.past += callee.past
        self.steps.remove(caller)
        self.steps.append(caller)

    # Writes

    @rule(pick=picks, shard=shards, service=services)
    def begin(self, pick, shard, service):
        step = self.step(pick)
        transaction = self.run(self.world.begin, step.work, self.world.shards[shard], service)
        step.past += Past([transaction])
        step.own.append(transaction)

    @precondition(lambda self: self.world.open_writes)
    @rule(pick=picks, how=endings)
    def end(self, pick, how):
        transactions = list(self.world.open_writes)
        self.run(self.world.end, transactions[-1 - pick % len(transactions)], how)

    @rule(pick=picks, shard=shards, service=services, how=endings, is_overtaken=st.booleans())
    def write(self, pick, shard, service, how, is_overtaken):
        """Runs a whole transaction. With `is_overtaken`, a message leaves before its end."""
        self.begin(pick, shard, service)
        if is_overtaken:
            self.send(pick, is_released=False)
        self.end(0, how)

    @precondition(lambda self: len(self.world.transactions) < CONTEXT_BRANCHES_MAX)
    @rule(pick=picks, shard=shards, count=st.sampled_from([CONTEXT_BRANCHES_MAX, 70]))
    def write_in_parallel(self, pick, shard, count):
        """Fills a context, with transactions that all begin before the first one commits."""
        for _ in range(count):
            self.begin(pick, shard, "media")
        for _ in range(count):
            self.end(0, "commit")
        self.step(pick).past.is_vague = True

    @rule(
        shard=shards,
        host=hosts,
        how=st.sampled_from(["kill", "give up", "stay open", "fail over"]),
        is_overtaken=st.booleans(),
    )
    def deliver_late(self, shard, host, how, is_overtaken):
        """A message is old enough for a release, and its write has had an accident or is slow."""
        self.open_page(host)
        self.begin(0, shard, "shop")
        if is_overtaken or how in {"kill", "stay open"}:
            self.send(0, is_released=False)
        if how != "stay open":
            self.end(0, "commit" if how == "fail over" else how)
        if how == "fail over":
            self.fail_over(shard)
        if not (is_overtaken or how in {"kill", "stay open"}):
            self.send(0, is_released=False)
        if how in {"kill", "give up"}:  # The page cannot go on, but the user opens another.
            self.steps.pop()
            self.open_page(host)
        self.run(advance, 4)
        self.consume(0, (host + 1) % 3)
        self.read(0, shard, "shop", "primary")

    # The datastore and the cluster

    @rule(shard=shards, count=st.sampled_from([None, 1]))
    def replicate(self, shard, count):
        self.world.shards[shard].replicate(count)

    @rule(shard=shards)
    def fail_over(self, shard):
        self.world.shards[shard].fail_over()

    @rule(seconds=st.sampled_from([20 * MINUTE, 70 * MINUTE, 3 * DAY]))
    def delete_markers_later(self, seconds):
        self.is_cluster_sure = False
        self.world.clock.skipped_s += seconds
        self.run(advance, 0.1)
        for shard in self.world.shards:
            self.run(self.world.delete_markers, shard)

    @precondition(lambda self: self.world.queued)
    @rule()
    def register(self):
        self.run(self.world.register)

    @precondition(lambda self: self.world.has_cluster)
    @rule()
    def stop_or_start_cluster(self):
        self.world.is_down, self.is_cluster_sure = not self.world.is_down, False

    # Reads

    @rule(
        pick=picks,
        shard=shards,
        service=services,
        how=st.sampled_from(["replica", "primary", "fall back", "proceed", "catch up"]),
    )
    def read(self, pick, shard, service, how):
        """Reads in one step, and judges the result by both promises.

        `how` names the server, or else the read goes to the replica: with a rule that falls back,
        with a rule that proceeds after its timeout, or while the replica catches up.
        """
        step, shard = self.step(pick), self.world.shards[shard]
        server = shard.primary if how == "primary" else shard.replica
        # The read needs all earlier writes of its service and shard, except its own open ones.
        needed = [
            one
            for one in step.past.writes + step.past.cookie
            if one.shard is shard and one.service == service
            if not (one.state == "open" and one in step.own)
        ]
        expected = self.expected(step, needed, on_primary=how in {"primary", "fall back"})
        needs = step.work.session.needs
        if expected and how != "primary" and (needs.news_s or needs.since_s):
            expected.add("counted")  # A checkpoint may be late, but it fails no read.
        options = {"when_late": "primary"} if how == "fall back" else {}
        options |= {"on_timeout": "proceed"} if how == "proceed" else {}
        chosen = replace(RULES[service], timeout=LONG_S if expected else SHORT_S, **options)
        arrival = self.run(self.world.replicate_soon, shard) if how == "catch up" else None
        server, result = self.run(self.world.query, step.work, server, chosen)
        if arrival:
            arrival.cancel()
        lacking = [one for one in needed if one not in server.data and one.state != "rolled back"]
        JUDGED["released"] += result == "read" and any(one.is_released for one in lacking)
        lacking = [one for one in lacking if not one.is_released]
        # A read counts under its result, and also as "guarded" if it needed a write.
        JUDGED.update([result.partition("(")[0]] + ["guarded"] * bool(needed))
        # The context may have been full, which excuses a lost write.
        if step.past.is_vague and len(self.world.transactions) > CONTEXT_BRANCHES_MAX:
            lacking = [one for one in lacking if not one.is_lost]
        if result == "read" and not all(one.is_in_gap for one in lacking):
            self.fault(STALE, lacking)
        if expected and result not in expected:
            self.fault(BLOCKED, result)

    @rule()
    def cut_or_restore_checkpoints(self):
        self.world.takes_checkpoints = not self.world.takes_checkpoints

    @rule(
        host=hosts,
        shard=shards,
        after_s=st.sampled_from([CHECKPOINT_S / 2, 2 * CHECKPOINT_S]),
        how=st.sampled_from(["stuck", "fall back", "catch up", "fail over"]),
    )
    def read_fresh(self, host, shard, after_s, how):
        """A stranger writes between the starts of two fresh requests, which may overlap.

        Each request must see all that was committed before its start. So the second one must not
        rely on the checkpoint of the first, which is still in progress if `after_s` is short.
        """
        world, shard, process = self.world, self.world.shards[shard], self.processes[host]
        options = {"when_late": "primary"} if how == "fall back" else {}
        chosen = replace(RULES["shop"], timeout=SHORT_S, **options)

        async def visit():
            work, committed = world.visit(process), set(shard.primary.data)
            work.call.session = work.session.fresh_from_now()
            server, result = await world.query(work, shard.replica, chosen)
            return result, [one for one in committed - server.data if not one.is_lost]

        async def overlap():
            first = asyncio.create_task(visit())
            await advance(after_s)
            shard.fail_over() if how == "fail over" else shard.replicate()
            world.write_as_stranger(shard)
            if how == "catch up":
                world.replicate_soon(shard)
            return await asyncio.gather(first, visit(), advance(0.01))

        for result, lacking in self.run(overlap)[:2]:
            JUDGED["fresh"] += result == "read"
            if result == "read" and lacking:
                self.fault(STALE, lacking)
            if result != "read" and world.takes_checkpoints and how in {"fall back", "catch up"}:
                self.fault(BLOCKED, result)

    def expected(self, step, needed, *, on_primary):
        """Returns the allowed results of a read that must go ahead. Empty: it may wait or fail.

        A standalone read must go ahead if its context names all `needed` writes, and these are
        visible. With a cluster, all writes of the run must be visible. Besides, either the cluster
        knows them all, or the cluster is down and the context names the needed ones.
        """
        world = self.world
        in_transit = {entry[0] for shard in world.shards for entry in shard.in_transit}

        def are_visible(transactions, lagging):
            return not any(
                one.state == "open" or one.is_lost or one in lagging for one in transactions
            )

        if step.work.process.client is None:
            is_due = not step.past.is_vague and are_visible(
                needed, () if on_primary else in_transit
            )
            return {"read"} if is_due else set()
        # With a cluster, the read also waits for the writes of services that ran in parallel.
        # `is_helped`: the cluster has every registration, so it can name the needed writes.
        is_helped = self.is_cluster_sure and not world.queued
        # `is_named`: the context names the needed writes, so the read can do without the cluster.
        is_named = not step.past.is_vague
        # `is_small`: the run has no more writes than one context can name.
        is_small = len(world.transactions) <= CONTEXT_BRANCHES_MAX
        is_due = are_visible(world.transactions, in_transit) and (
            (is_helped and is_small) or (is_named and world.is_down)
        )
        return {"read", "counted"} if is_due else set()

    def teardown(self):
        try:
            if self.world is not None:
                self.read_everything()
        finally:
            if self.world is not None:
                self.run(self.world.stop)
            self.loop.run_until_complete(self.loop.shutdown_asyncgens())
            self.loop.close()
            self.patch.undo()

    def read_everything(self):
        """Ends each run with reads, so that a run that drew none is judged too.

        The last two steps send messages, whose receivers read both shards: first while the replicas
        may lag, and again after all transactions have ended and the replicas have caught up.
        """
        for pick in reversed(range(min(2, len(self.steps)))):
            self.send(pick, is_released=False)
        for how in ("fall back", "replica", "replica after the end"):
            if how == "replica after the end":
                while self.world.open_writes:
                    self.end(0, "roll back")
                self.run(self.world.register)
                for shard in self.world.shards:
                    shard.replicate()
            for pick in range(min(3, len(self.messages))):
                self.consume(pick, 1 + pick % 2)
                for shard in (0, 1):
                    self.read(0, shard, "shop", how)


class WithLosses(Markers):
    """Adds lost contexts. They would only slow down the search for most planted faults."""

    @rule(host=hosts, shard=shards, is_fresh=st.booleans(), falls_back=st.booleans())
    def read_after_lost_responses(self, host, shard, is_fresh, falls_back):
        """A request reads with a checkpoint, loses the context of a writer, and reads again."""
        world, shard = self.world, self.world.shards[shard]
        chosen = replace(
            RULES["shop"], timeout=SHORT_S, when_late="primary" if falls_back else "wait"
        )
        work = self.run(world.visit, self.processes[host])
        if is_fresh:
            work.call.session = self.run(work.session.fresh_from_now)
        for _ in range(2):
            written = self.run(world.write_as_stranger, shard)
            self.run(world.respond_unreadably, work)
            server, result = self.run(world.query, work, shard.replica, chosen)
            JUDGED["repaired"] += result == "read"
            if result == "read" and written not in server.data:
                self.fault(STALE, written)
            if result != "read" and falls_back and world.takes_checkpoints:
                self.fault(BLOCKED, result)
            shard.replicate()


@pytest.fixture(autouse=True)
def _quiet():
    logging.disable(logging.ERROR)  # each counted read warns
    yield
    logging.disable(logging.NOTSET)


class FreshByDefault(WithLosses):
    is_fresh_by_default = True


@pytest.mark.parametrize("machine", [WithLosses, FreshByDefault])
def test_no_read_precedes_its_data_and_visible_data_is_read(checks_coverage, machine):
    # semantics: E1, E2
    JUDGED.clear()
    examples = max(50, settings().max_examples // 4)
    search = settings(max_examples=examples, stateful_step_count=30, phases=[Phase.generate])
    run_state_machine_as_test(machine, settings=search)
    kinds = "guarded", "fresh", "repaired", "released", "read", "DeadlineExceeded"
    if checks_coverage:
        assert min(JUDGED[one] for one in kinds) > 0


# Planted faults

FAULTS = {
    "a write replaces markers that its server lacks": (
        STALE, writes.Write, "add", "if self._is_here(", "if True or self._is_here("),
    "a rollback leaves no marker": (
        BLOCKED, writes.Write, "rolled_back", "!= self._exports", "< self._exports"),
    "an id has the time of its writer": (
        STALE, server_clock.ServerClock, "now_ms", "if self._offset_ms is None", "if True"),
    "a reader ignores the horizon": (
        BLOCKED, database_identity.DatabaseIdentity, "explain",
        "(missing, latest_horizon)", "(missing, '')"),
    "a lagging replica is taken for another shard": (
        STALE, database_identity.DatabaseIdentity, "_compare", "if kind != self.kind", "if True"),
    "the ids from a released SDK are ignored": (
        STALE, required_writes.RequiredWrites, "wanted", "elif self._has_unnamed", "elif False"),
    "a read that gives up is not counted": (
        STALE, read_wait.ReadWait, "_give_up", "await self._do_without(", "slice("),
    "an open transaction is released": (
        STALE, required_writes.RequiredWrites, "has_ended", "return self", "return True or self"),
    "a response is ignored": (
        STALE, Session, "learn", "== self.request_id", "!= self.request_id"),
    "a request shares a checkpoint that began before it": (
        STALE, checkpoints.Checkpoint, "serves", "self.began_s >", "self.ended_s >"),
    "a fresh read without a checkpoint is not counted": (
        STALE, read_wait.ReadWait, "keep_waiting_or_give_up", "await self._do_without(", "slice("),
    "a request keeps its checkpoint after it has lost a context": (
        STALE, requirements, "choose", " and known.serves(requirement.since_s)", ""),
    "a checkpoint serves only the earliest of its causes": (
        STALE, requirements, "required_checkpoint", "max(", "min("),
}  # fmt: skip
"""For each fault: the failure that the judge must report, the class or module, its function, a
piece of that function's source, and the wrong text that replaces the piece."""
RARE = {
    "a write replaces markers that its server lacks",
    "a reader ignores the horizon",
}
"""These take the longest to show."""


@pytest.mark.parametrize(
    "name", [pytest.param(one, marks=[pytest.mark.long] * (one in RARE)) for one in FAULTS]
)
def test_the_machine_finds_a_planted_fault(name, monkeypatch):
    wanted, owner, method, right, wrong = FAULTS[name]
    function, changed = getattr(owner, method), {}
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(right) == 1
    exec(source.replace(right, wrong), function.__globals__, changed)  # noqa: S102
    monkeypatch.setattr(owner, method, changed[method])

    class Faulty(Markers):
        deployments = (STANDALONE,)

        def fault(self, kind, detail):
            assert kind != wanted, kind

    class FaultyWithLosses(Faulty, WithLosses):
        pass

    search = settings(
        max_examples=1_000,
        stateful_step_count=20,
        derandomize=True,
        phases=[Phase.generate],
        report_multiple_bugs=False,
    )
    machine = FaultyWithLosses if owner is requirements else Faulty
    with pytest.raises(AssertionError, match=wanted):
        run_state_machine_as_test(machine, settings=search)


# The size of a context

MARKERS_MAX = writes.UNREPLACED_MAX + 2
"""The most markers that a context may name for each shard: those that may accumulate before a
writer verifies them, the latest one, and one without a stored id."""
steps = st.tuples(
    st.sampled_from(["write", "call", "message", "redirect"]), shards, st.sampled_from([1, 2, 20])
)
"""One part of a pattern: how the work reaches its writer, the shard, and the number of writes."""


async def largest_context(pattern, kinds, patch):
    """Repeats a pattern of sequential writes. Returns the most markers that a context has named."""
    world = Deployment(patch)
    processes, sizes = await world.start(kinds), []
    work, cookie = world.visit(processes[0]), ""
    page = work
    try:
        for turn, (kind, shard, count) in enumerate(
            pattern * (3 * MARKERS_MAX // len(pattern) + 1)
        ):
            other, writer = processes[turn % len(processes)], work
            if kind == "redirect":
                cookie = world.cookie_of(page) or cookie
                page = work = writer = world.visit(other, cookie)
            elif kind != "write":
                writer = world.receive(other, world.send(work))
            for _ in range(count):
                world.end(await world.begin(writer, world.shards[shard]))
            if kind == "call":
                world.respond(writer, work)
            else:
                work = writer
            context = RendezvousContext.from_headers(world.send(work))
            sizes += [len(context.lineage.markers), len(context.unacknowledged)]
            assert not context.lineage.unnamed
    finally:
        await world.stop()
    return max(sizes)


@settings(max_examples=10)
@given(st.lists(steps, min_size=1, max_size=3), st.sampled_from([STANDALONE, MIXED]))
def test_a_context_does_not_grow_with_sequential_writes(pattern, kinds):
    with pytest.MonkeyPatch.context() as patch:
        largest = run_virtual(largest_context(pattern, kinds, patch))
    assert largest <= MARKERS_MAX * len({shard for _, shard, _ in pattern})
