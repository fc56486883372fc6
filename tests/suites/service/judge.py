"""Judges a world after every step, when nothing is left to be done that takes no time.

A step is one line of an example (see DESIGN.md). After it, `Judge.look` compares the three nodes
with the model. `answers.py` judges the calls that have ended and `streams.py` the subscriptions.
This module judges the state of each node, and the calls that are still in progress.

`check(promise, holds, details)` fails with the details unless the promise holds. A `Life` is one
run of a node, and `chronicle.history[revision]` is the model at that revision. A node is
*confirmable* while it can confirm a read with the leader. A *lease* is a replicated record that
makes a blocked wait known to other waits. Codes such as (R5.1) name the rules in
docs/semantics-rules.txt.
"""

from __future__ import annotations

import answers
import streams
from checks import check
from nodes import LIMITS, PULSE_S, Call, Life
from operations import Close, Register, RegisterRequest, Subscribe, Wait
from world import World

from chaos.semantics.model import Model
from chaos.semantics.reference import differences
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.core import snapshot
from rendezvous_raft.cluster.core.model import State

GRACE_S = 0.2
"""Deadlines of proposals are checked ten times a second."""
READ_RETRY_S = 0.6
"""A node repeats a request for a read index twice a second."""
WRITES = (RegisterRequest, Register, Close)
NOTHING_LEFT = "what has ended leaves nothing behind"
LEASE_ENDS = "a lease ends with its wait"


class Judge:
    """Checks a world step by step, and remembers what it has judged already."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._calls = 0
        """How many calls it has seen."""
        self._unended: list[Call] = []
        self._revisions: dict[Life, int] = {}
        self._compared = 0
        """The last revision of the log that it has compared."""
        self._lease_steps: dict[str, int] = {}
        """The step after which each lease was first seen."""
        self._stray_s: dict[str, float] = {}
        """Since when a lease without a wait could have been ended by its node."""

    def look(self) -> None:
        """Judges everything that has changed."""
        world = self._world
        check("every exception is caught", not world.faults, world.faults)
        self._judge_calls()
        self._judge_log()
        for life in world.lives.values():
            if life.alive:
                self._judge_replica(life)
                self._judge_waits(life)
                self._judge_writes(life)
                self._judge_leftovers(life)
        self._judge_deadlines()
        self._judge_leases()
        self._judge_expiry()
        streams.judge(world)

    def look_at_the_end(self) -> None:
        """Judges what is left after all faults and all calls have ended."""
        world = self._world
        revisions = {life.revision for life in world.lives.values()}
        check("all nodes end up at one revision", revisions == {world.model.revision}, revisions)
        left = [str(call) for call in world.calls if call.in_progress]
        check(NOTHING_LEFT, not left, left)
        check(LEASE_ENDS, not world.model.leases, world.model.leases)
        members = world.model.members
        check("a member leaves its group with its subscription", not members, members)

    def _judge_calls(self) -> None:
        world = self._world
        pending = [*self._unended, *world.calls[self._calls :]]
        self._calls = len(world.calls)
        self._unended = [call for call in pending if call.in_progress]
        for call in pending:
            if not call.in_progress and not isinstance(call.operation, Subscribe):
                answers.judge(world, call)

    # The log and the replicas

    def _judge_log(self) -> None:
        """Compares what was committed since the last step with the model."""
        chronicle = self._world.chronicle
        for revision in range(self._compared + 1, len(chronicle.history)):
            effect, digest = chronicle.effects[revision], chronicle.digests[revision]
            before = chronicle.digests[revision - 1]
            if digest and before:
                check(
                    "a command without effect leaves the digest as it was",
                    (digest != before) == effect.changed,
                    f"revision {revision}: {effect}",
                    meaningful=not effect.changed,
                )
            call = effect.call
            if call is not None and not call.in_progress and effect.changed:
                definite = call.facts.get("rendezvous-definite") == "true"
                check(
                    answers.DEFINITE,
                    not (definite and call.operation.is_write),
                    f"{call} had ended with {call.status}, and took effect at {revision}",
                )
        self._compared = len(chronicle.history) - 1
        self._judge_state(self._world.log.machine.state, chronicle.model, "the log")

    def _judge_replica(self, life: Life) -> None:
        chronicle, revision = self._world.chronicle, life.revision
        if self._revisions.get(life) == revision:
            return
        before = self._revisions.get(life, 0)
        check("the revision of a node only grows", before <= revision, life.name)
        self._revisions[life] = revision
        state, digest = life.engine.machine.state, chronicle.digests[revision]
        check(
            "equal revision, equal digest",
            not digest or snapshot.digest(state) == digest,
            f"{life.name} at {revision}",
            meaningful=bool(digest) and bool(state.requests),
        )
        self._judge_state(state, chronicle.history[revision], life.name)

    def _judge_state(self, state: State, model: Model, where: str) -> None:
        found = differences(state, model)
        check(
            "the state is as the model says",
            not found,
            f"{where} at {model.revision}: {'; '.join(found)}",
            meaningful=bool(model.requests),
        )

    # Calls

    def _judge_waits(self, life: Life) -> None:
        """A parked wait must be blocked by what its node has applied (R5.1)."""
        world = self._world
        model = world.chronicle.history[life.revision]
        closing = [
            close for call in world.in_progress(Close, life) for close in call.operation.regional
        ]
        waits = [call for call in world.in_progress(Wait, life) if self._was_evaluated(call)]
        for call in waits:
            if call.fresh_s is None:
                call.fresh_s = world.now_s
        for call in waits:
            wait = call.operation
            assert isinstance(wait, Wait)
            request, scope = wait.request, wait.scope
            is_patient = world.now_s < call.begun_s + wait.patience_s
            is_known = request in model.requests
            blocking = self._blocking(call, model) if is_known else []
            blocking += self._overlooked(call, model)
            # A close that this node has received releases a wait before its commit (R6).
            still_open = [
                name
                for name in blocking
                if (name, scope.region) not in closing
                or scope.region not in model.branches[name][1].regions
            ]
            missing = answers.unproven(model, wait)
            lacks_required_branch = any(
                not answers.may_be_early(model, scope, name, closing) for name in missing
            )
            was_scope_used = is_known and model.knows(request, scope)
            awaits_first_use = is_patient and request not in model.expired and not was_scope_used
            # A wait may sleep for a required branch, for an open one, or for a registration.
            has_reason = lacks_required_branch or still_open or awaits_first_use
            check(
                "no wake-up is lost",
                not answers.must_fail(model, wait) and bool(has_reason),
                f"{call} sleeps at {life.revision} although nothing of it is open",
                meaningful=bool(still_open),
            )

    def _overlooked(self, call: Call, model: Model) -> list[str]:
        """Returns what blocks a wait from outside its scope.

        A change of the names wakes no wait, because the housekeeping evaluates these waits again.
        So a branch also counts if it has not changed since it blocked the wait.
        """
        wait, history = call.operation, self._world.chronicle.history
        assert isinstance(wait, Wait)

        def facts(at: Model, name: str) -> object:
            search = at.memory.searches.get(name)
            return [pair for pair in at.open if pair[0] == name], search.found if search else ()

        return [
            name
            for earlier in history[min(call.begun_revision, model.revision) : model.revision + 1]
            for name in earlier.overlooked(wait.request, wait.scope)
            if name in model.branches and facts(earlier, name) == facts(model, name)
        ]

    def _blocking(self, call: Call, model: Model) -> list[str]:
        """Returns what blocks a wait. Other waits release it once they prove that they live (S5.3).

        They have to do so after the wait was blocked by nothing else, and after the last equal wait
        on this node began, because equal waits are released together.
        """
        wait = call.operation
        assert isinstance(wait, Wait)
        joined = [
            other
            for other in self._world.in_progress(Wait, call.life)
            if other.operation.content == wait.content and other.fresh_s is not None
        ]
        call = max(joined, key=lambda other: other.number)
        found = model.blocking(wait.request, wait.scope)
        if found:
            call.unconfirmed_since = None
            return found
        if call.unconfirmed_since is None:
            call.unconfirmed_since = model.revision + 1
        confirmed = model.copy()
        confirmed.leases = {
            lease_id: lease
            for lease_id, lease in model.leases.items()
            if self._world.chronicle.renewed[lease_id] >= call.unconfirmed_since
        }
        return confirmed.blocking(wait.request, wait.scope)

    def _was_evaluated(self, call: Call) -> bool:
        """Returns whether a wait has certainly become as fresh as it must be."""
        world, engine = self._world, call.life.engine
        freshness = call.operation.freshness
        if call.fresh_s is not None:
            return True
        # The wait needs a read index. If its node could not get one when the wait began, the node
        # has time to repeat its request.
        if not freshness.consistency and call.fresh_index is None:
            since_s = world.confirmable_s[call.name]
            if since_s is None:
                return False
            was_confirmable = world.confirmable_turn[call.name] <= call.begun_turn
            if not was_confirmable and world.now_s < since_s + READ_RETRY_S:
                return False
            call.fresh_index = len(world.log.entries)
        is_applied = engine.applied >= (call.fresh_index or 0)
        return is_applied and call.life.revision >= freshness.revision

    def _judge_writes(self, life: Life) -> None:
        """No proposal of a write may be unanswered on a healthy node whose log commits."""
        world, log = self._world, self._world.log
        engine = life.engine
        is_held_up = log.holding or engine.lagging or engine.has_installed
        if world.confirmable_s[life.name] is None or is_held_up:
            return
        for kind in WRITES:
            for call in world.in_progress(kind, life):
                stuck = [one for one in call.in_flight if not isinstance(one, c.BeginWait)]
                check("a write ends if nothing holds it up", not stuck, f"{call}: {stuck}")

    def _judge_deadlines(self) -> None:
        world = self._world
        for call in self._unended:
            operation = call.operation
            if isinstance(operation, Subscribe) or not call.life.alive:
                continue
            allowed_s = getattr(operation, "timeout_s", LIMITS.call_timeout_ms_max / 1000)
            if call.deadline_s is not None:
                allowed_s = min(allowed_s, call.deadline_s)
            if isinstance(operation, Register | Close):
                allowed_s += operation.patience_s
            check(
                "no call outlives its deadline",
                world.now_s <= call.begun_s + allowed_s + GRACE_S,
                f"{call}, begun {world.now_s - call.begun_s:g} s ago",
            )

    def _judge_leftovers(self, life: Life) -> None:
        """What a node holds must belong to calls in progress (G7)."""
        world, node = self._world, life.node
        waits = world.in_progress(Wait, life)
        writes = [call for kind in WRITES for call in world.in_progress(kind, life)]
        subscriptions = world.in_progress(Subscribe, life)
        closes = [
            close for call in world.in_progress(Close, life) for close in call.operation.regional
        ]
        early = node._waits._early
        assert early is not None
        # A patient write may wait for a registration. Until it proposes, it counts as a wait.
        patient = [call for call in writes if getattr(call.operation, "patience_s", 0.0)]
        awaiting = [call for call in patient if not call.in_flight]
        # Each entry compares a count inside the node with the calls that the test has begun.
        found = {
            "waits": node._admission.waits == len(waits) + len(awaiting),
            "parked waits": sum(call.fresh_s is not None for call in waits)
            <= len(node._waits)
            <= len(waits),
            "conditions of waits": all(
                condition.waiters
                for conditions in node._waits._parked.values()
                for condition in conditions.by_content.values()
            ),
            "writes": node._admission.proposals == len(writes) - len(awaiting),
            "subscribers": sum(node._subscriptions.counts().values()) == len(subscriptions)
            or life.drained
            or any(call.gate is not None for call in subscriptions),
            "early releases": sum(one.total() for one in early._counts.values()) == len(closes),
            "waits for a registration": not node._awaited_branches._futures or bool(patient),
        }
        for what, fits in found.items():
            check(NOTHING_LEFT, fits, f"{life.name}: {what}")

    # Leases and time

    def _judge_leases(self) -> None:
        """A lease must end soon after its wait (R7.1, R7.2, G7.1)."""
        world = self._world
        leases, waits = world.model.leases, world.chronicle.waits
        self._stray_s = {k: v for k, v in self._stray_s.items() if k in leases}
        for lease_id, lease in leases.items():
            begun_step = self._lease_steps.setdefault(lease_id, world.step)
            wait, life = waits[lease_id], world.lives[lease.node]
            if any(
                (call.operation.request, call.operation.scope) == (lease.request, lease.scope)
                for call in world.in_progress(Wait, life)
            ):
                continue
            # No wait needs this lease any more. Its node has two pulses to end it, once it can.
            can_end_it = (
                life.alive
                and world.confirmable_s[lease.node] is not None
                and not world.log.holding
                and not life.engine.lagging
            )
            # A node finds a lease whose end got lost with its next pulse.
            since_s = self._stray_s.get(lease_id)
            has_just_begun = wait.ended_step < world.step == begun_step
            may_be_unanswered = since_s is None and life.engine.has_installed
            if not can_end_it or has_just_begun or may_be_unanswered:
                self._stray_s[lease_id] = world.now_s
                continue
            check(
                LEASE_ENDS,
                since_s is not None and world.now_s <= since_s + 2 * PULSE_S,
                f"{lease} outlives {wait}",
            )
        for lease_id, wait in waits.items():
            if wait.ended_step == world.step and not wait.in_progress and lease_id not in leases:
                # This only counts that the wait has ended without leaving a lease.
                check(LEASE_ENDS, holds=True)

    def _judge_expiry(self) -> None:
        """Old requests must be gone, unless somebody waits for them (L2)."""
        world, leader = self._world, self._world.log.leader
        if leader is None or world.log.holding or world.confirmable_s[leader] is None:
            return
        # Only a leader that has worked undisturbed for two pulses must have dropped them.
        undisturbed_since_s = max(world.leading_s, world.confirmable_s[leader] or 0.0, world.held_s)
        life = world.lives[leader]
        if not life.alive or life.engine.lagging or undisturbed_since_s > world.now_s - 2 * PULSE_S:
            return
        model = world.model
        waited_for = {
            call.operation.request
            for call in world.calls
            if isinstance(call.operation, Wait)
            and (call.in_progress or call.ended_s > world.now_s - 10.0)
        }
        for request, active in model.requests.items():
            ttl_ms = LIMITS.open_ttl_ms if model.is_open(request) else LIMITS.settled_ttl_ms
            age_ms = model.time_ms - active.time_ms
            check(
                "an old request is dropped",
                age_ms < ttl_ms or request in waited_for or request in model.memory.overdue,
                f"{request}, last active {age_ms} ms ago",
            )
        for request, expired in model.expired.items():
            check(
                "a tombstone is dropped after its time",
                model.time_ms - expired.time_ms < LIMITS.tombstone_ttl_ms,
                request,
            )
