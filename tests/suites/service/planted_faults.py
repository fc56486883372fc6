"""Faults that these tests must find, as patches of the product.

pytest undoes each patch after its test. `PLANTS` names the property by which a fault must be found;
an empty name allows any.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest

from rendezvous_raft import errors
from rendezvous_raft.cluster.core import batches
from rendezvous_raft.cluster.core.commands import Pulse, RegisterBranches
from rendezvous_raft.cluster.core.events import WaitLeaseEnded, WaitLeaseRenewed
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.memory import Answers
from rendezvous_raft.cluster.core.results import BranchesRegistered, CloseOutcome
from rendezvous_raft.cluster.node import absence, parked_waits
from rendezvous_raft.cluster.node.admission import Admission
from rendezvous_raft.cluster.node.closes import Closes
from rendezvous_raft.cluster.node.conditions import Condition, EarlyReleases, Wakes
from rendezvous_raft.cluster.node.expiry import Expiry
from rendezvous_raft.cluster.node.fan_out import FanOut
from rendezvous_raft.cluster.node.leases import Lease, LeaseKeeper
from rendezvous_raft.cluster.node.parked_waits import ParkedWaits
from rendezvous_raft.cluster.node.subscriptions import Subscriptions
from rendezvous_raft.cluster.node.writes import Write
from rendezvous_raft.cluster.replication.group_commit import GroupCommit
from rendezvous_raft.cluster.server.api.series import Series
from rendezvous_raft.types import Consistency

Plant = Callable[[pytest.MonkeyPatch], None]


def close_is_acknowledged_and_not_proposed(patch: pytest.MonkeyPatch) -> None:
    """Acknowledges closes without proposing them (W4)."""

    async def propose(self: Any, _closing: Any, closes: Any, _deadline_s: float) -> Any:
        return [CloseOutcome.CLOSED for _ in closes], self._replicator.machine.revision

    patch.setattr(Closes, "_propose_closes", propose)


def branches_wake_no_wait(patch: pytest.MonkeyPatch) -> None:
    """Wakes no waits when a branch is registered or closed (R5.1)."""
    patch.setattr(Wakes, "add", lambda *_: None)


def leases_wake_no_wait(patch: pytest.MonkeyPatch) -> None:
    """Wakes no waits when another wait begins or ends (S5)."""
    original = FanOut.on_applied

    def on_applied(self: Any, batch: Any) -> None:
        wake, self._waits.wake = self._waits.wake, lambda *_: None
        try:
            only_leases = all(
                isinstance(event, WaitLeaseRenewed | WaitLeaseEnded)
                for a in batch
                for event in a.events
            )
            if not only_leases:
                self._waits.wake = wake
            original(self, batch)
        finally:
            self._waits.wake = wake

    patch.setattr(FanOut, "on_applied", on_applied)


def lease_outlives_its_wait(patch: pytest.MonkeyPatch) -> None:
    """Keeps renewing the lease of a wait that has ended (R7.1)."""
    patch.setattr(Lease, "end", lambda self: None)


def lease_outlives_its_node(patch: pytest.MonkeyPatch) -> None:
    """Never ends the leases of a dead node, neither by time nor when it restarts (R7.2)."""
    original = StateMachine._advance_time

    def advance_time(self: Any, command: Any) -> Any:
        leases, self.state.leases = self.state.leases, type(self.state.leases)()
        try:
            return original(self, command)
        finally:
            self.state.leases = leases

    patch.setitem(StateMachine._apply_by_kind, Pulse, advance_time)
    patch.setattr(LeaseKeeper, "end_strays", lambda self: None)


def strays_are_left(patch: pytest.MonkeyPatch) -> None:
    """Keeps leases whose end was lost, and those of an earlier life of the node (R7.1)."""
    patch.setattr(LeaseKeeper, "end_strays", lambda self: None)


def wait_ignores_its_revision(patch: pytest.MonkeyPatch) -> None:
    """Evaluates session waits without waiting for their revision (G3.2)."""

    async def become_fresh(
        replicator: Any, admission: Any, freshness: Any, deadline_s: float, _request_id: str
    ) -> None:
        if freshness.consistency is Consistency.LINEARIZABLE:
            await replicator.read_barrier(deadline_s=deadline_s)

    patch.setattr(parked_waits, "become_fresh", become_fresh)


def linearizable_waits_skip_the_leader(patch: pytest.MonkeyPatch) -> None:
    """Evaluates linearizable waits without asking the leader (G3.3)."""

    async def become_fresh(
        replicator: Any, admission: Any, freshness: Any, deadline_s: float, _request_id: str
    ) -> None:
        await replicator.wait_applied(freshness.min_revision, deadline_s=deadline_s)

    patch.setattr(parked_waits, "become_fresh", become_fresh)


def early_release_stays(patch: pytest.MonkeyPatch) -> None:
    """Treats a branch as closed after its close has failed (R6.1)."""
    patch.setattr(EarlyReleases, "remove", lambda self, closes: None)


def early_release_covers_every_region(patch: pytest.MonkeyPatch) -> None:
    """Releases waits of every region when a node receives a close for one (R6)."""

    def covers(self: Any, branch: Any, region: str) -> bool:
        return any(branch.branch_id in closing for closing in self._counts.values())

    patch.setattr(EarlyReleases, "covers", covers)


def repeating_a_registration_is_activity(patch: pytest.MonkeyPatch) -> None:
    """Answers `already_existed`, but changes the state (G2)."""
    original = StateMachine._register_branches

    def register_branches(self: Any, command: Any) -> Any:
        answer = original(self, command)
        if isinstance(answer[0], BranchesRegistered) and answer[0].already_existed:
            self.state.requests[command.request_id].at_ms = command.at_ms
        return answer

    patch.setitem(StateMachine._apply_by_kind, RegisterBranches, register_branches)


def other_content_is_taken_for_the_same(patch: pytest.MonkeyPatch) -> None:
    """Answers `already_existed` to the same id with other content (G2.1)."""
    from rendezvous_raft.cluster.core.model import Branch

    patch.setattr(Branch, "has_content_of", lambda self, new: True)


def commands_take_effect_twice(patch: pytest.MonkeyPatch) -> None:
    """Applies a command again when it is in the log twice (5.3)."""
    patch.setattr(Answers, "add", lambda self, answer: None)


def overflow_is_resumed_without_a_list(patch: pytest.MonkeyPatch) -> None:
    """Sends no list to those who subscribe again after an overflow (U3)."""
    end, read_part = Subscriptions._end, Subscriptions._read_part

    def end_and_remember(self: Any, subscribers: Any, reason: str, error: Any) -> None:
        end(self, subscribers, reason, error)
        if reason == "overflow":
            self.overflowed = subscribers[0].key.service

    def nothing_to_list(self: Any, subscriber: Any, after: Any) -> Any:
        if getattr(self, "overflowed", None) == subscriber.key.service:
            return [], None
        return read_part(self, subscriber, after)

    patch.setattr(Subscriptions, "_end", end_and_remember)
    patch.setattr(Subscriptions, "_read_part", nothing_to_list)


def leaver_of_a_group_has_no_heir(patch: pytest.MonkeyPatch) -> None:
    """Gives the branches of a member that leaves to no other member (U5.1)."""
    group_changed = Subscriptions.group_changed

    def only_joins(self: Any, group: Any) -> None:
        members = len(self._replicator.machine.state.groups.get(group, ()))
        before, self.sizes = getattr(self, "sizes", {}), {}
        self.sizes = {**before, group: members}
        if members > before.get(group, 0):
            group_changed(self, group)

    patch.setattr(Subscriptions, "group_changed", only_joins)


def expired_is_read_as_nothing_open(patch: pytest.MonkeyPatch) -> None:
    """Answers waits for an expired request as if nothing of it were open (G5.1, T3)."""
    original = Condition._is_over_without_request

    def is_over_without_request(self: Any, state: Any) -> bool:
        return self.request_id in state.expired_requests or original(self, state)

    patch.setattr(Condition, "_is_over_without_request", is_over_without_request)
    patch.setattr(absence, "doubt_of_caller", lambda *_: None)


def waited_for_requests_expire(patch: pytest.MonkeyPatch) -> None:
    """Lets the leader ignore who waits when it expires requests (L2.2)."""
    patch.setattr(Expiry, "_waited_for", lambda *_: {})


def condition_stays_when_its_calls_end(patch: pytest.MonkeyPatch) -> None:
    """Keeps the condition of a cancelled or timed-out wait (G7)."""
    original = ParkedWaits._forget

    def forget(self: Any, condition: Any, held_by: Any) -> None:
        if condition.is_over:
            original(self, condition, held_by)

    patch.setattr(ParkedWaits, "_forget", forget)


def late_proposals_are_definite(patch: pytest.MonkeyPatch) -> None:
    """Says that a proposal in flight did not happen when its deadline passes (G6)."""

    def expire(self: Any, proposal: Any) -> None:
        if not proposal.answer.done():
            proposal.answer.set_exception(errors.Unavailable("too late"))

    patch.setattr(GroupCommit, "_expire", expire)


def required_branches_are_not_waited_for(patch: pytest.MonkeyPatch) -> None:
    """Ignores the required branches of a wait (R1.1)."""
    patch.setattr(Condition, "_find_missing", lambda self, state: [])


def branch_blocks_until_it_is_closed_everywhere(patch: pytest.MonkeyPatch) -> None:
    """Keeps a wait blocked by a branch that is only open in another region (S3)."""

    def is_held_by(_self: Any, _state: Any, request: Any, branch_id: Any) -> bool:
        return branch_id in request.open_branches

    patch.setattr(Condition, "_is_held_by", is_held_by)


def cancelled_writes_keep_their_place(patch: pytest.MonkeyPatch) -> None:
    """Keeps counting a write that its client has cancelled (G7)."""
    original = Admission.proposal_ended

    def proposal_ended(self: Any, answer: Any) -> None:
        if not answer.cancelled():
            original(self, answer)

    patch.setattr(Admission, "proposal_ended", proposal_ended)


def batches_mix_up_their_shapes(patch: pytest.MonkeyPatch) -> None:
    """Gives all branches of a service in a batch the regions of the first (W7)."""
    patch.setattr(batches, "_shape_of", lambda branch: branch.service)


def series_mix_up_their_requests(patch: pytest.MonkeyPatch) -> None:
    """Registers the branches of a series in the request of its first call (W7.4)."""
    original = Series.registration

    def registration(self: Any, place: int, other: Any) -> Any:
        return replace(original(self, place, other), request_id=other.request_id)

    patch.setattr(Series, "registration", registration)


def one_cancellation_ends_a_batch(patch: pytest.MonkeyPatch) -> None:
    """Gives up all registrations of a command when one caller leaves (G7)."""
    patch.setattr(Write, "give_up", lambda self, place: self.answer.cancel())


PLANTS: tuple[tuple[Plant, str], ...] = (
    (close_is_acknowledged_and_not_proposed, "an acknowledged write is"),
    (branches_wake_no_wait, "no wake-up is lost"),
    (leases_wake_no_wait, "no wake-up is lost"),
    (lease_outlives_its_wait, "a lease ends with its wait"),
    (lease_outlives_its_node, ""),
    (strays_are_left, "a lease ends with its wait"),
    (wait_ignores_its_revision, "no answer is older"),
    (linearizable_waits_skip_the_leader, "no answer is older"),
    (early_release_stays, ""),
    (early_release_covers_every_region, ""),
    (repeating_a_registration_is_activity, ""),
    (other_content_is_taken_for_the_same, ""),
    (commands_take_effect_twice, ""),
    (overflow_is_resumed_without_a_list, ""),
    (leaver_of_a_group_has_no_heir, "every open branch reaches a subscriber"),
    (expired_is_read_as_nothing_open, "only what is known is answered"),
    (waited_for_requests_expire, "a request with a waiter is not dropped"),
    (condition_stays_when_its_calls_end, "what has ended leaves nothing behind"),
    (late_proposals_are_definite, "what definitely did not happen has no effect"),
    (required_branches_are_not_waited_for, "a wait that was released was right"),
    (branch_blocks_until_it_is_closed_everywhere, "no wake-up is lost"),
    (batches_mix_up_their_shapes, "the state is as the model says"),
    (series_mix_up_their_requests, "a call becomes the command"),
    (one_cancellation_ends_a_batch, "what has ended leaves nothing behind"),
    (cancelled_writes_keep_their_place, "what has ended leaves nothing behind"),
)
