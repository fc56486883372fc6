"""Typical bugs of consensus engines, as patches for ours. The simulator must find each of them.

The numbers F1 to F18 refer to the table in replication/DESIGN.md. pytest undoes each patch.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partialmethod
from pathlib import Path
from typing import Any

import pytest

from chaos.simulation.disk import DiskSpeed
from chaos.simulation.profile import Profile, draw_profile
from chaos.simulation.world import World
from rendezvous_raft import errors
from rendezvous_raft.cluster.core import snapshot
from rendezvous_raft.cluster.core.model import Branch, State
from rendezvous_raft.cluster.core.runs import Column
from rendezvous_raft.cluster.node import closes, parked_waits
from rendezvous_raft.cluster.node.early_releases import EarlyReleases
from rendezvous_raft.cluster.node.groups import GroupKeeper
from rendezvous_raft.cluster.node.subscriptions import Subscriber
from rendezvous_raft.cluster.node.wait_groups import WaitGroups
from rendezvous_raft.cluster.replication import group_commit
from rendezvous_raft.cluster.replication.codec import decode_entry
from rendezvous_raft.cluster.replication.group_commit import GroupCommit
from rendezvous_raft.cluster.replication.raft.links.outbox import Outbox
from rendezvous_raft.cluster.replication.raft.log import directory
from rendezvous_raft.cluster.replication.raft.log.durable_log import DurableLog
from rendezvous_raft.cluster.replication.raft.log.metadata import MetadataFile
from rendezvous_raft.cluster.replication.raft.log.recovery import read_log
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFile
from rendezvous_raft.cluster.replication.raft.log.wal import Wal
from rendezvous_raft.cluster.replication.raft.rules import raft
from rendezvous_raft.cluster.replication.raft.rules.journal import Journal
from rendezvous_raft.cluster.replication.raft.rules.progress import Progress
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy
from rendezvous_raft.cluster.replication.replica import Replica
from rendezvous_raft.protocol.limits import RaftTimers

Plant = Callable[[pytest.MonkeyPatch], None]


def acks_rewind_and_followers_truncate(patch: pytest.MonkeyPatch) -> None:
    """F1: an ack moves the next index back, and a follower deletes everything after it."""

    def store(self: Any, prev_index: int, entries: list[tuple[bytes, int]]) -> int:
        if self.log.last_index() > prev_index and entries:
            self.log.truncate_from(prev_index + 1)
        for offset, (payload, term) in enumerate(entries, start=1):
            if prev_index + offset > self.log.last_index():
                self.log.append(payload, prev_index + offset, term)
        return prev_index + len(entries)

    def matched(self: Any, index: int, **now: Any) -> None:
        original(self, index, **now)
        self.next_index = index + 1

    original = Progress.matched
    patch.setattr(Raft, "_store", store)
    patch.setattr(Progress, "matched", matched)


def unverified_tail_is_committed(patch: pytest.MonkeyPatch) -> None:
    """F2: a follower commits up to its last entry, whether or not the leader has checked it."""
    original = Raft._on_append

    def on_append(self: Any, node: Any, message: dict[str, Any]) -> None:
        original(self, node, message)
        self.commit_index = max(self.commit_index, min(message["commit"], self.log.last_index()))

    patch.setattr(Raft, "_on_append", on_append)


def acks_of_earlier_terms_count(patch: pytest.MonkeyPatch) -> None:
    """F3: acks do not contain the term in which the leader sent the entries."""
    original = Raft.receive

    def receive(self: Any, node: Any, message: dict[str, Any]) -> None:
        if message["type"] == "append_reply" and message["term"] < self.term:
            message = {**message, "term": self.term}
        original(self, node, message)

    patch.setattr(Raft, "receive", receive)


def log_is_rewritten_in_place(patch: pytest.MonkeyPatch) -> None:
    """F4: after a snapshot, the rest of the log is deleted and written again."""
    original = DurableLog.save_snapshot

    def rewrite(log: Any, index: int) -> None:
        entries = read_log(log._log_dir, log._stored.newest_segment).contents.entries
        behind = [entry for entry in entries if entry[1] > index]
        if behind:
            log._wal.truncate_from(behind[0][1])
            for entry in behind:
                log._wal.append(*entry)

    async def save_snapshot(self: Any, index: int, *args: Any) -> SnapshotFile:
        snapshot = await original(self, index, *args)
        await self._worker.run(rewrite, self, index)
        self._changed()
        return snapshot

    patch.setattr(DurableLog, "save_snapshot", save_snapshot)


def log_cleared_behind_snapshot(patch: pytest.MonkeyPatch) -> None:
    """F5: a restart deletes the log after the newest snapshot."""
    original = directory.entries_after

    def entries_after(directory: Any, contents: Any, base_index: int, base_term: int) -> Any:
        entries = original(directory, contents, base_index, base_term)
        return None if base_index > 1 else entries

    patch.setattr(directory, "entries_after", entries_after)


def nothing_is_synced(patch: pytest.MonkeyPatch) -> None:
    """F6: written data counts as durable without a sync."""
    patch.setattr(DurableLog, "_sync", lambda self, work: 0.0)


def names_are_not_synced(patch: pytest.MonkeyPatch) -> None:
    """The name of a new metadata file is not synced."""

    def replace_file(self: Any, block: bytes) -> None:
        temporary = self._path.with_suffix(".tmp")
        file = self._files.create(temporary)
        file.write_at(0, block)
        file.fdatasync()
        file.close()
        self._files.rename(temporary, self._path)

    patch.setattr(MetadataFile, "_replace", replace_file)


def vote_is_not_stored(patch: pytest.MonkeyPatch) -> None:
    """F7: a restarted node has forgotten its vote."""
    original = MetadataFile.write
    patch.setattr(MetadataFile, "write", lambda self, m: original(self, replace(m, voted_for=None)))


def vote_leaves_before_it_is_stored(patch: pytest.MonkeyPatch) -> None:
    """F7: votes are sent before they are on disk."""

    def set_term(self: Any, term: int, voted_for: str | None) -> None:
        self._metadata = replace(self._metadata, term=term, voted_for=voted_for)

    patch.setattr(DurableLog, "set_term", set_term)


def entries_applied_twice(patch: pytest.MonkeyPatch) -> None:
    """F8: the node that proposed an entry sometimes applies it twice."""
    original = Replica.apply_entry

    def apply_entry(self: Any, encoded: bytes, commits: GroupCommit | None) -> int:
        count = original(self, encoded, commits)
        entry = decode_entry(encoded)
        if entry.origin == self._origin and entry.sequence % 8 == 0:
            for command in entry.commands:
                self.machine.apply(command)
        return count

    patch.setattr(Replica, "apply_entry", apply_entry)


def reads_are_not_confirmed(patch: pytest.MonkeyPatch) -> None:
    """F10: a node that considers itself the leader answers reads without asking the others."""

    def add_read(self: Any, read_id: int, node: Any) -> bool:
        if node is None:
            self.host.read_confirmed(read_id, self._read_index())
        else:
            reply = {"type": "read_reply", "term": self.term, "index": self._read_index()}
            self.links.send(node, {**reply, "read_id": read_id})
        return True

    patch.setattr(Raft, "_add_read", add_read)


def timed_out_proposals_are_definite(patch: pytest.MonkeyPatch) -> None:
    """F15: a proposal that timed out in flight fails with an error that rules out any effect."""

    def expire(self: Any, proposal: group_commit.Proposal) -> None:
        if not proposal.answer.done():
            proposal.answer.set_exception(errors.Unavailable("too late"))

    patch.setattr(GroupCommit, "_expire", expire)


def outbox_ignores_the_sync(patch: pytest.MonkeyPatch) -> None:
    """Messages are sent before their content is on disk."""
    patch.setattr(Outbox, "send", lambda self, node, message: self._deliver(node, message))


def leader_counts_what_it_has_not_synced(patch: pytest.MonkeyPatch) -> None:
    """The leader counts itself for entries that it has not synced yet."""
    patch.setattr(Journal, "durable_index", lambda self: self._entries[-1][1])


def older_terms_are_committed_by_counting(patch: pytest.MonkeyPatch) -> None:
    """Figure 8 of the Raft paper: a majority commits an entry of an older term."""
    patch.setattr(raft, "APPEND_ENTRIES_MAX", 1)
    patch.setattr(Raft, "advance_commit", partialmethod(_commit, short_of_a_majority=0))


def a_minority_commits(patch: pytest.MonkeyPatch) -> None:
    """One node less than a majority commits entries."""
    patch.setattr(Raft, "advance_commit", partialmethod(_commit, short_of_a_majority=1))


def _commit(self: Any, *, short_of_a_majority: int) -> bool:
    if not self.is_leader:
        self._commit_as_pair()
        return False
    matches = sorted(
        [self.log.durable_index(), *(one.match_index for one in self.progress.values())]
    )
    index = matches[len(matches) - self.quorum + short_of_a_majority]
    right_term = self.log.term_at(index) == self.term
    if index <= self.commit_index or (short_of_a_majority and not right_term):
        return False
    self.commit_index = index
    return True


def truncation_is_not_logged(patch: pytest.MonkeyPatch) -> None:
    """Entries that a new leader removes are removed in memory only."""

    def truncate_from(self: Any, index: int) -> None:
        self._next_index = index

    patch.setattr(Wal, "truncate_from", truncate_from)


def snapshot_voids_what_the_log_holds(patch: pytest.MonkeyPatch) -> None:
    """A snapshot replaces a log that already contains it, and committed entries after it."""
    patch.setattr(Raft, "commit_if_in_log", lambda *_, **__: False)


def snapshot_drops_the_log_too_early(patch: pytest.MonkeyPatch) -> None:
    """The log before a snapshot is deleted before the name of the snapshot is durable."""
    from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFile, SnapshotStore

    def publish(self: Any, temporary: Path, index: int, term: int, size: int) -> SnapshotFile:
        path = self.directory / f"{index:020d}-{term:020d}.snapshot"
        self.files.rename(temporary, path)
        return SnapshotFile(index, term, size, path)

    patch.setattr(SnapshotStore, "publish", publish)


def anybody_wins_an_election(patch: pytest.MonkeyPatch) -> None:
    """5.4.1: nodes vote for candidates with an older log."""
    patch.setattr(Raft, "_is_up_to_date", lambda self, message: True)


def early_release_covers_every_region(patch: pytest.MonkeyPatch) -> None:
    """R6: a close in flight also releases the waits of other regions."""
    original = EarlyReleases.released

    def released(self: EarlyReleases, branch: Branch, region: str) -> list[Any]:
        return [one for own in branch.regions for one in original(self, branch, own)]

    patch.setattr(EarlyReleases, "released", released)


def waits_are_not_fresh(patch: pytest.MonkeyPatch) -> None:
    """R1: a wait uses the state of its node without checking that it is current."""

    async def become_fresh(*_args: object) -> None:
        """Returns at once."""

    patch.setattr(parked_waits, "become_fresh", become_fresh)


def a_group_is_not_divided_anew(patch: pytest.MonkeyPatch) -> None:
    """U5.1: when a group changes, its members receive only new branches."""
    read_open = Subscriber.read_open

    def read_only_the_first_list(self: Subscriber) -> None:
        if self.list_end is not None:
            read_open(self)

    patch.setattr(Subscriber, "read_open", read_only_the_first_list)


def members_are_not_renewed(patch: pytest.MonkeyPatch) -> None:
    """U5: the other nodes drop live group members, which then do not join again."""
    original = GroupKeeper.keep

    def keep(self: GroupKeeper) -> None:
        memberships = self._memberships
        self._memberships = {k: v for k, v in memberships.items() if not v.proposed}
        original(self)
        self._memberships = memberships

    patch.setattr(GroupKeeper, "keep", keep)


def leaving_is_not_told(patch: pytest.MonkeyPatch) -> None:
    """U5.1: a stream that has ended stays a member of its group."""
    patch.setattr(GroupKeeper, "leave", lambda self, membership: None)


def a_run_is_never_divided(patch: pytest.MonkeyPatch) -> None:
    """A close of several members of a run closes the others too."""
    original = State.separate

    def separate(self: State, run: Any, places: Any) -> Any:
        return run if len(places) > 1 and run.open_branches else original(self, run, places)

    patch.setattr(State, "separate", separate)


def a_snapshot_numbers_the_members_alike(patch: pytest.MonkeyPatch) -> None:
    """The row of a run has the revision of its first member for all of them."""

    def column(branch_ids: Any, revisions: Any, sequences: Any) -> Column:
        return Column(branch_ids, revisions[:1] * len(revisions), sequences)

    patch.setattr(snapshot, "Column", column)


def a_run_of_closes_ignores_the_version(patch: pytest.MonkeyPatch) -> None:
    """A node proposes a `CloseRun` while an old member remains."""
    patch.setattr(closes, "RUNS_VERSION", 0)


def a_group_shares_the_verdict_of_its_first_wait(patch: pytest.MonkeyPatch) -> None:
    """The waits of a group stay together, although their requests have come to differ."""
    patch.setattr(WaitGroups, "_divisions", lambda self, state, part: [[*part.request_ids]])


Kind = Callable[[int], World]


def drawn(seed: int) -> World:
    """Returns a simulation like those of `scripts/simulate`, with each size equally often."""
    return World(seed, nodes=(3, 5, 7)[seed % 3])


def hostile(seed: int) -> World:
    """Returns a simulation with frequent leader changes and many messages in flight."""
    rng = random.Random(seed)
    profile = Profile(
        nodes=rng.choice((3, 5)),
        duration_s=12.0,
        quiet_s=2.0,
        delay_s=0.001,
        jitter_s=0.02,
        snapshots=SnapshotPolicy(rng.choice((6, 20, 40)), entries_kept=0, chunk_bytes=700),
        faults=("kill", "stop_leader", "isolate_leader", "break_all", "slow_link", "transfer"),
        fault_interval_s=0.3,
        replays=1.0,
        clients=6,
        think_s=0.05,
        deadline_s=0.5,
    )
    return World(seed, profile=profile)


def deaf_leaders(seed: int) -> World:
    """Returns a simulation in which leaders lose and regain their role while acks are late."""
    profile = Profile(
        nodes=5,
        duration_s=15.0,
        quiet_s=3.0,
        delay_s=0.001,
        jitter_s=0.005,
        faults=("cut_one_way", "transfer"),
        fault_interval_s=0.2,
        replays=1.0,
        clients=5,
        think_s=0.03,
        deadline_s=0.3,
    )
    return World(seed, profile=profile)


def slow_disks(seed: int) -> World:
    """Returns a simulation in which nodes often die during a snapshot or a sync."""
    rng = random.Random(seed)
    profile = Profile(
        duration_s=15.0,
        quiet_s=3.0,
        disk=DiskSpeed(rng.choice((0.01, 0.03)), 0.5),
        snapshots=SnapshotPolicy(rng.choice((6, 20)), entries_kept=0, chunk_bytes=700),
        faults=("kill", "power_loss"),
        fault_interval_s=0.5,
        clients=6,
        think_s=0.05,
        deadline_s=1.0,
    )
    return World(seed, profile=profile)


def waiting(seed: int) -> World:
    """Returns a simulation whose clients also wait and subscribe."""
    rng = random.Random(seed)
    profile = draw_profile(rng, nodes=3, duration_s=20.0)
    return World(seed, profile=replace(profile, use_cases=True, think_s=0.2))


def with_runs(seed: int) -> World:
    """Returns a simulation in which runs form, and meet an upgrade, snapshots and restarts."""
    profile = Profile(
        duration_s=20.0,
        quiet_s=4.0,
        timers=RaftTimers(0.2, 1.2, 2.4),
        snapshots=SnapshotPolicy(20, entries_kept=0),
        faults=("kill",),
        think_s=0.3,
        use_cases=True,
        expires=True,
        batches=True,
        runs=True,
        old_members=1,
    )
    return World(seed, profile=profile)


PLANTS: tuple[tuple[Plant, Kind, range], ...] = (
    (acks_rewind_and_followers_truncate, hostile, range(10)),
    (unverified_tail_is_committed, hostile, range(20)),
    (acks_of_earlier_terms_count, deaf_leaders, range(10, 50)),
    (log_is_rewritten_in_place, slow_disks, range(90, 160)),
    (log_cleared_behind_snapshot, slow_disks, range(10)),
    (nothing_is_synced, drawn, range(5)),
    (names_are_not_synced, drawn, range(5)),
    (vote_is_not_stored, drawn, range(5)),
    (vote_leaves_before_it_is_stored, drawn, range(5)),
    (entries_applied_twice, drawn, range(20)),
    (reads_are_not_confirmed, hostile, range(20, 80)),
    (timed_out_proposals_are_definite, drawn, range(30)),
    (outbox_ignores_the_sync, drawn, range(5)),
    (leader_counts_what_it_has_not_synced, drawn, range(30)),
    (older_terms_are_committed_by_counting, hostile, range(60)),
    (a_minority_commits, drawn, range(5)),
    (truncation_is_not_logged, hostile, range(30)),
    (snapshot_drops_the_log_too_early, drawn, range(48, 108)),
    (early_release_covers_every_region, waiting, range(30)),
    (waits_are_not_fresh, waiting, range(10)),
    (anybody_wins_an_election, drawn, range(30, 90)),
    (a_group_is_not_divided_anew, waiting, range(10)),
    (members_are_not_renewed, waiting, range(10)),
    (leaving_is_not_told, waiting, range(10)),
    (a_run_is_never_divided, with_runs, range(10)),
    (a_snapshot_numbers_the_members_alike, with_runs, range(10)),
    (a_run_of_closes_ignores_the_version, with_runs, range(10)),
    (a_group_shares_the_verdict_of_its_first_wait, with_runs, range(10)),
)
"""Each bug, the kind of simulation that shows it, and the seeds of which one must find it.

One more bug, `snapshot_voids_what_the_log_holds`, would take hundreds of seeds. A scripted scenario
shows it (`test_simulation_scenarios.py`).
"""
