"""The program with which `doctor` tries a write, a marker check, a checkpoint and a fallback.

It reads a `Script` from its input, and prints each `Outcome` as a line of JSON. Each step has new
connections and a new instrumentor, as a worker that has received only the context of the write.
A step logs in only to the servers that it needs, because a distant login takes seconds.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from enum import StrEnum, auto
from logging.handlers import BufferingHandler
from pkgutil import resolve_name
from typing import Any, NamedTuple, cast

from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.client.evidence import Reason, reads_without_evidence
from rendezvous_raft.context import Session, use_session
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.instrument import failed_markers, moved_reads, suppress
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.monitor.primaries import is_replica_set, one_line
from rendezvous_raft.operations.admin.rehearsal.clients import Client, SqlClient, connect
from rendezvous_raft.operations.admin.trial import POLL_INTERVAL_S
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.tracking.checkpoints.checkpoint_queue import Checkpoint
from rendezvous_raft.tracking.reads.wait_budget import read_state_of

HELD_S = 0.05
"""How long a read waits for a write that does not exist, to show that reads wait at all."""
FALLBACK_S_MAX = 10.0
"""The longest time that a read gets to fall back to the primary."""
CHECKPOINTS = 3
"""How many checkpoints are timed. The quickest counts, because the first one also logs in."""
WARNINGS_MAX = 1_000
_LOOKS_LIKE_PRIMARY = "it looks like a primary"


class Step(StrEnum):
    """What the program tries."""

    CONNECT = auto()
    WRITE = auto()
    MARKER_CHECK = auto()
    CHECKPOINT = auto()
    FALLBACK = auto()
    FINISH = auto()


class Verdict(StrEnum):
    """How a step has ended."""

    WORKS = auto()
    FAILS = auto()
    LAGGING = auto()
    """The replica has not shown the marker in time."""
    SKIPPED = auto()
    """A fresh read takes the replica for a primary, and so takes no checkpoint."""
    ONLY_WRITERS = auto()
    """A read falls back only in a process that has written."""
    ONLY_READ_COMMITTED = auto()
    """A read falls back, but not in a transaction at the server's default level of isolation."""
    WAITS = auto()
    """The rule or the library does not support primary fallback."""


class Script(NamedTuple):
    """What to rehearse. It has passwords."""

    instrumentor: str
    rule: dict[str, Any]
    kind: str
    urls: Sequence[str]
    """The primary's, and then the replicas'."""
    driver: str
    mapper: str
    """`django`, `sqlalchemy` or empty."""
    timeout_s: float


class Outcome(NamedTuple):
    """The result of one step."""

    step: Step
    server: int
    """An index into `Script.urls`."""
    verdict: Verdict
    cause: str = ""
    seconds: float = 0.0
    """How long a checkpoint takes. 0: the step has taken none."""


class Rehearsal:
    """Runs the steps. It instruments the process and configures Django, so it needs its own."""

    def __init__(self, script: Script) -> None:
        self._script = script
        self._servers = [Server(kind=script.kind, url=url) for url in script.urls]
        self._branch_id = self._origin = ""
        self._has_connected = False
        self._warnings = BufferingHandler(WARNINGS_MAX)
        logging.getLogger("rendezvous_raft").addHandler(self._warnings)

    def run(self) -> Iterator[Outcome]:
        """Yields the outcomes. Leaves out the steps that depend on one that has failed."""
        written = self._attempt(Step.WRITE, 0, self._write)
        yield written if self._has_connected else written._replace(step=Step.CONNECT)
        if written.verdict is not Verdict.WORKS:
            return
        for number in range(1, len(self._servers)):
            yield (checked := self._attempt(Step.MARKER_CHECK, number, self._check_marker))
            if checked.verdict is Verdict.WORKS:
                yield self._attempt(Step.CHECKPOINT, number, self._read_fresh)
            if checked.verdict is not Verdict.FAILS:
                yield self._try_fallbacks(number, is_lagging=checked.verdict is Verdict.LAGGING)

    def _attempt(self, step: Step, number: int, action: Callable[[int], float | None]) -> Outcome:
        try:
            seconds = action(number) or 0.0
        except _Fault as fault:
            cause = one_line(fault).removeprefix("nothing was read: ")
            return Outcome(step, number, fault.verdict, cause)
        except Exception as error:  # noqa: BLE001 - the drivers share no class of errors
            cause = one_line(error).removeprefix("nothing was read: ")
            if not isinstance(error, RendezvousError):
                cause = f"{type(error).__name__}: {cause}"
            return Outcome(
                step, number, Verdict.LAGGING if _is_lagging(error) else Verdict.FAILS, cause
            )
        return Outcome(step, number, Verdict.WORKS, seconds=seconds)

    def _write(self, number: int) -> None:
        with self._application(*range(len(self._servers))) as clients, self._uncounted():
            self._branch_id, self._origin = self._marker_of_write(clients[number])

    def _check_marker(self, number: int) -> None:
        with self._application(number) as clients, self._uncounted():
            with use_session(self._request_after(self._branch_id)):
                is_found = clients[number].shows(self._branch_id)
            if not is_found:
                raise self._fault("the read has missed the write, so the server has other data")
        # A quick replica shows the write also to a read that has skipped its marker check.
        with (
            self._application(number, timeout=HELD_S) as clients,
            use_session(self._request_with_missing_write(0.0)),
        ):
            try:
                clients[number].answerer()
            except RendezvousError as error:
                if _is_lagging(error):
                    return
                raise
            raise self._fault("a read has not waited for a missing write")

    def _read_fresh(self, number: int) -> float:
        """Returns how long the primary takes to commit a checkpoint."""
        # A mapper has the primary in its settings. A bare driver reveals it only by a login.
        needed = (number,) if self._script.mapper else (0, number)
        with self._application(*needed, fresh=True) as clients, self._uncounted():
            answerer, taken = None, list[Checkpoint]()
            for _ in range(CHECKPOINTS):
                with use_session(request := new_request()):
                    answerer = clients[number].answerer()
                taken += read_state_of(request).checkpoints.values()
            # A read that skips its checkpoint succeeds too. Only the primary may skip it.
            with suppress():
                if not (taken or answerer == clients[0].answerer()):
                    raise _Fault(_LOOKS_LIKE_PRIMARY, Verdict.SKIPPED)
        return min((one.ended_s - one.began_s for one in taken), default=0.0)

    def _try_fallbacks(self, number: int, *, is_lagging: bool) -> Outcome:
        script = self._script
        can_fall_back = script.kind != "mongodb" or is_replica_set(script.urls[number])
        if script.rule["when_late"] != "primary" or not can_fall_back:
            return Outcome(Step.FALLBACK, number, Verdict.WAITS)
        outcome = self._attempt(Step.FALLBACK, number, self._fall_back)
        if outcome.verdict is not Verdict.WORKS and not is_lagging:
            again = self._attempt(
                Step.FALLBACK, number, lambda one: self._fall_back(one, as_writer=True)
            )
            if again.verdict is Verdict.WORKS:
                return Outcome(Step.FALLBACK, number, Verdict.ONLY_WRITERS)
        is_sql = script.kind not in {"mongodb", "redis"}
        if outcome.verdict is Verdict.WORKS and is_sql and script.mapper != "django":
            return self._attempt(Step.FALLBACK, number, self._check_isolation)
        return outcome

    def _check_isolation(self, number: int) -> None:
        """Asks for the default level. Only Django does not read in transactions at it."""
        with self._application(number) as clients, suppress():
            level = cast("SqlClient", clients[number]).isolation()
        # Only the hooks of a driver can keep the snapshot of a transaction on the primary.
        keeps = self._script.kind == "mysql" and "sqlalchemy" not in self._script.instrumentor
        if "COMMITTED" not in level and not (keeps and "REPEATABLE" in level):
            raise _Fault(level, Verdict.ONLY_READ_COMMITTED)

    def _fall_back(self, number: int, *, as_writer: bool = False) -> None:
        """Reads after a write that does not exist, so that every replica seems to lag.

        The write is older than the time limit. So the primary takes it for lost, and answers.
        """
        limit_s = min(self._script.rule["timeout"], self._script.timeout_s, FALLBACK_S_MAX)
        policy = {"when_late": "primary", "on_timeout": "proceed", "timeout": limit_s}
        needed = (number,) if self._script.mapper else (0, number)
        with self._application(*needed, **policy) as clients:
            if as_writer:
                self._await_arrival(clients[number], self._marker_of_write(clients[0])[0])
            with suppress():
                replica = clients[number].answerer()
            fallbacks = moved_reads()
            with use_session(self._request_with_missing_write(limit_s + 1)):
                answerer = clients[number].answerer()
            # A read that fails on the primary counts as a fallback, and returns to its replica.
            if moved_reads() == fallbacks or (answerer and answerer == replica):
                cause = "it has stayed on the replica"
                with suppress():
                    primary = clients[0].answerer()
                if primary == replica:
                    cause = "the same server answers reads at the primary's URL"
                raise self._fault(cause, "rendezvous_raft.instrument")

    @contextmanager
    def _application(self, *needed: int, **changes: object) -> Generator[Sequence[Client]]:
        """Yields instrumented clients. Unless the changes say so, no policy hides a failure."""
        script, kind = self._script, resolve_name(self._script.instrumentor)
        strict = {
            "when_late": "wait",
            "on_timeout": "raise",
            "timeout": script.timeout_s,
            "patterns": ["*"],
            "primary_after": 0,
            "fresh": False,
            "fresh_paths": None,
            "fresh_tasks": None,
        }
        rule = kind.rule_type(**(script.rule | strict | changes))
        with ExitStack() as stack:
            instrumentor = kind([rule], standalone=True).instrument()
            stack.callback(instrumentor.uninstrument)
            with use_session(new_request()):
                libraries = {"driver": script.driver, "mapper": script.mapper}
                clients = connect(self._servers, rule, stack, needed=needed, **libraries)
            stack.callback(instrumentor.uninstrument)  # while its connections have their loop
            self._has_connected = True
            self._warnings.flush()
            yield clients

    @contextmanager
    def _uncounted(self) -> Generator[None]:
        before = reads_without_evidence()
        yield
        if reads_without_evidence() != before:
            raise self._fault("the call incremented rendezvous_reads_without_evidence_total")

    def _marker_of_write(self, client: Client) -> tuple[str, str]:
        """Writes in a new request. Returns the marker that its context names, and the origin."""
        with use_session(request := new_request()):
            client.write()
        if failed_markers() or not request.writes.markers:
            raise self._fault("the instrumentation has not tracked the call")
        return request.writes.markers.popitem()

    def _await_arrival(self, client: Client, branch_id: str) -> None:
        deadline_s = time.monotonic() + self._script.timeout_s
        with suppress():
            while not client.shows(branch_id) and time.monotonic() < deadline_s:
                time.sleep(POLL_INTERVAL_S)

    def _request_after(self, branch_id: str) -> Session:
        sender = new_request()
        sender.writes.name_marker(branch_id, self._origin, is_registered=False)
        return Session(sender.context)

    def _request_with_missing_write(self, age_s: float) -> Session:
        """Returns a request that names a marker which nobody has written."""
        prefix, ulid = horizon.split(self._branch_id)
        ids = IdFactory(now_ms=lambda: horizon.time_ms(ulid) - int(age_s * 1_000))
        request = self._request_after(prefix + ids.request_id())
        read_state_of(request).may_release = False
        return request

    def _fault(self, default: str, logger: str = "") -> _Fault:
        """Returns the cause that the application would find in its log. It ends a warning."""
        records = [one for one in self._warnings.buffer if one.name.startswith(logger)]
        if not records:
            return _Fault(default)
        if str(records[0].msg).endswith(": %s") and isinstance(records[0].args, tuple):
            return _Fault(records[0].args[-1])
        return _Fault(records[0].getMessage())


class _Fault(Exception):
    """A step has had the wrong result, without an error."""

    def __init__(self, cause: object, verdict: Verdict = Verdict.FAILS) -> None:
        super().__init__(cause)
        self.verdict = verdict


def _is_lagging(error: Exception) -> bool:
    return isinstance(error, RendezvousError) and error.details.get("evidence") == Reason.TIMEOUT


if __name__ == "__main__":
    for outcome in Rehearsal(Script(*json.load(sys.stdin))).run():
        sys.stdout.write(f"{json.dumps(outcome)}\n")
