"""One member as a function from a state and an event to the next state and the messages sent.

`Raft`, its log in memory and the outbox are the product's code. `Member` takes the place of the
engine around them, and calls the same transitions. Its clock stands still, so no timer expires.
What a timer would start, such as an election, is an event that can happen at any moment.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import cache, lru_cache
from pathlib import Path
from typing import Any, cast

import msgpack

from chaos.benches.disk import Disk, Store
from chaos.model_check import invariants
from chaos.model_check.invariants import NO_HALT, View, Violation
from chaos.model_check.models import Model
from chaos.model_check.states import Layout, Numbering
from rendezvous_raft.cluster.replication.raft.links.messages import (
    FrameReader,
    check_message,
    encode_frame,
)
from rendezvous_raft.cluster.replication.raft.links.outbox import Outbox
from rendezvous_raft.cluster.replication.raft.links.port import Sender
from rendezvous_raft.cluster.replication.raft.log.durable_log import DurableLog, LogEntry
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFile
from rendezvous_raft.cluster.replication.raft.rules.due_changes import make_due_change
from rendezvous_raft.cluster.replication.raft.rules.journal import Journal
from rendezvous_raft.cluster.replication.raft.rules.raft import Host, Raft
from rendezvous_raft.protocol.limits import RaftTimers
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import NodeName, Region, Standing

Event = tuple[Any, ...]
"""The name of a method of `Member`, and its arguments."""
Outcome = tuple[int, tuple[tuple[int, bytes], ...]]
"""The member's next state, and the receiver and the frame of each message that it sent."""

NEW_DIRECTORY = Birth(100, may_bootstrap=False)
"""The empty data directory that replaces a member's first one."""


@lru_cache(maxsize=100_000)
def read_message(frame: bytes) -> Any:
    """Decodes and validates a message, as a real connection does."""
    (message,) = FrameReader().feed(frame)
    check_message(message)
    return message


class Member:
    """The host and the links of one `Raft`. Its states have numbers, and the first state is 0."""

    def __init__(self, name: str, model: Model) -> None:
        self.name = NodeName(name)
        self.model = model
        self.views: list[View] = []
        """What the invariants see of each state."""
        self.happened: set[str] = set()
        self.step = cache(self._step)
        """Returns the outcome of an event in a state, or None if the event is impossible."""
        self._states: Numbering[bytes] = Numbering()
        self._now_s = 0.0
        self._sent: list[tuple[int, bytes]] = []
        self._soon: list[Callable[[], None]] = []
        self._start(Store(Disk(Birth(model.names.index(name) + 1), _initial_members(model))))
        self._layout = Layout(self, "_store", "_log", "_outbox", "_raft")
        self._save()

    def _start(self, store: Store) -> None:
        self._store = store
        self._outbox = Outbox(store, self._transmit)
        self._log = _Journal(store, self.model.entries_per_message)
        self._raft = Raft(
            name=self.name,
            birth=store.durable.birth,
            log=self._log,
            links=cast("Sender", self),
            timers=RaftTimers.lan(),
            clock=lambda: self._now_s,
            rng=random.Random(0),  # noqa: S311 (only for timeouts, which never expire)
            host=cast("Host", self),
        )

    def _step(self, state: int, event: Event) -> Outcome | None:
        self._layout.restore(self._states[state])
        self._sent, self._soon, self._now_s = [], [], 0.0
        try:
            getattr(self, event[0])(*event[1:])
            self._take_turn()
            while self._store.syncs and self.name not in self.model.slow_disks:
                self.sync()
                self._take_turn()
        except _Impossible:
            return None
        except Exception as error:
            raise Violation(NO_HALT, f"{self.name} raises {error!r}") from error
        self.happened.add(event[0])
        new_state = self._save()
        if event[0] not in ("restart", "replace"):
            invariants.check_step(self.views[state], self.views[new_state])
        return new_state, tuple(self._sent)

    def _take_turn(self) -> None:
        """Commits, applies and replicates like `Turns`, but without its delays."""
        raft = self._raft
        has_committed = raft.advance_commit()
        if raft.advance_announcement() or has_committed:
            raft.send_commit_index()
        raft.store_commit_index()
        while raft.last_applied < raft.commit_index:
            raft.entry_applied()
        if raft.is_leader:
            raft.replicate_all()
        while self._soon:
            self._soon.pop(0)()
        self._store.begin_sync()

    def _save(self) -> int:
        raft, store = self._raft, self._store
        self._log.durable_index()  # lets the log drop its copies of the positions that are synced
        store.forget_positions()
        state = self._states.number(self._layout.save())
        if state == len(self.views):
            followers = raft.progress if raft.is_leader else {}
            view = View(
                name=self.name,
                role=raft.role,
                term=raft.term,
                commit_index=raft.commit_index,
                stored_commit_index=store.commit_index,
                membership=raft.membership,
                match_indexes=tuple((name, one.match_index) for name, one in followers.items()),
                written=store.written,
                durable=store.durable,
                is_syncing=bool(store.syncs),
                is_installing=store.snapshot_sender is not None,
            )
            self.views.append(view)
        return state

    # Events

    def receive(self, sender: int, frame: bytes) -> None:
        """Handles a message."""
        self._raft.receive(NodeName(self.model.names[sender]), read_message(frame))

    def connect(self, peer: int, birth: Birth) -> None:
        """Replaces the connections with a peer."""
        name = NodeName(self.model.names[peer])
        self._raft.peer_lost(name)
        self._raft.record_handshake(name, birth)
        self._raft.peer_connected(name)

    def sync(self) -> None:
        """Completes a sync, and sends the messages that waited for it."""
        self._store.finish_sync()
        self._outbox.release()

    def restart(self) -> None:
        """Starts again with what is durable."""
        self._start(Store(self._store.durable, self._store.commit_index))

    def fill_or_free(self) -> None:
        """Fills the disk, or makes room on a full disk."""
        self._store.read_only = None if self._store.read_only else "the disk is full"

    def campaign(self) -> None:
        """Starts an election without a pre-vote. Pre-votes can only prevent such elections."""
        _require(self._raft.is_voter)
        self._raft.withdraw()
        self._raft.campaign()

    def time_out(self) -> None:
        """Lets the election timeout expire, which starts a pre-vote."""
        _require(not self._raft.is_leader)
        self._raft.suspect_leader(delay_s=0.0)
        self._raft.tick()

    def transfer(self, name: str) -> None:
        """Asks a member to take over, even if that member lacks entries or has no vote."""
        _require(self._raft.is_leader)
        self._raft.send_timeout_now(NodeName(name))

    def resign(self) -> None:
        """Steps down, like a leader that hears no majority."""
        _require(self._raft.is_leader)
        self._raft.withdraw()

    def heartbeat(self) -> None:
        """Sends a heartbeat. One is due in every restored state."""
        _require(self._raft.is_leader)
        self._raft.tick()

    def write(self) -> None:
        """Appends a command."""
        _require(self._raft.is_leader and self._log.takes_entries)
        self._raft.propose(self.name.encode())

    def read(self, committed_index: int) -> None:
        """Requests a read index. The id of the read is the index that the answer must cover."""
        _require(self._raft.request_read(committed_index))

    def promote(self, name: str) -> None:
        """Gives a member a vote, even before the member has caught up."""
        membership = self._raft.membership
        promoted = [
            replace(one, standing=Standing.VOTER) for one in membership.members if one.name == name
        ]
        self._change_members(membership.with_members(promoted))

    def remove(self, name: str) -> None:
        """Removes another member."""
        _require(name != self.name)
        self._change_members(self._raft.membership.without(name))

    def _change_members(self, membership: Membership) -> None:
        _require(self._raft.why_no_change() is None and membership != self._raft.membership)
        _require(self._log.takes_entries)
        self._raft.propose_membership(membership)

    def admit(self, name: str) -> None:
        """Lets a new directory ask to join as a member. The old directory may still be running."""
        _require(self._raft.why_no_change() is None)
        self._raft.asked_to_join(NodeName(name), NEW_DIRECTORY.incarnation, "")
        self._now_s = self._raft.timers.election_min_s  # the leader waits for the old directory
        make_due_change(self._raft)
        self._now_s = 0.0

    def replace(self, invitation: Membership) -> None:
        """Starts with the new directory, which has no term, no vote and no entries."""
        self._start(Store(Disk(NEW_DIRECTORY, invitation)))

    def compact(self) -> None:
        """Takes a snapshot of what is applied, and discards the entries in it."""
        index, store = self._raft.last_applied, self._store
        _require(index > store.written.snapshot_index)
        store.write(store.written._replace(snapshot_index=index))
        self._raft.compact_log(index)

    def install(self) -> None:
        """Continues from the snapshot that has replaced the log on the disk."""
        store, disk = self._store, self._store.durable
        leader, store.snapshot_sender = store.snapshot_sender, None
        self._raft.finish_install(
            cast("NodeName", leader),
            index=disk.snapshot_index,
            term=disk.snapshot_term(),
            membership=disk.membership(disk.snapshot_index),
            lineage=disk.snapshot_lineage(),
        )

    # What the rules call: `Sender` and `Host`

    def send(self, peer: NodeName, message: Any) -> None:
        """See `Sender`."""
        self._outbox.send(peer, message)

    def _transmit(self, peer: NodeName, message: Any) -> None:
        invariants.check_vote(self.name, self._store.durable, peer, message)
        if self.model.late_messages or message["type"] not in ("stale", "not_member"):
            self._sent.append((self.model.names.index(peer), encode_frame(message)))

    def call_soon(self, callback: Callable[[], None]) -> None:
        """See `Host`."""
        self._soon.append(callback)

    def read_confirmed(self, read_id: int, index: int) -> None:
        """See `Host`."""
        self.happened.add("read_confirmed")
        invariants.check_read(self.name, read_index=index, committed_index=read_id)

    def newest_snapshot(self) -> SnapshotFile:
        """See `Host`."""
        disk = self._store.written
        size_bytes = len(msgpack.packb(disk.log[: disk.snapshot_index]))
        return SnapshotFile(disk.snapshot_index, disk.snapshot_term(), size_bytes, Path())

    def snapshot_chunk(self, snapshot: SnapshotFile, offset: int) -> Mapping[str, Any]:
        """See `Host`. A snapshot contains the entries that it replaces, and fits into one chunk."""
        return {
            "index": snapshot.index,
            "snapshot_term": snapshot.term,
            "offset": offset,
            "size": snapshot.size_bytes,
            "data": msgpack.packb(self._store.written.log[: snapshot.index])[offset:],
        }

    def snapshot_received(self, leader: NodeName, message: Mapping[str, Any]) -> None:
        """See `Host`."""
        index, store = message["index"], self._store
        if not self._raft.commit_if_in_log(leader, index=index, term=message["snapshot_term"]):
            self._raft.begin_install()
            log = msgpack.unpackb(message["data"], use_list=False)
            store.write(store.written._replace(log=log, snapshot_index=index))
            store.snapshot_sender = leader

    def halt(self, reason: str) -> None:
        """See `Host`. No member of a model has a reason to halt."""
        raise Violation(NO_HALT, f"{self.name} stops: {reason}")

    diverged = halt

    def lost_membership(self, reason: str) -> None:
        """See `Host`. A deposed leader may take a new directory for an old copy of the first.

        The directory then takes no more steps, which the search covers by not choosing any.
        """
        _require(self._raft.birth != NEW_DIRECTORY)
        self.halt(reason)

    def _agree(self, *_: object) -> bool:
        return True

    is_open = has_room = needless_election = _agree
    wake = leader_changed = membership_changed = read_refused = not_a_member = _agree


class _Impossible(BaseException):
    """The event cannot happen in this state. Like `Violation`, this passes through the rules."""


def _require(condition: bool) -> None:  # noqa: FBT001
    if not condition:
        raise _Impossible


class _Journal(Journal):
    """Returns few entries at a time, like a log with large entries."""

    def __init__(self, store: Store, count_max: int) -> None:
        membership = store.durable.membership(store.durable.snapshot_index)
        super().__init__(cast("DurableLog", store), store.recovered(), membership)
        self._count_max = count_max

    def entries_from(self, index: int, **limits: int) -> list[LogEntry]:
        return super().entries_from(index, **limits)[: self._count_max]


def _initial_members(model: Model) -> Membership:
    members = [
        MemberConfig(
            NodeName(name),
            Region("eu"),
            f"{name}:1",
            standing=Standing.VOTER if name in model.voters else Standing.NON_VOTER,
            incarnation=number,
        )
        for number, name in enumerate(model.names, 1)
    ]
    return Membership((), identity=1).with_members(members)
