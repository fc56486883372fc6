"""The Raft rules of one member: messages, elections, replication, commit and read indexes.

The algorithm is the one of Ongaro, "Consensus: Bridging Theory and Practice" (2014). Comments cite
its sections, or those of Ongaro and Ousterhout (2014) where marked "paper". Codes such as F9 refer
to the table in DESIGN.md.

Elections, replication and reads share one state, so they are one class. Only this package changes
that state. `Raft` never touches a socket, a file or the system clock. It gets a log, links, a clock
and a random source, and it reports to its `Host`, the engine. Every call completes within one
iteration of the event loop. `links/wire.py` defines the messages.

Heartbeats are numbered in *rounds*. A reply repeats the round and the term of the message that it
answers. The leader can therefore count only replies that came after a given moment, as the quorum
check (6.2) and read indexes (6.4) need.

With three voters, the leader and one follower are a majority, here called a *pair*. The leader
announces how far its own disk is, and the follower then commits by itself. So the commit index of a
follower can be ahead of the leader's. DESIGN.md gives the argument under "One round trip".
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple, Protocol, assert_never

from rendezvous_raft.cluster.replication.raft.links import wire
from rendezvous_raft.cluster.replication.raft.links.messages import FrameError
from rendezvous_raft.cluster.replication.raft.links.port import Sender
from rendezvous_raft.cluster.replication.raft.links.wire import Message
from rendezvous_raft.cluster.replication.raft.log.files import DiskFull
from rendezvous_raft.cluster.replication.raft.log.lineage import (
    Lineage,
    Tenure,
    contradiction,
    lacks_entry,
    read_lineage,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth
from rendezvous_raft.cluster.replication.raft.log.payloads import (
    COMMANDS,
    MEMBERSHIP,
    Check,
    Leader,
    Verdict,
    encode_membership,
    encode_note,
)
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFile
from rendezvous_raft.cluster.replication.raft.rules.journal import Journal
from rendezvous_raft.cluster.replication.raft.rules.peer_directory import Addresses, PeerDirectory
from rendezvous_raft.cluster.replication.raft.rules.pre_votes import PreVotes, Rank
from rendezvous_raft.cluster.replication.raft.rules.progress import (
    Delay,
    Lag,
    Mode,
    Progress,
)
from rendezvous_raft.cluster.replication.raft.rules.syncobj import RaftState
from rendezvous_raft.cluster.replication.raft.rules.timeouts import Timeouts
from rendezvous_raft.protocol.limits import RaftTimers
from rendezvous_raft.protocol.membership import Membership
from rendezvous_raft.types import NodeName, Role, Standing

APPEND_ENTRIES_MAX = 64
APPEND_BYTES_MAX = 256 * 1024
PROBE_TIMEOUT_HEARTBEATS = 4
"""Heartbeat intervals that pass at least before the leader repeats a probe or snapshot chunk."""
CHUNK_QUEUE_TIMEOUTS = 0.25
"""How long a heartbeat should wait behind chunks of a snapshot, in shortest election timeouts."""
TERM_JUMP_MAX = 2**30
"""How far the term of a peer can be ahead of this member's. While a member is away, that takes ten
years with three elections per second. A peer that lies needs 2^34 messages to use up all terms."""
REFUSAL_TIMEOUTS = 5
"""For so many election timeouts, a member waits for a candidate with its own history."""
CATCH_UP_STALLED_S = 120.0
"""How long the leader keeps a snapshot, and the entries after it, for a follower that makes no
progress. Installing a snapshot must fit in: 2 to 4 s per 100,000 requests."""


class Host(Protocol):
    """What the rules need from the engine around them."""

    @property
    def command_version(self) -> int:
        """The highest version of commands that this member can apply."""
        ...

    @property
    def command_version_min(self) -> int:
        """The version of commands that every member can apply, because others are refused."""
        ...

    def wake(self) -> None:
        """Schedules a turn, which commits, applies and replicates."""
        ...

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Calls back at the end of this iteration of the event loop."""
        ...

    async def next_turn(self, deadline_s: float) -> None:
        """Blocks until a turn has ended, or until the deadline."""
        ...

    def leader_changed(self) -> None:
        """The known leader, or its term, has changed."""
        ...

    def membership_changed(self) -> None:
        """Another membership is in force."""
        ...

    def not_a_member(self) -> None:
        """The leader says that this node is not a member."""
        ...

    def epoch_heard(self, peer: NodeName, counter: int) -> None:
        """A connected member counted up its epoch."""
        ...

    def lost_membership(self, reason: str) -> None:
        """This data directory must not act as the member any more. The node asks to be let in."""
        ...

    def needless_election(self) -> None:
        """This node starts an election although it can still reach its leader."""
        ...

    def read_confirmed(self, read_id: int, index: int) -> None:
        """The leader confirmed a read index: apply the log up to `index`, then read."""
        ...

    def read_refused(self, read_id: int) -> None:
        """The node that was asked for a read index is not the leader."""
        ...

    def relay(self, sender: NodeName, message: wire.ClientMessage) -> None:
        """Handles a message that a member sent on behalf of its clients (`client_relay.py`)."""
        ...

    def newest_snapshot(self) -> SnapshotFile | None:
        """Returns the newest snapshot, if there is one."""
        ...

    def snapshot_chunk(self, snapshot: SnapshotFile, offset: int) -> wire.Chunk | None:
        """Returns the chunk at `offset` as message fields, or None if the file is gone."""
        ...

    def snapshot_received(self, leader: NodeName, message: wire.InstallSnapshot) -> None:
        """Stores a chunk of a snapshot, unless `Raft.commit_if_in_log` makes that needless.

        After the last chunk, the host calls `begin_install`, then `finish_install` or
        `abort_install`.
        """
        ...

    def diverged(self, reason: str) -> None:
        """Halts the node until an operator acts: its history or state is not the cluster's."""
        ...

    def halt(self, reason: str) -> None:
        """Stops the node for good, because continuing could break a guarantee."""
        ...


class PendingRead(NamedTuple):
    """A read index that the leader has not confirmed yet."""

    round: int
    """The first round whose replies confirm it."""
    read_id: int
    reader: NodeName | None
    """The follower that asked; None if it was this node."""
    read_index: int
    """The highest index that any member could have committed when the read arrived."""


class JoinRequest(NamedTuple):
    """A data directory that asks to speak for a member."""

    incarnation: int
    since_s: float
    """When its first request arrived."""
    address: str
    """Where other members can dial the node; empty if it did not say."""


class Raft:
    """One member of a Raft group.

    It exists only while its data directory is admitted, or believes so.

    Args:
        name: this member.
        birth: its data directory.
        log: its log.
        links: sends messages to other members.
        timers: heartbeat interval and election timeout.
        clock: monotonic seconds.
        rng: randomness for timeouts.
        host: the engine.
        run: the random id of this process, for the lineage; 0 leaves it out.
        addresses: where this member is. As the leader, it writes them into the membership.
    """

    _refuses_since_s = float("inf")
    """When a candidate first got no vote because of its history, since there was a leader."""
    installing = False
    """Whether a snapshot is about to replace the log. Nothing is appended in the meantime."""
    has_member_news = True
    """Whether something arrived that may lead to a change of the members."""
    chosen_term = 0
    """The last term for which an operator named this node as the leader."""
    announced_index = 0
    """How far the leader of this term has said that its log is on its disk; 0 if it has not."""
    _lost_leader: NodeName | None = None
    _leader_disconnected = False
    _awaits_term = False
    """Whether the election timer starts again when the term and the vote are on disk."""
    _rests = False
    """Whether this member, as the leader, found nothing to do at its last heartbeat."""
    _ticked_deadline_s = float("inf")
    """The election deadline that the last `tick` knew. The next one comes no later."""

    def __init__(
        self,
        *,
        name: NodeName,
        birth: Birth,
        log: Journal,
        links: Sender,
        timers: RaftTimers,
        clock: Callable[[], float],
        rng: random.Random,
        host: Host,
        run: int = 0,
        addresses: Addresses | None = None,
    ) -> None:
        self.name = name
        self.birth = birth
        self.log = log
        self.links = links
        self.timers = timers
        self.clock = clock
        self.rng = rng
        self.host = host
        # What an earlier process knew to be committed needs no leader to confirm it.
        self.commit_index = max(log.base_index, log.stored_commit_index)
        self.last_applied = log.base_index

        self.membership = Membership(())
        self.peers: tuple[NodeName, ...] = ()
        """All other members, sorted by name."""
        self.voters: tuple[NodeName, ...] = ()
        """The other members that vote."""
        self.directory = PeerDirectory({name: addresses} if addresses else {})

        # Followers and candidates
        self._timeouts = Timeouts(timers, log, rng)
        self.election_deadline_s = clock() + self._timeouts.next_attempt_s()
        self._state = RaftState(name, log, encode_note(Leader(run)) if run else b"")
        self._pre_votes = PreVotes()
        self._early_pre_votes: dict[NodeName, tuple[float, wire.RequestVote]] = {}
        """Requests that arrived while this node still heard its leader, and until when each holds.
        """
        self._votes: dict[NodeName, wire.RequestVoteReply] = {}
        self._leader_heard_s = float("-inf")
        self.leaderless_since_s = clock()
        """When this member started, or last knew a leader. Valid while it knows none."""
        self._verified = (0, 0)
        """A term, and the last entry of this log that the leader of that term has verified."""
        self.lag = Lag()
        self.candidacy: wire.Candidacy = {}
        self.state_report: wire.StateReport = {}

        # The leader
        self.progress: dict[NodeName, Progress] = {}
        """One for each peer."""
        self._offered_term: int | None = None
        """The term for which this member, as the leader, last asked a follower to campaign."""
        self.successor: NodeName | None = None
        """The follower that takes over the leadership. No proposals are accepted meanwhile, so that
        its log can become complete."""
        self.join_requests: dict[NodeName, JoinRequest] = {}
        """Requests to this leader that are not granted yet, by member."""
        self._round = self._index_of_beat = 0
        """The last round, and the end of the log at the last heartbeat that was due."""
        self._heartbeat_due_s = self._offer_due_s = 0.0
        self._reads: list[PendingRead] = []
        self._durable_index = 0
        self._disk_progress_s = clock()
        """When the disk last stored something, or had nothing to store."""

        self.adopt_membership()

    # State

    @property
    def term(self) -> int:
        """The current term."""
        return self._state.term

    @property
    def voted_for(self) -> str | None:
        """The candidate that got this member's vote in the current term."""
        return self._state.voted_for

    @property
    def role(self) -> Role:
        """Follower, candidate or leader."""
        return self._state.role

    @property
    def leader(self) -> NodeName | None:
        """The leader, if this member knows one."""
        return self._state.leader

    @property
    def is_leader(self) -> bool:
        """Whether this node believes that it leads. Only a read index proves it."""
        return self._state.role is Role.LEADER

    @property
    def is_voter(self) -> bool:
        """Whether this node may stand for election."""
        own = self.membership.find(self.name)
        return (
            own is not None
            and own.standing is Standing.VOTER
            and own.incarnation in (0, self.birth.incarnation)
        )

    @property
    def quorum(self) -> int:
        """How many voters are a majority. A leader or candidate counts itself."""
        return (len(self.voters) + 1) // 2 + 1

    @property
    def has_committed_in_term(self) -> bool:
        """Whether this leader has committed an entry of its own term (6.4)."""
        return self.commit_index >= self._state.noop_index

    @property
    def has_member_work(self) -> bool:
        """Whether a leader may have to change the members by itself (`due_changes.py`)."""
        return self.has_member_news or bool(self.join_requests) or not self.membership.is_settled()

    @property
    def is_resting(self) -> bool:
        """Whether only heartbeats are expected, so that `tick` is enough when a timer rings."""
        return self._rests if self.is_leader else self.leader is not None

    @property
    def awaits_disk(self) -> bool:
        """Whether a sync needs a turn: to commit, to store a commit index, or to start a timer."""
        known_index = max(self.commit_index, self.announced_index)
        return self.is_leader or self._awaits_term or self.log.stored_commit_index < known_index

    @property
    def awaits_voters(self) -> bool:
        """Whether this leader's disk has an entry that no other voter has acknowledged."""
        matches = [self.progress[voter].match_index for voter in self.voters]
        return self.is_leader and bool(matches) and max(matches) < self.log.durable_index()

    @property
    def _two_are_a_majority(self) -> bool:
        """Whether any two voters are a majority, and no change of the members is under way."""
        return self.quorum == 2 and self.log.membership_index <= self.commit_index

    def _is_pair_with(self, peer: NodeName) -> bool:
        """Returns whether this leader and a follower are a majority, and the follower uses that."""
        return self.progress[peer].pairs and peer in self.voters and self._two_are_a_majority

    def _is_majority(self, names: Iterable[NodeName]) -> bool:
        """Returns whether this node and the voters among `names` are a majority."""
        return 1 + sum(name in self.voters for name in names) >= self.quorum

    # Time

    def tick(self) -> float:
        """Does what is due now.

        Returns:
            When the next call is due, in monotonic seconds.
        """
        now_s = self.clock()
        disk_hangs = self._disk_hangs(now_s)
        if self.is_leader:
            if disk_hangs or not self._hears_quorum(now_s):
                self._become_follower(self.term, None)
            elif now_s >= self._heartbeat_due_s:
                self._beat(now_s)
                if not self.log.takes_entries and self.successor is None:
                    self._offer_leadership(now_s)
        if self._awaits_term and self.log.is_term_durable:
            self._awaits_term = False
            self._postpone_election()
        if self._early_pre_votes and not self._hears_leader():
            self._answer_early_pre_votes(now_s)
        self._count_pre_votes()
        if not self.is_leader and now_s >= self.election_deadline_s:
            if self.installing or disk_hangs or self._awaits_term:
                self._postpone_election()  # this node could not lead
            elif not self.is_voter:
                self._postpone_election()
                self._forget_leader()
            elif self._awaits_late_successor():
                self.campaign()  # The voters have just heard this member, and ignore a pre-vote.
            else:
                self._start_pre_vote()
        self._ticked_deadline_s = self.election_deadline_s
        if self.is_leader:
            return self._heartbeat_due_s
        return min(self.election_deadline_s, self._pre_votes.due_s(now_s))

    def _disk_hangs(self, now_s: float) -> bool:
        """Returns whether the disk stored nothing for too long, with entries waiting.

        Heartbeats do not wait for the disk. Without this check, a leader with a hanging disk would
        keep its followers and never commit anything.
        """
        durable = self.log.durable_index()
        if durable != self._durable_index or durable >= self.log.last_index():
            self._durable_index, self._disk_progress_s = durable, now_s
            return False
        return now_s - self._disk_progress_s > self._timeouts.hanging_disk_s()

    def _hears_quorum(self, now_s: float) -> bool:
        """Returns whether a majority answered within the last election timeout (6.2, F9)."""
        since_s = now_s - self._timeouts.quorum_check_s()
        return self._is_majority(
            voter for voter in self.voters if self.progress[voter].heard_s >= since_s
        )

    def _postpone_election(self) -> None:
        follows = self.leader is not None and self._state.role is Role.FOLLOWER
        timeout_s = self._timeouts.silence_s() if follows else self._timeouts.next_attempt_s()
        if self._awaits_late_successor():  # It gets the time to win, but no second timeout.
            timeout_s = self.timers.election_min_s / 3
        self.election_deadline_s = self.clock() + timeout_s

    # Messages

    def receive(self, sender: NodeName, message: Message) -> None:
        """Handles one message. An exception halts the node, because its state is then unknown.

        Raises:
            FrameError: the message contradicts what this member knows for certain. Nothing was
                changed.
        """
        kind, term = message["type"], message["term"]
        self.check_term(term)
        if not self._accepts(sender, kind):
            return
        if term < self.term and kind not in _TERM_IS_IRRELEVANT:
            if kind in _ANSWERED_WITH_NEWER_TERM:
                # An old leader or candidate learns the newer term and steps down (paper 5.1).
                self.links.send(sender, {"type": "stale", "term": self.term})
            return
        if self.is_leader and term == self.term:
            self._check_reply(message)
        if term > self.term and kind not in (*_TERM_IS_A_PROPOSAL, *_TERM_IS_IRRELEVANT):
            self._become_follower(term, None)
        has_news = self._has_news(sender, message)
        try:
            self._dispatch(sender, message)
        except Exception as error:  # noqa: BLE001 (F8)
            self.host.halt(f"{type(error).__name__}: {error}")
            return
        if has_news or self.election_deadline_s < self._ticked_deadline_s:
            self.host.wake()
        elif kind != "append_reply":
            self._disk_hangs(self.clock())  # notes that the disk has nothing to store

    def _dispatch(self, sender: NodeName, message: Message) -> None:
        """Calls the handler of a message. The most frequent types come first."""
        match message["type"]:
            case "append":
                self._on_append(sender, message)
            case "append_reply":
                self._on_append_reply(sender, message)
            case "commit":
                self._on_commit(sender, message)
            case "forward" | "forward_refused" | "parked" | "hurry" | "busy":
                self.host.relay(sender, message)
            case "read":
                self._on_read(sender, message)
            case "read_reply":
                self._on_read_reply(sender, message)
            case "pre_vote":
                self._on_pre_vote(sender, message)
            case "pre_vote_reply":
                self._on_pre_vote_reply(sender, message)
            case "vote":
                self._on_vote(sender, message)
            case "vote_reply":
                self._on_vote_reply(sender, message)
            case "timeout_now":
                self._on_timeout_now(sender, message)
            case "snapshot":
                self._on_snapshot(sender, message)
            case "snapshot_reply":
                self._on_snapshot_reply(sender, message)
            case "join":
                self._on_join(sender, message)
            case "not_member":
                self._on_not_member(sender, message)
            case "presence":
                self._on_presence(sender, message)
            case "stale":
                pass  # `receive` has adopted the newer term
            case _:
                assert_never(message)

    def _has_news(self, sender: NodeName, message: Message) -> bool:
        """Returns whether a message needs a turn.

        A follower stores and acknowledges entries without one. A leader needs none for the reply
        of a follower that comes after the majority.
        """
        if message["type"] == "append" or message["type"] == "commit":
            is_preferring = self.candidacy.get("preference", 0) > 0  # turns renew that
            on_both_disks = min(message.get("durable", 0), self.log.durable_index())
            return max(message["commit"], on_both_disks) > self.commit_index or is_preferring
        if message["type"] == "append_reply" and self.is_leader and self.successor is None:
            if message["match"] > self.progress[sender].match_index:
                return message["match"] > self.commit_index or self.has_member_work
            return not message["ok"]
        return True

    def check_term(self, term: int) -> None:
        """Raises `FrameError` if no member can be in this term."""
        if term > self.term + TERM_JUMP_MAX:
            raise FrameError(f"it claims term {term}, and this node is in term {self.term}")

    def _check_reply(self, message: Message) -> None:
        """Raises `FrameError` if a follower answers what this leader has not sent."""
        last_index = self.log.last_index()
        if message["type"] == "append_reply":
            _check_answer("round", message["round"], highest=self._round)
            _check_answer("match", message["match"], highest=last_index)
            _check_answer("hint", message["hint"], highest=last_index + 1)
        elif message["type"] == "snapshot_reply":
            _check_answer("round", message["round"], highest=self._round)
            _check_answer("installed", message["installed"], highest=last_index)
        elif message["type"] == "append":
            _check_answer("round", message["round"], highest=self._round)
            _check_answer("match", message.get("match", 0), highest=last_index)

    def _accepts(self, sender: NodeName, kind: wire.Kind) -> bool:
        """Returns whether this node handles messages of this kind from this sender.

        A leader tells a sender that it does not accept.
        """
        member = self.membership.find(sender)
        if member is not None and self.directory.is_admitted(member):
            return True
        if not self.is_leader:
            accepted = kind in _ACCEPTED_FROM_STRANGERS
        else:
            accepted = kind == "join" or (member is not None and kind in ("not_member", "stale"))
            if not accepted:
                known = 0 if member is None else member.incarnation
                self.links.send(sender, {"type": "not_member", "term": self.term, "known": known})
                if member is not None and not known:
                    # It was removed and added again, with the directory that it had before.
                    self.asked_to_join(sender, self.directory.births[sender].incarnation, "")
        return accepted

    def is_reachable(self, peer: NodeName) -> bool:
        """Returns whether the admitted directory of a member is connected, and not silent."""
        member = self.membership.find(peer)
        is_admitted = member is not None and self.directory.is_admitted(member)
        return is_admitted and self.links.is_open(peer) and self.silent_s(peer) is None

    def silent_s(self, peer: NodeName) -> float | None:
        """Returns for how long a peer has not answered this leader, if over an election timeout.

        The connections of a frozen process stay open.
        """
        since_s = self.clock() - self.progress[peer].heard_s if self.is_leader else 0.0
        return round(since_s, 3) if since_s > self.timers.election_max_s else None

    # Connections

    def peer_connected(self, peer: NodeName) -> None:
        """A connection to a peer opened. Messages in flight on the previous one may be lost."""
        # If the peer restarted, nobody there waits for its earlier reads.
        self._reads = [read for read in self._reads if read.reader != peer]
        if self.is_leader and peer in self.progress:
            self.progress[peer].restart(self.log.last_index())
            self._replicate(peer)

    def record_handshake(self, peer: NodeName, birth: Birth, command_version: int = 1) -> None:
        """A peer connected to this node and said which directory it has and which commands."""
        self.directory.record_handshake(peer, birth, command_version)

    def peer_lost(self, peer: NodeName) -> None:
        """A peer's connection to this node closed, so the peer may be dead.

        If it was the leader, this node soon asks the others whether it could win an election. If
        they still hear the leader they say no, and nothing is disturbed.
        """
        self.directory.forget(peer, is_member=self.membership.find(peer) is not None)
        if peer in self.progress:
            self.progress[peer].pairs = False
        if peer != self.leader or self.is_leader:
            return
        self._leader_disconnected = True
        self.suspect_leader(delay_s=self._timeouts.after_disconnect_s())
        self.host.wake()

    def command_version(self) -> int:
        """Returns the highest command version that every member can apply.

        A member that is not connected may run the previous release. One without an admitted data
        directory holds nothing back: its handshake must show the version that is in use by then.
        """
        versions = [self.host.command_version]
        for member in self.membership.members:
            if (told := self.directory.command_version(member.name)) is not None:
                versions.append(told)
            elif member.incarnation and member.name != self.name:
                versions.append(self.host.command_version_min)
        return min(versions)

    # Membership

    def adopt_membership(self) -> None:
        """Uses the last membership in the log, whether it is committed or not (4.1)."""
        if self.log.membership is self.membership:
            return
        self.has_member_news = True
        before, self.membership = self.membership, self.log.membership
        others = [member for member in self.membership.members if member.name != self.name]
        self.peers = tuple(member.name for member in others)
        self.voters = tuple(m.name for m in others if m.standing is Standing.VOTER)
        for member in others:
            known = before.find(member.name)
            if known is None or known.incarnation != member.incarnation:
                # The leader knows nothing about the log in a new directory.
                self.progress[member.name] = self._new_progress()
        for member in before.members:
            if self.membership.find(member.name) is None:
                self.progress.pop(member.name, None)
                self.directory.forget(member.name, is_member=False)
        self.host.membership_changed()

    def why_no_change(self) -> str | None:
        """Returns why the membership cannot change now, or None if it can.

        One change at a time, and only after an entry of the current term is committed. Any majority
        before a change then shares a member with any majority after it (4.1; Ongaro, "bug in
        single-server membership changes", 2015).
        """
        if not self.is_leader:
            return "this node is not the leader"
        if self.successor is not None:
            return "a leadership transfer is in progress"
        if not self.has_committed_in_term:
            return "the new leader has not committed an entry yet"
        if self.log.membership_index > self.commit_index:
            return "the previous membership change is not committed yet"
        return None

    def propose_membership(self, membership: Membership) -> int:
        """Appends a membership, which is in force at once, and returns the index of its entry.

        Raises:
            ValueError: the membership cannot change now (`why_no_change`).
            DiskFull: nothing was changed.
        """
        reason = self.why_no_change()
        if reason is not None:
            raise ValueError(reason)
        index = self.log.last_index() + 1
        self.log.append(MEMBERSHIP + encode_membership(membership), index, self.term)
        self.adopt_membership()
        self.host.wake()
        return index

    def asked_to_join(self, name: NodeName, incarnation: int, address: str) -> None:
        """Handles the request of a new data directory to be admitted as a member.

        The leader remembers it, and `due_changes.py` decides. A follower passes it on.
        """
        member = self.membership.find(name)
        if self.is_leader:
            if member is not None and member.incarnation != incarnation:
                earlier = self.join_requests.get(name)
                if earlier is None or earlier.incarnation != incarnation:
                    self.join_requests[name] = JoinRequest(incarnation, self.clock(), address)
                    self.host.wake()
        elif self.leader is not None:
            message: wire.Join = {
                "type": "join",
                "name": name,
                "incarnation": incarnation,
                "term": self.term,
                "address": address,
            }
            self.links.send(self.leader, message)

    def _on_join(self, _sender: NodeName, message: wire.Join) -> None:
        if self.is_leader:
            self.asked_to_join(
                NodeName(message["name"]), message["incarnation"], message.get("address", "")
            )

    def _on_not_member(self, sender: NodeName, message: wire.NotMember) -> None:
        if self._hears_leader() and sender != self.leader:
            return  # a live leader treats this node as a member
        if message["known"] and message["known"] != self.birth.incarnation:
            self.host.lost_membership(f"another data directory is in use for {self.name}")
        else:
            # This node's own log may name it: in an entry that the leader does not have, or from
            # before its removal.
            self.host.not_a_member()

    def send_presence(self, peer: NodeName, addresses: Addresses, epoch: int) -> None:
        """Tells a peer where this node is now, and its newest epoch."""
        message: wire.Presence = {
            "type": "presence",
            "term": self.term,
            "epoch": epoch,
            "raft_address": addresses.raft_address,
            "grpc_address": addresses.grpc_address,
            "http_address": addresses.http_address,
        }
        self.links.send(peer, message)

    def _on_presence(self, sender: NodeName, message: wire.Presence) -> None:
        """Handles the addresses of a connected member. Its leader writes them into the log."""
        self.directory.addresses[sender] = Addresses(
            message["raft_address"], message["grpc_address"], message["http_address"]
        )
        self.has_member_news = True
        self.host.epoch_heard(sender, message["epoch"])

    # Elections

    def _become_follower(self, term: int, leader: NodeName | None) -> None:
        """Follows a newer term or another leader (paper 5.1)."""
        was = (self.term, self.leader)
        if self.leader is not None:
            self.leaderless_since_s = self.clock()
        if term > self.term:
            self._begin_term(term, None)
        if self._state.role is not Role.FOLLOWER:
            self._state.role = Role.FOLLOWER
            self.refuse_reads()
        self._pre_votes = PreVotes()
        self._state.leader = leader
        if leader is not None:
            self._offered_term = None
        self._postpone_election()
        if (self.term, self.leader) != was:
            self.host.leader_changed()

    def _begin_term(self, term: int, voted_for: NodeName | None) -> None:
        """Stores a newer term, and forgets what was said in the previous one."""
        self._state.set_term(term, voted_for)
        self.announced_index, self._awaits_term = 0, not self.log.is_term_durable
        self._pre_votes, self._early_pre_votes = PreVotes(), {}

    def withdraw(self) -> None:
        """Neither leads nor follows any more, because the node has diverged."""
        self._become_follower(self.term, None)

    def suspect_leader(self, *, delay_s: float) -> None:
        """Stops ignoring candidates, and lets the election timeout expire within `delay_s`."""
        self._leader_heard_s = float("-inf")
        self.election_deadline_s = min(self.election_deadline_s, self.clock() + delay_s)

    def _forget_leader(self) -> None:
        if self.leader is not None:
            self._lost_leader, self._state.leader = self.leader, None
            self.leaderless_since_s = self.clock()
            self.host.leader_changed()

    def _hears_leader(self) -> bool:
        """Returns whether there is a live leader, so that this node ignores candidates (4.2.3)."""
        return self.is_leader or (self.clock() - self._leader_heard_s < self.timers.election_min_s)

    def _start_pre_vote(self) -> None:
        """Asks whether an election could be won, which disturbs nobody (9.6, F9)."""
        self._forget_leader()
        self._postpone_election()
        self._pre_votes.ask(now_s=self.clock(), step_s=self._timeouts.step_s())
        self._request_votes("pre_vote", self.term + 1, self.voters)
        self._count_pre_votes()

    def _request_votes(
        self, kind: wire.VoteKind, term: int, voters: Iterable[NodeName], *, transfer: bool = False
    ) -> None:
        for voter in voters:
            member = self.membership.find(voter)
            self.links.send(
                voter,
                {
                    "type": kind,
                    "term": term,
                    "last_index": self.log.last_index(),
                    "last_term": self.log.last_term(),
                    "transfer": transfer,
                    "lineage": self.log.lineage(),
                    # Upgrade from 0.11.0: it refuses a request without this field.
                    "incarnation": 0 if member is None else member.incarnation,
                },
            )

    def _count_pre_votes(self) -> None:
        pre_votes = self._pre_votes
        if pre_votes.is_asking and self._is_majority(pre_votes.supporters(self.clock())):
            lost = self._lost_leader
            if lost is not None and not self._leader_disconnected and self.links.is_open(lost):
                self.host.needless_election()
            self._start_election(transfer=False)

    def _start_election(self, *, transfer: bool) -> None:
        """Begins a new term, votes for this node, and asks for the other votes (paper 5.2)."""
        self._lost_leader = None
        self._state.role = Role.CANDIDATE
        self._begin_term(self.term + 1, self.name)
        self._postpone_election()
        self._votes = {}
        self._request_votes("vote", self.term, self.voters, transfer=transfer)
        self._count_votes()

    def _count_votes(self) -> None:
        if not self._is_majority(self._votes):
            return
        self._pre_votes = PreVotes()  # late answers must not start an election against this leader
        self.progress = {peer: self._new_progress() for peer in self.peers}
        for voter, vote in self._votes.items():
            if voter in self.progress and self.log.base_index <= vote.get("last_index", 0):
                self.progress[voter].voted(min(vote["last_index"], self.log.last_index()))
        self._refuses_since_s = float("inf")
        self._reads = []
        self.join_requests = {}  # another leader may have granted them in the meantime
        self.has_member_news = True
        try:
            self._state.become_leader()
        except DiskFull:
            self._become_follower(self.term, None)
            return
        self.replicate_all()
        self.host.leader_changed()
        self._start_round()

    def _new_progress(self) -> Progress:
        return Progress(next_index=self.log.last_index() + 1, heard_s=self.clock())

    def _is_up_to_date(self, message: wire.RequestVote) -> bool:
        """Returns whether the candidate's log is at least as complete as this one (paper 5.4.1)."""
        theirs = (message["last_term"], message["last_index"])
        return bool(theirs >= (self.log.last_term(), self.log.last_index()))

    def _may_lead(self, message: wire.RequestVote) -> bool:
        """Returns whether a candidate's log is complete, and of the same history as this one.

        A single member with another history could otherwise win, and stop all the others. If no
        history finds a majority, the candidate gets the vote after all. Its first message as the
        leader then stops this member, so that an operator learns the reason.
        """
        if not self._is_up_to_date(message):
            return False
        if self._contradiction(message) is None:
            return True
        self._refuses_since_s = min(self._refuses_since_s, self.clock())
        return self.clock() - self._refuses_since_s > REFUSAL_TIMEOUTS * self.timers.election_max_s

    def _on_pre_vote(self, sender: NodeName, message: wire.RequestVote) -> None:
        if message["term"] == self.term:
            # The sender asks for a term that has already begun, and would never learn that.
            self.links.send(sender, {"type": "stale", "term": self.term})
        elif not self._hears_leader():
            self._answer_pre_vote(sender, message)
        elif sender in self.voters:
            # A member that is nearer to the leader notices its loss first.
            self._early_pre_votes[sender] = (self.clock() + self._timeouts.step_s(), message)

    def _answer_early_pre_votes(self, now_s: float) -> None:
        requests, self._early_pre_votes = self._early_pre_votes, {}
        for sender, (until_s, message) in requests.items():
            if now_s < until_s:
                self._answer_pre_vote(sender, message)

    def _answer_pre_vote(self, sender: NodeName, message: wire.RequestVote) -> None:
        """Grants a pre-vote, unless this node's own attempt goes first (`pre_votes.py`)."""
        pre_votes, now_s, was_asking = self._pre_votes, self.clock(), self._pre_votes.is_asking
        own = Rank(self.log.last_term(), self.log.last_index(), self.name)
        candidate = Rank(message["last_term"], message["last_index"], sender)
        if not self._may_lead(message) or pre_votes.refuses(candidate, own=own, now_s=now_s):
            if was_asking and own > candidate and sender in self.voters:
                # The sender may have missed the request, or still heard a leader at the time.
                self._request_votes("pre_vote", self.term + 1, [sender])
            return
        until_s = pre_votes.support(candidate, now_s=now_s, step_s=self._timeouts.step_s())
        if until_s is not None:
            self._forget_leader()
            if was_asking or until_s > self.election_deadline_s:
                self.election_deadline_s = until_s
        rivals = [name for name in pre_votes.rivals_of(sender, now_s) if name in self.voters]
        self.links.send(
            sender, {"type": "pre_vote_reply", "term": message["term"], "rivals": rivals}
        )

    def _on_pre_vote_reply(self, sender: NodeName, message: wire.PreVoteReply) -> None:
        if self._pre_votes.is_asking and message["term"] == self.term + 1:
            self._pre_votes.granted_by(sender, message.get("rivals", ()))
            self._count_pre_votes()

    def _on_vote(self, sender: NodeName, message: wire.RequestVote) -> None:
        if not message["transfer"] and self._hears_leader():
            return
        if message["term"] > self.term:
            self._become_follower(message["term"], None)
        granted = (
            message["term"] == self.term
            and self._state.role is Role.FOLLOWER
            and self.voted_for in (None, sender)
            and self._may_lead(message)
        )
        if granted:
            if self.voted_for is None:
                self._state.set_term(self.term, sender)
                self._awaits_term = not self.log.is_term_durable
            self._postpone_election()
            # The outbox sends the reply after the vote is on disk: one vote per term (F7).
            self.links.send(
                sender,
                {"type": "vote_reply", "term": self.term, "last_index": self.log.last_index()},
            )

    def _on_vote_reply(self, sender: NodeName, message: wire.RequestVoteReply) -> None:
        if self._state.role is Role.CANDIDATE and message["term"] == self.term:
            self._votes[sender] = message
            self._count_votes()

    # Leadership transfer (3.10)

    def begin_transfer(self, successor: NodeName) -> None:
        """Stops accepting proposals, so that the successor's log can become complete."""
        self.successor = successor

    def end_transfer(self) -> None:
        """Accepts proposals again, whether or not the successor has taken over."""
        self.successor = None

    def mark_chosen(self) -> None:
        """Records that an operator named this member as the leader of the current term."""
        self.chosen_term = self.term

    def campaign(self) -> None:
        """Starts an election without a pre-vote. Voters answer even if they hear a leader."""
        self._start_election(transfer=True)

    def send_timeout_now(self, successor: NodeName, *, chosen: bool = False) -> None:
        """Asks a follower that has the whole log to start an election at once.

        `chosen` tells it that an operator named it.
        """
        message: wire.TimeoutNow = {"type": "timeout_now", "term": self.term}
        if chosen:
            message["chosen"] = True
        self._offered_term = self.term + 1
        self.links.send(successor, message)

    def _awaits_late_successor(self) -> bool:
        """Returns whether a successor has deposed this member without getting its vote.

        That successor got its request after writes had resumed, so it lacks entries and may lose.
        """
        return self._offered_term == self.term and self.voted_for is None

    def _offer_leadership(self, now_s: float) -> None:
        """Asks a voter with the whole log to take over, because this leader's disk is full.

        Only if such voters are a majority without this node: a new leader must commit an entry
        before anybody can read. Until one takes over, this node leads on and serves reads.
        """
        last_index, since_s = self.log.last_index(), now_s - self.timers.election_max_s
        able = [
            voter
            for voter in self.voters
            if self.progress[voter].match_index == last_index
            and self.progress[voter].heard_s >= since_s
        ]
        if now_s >= self._offer_due_s and len(able) >= self.quorum:
            self._offer_due_s = now_s + 2 * self.timers.election_max_s
            self.send_timeout_now(self.rng.choice(able))

    def _on_timeout_now(self, sender: NodeName, message: wire.TimeoutNow) -> None:
        """Starts an election, if the disk has room.

        An election takes some space on each voter's disk. If all disks are full, nobody could lead
        afterwards.
        """
        from_leader = message["term"] == self.term and sender == self.leader
        if from_leader and self.is_voter and self.log.has_room():
            self.campaign()
            is_chosen: bool = message.get("chosen", False)
            if is_chosen:
                self.mark_chosen()

    # Replication: the leader

    def propose(self, payload: bytes) -> None:
        """Appends a batch of commands to the leader's log.

        Raises:
            DiskFull: nothing was changed.
        """
        self.log.append(COMMANDS + payload, self.log.last_index() + 1, self.term)

    def propose_note(self, note: Check | Verdict) -> None:
        """Appends an entry of a state check to the leader's log.

        Raises:
            DiskFull: nothing was changed.
        """
        self.log.append(encode_note(note), self.log.last_index() + 1, self.term)

    def replicate_all(self) -> None:
        """Sends every peer the entries that it lacks, as far as its send window allows."""
        sent = [self._replicate(peer) and self._streams_to(peer) for peer in self.peers]
        if sent and all(sent):  # entries and their replies do all that a heartbeat does
            self._heartbeat_due_s = self.clock() + self.timers.heartbeat_s

    def _streams_to(self, peer: NodeName) -> bool:
        return self.progress[peer].mode is Mode.STREAM

    def advance_announcement(self) -> bool:
        """Returns whether this leader's disk has more entries that a follower could commit."""
        if not self.is_leader or self.log.durable_index() <= self.announced_index:
            return False
        if not any(map(self._is_pair_with, self.voters)):
            return False
        self.announced_index = self.log.durable_index()
        return True

    def send_commit_index(self) -> None:
        """Sends the commit index, or the announcement, to peers that have got neither.

        A follower answers its clients, and wakes their waits, after it has applied an entry.
        """
        for peer, progress in self.progress.items():
            if self._is_pair_with(peer):
                is_due = max(progress.commit_sent, progress.durable_sent) < self._read_index()
            else:
                is_due = progress.commit_sent < self.commit_index
            if is_due:
                self._send_commit(peer)

    def help_slow_disks(self, index: int) -> None:
        """Sends the commit index to followers that still cannot commit `index` by themselves."""
        for peer, progress in self.progress.items():
            if max(progress.commit_sent, progress.match_index) < index:
                self._send_commit(peer)

    def _send_commit(self, peer: NodeName) -> None:
        message: wire.Commit = {"type": "commit", "term": self.term, **self._commit_fields(peer)}
        self.links.send(peer, message)

    def _commit_fields(self, peer: NodeName) -> wire.CommitFields:
        """Returns the fields that let a peer commit, and notes them as sent."""
        progress = self.progress[peer]
        progress.commit_sent = self.commit_index
        if self.announced_index <= self.commit_index or not self._is_pair_with(peer):
            return {"commit": self.commit_index}
        progress.durable_sent = progress.may_commit = self.announced_index
        return {"commit": self.commit_index, "durable": self.announced_index}

    def advance_commit(self) -> bool:
        """Commits what a majority has on disk, if that includes an entry of this term.

        Returns whether a leader's commit index advanced (paper 5.4.2). The leader's own disk must
        have the entries too, so that it holds everything that its node has acknowledged.
        """
        if not self.is_leader:
            self._commit_as_pair()
            return False
        own = self.log.durable_index()
        matches = sorted([own, *(self.progress[voter].match_index for voter in self.voters)])
        index = min(own, matches[len(matches) - self.quorum])
        if index <= self.commit_index or self.log.term_at(index) != self.term:
            return False
        self.commit_index = index
        self.lag.catching_up = False
        return True

    def _beat(self, now_s: float) -> None:
        """Sends the heartbeat that is due.

        While every follower has the whole log and answers, the pauses are longer, and some
        heartbeats are a `commit`, which gets no reply. The quorum check still gets three chances.
        """
        last_index, pause_s = self.log.last_index(), self.timers.idle_heartbeat_s
        is_idle, self._index_of_beat = self._index_of_beat == last_index, last_index
        silent_s, needs_replies = 0.0, 6 * pause_s > self.timers.election_max_s
        for progress in self.progress.values():
            is_idle &= progress.match_index == last_index
            needs_replies |= bool(progress.preference)  # `preferred_leader.py` judges by them
            silent_s = max(silent_s, now_s - progress.heard_s)
        is_idle &= silent_s < 3 * pause_s
        # Turns time the catch-up of a joining member, so rare turns would make it look slow.
        self._rests = is_idle and not needs_replies and not self.has_member_work
        if self._rests and silent_s < 1.5 * pause_s:
            for peer in self.peers:
                self._send_commit(peer)
        else:
            self._start_round()
        if is_idle:
            self._heartbeat_due_s = now_s + pause_s

    def _start_round(self) -> None:
        """Sends a numbered heartbeat, with entries if there are any, to every peer."""
        self._round += 1
        self._heartbeat_due_s = self.clock() + self.timers.heartbeat_s
        for peer in self.peers:
            sent = self._replicate(peer)
            # Snapshot chunks carry no round.
            if not sent or self.progress[peer].mode is Mode.SNAPSHOT:
                self._send_heartbeat(peer)
        self._confirm_reads()

    def _send_heartbeat(self, peer: NodeName) -> None:
        """Sends an empty append. It checks the end of the follower's log if that is known."""
        progress = self.progress[peer]
        first = progress.next_index
        known = progress.mode is Mode.STREAM and self.log.term_at(first - 1) is not None
        self._send_append(peer, first if known else 1, [])

    def _replicate(self, peer: NodeName) -> bool:
        """Sends entries or a snapshot chunk to one peer. Returns whether it sent anything."""
        progress = self.progress[peer]
        if not self.links.is_open(peer):
            return False
        if progress.mode is Mode.STREAM:
            sent = False
            while progress.next_index <= self.log.last_index() and self.links.has_room(peer):
                if not self._send_next(peer):
                    break
                sent = True
                if progress.mode is not Mode.STREAM:
                    break  # a snapshot transfer has begun, which has its own window
            return sent
        pause_s = PROBE_TIMEOUT_HEARTBEATS * self.timers.heartbeat_s
        if progress.awaits_answer(now_s=self.clock(), pause_s=pause_s):
            return False
        if progress.mode is Mode.SNAPSHOT:
            return self._restart_chunks(peer)
        progress.unanswered_since_s, progress.unanswered_round = self.clock(), self._round
        return self._send_next(peer)

    def _send_next(self, peer: NodeName) -> bool:
        """Sends the next entries, or starts a snapshot transfer if the log no longer has them."""
        progress = self.progress[peer]
        first = progress.next_index
        if self.log.term_at(first - 1) is None:
            progress.mode = Mode.SNAPSHOT
            return self._restart_chunks(peer)
        entries = self.log.entries_from(
            first, count_max=APPEND_ENTRIES_MAX, bytes_max=APPEND_BYTES_MAX
        )
        self._send_append(peer, first, [(payload, term) for payload, _, term in entries])
        progress.sent(first + len(entries))
        return True

    def _send_append(self, peer: NodeName, first: int, entries: list[tuple[bytes, int]]) -> None:
        progress, indexes = self.progress[peer], self._commit_fields(peer)
        message: wire.AppendEntries = {
            "type": "append",
            "term": self.term,
            "round": self._round,
            "prev_index": first - 1,
            "prev_term": self.log.term_at(first - 1) or 0,
            "entries": entries,
            "commit": indexes["commit"],
            "match": progress.match_index,
            "match_term": self.log.term_at(progress.match_index) or 0,
        }
        durable: int = indexes.get("durable", 0)
        if durable:
            message["durable"] = durable
        if self.silent_s(peer) is not None:
            message["unheard"] = True
        if progress.delay.is_late and progress.match_index < self.commit_index:
            message["late"] = True
        if first > 1 and progress.mode is Mode.PROBE:  # each term and connection begins so
            message["lineage"] = self.log.lineage()
        self.links.send(peer, message)

    def _on_append_reply(self, sender: NodeName, message: wire.AppendEntriesReply) -> None:
        if not self.is_leader:
            return
        progress = self._heard(sender, message)
        progress.pairs = message.get("pairs", False)
        progress.preference = message.get("preference", 0)
        progress.can_lead = message.get("can_lead", False)
        progress.checked, progress.digest = message.get("checked", 0), message.get("digest", 0)
        if message["ok"]:
            if message["match"]:
                progress.matched(
                    message["match"], commit_index=self.commit_index, now_s=self.clock()
                )
        elif progress.answers_last_append(message["prev_index"]):
            progress.rejected(message["hint"])
        self._replicate(sender)

    def _heard(
        self, sender: NodeName, message: wire.AppendEntriesReply | wire.InstallSnapshotReply
    ) -> Progress:
        progress = self.progress[sender]
        progress.heard_s = self.clock()
        if message["round"] > progress.acked_round:
            progress.acked_round = message["round"]
            progress.full_at = message.get("full_at", 0) if message["type"] == "append_reply" else 0
            self._confirm_reads()
        return progress

    # Snapshots: the leader

    def _restart_chunks(self, peer: NodeName) -> bool:
        """Sends one small chunk from the acknowledged offset. Returns whether it could."""
        self.progress[peer].window.reset()
        return self._send_chunks(peer)

    def _send_chunks(self, peer: NodeName) -> bool:
        """Fills the window of a follower with chunks. Returns whether any are in flight.

        A transfer finishes the snapshot that it began. If it switched to each newer one, it would
        never end on a cluster that takes snapshots faster than they can be sent.
        """
        progress = self.progress[peer]
        progress.unanswered_since_s, progress.unanswered_round = self.clock(), self._round
        if not progress.window.bytes_in_flight and not self._send_chunk(peer):
            # No snapshot is in transfer, or its file is gone.
            progress.snapshot, progress.snapshot_offset = self.host.newest_snapshot(), 0
            progress.window.reset()
            if progress.snapshot is not None:
                progress.catching_up_s = self.clock()
            return self._send_chunk(peer)
        while progress.window.has_room and self.links.has_room(peer):
            if not self._send_chunk(peer):
                break
        return True

    def _send_chunk(self, peer: NodeName) -> bool:
        """Sends the chunk after those in flight. Returns False if there is none to read."""
        progress = self.progress[peer]
        offset = progress.snapshot_offset + progress.window.bytes_in_flight
        if progress.snapshot is None or offset >= progress.snapshot.size_bytes:
            return False
        chunk = self.host.snapshot_chunk(progress.snapshot, offset)
        if chunk is None:
            return False
        chunk["data"] = chunk["data"][: progress.window.chunk_bytes]
        progress.window.sent(offset=offset, size=len(chunk["data"]), now_s=self.clock())
        message: wire.InstallSnapshot = {
            "type": "snapshot",
            "term": self.term,
            "lineage": self.log.lineage(),
            **chunk,
        }
        self.links.send(peer, message)
        return True

    def _on_snapshot_reply(self, sender: NodeName, message: wire.InstallSnapshotReply) -> None:
        """Continues a transfer. All chunks in flight may get the same reply, which counts once."""
        if not self.is_leader:
            return
        progress, now_s = self._heard(sender, message), self.clock()
        installed, offset = message["installed"], message["offset"]
        is_sending = progress.mode is Mode.SNAPSHOT
        if installed and (is_sending or installed > progress.match_index):
            progress.installed(installed, commit_index=self.commit_index, now_s=now_s)
            self._replicate(sender)
        elif is_sending and offset != progress.snapshot_offset:
            queue_s = CHUNK_QUEUE_TIMEOUTS * self.timers.election_min_s
            progress.window.acknowledged(offset, now_s=now_s, queue_s=queue_s)
            progress.snapshot_received(offset, now_s=now_s)
            self._send_chunks(sender)

    def abandon_snapshot(self, snapshot: SnapshotFile) -> None:
        """Ends the transfers of a damaged file. They begin again with the newest snapshot."""
        for progress in self.progress.values():
            if progress.snapshot == snapshot:
                progress.snapshot, progress.snapshot_offset = None, 0

    def snapshots_in_transfer(self) -> list[SnapshotFile]:
        """Returns the snapshots that followers are still receiving, which must not be removed."""
        return [one.snapshot for one in self._catching_up() if one.snapshot is not None]

    def needed_after(self) -> int:
        """Returns the index after which a follower that catches up still needs the log."""
        needed = [self.log.last_index()]
        for progress in self._catching_up():
            covered = 0 if progress.snapshot is None else progress.snapshot.index
            needed.append(max(progress.match_index, covered))
        return min(needed)

    def _catching_up(self) -> Iterator[Progress]:
        """Yields the followers that a snapshot, or the log after it, is bringing up to date."""
        since_s = self.clock() - CATCH_UP_STALLED_S
        if self.is_leader:
            yield from (one for one in self.progress.values() if one.catching_up_s >= since_s)

    # Replication: the follower

    def _follow(self, leader: NodeName) -> None:
        """Handles a sign of life of the current term's leader."""
        self._leader_heard_s, self._refuses_since_s = self.clock(), float("inf")
        self._leader_disconnected = False
        if self.leader != leader or self._state.role is not Role.FOLLOWER:
            self._become_follower(self.term, leader)
        else:
            self._postpone_election()

    def _known_committed(self) -> int:
        """Returns the last entry that this process, or an earlier one, knew to be committed."""
        return max(self.commit_index, self.log.stored_commit_index)

    def _contradiction(
        self, message: wire.RequestVote | wire.AppendEntries | wire.InstallSnapshot
    ) -> str | None:
        """Returns why the lineage in a message is not of this member's history, or None."""
        lineage: Sequence[Tenure] = message.get("lineage", ())
        if not lineage:
            return None
        index, other = self._known_committed(), read_lineage(lineage)
        term = self.log.term_at(index) or 0
        return contradiction(self.log.lineage(), other, index=index, term=term)

    def _shares_history(
        self,
        leader: NodeName,
        message: wire.AppendEntries | wire.InstallSnapshot,
        *,
        index: int,
        term: int,
    ) -> bool:
        """Returns whether the leader's log can continue this one. If not, the node stops.

        `index` and `term` name an entry of the leader.
        """
        reason = self._contradiction(message)
        if self.log.term_at(index) not in (None, term) and 1 < index <= self._known_committed():
            reason = reason or lacks_entry(index)
        if reason is not None:
            self._diverge_from(leader, reason)
        return reason is None

    def _diverge_from(self, leader: NodeName | None, reason: str) -> None:
        self.host.diverged(f"the leader {leader} has another history: {reason}")

    def _on_append(self, sender: NodeName, message: wire.AppendEntries) -> None:
        prev_index, entries = message["prev_index"], message["entries"]
        if not self._shares_history(sender, message, index=prev_index, term=message["prev_term"]):
            return
        self._follow(sender)
        self._hear_indexes(message)
        self.lag.is_unheard = message.get("unheard", False)
        self.lag.receives_late = message.get("late", False)
        if not prev_index or self.installing:
            self._reply_append(sender, message, ok=True)
            return
        if self._has_lost_acknowledged(message):
            self.host.lost_membership(
                "the log lacks entries that this member acknowledged; the data directory is an old"
                " copy"
            )
            return
        base = self.log.base_index
        if prev_index < base:
            # Entries up to the base are in this node's snapshot, so they are committed and equal.
            skipped = min(base - prev_index, len(entries))
            prev_index, entries = prev_index + skipped, entries[skipped:]
            if prev_index < base:
                self._reply_append(sender, message, ok=True, match=prev_index)
                return
        elif self.log.term_at(prev_index) != message["prev_term"]:
            self.lag.catching_up |= self.commit_index < self.lag.leader_commit_index
            self._reply_append(sender, message, ok=False, hint=self._conflict_hint(prev_index))
            return
        match = self._store(prev_index, entries)
        self._verified = (self.term, max(match, self._verified_index()))
        # Entries after `match` may conflict with the leader's log, so they are not committed (F2).
        self._commit_up_to(min(message["commit"], match))
        stored_nothing = bool(entries) and match == prev_index  # the disk is full
        self._reply_append(sender, message, ok=True, match=0 if stored_nothing else match)

    def _has_lost_acknowledged(self, message: wire.AppendEntries) -> bool:
        """Returns whether this log went back behind what the leader knows to be here."""
        match: int = message.get("match", 0)
        of_term: int = message.get("match_term", 0)
        if not of_term or self.installing or match < self.log.base_index:
            return False
        return bool(self.log.term_at(match) != of_term)

    def _store(self, prev_index: int, entries: list[tuple[bytes, int]]) -> int:
        """Stores the leader's entries. Returns the last index up to which the logs now agree.

        It removes entries only where they really conflict (paper 5.3, F1). When the disk is full it
        stops early, and the leader sends the rest again.
        """
        index = prev_index
        try:
            for payload, term in entries:
                if index < self.log.last_index():
                    if self.log.term_at(index + 1) == term:
                        index += 1
                        continue
                    if index < self._known_committed():
                        self._diverge_from(self.leader, lacks_entry(index + 1))
                        return index
                    self.log.truncate_from(index + 1)
                self.log.append(payload, index + 1, term)
                index += 1
        except DiskFull:
            return index
        finally:
            self.adopt_membership()
        return index

    def _verified_index(self) -> int:
        """Returns up to where the current leader has verified this node's log."""
        term, index = self._verified
        return index if term == self.term else 0

    def _conflict_hint(self, prev_index: int) -> int:
        """Returns the index that the leader should try next (paper 5.3, F18)."""
        if prev_index > self.log.last_index():
            return self.log.last_index() + 1
        return max(self.log.first_index_of_term(prev_index), self.log.base_index + 1)

    def _reply_append(
        self,
        leader: NodeName,
        message: wire.AppendEntries,
        *,
        ok: bool,
        match: int = 0,
        hint: int = 0,
    ) -> None:
        reply: wire.AppendEntriesReply = {
            "type": "append_reply",
            "term": self.term,
            "round": message["round"],
            "prev_index": message["prev_index"],
            "ok": ok,
            "match": match,
            "hint": hint,
        }
        candidacy: wire.Candidacy = reply
        candidacy.update(self.candidacy)
        state_report: wire.StateReport = reply
        state_report.update(self.state_report)
        if self.log.takes_entries:
            reply["pairs"] = True
        else:
            reply["full_at"] = self.log.last_index()
        self.links.send(leader, reply)

    def report_candidacy(self, *, preference: int, can_lead: bool) -> None:
        """Sets what acknowledgements say about the preferred regions (`preferred_leader.py`)."""
        self.candidacy = {"preference": preference, "can_lead": can_lead}

    def report_state(self, report: wire.StateReport) -> None:
        """Sets what acknowledgements say about the last state check (`state_checks.py`)."""
        self.state_report = report

    def _on_commit(self, sender: NodeName, message: wire.Commit) -> None:
        """Handles a commit index that came without entries (F2)."""
        self._follow(sender)
        self._hear_indexes(message)
        self._commit_up_to(min(message["commit"], self._verified_index()))

    def _hear_indexes(self, message: wire.CommitFields) -> None:
        self.lag.heard(message["commit"])
        self.announced_index = max(self.announced_index, message.get("durable", 0))

    def _commit_as_pair(self) -> None:
        """Commits what is on the leader's disk and on this one, if the two are a majority.

        As on the leader, only an entry of the current term commits by its copies (paper 5.4.2).
        """
        index = min(self.announced_index, self.log.durable_index(), self._verified_index())
        if (
            index > self.commit_index
            and self.log.term_at(index) == self.term
            and self.log.is_term_durable
            and self.is_voter
            and self._two_are_a_majority
        ):
            self._commit_up_to(index)

    def _commit_up_to(self, index: int) -> None:
        self.commit_index = max(self.commit_index, index)
        if self.lag.catching_up and self.commit_index >= self.lag.leader_commit_index:
            # A leader knows what is committed only after it has committed in its own term (6.4).
            self.lag.catching_up = self.log.term_at(self.commit_index) != self.term

    # Snapshots: the follower (paper, figure 13)

    def _on_snapshot(self, sender: NodeName, message: wire.InstallSnapshot) -> None:
        index, term = message["index"], message["snapshot_term"]
        if not self._shares_history(sender, message, index=index, term=term):
            return
        self._follow(sender)
        self.lag.heard(message["index"])
        self.lag.catching_up |= self.commit_index < message["index"]
        if index <= self.commit_index:
            self.reply_snapshot(sender, installed=self.commit_index)
        elif not self.installing:
            self.host.snapshot_received(sender, message)

    def commit_if_in_log(self, leader: NodeName, *, index: int, term: int) -> bool:
        """Returns whether the log has the last entry of a snapshot, and then commits up to it.

        Such a snapshot must not replace the log, because later entries may be committed too.
        """
        if self.log.term_at(index) != term:
            return False
        self.commit_index = max(self.commit_index, index)
        self.reply_snapshot(leader, installed=index)
        return True

    def begin_install(self) -> None:
        """Stops appending, because a snapshot is about to replace the log."""
        self.installing = True

    def abort_install(self) -> None:
        """Continues with the present log, which the snapshot has not replaced on disk."""
        self.installing = False

    def finish_install(
        self, leader: NodeName, *, index: int, term: int, membership: Membership, lineage: Lineage
    ) -> None:
        """Continues with an empty log, after a snapshot replaced the state and the log on disk."""
        self.log.restart_at(index, term, membership, lineage)
        self.installing = False
        self.commit_index = self.last_applied = index
        self.adopt_membership()
        self.reply_snapshot(leader, installed=index)

    def reply_snapshot(self, leader: NodeName, *, offset: int = 0, installed: int = 0) -> None:
        """Tells the leader how many bytes of its snapshot are here, or up to where it applies."""
        self.links.send(
            leader,
            {
                "type": "snapshot_reply",
                "term": self.term,
                "round": 0,
                "offset": offset,
                "installed": installed,
            },
        )

    # Applying and compacting

    def store_commit_index(self) -> None:
        """Stores the commit index for the next process. The host calls it before it applies."""
        self.log.store_commit_index(self.commit_index)

    def entry_applied(self) -> None:
        """Records that the host has applied the committed entry after `last_applied`."""
        self.last_applied += 1

    def compact_log(self, index: int) -> None:
        """Drops the entries up to `index` from memory. A durable snapshot must contain them."""
        if index > self.log.base_index:
            self.log.drop_before(index)

    def measure_delays(self) -> None:
        """Times the state of this member, and the logs of its followers, once per turn."""
        lag, now_s, timeout_s = self.lag, self.clock(), self.timers.election_max_s
        if lag.catching_up and self.leader is not None and not self.is_leader:
            lag.applying = Delay(is_late=True)  # it must also apply what it has missed
        known = max(self.commit_index, lag.leader_commit_index)
        lag.applying.measure(
            reached=self.last_applied, target=known, now_s=now_s, timeout_s=timeout_s
        )
        for one in self.progress.values() if self.is_leader else ():
            one.delay.measure(
                reached=one.match_index, target=self.commit_index, now_s=now_s, timeout_s=timeout_s
            )

    # Read indexes (6.4, F10)

    def request_read(self, read_id: int) -> bool:
        """Asks the leader for a read index. Returns False if there is nobody to ask."""
        if self.is_leader:
            return self._add_read(read_id, None)
        if self.leader is None or not self.links.is_open(self.leader):
            return False
        self.links.send(self.leader, {"type": "read", "term": self.term, "read_id": read_id})
        return True

    def _add_read(self, read_id: int, reader: NodeName | None) -> bool:
        """Answers with a read index, once a majority was in this term after the read began."""
        if not self.has_committed_in_term:
            return False
        index = self._read_index()
        if reader is not None and self._is_pair_with(reader):
            self._reply_read(reader, read_id, index)  # the request itself shows the reader's term
            return True
        round_is_due = bool(self._reads) and self._reads[-1].round > self._round
        self._reads.append(PendingRead(self._round + 1, read_id, reader, index))
        if not round_is_due:
            # One round serves all reads of this loop iteration.
            self.host.call_soon(self._start_read_round)
        return True

    def _read_index(self) -> int:
        """Returns the highest index that any member can have committed in this term."""
        return max(self.commit_index, self.announced_index)

    def _start_read_round(self) -> None:
        if self.is_leader and self._reads:
            self._start_round()

    def _confirm_reads(self) -> None:
        if not self._reads:
            return
        rounds = sorted([self._round, *(self.progress[v].acked_round for v in self.voters)])
        confirmed = rounds[len(rounds) - self.quorum]
        reads, self._reads = self._reads, []
        for read in reads:
            index = self._index_despite_full_disks(read) if read.round <= confirmed else None
            if index is None:
                self._reads.append(read)
            elif read.reader is None:
                self.host.read_confirmed(read.read_id, index)
            else:
                self._reply_read(read.reader, read.read_id, index)

    def _index_despite_full_disks(self, read: PendingRead) -> int | None:
        """Returns the index of a confirmed read, or None while it needs more replies.

        If every follower that got an announcement has a full disk, the announced entries cannot
        commit, and the read would wait for them in vain. But a follower has committed nothing
        beyond the end that its log had after the read began.
        """
        if read.read_index <= self.commit_index or not self._two_are_a_majority:
            return read.read_index
        told = {p: one for p, one in self.progress.items() if one.may_commit > self.commit_index}
        if not all(one.full_at and self.is_reachable(peer) for peer, one in told.items()):
            return read.read_index
        if any(one.acked_round < read.round for one in told.values()):
            return None
        return min(
            read.read_index, max([self.commit_index, *(one.full_at for one in told.values())])
        )

    def refuse_reads(self) -> None:
        """Ends this node's own reads that wait for a round of a leadership that is over."""
        reads, self._reads = self._reads, []
        for read in reads:
            if read.reader is None:
                self.host.read_refused(read.read_id)

    def _reply_read(self, reader: NodeName, read_id: int, index: int) -> None:
        reply: wire.ReadIndexReply = {
            "type": "read_reply",
            "term": self.term,
            "index": index,
            "read_id": read_id,
        }
        self.links.send(reader, reply)

    def _on_read(self, sender: NodeName, message: wire.ReadIndex) -> None:
        if not (self.is_leader and self._add_read(message["read_id"], sender)):
            self._reply_read(sender, message["read_id"], 0)

    def _on_read_reply(self, _sender: NodeName, message: wire.ReadIndexReply) -> None:
        if message["index"]:
            self.host.read_confirmed(message["read_id"], message["index"])
        else:
            self.host.read_refused(message["read_id"])


def _check_answer(field: str, value: int, *, highest: int) -> None:
    if value > highest:
        raise FrameError(f"it answers with {field} {value}, beyond {highest}")


_ACCEPTED_FROM_STRANGERS: tuple[wire.Kind, ...] = (
    "append",
    "commit",
    "snapshot",
    "vote",
    "pre_vote",
    "stale",
    "join",
    "not_member",
)
"""What a follower accepts from a node that is not in its membership, and from a directory that is
not admitted: the sender may know a newer membership (4.1). Replies are excluded: a vote from an
unknown node must not count."""

_TERM_IS_A_PROPOSAL: tuple[wire.Kind, ...] = ("pre_vote", "pre_vote_reply", "vote")
"""Messages whose term has not begun, or begins only if this node hears no leader (4.2.3)."""

_TERM_IS_IRRELEVANT: tuple[wire.Kind, ...] = ("join", "presence", "hurry", "busy")
"""What a node says about itself. Only what a leader says about members depends on its term."""

_ANSWERED_WITH_NEWER_TERM: tuple[wire.Kind, ...] = (
    "append",
    "commit",
    "snapshot",
    "vote",
    "pre_vote",
)
