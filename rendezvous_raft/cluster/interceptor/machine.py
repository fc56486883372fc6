"""The replicated state: the requests in their order, and what the replicas agree on about them.

It is equal on all replicas, and does not depend on the progress of the local application.
"""

from __future__ import annotations

import os
import tempfile
import weakref
from collections import Counter, OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any, NamedTuple

from rendezvous_raft.cluster.interceptor import commands
from rendezvous_raft.cluster.interceptor.commands import (
    VERSION,
    Activate,
    Ask,
    Command,
    Crash,
    Heal,
    Notice,
    Order,
    Outcome,
    Part,
    Rejoin,
    Report,
    Reset,
    Result,
    Settle,
    Skip,
    Snapshot,
)
from rendezvous_raft.cluster.interceptor.digests import (
    DIGEST_BYTES,
    NO_ANSWER,
    UNCHECKED,
    conflict,
    may_be_overruled,
    status_of,
    strongest,
)
from rendezvous_raft.cluster.replication.machines import MachineKind, Row
from rendezvous_raft.types import Revision

REQUEST_OVERHEAD_BYTES = 400
"""Memory of a kept request beside its bytes."""
SLACK_BYTES = 8 * 1024 * 1024
"""Requests that stay although a snapshot covers them, for replicas that are slightly behind."""
RUNS_MAX = 256
"""Processes whose commands are recognised as duplicates. The one that was silent longest leaves."""
_SAFE_METHODS = (b"GET ", b"HEAD ", b"OPTIONS ", b"PROPFIND ", b"REPORT ", b"SEARCH ", b"QUERY ")
_FORMAT = 1
_NUMBERS = ("revision", "time_ms", "first", "last", "agreed", "skipped", "snapshot_index")
_LATER_NUMBERS = ("version", "answered", "snapshot_wanted")
_DONE, _REFUSED = Result(Outcome.DONE), Result(Outcome.REFUSED)


class Request(NamedTuple):
    """A request that has an index."""

    replica: str
    """The replica whose answer the client gets."""
    time_ms: int
    seed: int
    key_expires_ms: int
    """0 without a key."""
    message: bytes
    """Request line, headers and body. Empty if it was skipped."""

    @property
    def size_bytes(self) -> int:
        """The estimated memory."""
        return len(self.message) + REQUEST_OVERHEAD_BYTES


class Parts:
    """A list of bytes in a nameless temporary file, or in memory if that cannot be written.

    It only saves memory: the log and the engine's snapshots make the bytes durable.
    """

    def __init__(self) -> None:
        self._places: list[bytes | tuple[int, int]] = []
        self._descriptor = -1
        self._end = 0

    def __len__(self) -> int:
        return len(self._places)

    def __iter__(self) -> Iterator[bytes]:
        for place in self._places:
            yield place if isinstance(place, bytes) else os.pread(self._descriptor, *place)

    def append(self, content: bytes) -> None:
        """Adds bytes. Never raises."""
        try:
            if self._descriptor < 0:
                with tempfile.TemporaryFile() as file:
                    self._descriptor = os.dup(file.fileno())
                weakref.finalize(self, os.close, self._descriptor)
            is_written = os.pwrite(self._descriptor, content, self._end) == len(content)
        except OSError:
            is_written = False
        self._places.append((len(content), self._end) if is_written else content)
        self._end += len(content)


@dataclass(slots=True)
class _Run:
    """The commands of one process, from its floor on."""

    replica: str
    floor: int = 0
    applied: set[int] = field(default_factory=set)
    uploads: dict[int, Parts] = field(default_factory=dict)


def is_read(message: bytes) -> bool:
    """Returns whether the method of a request is registered as safe: it changes no data."""
    return message.startswith(_SAFE_METHODS)


class History:
    """The state machine."""

    def __init__(self) -> None:
        self.revision = Revision(0)
        self.time_ms = 0
        """The time of the newest request. It never goes back."""
        self.requests: dict[int, Request] = {}
        """By index, from `first` to `last`."""
        self.first = 1
        self.last = 0
        self.size_bytes = 0
        """Of the requests after the snapshot."""
        self.snapshot = Parts()
        self.snapshot_index = 0
        self.keys: OrderedDict[bytes, tuple[bytes, int, int]] = OrderedDict()
        """Fingerprint, index and time of expiry, by key."""
        self.agreed = 0
        """Up to this index, `digests` has the answer that counts."""
        self.digests: dict[int, bytes] = {}
        self.votes: dict[str, dict[int, bytes]] = {}
        """The digests after `agreed`, by replica and index."""
        self.diverged: dict[str, int] = {}
        """By replica, the request whose answer has shown that its state differs."""
        self.skipped = 0
        """The newest request that was skipped."""
        self.runs: dict[int, _Run] = {}
        self.version = 1
        self.answered = 0
        """The newest request that any copy has ever reported an answer to, from version 2 on."""
        self.snapshot_wanted = 0
        """A copy that differs waits for a snapshot with this request."""
        self.crashes: dict[str, tuple[int, int]] = {}
        """By replica, the request at which its application last crashed, and how often."""

    @property
    def is_disputed(self) -> bool:
        """Whether replicas have answered differently, and too few have answered to decide."""
        found = {votes.get(self.agreed + 1, UNCHECKED) for votes in self.votes.values()}
        return any(self._conflict(one, other) for one in found for other in found)

    def apply(self, command: Command) -> Result:
        """Applies a command, unless it is a duplicate."""
        self.revision = Revision(self.revision + 1)
        run, number, action = self._run_of(command), command.number, command.action
        if number < run.floor or number in run.applied:
            return Result(Outcome.DUPLICATE)
        if isinstance(action, Part):
            upload = run.uploads.setdefault(number, Parts())
            if action.position == len(upload):
                upload.append(action.content)
            return _DONE
        run.applied.add(number)
        parts = run.uploads.pop(number, None) or Parts()
        if len(parts) != command.parts:
            return _REFUSED
        match action:
            case Order():
                return self._order(command.replica, action, b"".join((*parts, action.end)))
            case Snapshot():
                return self._adopt(command.replica, action.after, parts)
            case Skip():
                return self._skip(action.request)
            case Report():
                self._note(command.replica, action)
                self._agree(action.voters.split())
            case Reset():
                self.votes.pop(command.replica, None)
                if self.version == 1:
                    self.diverged.pop(command.replica, None)
            case Activate():
                return self._activate(action.version)
            case _:
                return self._apply_later(command, parts) if self.version > 1 else _REFUSED
        return _DONE

    def _apply_later(self, command: Command, parts: Parts) -> Result:
        """Applies an action of version 2."""
        replica, action = command.replica, command.action
        match action:
            case Settle():
                self._agree(action.voters.split(), overdue=action.request)
            case Crash():
                index, count = self.crashes.get(replica, (0, 0))
                self.crashes[replica] = (action.request, count * (index == action.request) + 1)
                self._agree(action.voters.split())
            case Heal():
                self.snapshot_wanted = self.last
            case Rejoin():
                return self._rejoin(replica, action.voters.split(), action.lost.split())
            case _:
                if isinstance(action, Ask) and action.replica and action.request in self.requests:
                    request = self.requests[action.request]
                    if request.replica in self.diverged:
                        self.requests[action.request] = request._replace(replica=action.replica)
                notice = Notice(Outcome.DONE)
                notice.sender, notice.action, notice.parts = replica, action, parts
                return notice
        return _DONE

    def _activate(self, version: int) -> Result:
        """Forgets the digests of version 1, which nothing can be compared with."""
        if not self.version < version <= VERSION:
            return _REFUSED
        self.version, self.answered = version, self.last
        self.diverged.clear()
        for digests in (self.digests, *self.votes.values()):
            digests.update({index: UNCHECKED for index, d in digests.items() if d != NO_ANSWER})
        return _DONE

    def _rejoin(self, replica: str, voters: Sequence[str], lost: Sequence[str]) -> Result:
        sound = [name for name in voters if name not in self.diverged]
        if replica not in self.diverged or (lost and set(sound) != set(lost)):
            return _REFUSED  # another one was faster
        index = self.diverged.pop(replica)
        for name in lost:
            self._exclude(name, index)
        return _DONE

    def _run_of(self, command: Command) -> _Run:
        run = self.runs.pop(command.run, None)
        if run is None:
            run = _Run(command.replica)
            for earlier in self.runs.values():
                if earlier.replica == command.replica:
                    earlier.uploads.clear()
            if len(self.runs) >= RUNS_MAX:
                del self.runs[next(iter(self.runs))]
        self.runs[command.run] = run
        if command.floor > run.floor:
            run.floor = command.floor
            run.applied = {number for number in run.applied if number >= run.floor}
            run.uploads = {n: parts for n, parts in run.uploads.items() if n >= run.floor}
        return run

    def _order(self, replica: str, order: Order, message: bytes) -> Result:
        self.time_ms = max(self.time_ms, order.time_ms)
        while self.keys and next(iter(self.keys.values()))[2] < self.time_ms:
            self.keys.popitem(last=False)
        if order.key in self.keys:
            fingerprint, index, _ = self.keys[order.key]
            is_same = fingerprint == order.fingerprint
            return Result(Outcome.DONE if is_same else Outcome.KEY_REUSED, index)
        self.last += 1
        expires_ms = self.time_ms + order.key_ttl_ms if order.key else 0
        if order.key:
            self.keys[order.key] = (order.fingerprint, self.last, expires_ms)
        request = Request(replica, self.time_ms, order.seed, expires_ms, message)
        self.requests[self.last] = request
        self.size_bytes += request.size_bytes
        return Result(Outcome.DONE, self.last)

    def _adopt(self, replica: str, index: int, parts: Parts) -> Result:
        """Keeps a snapshot, and drops requests that the previous one already covered."""
        previous = self.snapshot_index
        if not previous < index <= self.agreed or replica in self.diverged:
            return _REFUSED
        self.snapshot, self.snapshot_index = parts, index
        covered = [self.requests[one].size_bytes for one in range(self.first, index + 1)]
        self.size_bytes -= sum(covered[previous - index :])
        slack_bytes = sum(covered)
        while self.first <= previous and slack_bytes > SLACK_BYTES:
            slack_bytes -= self.requests.pop(self.first).size_bytes
            del self.digests[self.first]
            self.first += 1
        return _DONE

    def _skip(self, index: int) -> Result:
        if index != self.agreed + 1 or index > self.last:
            return _REFUSED
        self.size_bytes -= len(self.requests[index].message)
        self.requests[index] = self.requests[index]._replace(message=b"")
        self.agreed = self.skipped = index
        self.digests[index] = UNCHECKED
        self.votes.clear()
        return _DONE

    def _note(self, replica: str, report: Report) -> None:
        starts = range(0, len(report.digests), DIGEST_BYTES)
        others = [name for name in report.voters.split() if name != replica]
        for index, start in enumerate(starts, report.first):
            if replica in self.diverged or index > self.last:
                return
            digest = report.digests[start : start + DIGEST_BYTES]
            if index > self.agreed:
                self.votes.setdefault(replica, {})[index] = digest
                if self.version > 1:
                    self.answered = max(self.answered, index)
            elif self._conflict(digest, self.digests.get(index)) and (
                self.version == 1 or any(name not in self.diverged for name in others)
            ):  # the last copy that counts has nobody to heal from
                self._exclude(replica, index)

    def _agree(self, voters: Sequence[str], overdue: int = 0) -> None:
        """Decides the answers in the order of their requests, as far as the votes allow."""
        while (index := self.agreed + 1) <= self.last:
            cast = {n: self.votes[n][index] for n in voters if index in self.votes.get(n, ())}
            if self.version == 1:
                digest = self._decide_in_version_1(index, cast, voters)
            else:
                digest = self._decide(index, cast, voters, is_overdue=index <= overdue)
            if digest is None:
                if self._is_fatal(index, voters):
                    self._skip(index)
                return
            self.agreed, self.digests[index] = index, digest
            for replica, votes in list(self.votes.items()):
                if self._conflict(digest, votes.pop(index, None)):
                    self._exclude(replica, index)

    def _decide(
        self, index: int, cast: Mapping[str, bytes], voters: Sequence[str], *, is_overdue: bool
    ) -> bytes | None:
        """Returns the answer that counts, or None while missing votes can change it."""
        if not cast:
            return None
        request = self.requests[index]
        seen = cast.get(request.replica)
        digest = strongest(cast.values(), seen)
        missing = [name for name in voters if name not in cast and name not in self.diverged]
        is_final = not missing or (is_overdue and 2 * len(missing) < len(voters))
        if may_be_overruled(digest, request.message):
            if seen is not None and 0 < status_of(seen) < 400:
                return seen
            if request.replica in missing and not is_final:
                return None
        support = sum(not conflict(digest, vote) for vote in cast.values())
        return digest if is_final or 2 * support > len(voters) else None

    def _is_fatal(self, index: int, voters: Sequence[str]) -> bool:
        """Returns whether a request crashes a majority of the copies, and may be skipped.

        A write may only if no client can have an answer. It gets a second try, because two
        applications can die at the same time for another reason.
        """
        is_harmless, is_answered = is_read(self.requests[index].message), index <= self.answered
        tries = 1 if is_harmless and not is_answered else 2
        found = (self.crashes.get(name, (0, 0)) for name in voters)
        count = sum(at == index and crashes >= tries for at, crashes in found)
        return 2 * count > len(voters) and (is_harmless or not is_answered)

    def _conflict(self, one: bytes, other: bytes | None) -> bool:
        if self.version == 1:
            return other is not None and one != other and UNCHECKED not in (one, other)
        return conflict(one, other)

    def _decide_in_version_1(
        self, index: int, cast: Mapping[str, bytes], voters: Sequence[str]
    ) -> bytes | None:
        """Decides as the logs of that version need it: digests are equal or not."""
        counts = Counter(cast.values())
        if not counts:
            return None
        digest, count = counts.most_common(1)[0]
        if 2 * count > len(voters):
            return digest
        if any(name not in cast and name not in self.diverged for name in voters):
            return None
        seen = cast.get(self.requests[index].replica)
        return max(counts, key=lambda d: (d != UNCHECKED, counts[d], d != NO_ANSWER, d == seen))

    def _exclude(self, replica: str, index: int) -> None:
        self.diverged[replica] = index
        self.votes.pop(replica, None)


class _Capture:
    """A shallow copy of a history. Requests never change, and parts are only appended."""

    def __init__(self, history: History) -> None:
        self._head: list[Row] = [["history", _FORMAT, *(getattr(history, n) for n in _NUMBERS)]]
        self._head += (["diverged", *item] for item in sorted(history.diverged.items()))
        if history.version > 1:  # stored snapshots of version 1 lack this row
            self._head.append(["version", *(getattr(history, n) for n in _LATER_NUMBERS)])
        self._head += (["crash", name, *at] for name, at in sorted(history.crashes.items()))
        self._parts = [(0, 0, history.snapshot, len(history.snapshot))]
        for run_id, run in history.runs.items():
            self._head.append(["run", run_id, run.replica, run.floor, sorted(run.applied)])
            self._parts += ((run_id, n, parts, len(parts)) for n, parts in run.uploads.items())
        self._requests, self._digests = history.requests.copy(), history.digests.copy()
        self._keys = list(history.keys.items())
        self._votes = {replica: votes.copy() for replica, votes in history.votes.items()}

    def rows(self) -> Iterator[Row]:
        yield from self._head
        for run_id, number, parts, count in self._parts:
            yield from (["part", run_id, number, content] for content in islice(parts, count))
        for index, request in self._requests.items():
            yield ["request", index, self._digests.get(index), *request]
        yield from (["key", key, *fields] for key, fields in self._keys)
        for replica, votes in sorted(self._votes.items()):
            yield from (["vote", replica, *vote] for vote in votes.items())
        yield ["end"]

    def close(self) -> None:
        self._parts.clear()


class _Loading:
    """Builds a history from the rows of `_Capture`."""

    def __init__(self) -> None:
        self._history = History()
        self._has_ended = False

    def add(self, row: Sequence[Any]) -> None:
        history = self._history
        match row:
            case ["history", version, *numbers] if version == _FORMAT:
                vars(history).update(zip(_NUMBERS, numbers, strict=True))
            case ["version", *numbers]:
                vars(history).update(zip(_LATER_NUMBERS, numbers, strict=True))
            case ["crash", replica, index, count]:
                history.crashes[replica] = (index, count)
            case ["diverged", replica, index]:
                history.diverged[replica] = index
            case ["run", run_id, replica, floor, applied]:
                history.runs[run_id] = _Run(replica, floor, set(applied))
            case ["part", 0, 0, content]:
                history.snapshot.append(content)
            case ["part", run_id, number, content] if run_id in history.runs:
                history.runs[run_id].uploads.setdefault(number, Parts()).append(content)
            case ["request", index, digest, *fields] if len(fields) == len(Request._fields):
                request = history.requests[index] = Request(*fields)
                history.size_bytes += request.size_bytes if index > history.snapshot_index else 0
                if digest is not None:
                    history.digests[index] = digest
            case ["key", key, fingerprint, index, expires_ms]:
                history.keys[key] = (fingerprint, index, expires_ms)
            case ["vote", replica, index, digest]:
                history.votes.setdefault(replica, {})[index] = digest
            case ["end"]:
                self._has_ended = True
            case _:
                raise ValueError(f"this version cannot read the row {row[:2]!r:.100}")

    def finish(self) -> History:
        history = self._history
        if not self._has_ended or len(history.requests) != history.last - history.first + 1:
            raise ValueError("rows of the snapshot are missing")
        return history


class _Kind(MachineKind[History, Command, Result]):
    """Connects `History` to the engine."""

    name = "replicate"
    command_version = VERSION
    command_version_min = 2

    def version_in_use(self, machine: History) -> int:
        return machine.version

    def empty(self) -> History:
        return History()

    def encode_command(self, command: Command) -> bytes:
        return commands.encode(command)

    def decode_command(self, plain: object) -> Command:
        return commands.decode(plain)

    def apply(self, machine: History, batch: Sequence[Command]) -> list[Result]:
        return [machine.apply(command) for command in batch]

    def capture(self, machine: History) -> _Capture:
        return _Capture(machine)

    def loading(self) -> _Loading:
        return _Loading()

    def describe(self, command: Command) -> Mapping[str, object]:
        """Shows only the size of bytes, because requests contain passwords and cookies."""
        fields = {
            name: f"{len(value)} bytes" if isinstance(value, bytes) else value
            for name, value in command.action._asdict().items()
        }
        return {"command": type(command.action).__name__, "replica": command.replica, **fields}


KIND = _Kind()
