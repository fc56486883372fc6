"""Checks the invariants of a simulated cluster: those of Raft, of the disks, and of the clients.

The judge observes messages, disk writes, applied entries and answers to clients. It does not rely
on what an engine reports about itself. For each invariant it counts the checks, and how many of
them could have failed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from chaos.semantics.parts import singly
from chaos.simulation.electorate import Electorate, NodeRecord
from chaos.simulation.stable_log import StableLog, WrittenEntry
from rendezvous_raft.cluster.core import snapshot
from rendezvous_raft.cluster.core.commands import (
    CloseBranches,
    Command,
    RegisterBranches,
    RegisterMany,
    RegisterRequest,
)
from rendezvous_raft.cluster.core.invariants import check_basic
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.results import Applied
from rendezvous_raft.cluster.core.runs import Run
from rendezvous_raft.cluster.replication.codec import decode_entry
from rendezvous_raft.cluster.replication.machines import CodecError
from rendezvous_raft.cluster.replication.raft.links.handshakes import Handshake
from rendezvous_raft.cluster.replication.raft.log.metadata import NO_EPOCH, Birth
from rendezvous_raft.cluster.replication.raft.log.payloads import COMMANDS, MEMBERSHIP
from rendezvous_raft.cluster.replication.raft.log.recovery import LogEntry
from rendezvous_raft.cluster.replication.raft.rules.journal import Journal
from rendezvous_raft.protocol.membership import Membership
from rendezvous_raft.types import NodeName

DIGEST_INTERVAL = 64
"""Number of entries between two comparisons of the whole state."""
_NOT_TERMS_OF_THEIR_OWN = ("pre_vote", "pre_vote_reply")


@dataclass(slots=True)
class Tally:
    """Number of checks of one invariant."""

    evaluated: int = 0
    meaningful: int = 0
    """Number of checks that could have failed."""


@dataclass(frozen=True, slots=True)
class Violation:
    """An invariant that did not hold."""

    now_s: float
    invariant: str
    what: str

    def __str__(self) -> str:
        return f"at {self.now_s:.4f} s: {self.invariant}: {self.what}"


@dataclass(slots=True)
class _Committed:
    term: int
    in_term: int
    """Term of the node that committed it first."""
    payload: bytes
    commands: tuple[Command, ...]
    answers: list[Applied] | None = None
    """The answers of the node that applied it first."""


@dataclass(slots=True)
class Judge:
    """Checks one simulation. All times are those of the simulation."""

    electorate: Electorate
    now_s: float = 0.0
    violations: list[Violation] = field(default_factory=list)
    tallies: dict[str, Tally] = field(default_factory=dict)
    log: dict[int, _Committed] = field(default_factory=dict)
    """The committed entries, by index."""
    last_committed: int = 1
    revisions: dict[int, tuple[bytes, Applied]] = field(default_factory=dict)
    """Command id and answer, by revision."""
    floor: int = 0
    """The lowest revision that a new linearizable read may return."""
    histories: int = 1
    """How many clusters there have been. Each one begins a new history."""
    refused: dict[bytes, None] = field(default_factory=dict)
    """Commands of which a client knows for certain that they have no effect."""
    withdrawn: set[str] = field(default_factory=set)
    """Branches whose part of a `RegisterMany` was given up before the command was sent."""
    runs_loaded: int = 0
    """How many of the snapshots that nodes have loaded had a run."""
    only: tuple[str, ...] = ()
    """The invariants that still count after an accident that Raft cannot survive. Empty: all."""
    _written: dict[tuple[int, int], bytes] = field(default_factory=dict)
    _leaders: dict[int, NodeRecord] = field(default_factory=dict)
    _digests: dict[int, str] = field(default_factory=dict)
    _results: dict[bytes, Applied] = field(default_factory=dict)
    _commands: dict[bytes, None] = field(default_factory=dict)
    """The ids of the committed commands."""
    _reads: dict[tuple[str, int], int] = field(default_factory=dict)
    """`last_committed` when a node asked for a read index, by the node's name and the read id."""

    def report(self, invariant: str, what: str) -> None:
        """Records a violation."""
        if not self.only or invariant in self.only:
            self.violations.append(Violation(self.now_s, invariant, what))

    def check(self, invariant: str, holds: object, what: str, *, meaningful: bool = True) -> None:
        """Counts a check of an invariant and records a violation if it does not hold."""
        tally = self.tallies.get(invariant)
        if tally is None:
            tally = self.tallies[invariant] = Tally()
        tally.evaluated += 1
        tally.meaningful += meaningful
        if not holds:
            self.report(invariant, what)

    def begins_anew(self) -> None:
        """Forgets the cluster, because all its directories were lost. The next one is empty."""
        self.histories += 1
        self.last_committed, self.floor = 1, 0
        for known in (self.log, self.revisions, self._written, self._leaders, self._digests):
            known.clear()
        self._results.clear()
        self._commands.clear()
        self._reads.clear()
        self.electorate = Electorate(self.electorate.initial_members)

    def recovers(self, entries: Sequence[LogEntry], last: int, membership: Membership) -> None:
        """Begins a new history with the log of one member. Every entry in it counts from now on.

        Args:
            entries: what its log contains. Everything before them is committed.
            last: the index of the last entry.
            membership: the members of the new cluster.
        """
        log = {index: entry for index, entry in self.log.items() if index <= last}
        for payload, index, term in entries:
            log[index] = _Committed(term, term, payload, _commands_in(payload))
        self.begins_anew()
        machine = StateMachine()
        for index in range(2, last + 1):
            entry = self.log[index] = log[index]
            entry.answers = [machine.apply(command) for command in entry.commands]
            for command, answer in zip(entry.commands, entry.answers, strict=True):
                self._commands[command.command_id] = None
                self.revisions[answer.revision] = (command.command_id, answer)
                self._one_effect(command, answer)
        self.last_committed, self.floor = last, machine.revision
        self.state(NodeRecord("the recovered log", StableLog()), last, machine)
        self.electorate.recovers(membership)

    def has_committed(self, command: Command) -> bool:
        """Returns whether a command is in the committed log."""
        return command.command_id in self._commands

    def bootstrapped(self, node: NodeRecord, membership: Membership) -> None:
        """Checks the cluster in which a node begins to take part."""
        self.check(
            "no second cluster is bootstrapped beside a living one",
            self.electorate.bootstrapped(membership, is_empty=self.last_committed == 1),
            f"{node.name} takes part in cluster {membership.identity:016x}",
            meaningful=bool(self.electorate.history[0].identity),
        )

    # Messages

    def sent(self, node: NodeRecord, receiver: str, message: dict[str, Any]) -> None:
        """Checks a message that a node sends."""
        kind, term = message["type"], message["term"]
        if kind in _NOT_TERMS_OF_THEIR_OWN:
            return
        if term != node.stable.term:
            self.check(
                "terms are durable before they are sent",
                term < node.stable.term,
                f"{node.name} sends {kind} of term {term}; the term on disk is {node.stable.term}",
            )
        node.term_out = max(node.term_out, term)
        if kind in ("append", "commit", "snapshot"):
            self._one_leader(node, term)
            if "durable" in message:
                self._is_durable(node, message["durable"])
        elif kind == "vote_reply":
            self._one_vote(node, term, receiver)
        elif kind == "vote":
            self._one_vote(node, term, node.name)
        elif kind == "append_reply":
            if message["match"]:
                self._is_durable(node, message["match"])
        elif kind == "snapshot_reply" and message["installed"]:
            self._is_durable(node, message["installed"])

    def _one_leader(self, node: NodeRecord, term: int) -> None:
        leader = self._leaders.setdefault(term, node)
        if leader is not node or node.led_out != term:
            self.check(
                "one leader per term",
                leader is node,
                f"{leader.name} and {node.name} both lead in term {term}",
                meaningful=len(self._leaders) > 1,
            )
            node.led_out = term

    def _one_vote(self, node: NodeRecord, term: int, candidate: str) -> None:
        vote = node.votes.setdefault(term, candidate)
        self.check(
            "one vote per term",
            vote == candidate,
            f"{node.name} votes in term {term} for {vote} and for {candidate}",
        )
        durable = (node.stable.term, node.stable.voted_for)
        self.check(
            "votes are durable before they are sent",
            durable == (term, candidate) or node.stable.term > term,
            f"{node.name} votes in term {term} for {candidate}; the vote on disk is {durable}",
        )
        if not node.is_original:
            self.check(
                "a new data directory votes only after it was admitted",
                self.electorate.is_admitted(node),
                f"{node.name} votes in term {term} for {candidate}, and no committed membership"
                " names its directory",
            )

    def _is_durable(self, node: NodeRecord, index: int) -> None:
        self.check(
            "entries are durable before they are acknowledged",
            node.stable.last >= index,
            f"{node.name} acknowledges entry {index}; its disk ends at {node.stable.last}",
        )

    def welcomes(self, node: NodeRecord, caller: Handshake) -> None:
        """Checks that a node will recognise older runs of a caller, whatever happens to it now."""
        known = node.stable.heard.get(caller.birth.incarnation, NO_EPOCH)
        self.check(
            "epochs are durable before a connection is accepted",
            known == caller.epoch or known.counter > caller.epoch.counter,
            f"{node.name} accepts {caller.name} with {caller.epoch}; the epoch on disk is {known}",
        )

    # Disks

    def wrote(self, node: NodeRecord, entry: WrittenEntry) -> None:
        """Checks an entry that a node writes to its log."""
        key = (entry.index, entry.term)
        if entry.payload[:1] == MEMBERSHIP:
            self.check(
                "one voter changes at a time",
                self.electorate.wrote(entry.index, entry.term, entry.payload),
                f"{node.name} changes more than one voter of any membership that is committed,"
                f" by entry {entry.index} of term {entry.term}",
            )
        first = self._written.setdefault(key, entry.payload)
        self.check(
            "log matching",
            first is entry.payload or first == entry.payload,
            f"{node.name} writes another entry {entry.index} of term {entry.term}",
            meaningful=first is not entry.payload,
        )

    def voided(self, node: NodeRecord, index: int, term: int) -> None:
        """Checks a durable entry that a node removes from its log."""
        known = self.log.get(index)
        self.check(
            "durable entries are never lost",
            known is None or known.term != term,
            f"{node.name} removes the committed entry {index}",
        )

    def booted(
        self,
        node: NodeRecord,
        *,
        birth: Birth,
        term: int,
        voted_for: str | None,
        base: int,
        terms: Sequence[int],
        membership: Membership,
        volatile: Sequence[str],
    ) -> None:
        """Checks what a new process recovered from its disk."""
        node.birth = birth
        self.check(
            "terms never decrease",
            term >= max(node.stable.term, node.term_out),
            f"{node.name} restarts in term {term} after {node.stable.term}",
            meaningful=node.term_out > 0,
        )
        vote = node.votes.get(term)
        self.check(
            "votes survive a restart",
            vote is None or vote == voted_for,
            f"{node.name} voted for {vote} in term {term}, but recovered {voted_for}",
            meaningful=vote is not None,
        )
        self._committed_survives(node, base, terms)
        self.check(
            "settings change no membership after the bootstrap",
            self.electorate.has_written(membership) or not birth.may_bootstrap,
            f"{node.name} starts with the voters {', '.join(membership.voters())}",
            meaningful=birth.may_bootstrap and bool(terms),
        )
        self.check(
            "recovered data is durable",
            not volatile,
            f"{node.name}: {', '.join(volatile)} could lose data at a power loss",
        )

    def begins(self, node: NodeRecord) -> None:
        """Resets what the judge knows of the process, because a new one starts."""
        self.electorate.nodes.setdefault(node.name, node)
        node.committed = node.applied = 1
        node.led_out = node.led_term = 0

    def _committed_survives(self, node: NodeRecord, base: int, terms: Sequence[int]) -> None:
        stable = node.stable
        durable = min(stable.last, self.last_committed)
        kept = base
        while kept < durable and kept - base < len(terms):
            if kept + 1 in self.log and self.log[kept + 1].term != terms[kept - base]:
                break
            kept += 1
        for index in range(kept + 1, durable + 1):
            if stable.holds(index, self.log[index].term):
                self.report(
                    "durable entries are never lost",
                    f"{node.name} has lost the committed entry {index}",
                )
                return
        self.check("durable entries are never lost", holds=True, what="", meaningful=durable > 1)

    # Commits

    def committed(
        self,
        node: NodeRecord,
        upto: int,
        log: Journal,
        *,
        term: int,
    ) -> None:
        """Checks the entries that a node now considers committed."""
        if upto > self.last_committed:
            self.check(
                "members commit through entries of their own term",
                log.term_at(upto) == term,
                f"{node.name} is in term {term} and commits {upto} of term {log.term_at(upto)}",
                meaningful=log.term_at(node.committed) != term,
            )
        for index in range(node.committed + 1, upto + 1):
            if log.term_at(index) is None:
                self.report(
                    "nodes store the entries that they commit",
                    f"{node.name} commits up to {upto}, but does not have {index}",
                )
                return
            payload, of_term = log.payload_at(index), log.term_at(index) or 0
            known = self.log.get(index)
            if known is None:
                self.log[index] = _Committed(of_term, term, payload, _commands_in(payload))
                self._first_commit(node, index, self.log[index], log.membership)
            else:
                self.check(
                    "committed entries never change",
                    known.term == of_term and known.payload == payload,
                    f"{node.name} commits entry {index} of term {of_term}, not of {known.term}",
                )
        node.committed = max(node.committed, upto)

    def _first_commit(
        self, node: NodeRecord, index: int, entry: _Committed, membership: Membership
    ) -> None:
        durable = self.electorate.holders(membership, index, entry.term)
        self.check(
            "a majority stores an entry before it is committed",
            len(durable) >= self.electorate.majority(membership),
            f"{node.name} commits entry {index} of term {entry.term}, which only {durable} store",
        )
        self.electorate.commits(index, entry.payload)
        self.last_committed = max(self.last_committed, index)
        for command in entry.commands:
            self._commands[command.command_id] = None
            self.check(
                "a definite failure has no effect",
                command.command_id not in self.refused,
                f"{command} failed definitely, but is committed as entry {index}",
                meaningful=bool(self.refused),
            )
            if isinstance(command, RegisterMany):
                self.check(
                    "a part that was given up in the queue has no effect",
                    self.withdrawn.isdisjoint(command.branch_ids),
                    f"{command} is committed as entry {index}",
                    meaningful=0 in command.counts,
                )

    def leads(self, node: NodeRecord, term: int, log: Journal) -> None:
        """Checks the log and the votes of a new leader."""
        index = self.last_committed
        while index in self.log and self.log[index].in_term >= term:
            index -= 1
        known = self.log.get(index)
        self.check(
            "leader completeness",
            known is None or log.base_index > index or log.term_at(index) == known.term,
            f"{node.name} leads in term {term} without the committed entry {index}",
            meaningful=known is not None,
        )
        electors = self.electorate.electors(log.membership, node.name, term)
        self.check(
            "a majority elects a leader",
            node.name in electors and len(electors) >= self.electorate.majority(log.membership),
            f"{node.name} leads in term {term}, elected only by {electors}",
        )

    def believes(
        self, node: NodeRecord, term: int, matches: Mapping[NodeName, int], log: Journal
    ) -> None:
        """Checks the log indexes up to which a leader considers its followers up to date."""
        for name, index in matches.items():
            if node.believed.get(name, 0) == index:
                continue
            node.believed[name] = index
            follower = self.electorate.nodes[name]
            of_term = log.term_at(index)
            # A follower in a later term may have removed the entry since.
            if index and of_term is not None and follower.stable.term <= term:
                self.check(
                    "leaders count only real acknowledgements",
                    (follower.stable.term == term and follower.stable.holds(index, of_term))
                    or self.electorate.was_held(name, index, of_term, term=term),
                    f"{node.name} counts {name} for entry {index} of term {of_term}",
                )

    # Read indexes

    def read_begins(self, node: NodeRecord, read_id: int) -> None:
        """Records that a node asks for a read index."""
        self._reads[node.name, read_id] = self.last_committed

    def read_index(self, node: NodeRecord, read_id: int, index: int) -> None:
        """Checks a read index, even if no client could notice that it is too low."""
        committed = self._reads.get((node.name, read_id), 0)
        self.check(
            "a read index covers every earlier commit",
            index >= committed,
            f"{node.name} gets the read index {index}, but a member had committed entry"
            f" {committed} before the read began",
            meaningful=committed > 1,
        )

    # States

    def applied(
        self, node: NodeRecord, index: int, answers: list[Applied], machine: StateMachine
    ) -> None:
        """Checks an entry that a node applied."""
        if self.only:
            return  # `log` has one history, and the node may have another
        self.check(
            "entries are applied once, in order",
            index > node.applied and all(map(self._is_empty, range(node.applied + 1, index))),
            f"{node.name} applies entry {index} after {node.applied}",
        )
        node.applied, answers = index, list(answers)
        entry = self.log.get(index)
        if entry is None:
            self.report("only committed entries are applied", f"{node.name} applies entry {index}")
        elif entry.answers is None:
            entry.answers = answers
            for command, answer in zip(entry.commands, answers, strict=True):
                self.revisions[answer.revision] = (command.command_id, answer)
                self._one_effect(command, answer)
        else:
            self.check(
                "all nodes give the same answers",
                entry.answers == answers or _without_runs(entry.answers) == _without_runs(answers),
                f"{node.name} answers entry {index} with {answers}, others with {entry.answers}",
            )
        if index % DIGEST_INTERVAL == 0:
            self.state(node, index, machine)

    def _one_effect(self, command: Command, answer: Applied) -> None:
        """Checks that a command which is in the log twice has one effect and one answer."""
        first = self._results.setdefault(command.command_id, answer)
        if isinstance(command, RegisterRequest | RegisterBranches | RegisterMany | CloseBranches):
            self.check(
                "one effect per command",
                first.result == answer.result and (first is answer or not answer.events),
                f"{command} got the answer {answer} after {first}",
                meaningful=first is not answer,
            )

    def _is_empty(self, index: int) -> bool:
        """Returns whether an entry has no commands, like the first of each term."""
        return index in self.log and not self.log[index].commands

    def restored(self, node: NodeRecord, index: int, machine: StateMachine) -> None:
        """Checks a snapshot that replaced the state of a node."""
        self.check(
            "the state never goes back",
            index >= node.applied,
            f"{node.name} replaces its state at entry {node.applied} by that at {index}",
        )
        requests = machine.state.requests
        self.runs_loaded += any(type(requests.stored(one)) is Run for one in requests)
        broken = check_basic(machine.state)
        self.check("a loaded state has right indexes", not broken, f"{node.name}: {broken}")
        node.applied = index
        node.committed = max(node.committed, index)
        self.state(node, index, machine)

    def state(self, node: NodeRecord, index: int, machine: StateMachine) -> None:
        """Compares the state of a node with that of the others at the same index."""
        found = snapshot.digest(machine.state)
        first = self._digests.setdefault(index, found)
        self.check(
            "all nodes have the same state",
            first == found,
            f"{node.name} has a different state at entry {index}",
            meaningful=first is not found,
        )

    def halted(self, node: NodeRecord, diverged: str | None) -> None:
        """Checks why a node has halted. The other invariants say that there is one history."""
        self.check("no member raises a false alarm", diverged is None, f"{node.name}: {diverged}")

    # Clients

    def refuse(self, command: Command) -> None:
        """Records that a command failed, and that its errors rule out any effect."""
        self.refused[command.command_id] = None
        self.check(
            "a definite failure has no effect",
            command.command_id not in self._commands,
            f"{command} failed definitely, but had been committed",
        )

    def acknowledged(self, command_id: bytes, applied: Applied) -> None:
        """Checks an acknowledgement that a client received."""
        known = self.revisions.get(applied.revision)
        self.check(
            "acknowledgements are correct",
            known is not None and known[0] == command_id and known[1].result == applied.result,
            f"{command_id.hex()} was acknowledged at {applied.revision}: {applied.result}; "
            f"the log says {known}",
        )
        self.floor = max(self.floor, applied.revision)

    def read(self, what: str, *, floor: int, before: int, found: int) -> None:
        """Checks the revision that a linearizable read returned.

        `floor` is the lowest revision that is allowed. `before` is the revision of the node when
        the read began.
        """
        self.check(
            "linearizable reads see acknowledged writes",
            found >= floor,
            f"{what} returned revision {found}, although {floor} was acknowledged before",
            meaningful=before < floor,
        )
        self.floor = max(self.floor, found)


def _without_runs(answers: list[Applied]) -> list[Applied]:
    """A node that has loaded a snapshot of an older version has no runs in its events."""
    return [replace(answer, events=tuple(singly(answer.events))) for answer in answers]


def _commands_in(payload: bytes) -> tuple[Command, ...]:
    """Returns the commands of an entry.

    It is empty for entries of Raft itself and unreadable ones.
    """
    if payload[:1] != COMMANDS:
        return ()
    try:
        return decode_entry(payload[1:]).commands
    except CodecError:
        return ()
