"""Simulates clients that wait for branches, and checks the answers (semantics R1, R6).

When a wait returns that nothing is open, this must be true at the revision of the answer. The only
exceptions are branches for which the same node had already received the close. The answers are
checked at the end of the simulation with a model that shares no code with the state machine.

The clients run only if the profile has `use_cases`. They choose among the latest requests and
branches in `Facts`. The judge's `floor` is the revision that a read which begins now must reach.
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from chaos.semantics.model import Model
from chaos.semantics.reference import Reference, model_scope
from chaos.simulation.host import Host
from chaos.simulation.judge import Judge
from chaos.simulation.profile import Profile
from chaos.simulation.scheduler import Scheduler
from chaos.simulation.workload import REGIONS, Facts
from rendezvous_raft import errors
from rendezvous_raft.cluster.core.commands import Close, Scope
from rendezvous_raft.cluster.core.results import BranchesClosed
from rendezvous_raft.cluster.node.calls import BranchClosing, Freshness, WaitAnswer, WaitQuery
from rendezvous_raft.cluster.node.conditions import Waiter
from rendezvous_raft.cluster.node.node import Node
from rendezvous_raft.cluster.node.wait_groups import Members
from rendezvous_raft.types import (
    BranchId,
    Consistency,
    Region,
    RequestId,
    Revision,
    Service,
    WaitOutcome,
)

WAITERS = 3


@dataclass(frozen=True, slots=True)
class _Claim:
    """A wait's answer that no branch is open. `Waiters.check` verifies it later."""

    node: str
    request_id: RequestId
    scope: Scope
    revision: Revision
    closes_sent: int
    """Number of closes that the node had received before the answer."""


class Waiters:
    """Clients that wait at a node and close branches through the same node."""

    def __init__(
        self,
        scheduler: Scheduler,
        hosts: Sequence[Host],
        profile: Profile,
        judge: Judge,
        facts: Facts,
        rng: random.Random,
    ) -> None:
        self.released = 0
        self.released_together = 0
        """Those of the released waits that were still in their group."""
        self.timed_out = 0
        self._scheduler = scheduler
        self._hosts = hosts
        self._profile = profile
        self._judge = judge
        self._facts = facts
        self._rng = rng
        self._claims: list[_Claim] = []
        self._contexts: dict[RequestId, tuple[int, int]] = {}
        """The identity of the cluster, and the number of its history, when the first wait for a
        request began."""
        self._closes: dict[str, list[tuple[BranchId, Region]]] = {h.name: [] for h in hosts}
        self._ended = False

    def begin(self) -> None:
        """Starts every client after a random pause."""
        if self._profile.use_cases:
            for number in range(WAITERS):
                self._pause(self._hosts[number % self._profile.nodes])

    def end(self) -> None:
        """Stops the clients. Calls that are in flight continue."""
        self._ended = True

    def _pause(self, host: Host) -> None:
        pause_s = self._rng.expovariate(1.0 / self._profile.think_s)
        self._scheduler.after(pause_s, self._operate, host)

    def _operate(self, host: Host) -> None:
        if self._ended:
            return
        self._pause(host)
        if not host.is_up or not self._facts.requests:
            return
        if self._facts.branches and self._rng.random() < 0.3:
            self._close(host)
        else:
            self._wait(host)

    def _close(self, host: Host) -> None:
        process, judge = host.running, self._judge
        node = process.node
        if node is None:
            return
        if self._facts.runs and self._rng.random() < 0.5:
            closing = BranchClosing(self._facts.draw_close_run(self._rng))
        else:
            branch = self._rng.choice(self._facts.branches[-12:])
            region = self._rng.choice(branch.regions or (Region(""),))
            closing = BranchClosing((Close(branch.branch_id, region),))
        deadline_s = process.loop.time() + self._profile.deadline_s

        async def close() -> None:
            self._closes[host.name] += [(one.branch_id, one.region) for one in closing.closes]
            try:
                result, revision = await node.close_branches(closing, deadline_s=deadline_s)
            except errors.RendezvousError:
                return
            self._closed(result, revision, judge)

        host.run(close, self._over)

    def _closed(self, result: BranchesClosed, revision: Revision, judge: Judge) -> None:
        _, known = judge.revisions.get(revision, (b"", None))
        logged = known and known.result
        judge.check(
            "acknowledgements are correct",
            # A node may put the closes of a call into another order.
            isinstance(logged, BranchesClosed)
            and Counter(logged.outcomes) == Counter(result.outcomes),
            f"a close was acknowledged at {revision}: {result}; the log says {known}",
        )
        judge.floor = max(judge.floor, revision)

    def _wait(self, host: Host) -> None:
        process, judge, rng = host.running, self._judge, self._rng
        node = process.node
        if node is None:
            return
        is_group = bool(self._facts.runs) and rng.random() < 0.5
        request_ids = (
            [*self._facts.runs[-1]] if is_group else [rng.choice(self._facts.requests[-8:])]
        )
        services = rng.choice(((), (Service("post"),)))
        scope = Scope(services=services, region=rng.choice((Region(""), *REGIONS)))
        linearizable = not is_group and rng.random() < 0.5
        floor = Revision(judge.floor)
        identity, history = self._contexts.setdefault(
            request_ids[0], (judge.electorate.history[0].identity, judge.histories)
        )
        freshness = Freshness(
            Consistency.LINEARIZABLE if linearizable else Consistency.SESSION, floor, identity
        )
        timeout_s = rng.choice((0.0, 0.2, 2.0))
        query = WaitQuery(request_ids[0], scope, timeout_s, freshness=freshness)
        deadline_s = process.loop.time() + timeout_s + self._profile.deadline_s

        def check(request_id: RequestId, answer: WaitAnswer, before: int) -> None:
            judge.read(f"a wait at {host.name}", floor=floor, before=before, found=answer.revision)
            judge.check(
                "no context of another cluster is answered",
                history == judge.histories,
                f"{host.name} answers a wait for {request_id} of an earlier cluster: {answer}",
                meaningful=judge.histories > 1,
            )
            self._answered(host, replace(query, request_id=request_id), answer)

        async def wait() -> None:
            checked = partial(check, before=process.engine.machine.revision)
            if is_group:
                members: Members = dict.fromkeys(request_ids, (floor, ()))
                node.begin_waits(query, members, deadline_s, _Group(self, node, checked))
                return
            try:
                answer = await node.wait(query, deadline_s=deadline_s)
            except errors.RendezvousError:
                return
            checked(query.request_id, answer)

        host.run(wait, self._over)

    def _answered(self, host: Host, query: WaitQuery, answer: WaitAnswer) -> None:
        if answer.outcome is WaitOutcome.TIMED_OUT:
            self.timed_out += 1
            return
        self.released += 1
        sent = len(self._closes[host.name])
        self._claims.append(_Claim(host.name, query.request_id, query.scope, answer.revision, sent))

    def _over(self, task: asyncio.Task[Any]) -> None:
        """Reports an error that has escaped from a client's task."""
        if (error := task.exception()) is not None:
            self._judge.report("all errors are documented", repr(error))

    def check(self) -> None:
        """Checks every new answer at its revision."""
        reference = Reference()
        claims = sorted(self._claims, key=lambda claim: claim.revision)
        self._claims.clear()
        index = 1
        for claim in claims:
            while reference.model.revision < claim.revision and index < self._judge.last_committed:
                index += 1
                for command in self._judge.log[index].commands:
                    # No answer has a revision inside an entry, because nodes apply entries as a
                    # whole.
                    reference.apply(command)
            self._look_up(claim, reference.model)

    def _look_up(self, claim: _Claim, model: Model) -> None:
        """Checks one answer against the model at the answer's revision."""
        blocking = {*model.blocking(claim.request_id, model_scope(claim.scope))}
        sent = self._closes[claim.node][: claim.closes_sent]
        # A node may release a wait as soon as it receives a close, before the commit.
        covered = {branch_id for branch_id, region in sent if region == claim.scope.region}
        self._judge.check(
            "released waits are correct",
            model.revision == claim.revision and not blocking - covered,
            f"{claim}, although {sorted(blocking - covered)} were open",
            meaningful=bool(model.of(claim.request_id)),
        )


@dataclass(slots=True)
class _Group:
    """The `GroupCaller` of waits that began together. It passes each answer to `check`."""

    waiters: Waiters
    node: Node
    check: Callable[[RequestId, WaitAnswer], None]

    def answered(
        self, request_ids: Collection[RequestId], query: WaitQuery, answer: WaitAnswer
    ) -> None:
        """See `GroupCaller`."""
        del query
        self.waiters.released_together += len(request_ids)
        for request_id in request_ids:
            self.check(request_id, answer)

    def left(self, request_id: RequestId, earlier: Waiter) -> None:
        """See `GroupCaller`."""
        try:
            begun = self.node.begin_wait(earlier.query, earlier.deadline_s, earlier)
        except errors.RendezvousError:
            return
        if isinstance(begun, WaitAnswer):
            self.check(request_id, begun)
        else:
            begun.on_end = partial(self._ended, request_id)

    def _ended(self, request_id: RequestId, outcome: WaitAnswer | Exception) -> None:
        if isinstance(outcome, WaitAnswer):
            self.check(request_id, outcome)
        elif not isinstance(outcome, errors.RendezvousError):
            raise outcome
