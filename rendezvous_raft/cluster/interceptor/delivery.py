"""Delivers the ordered requests to the local application, and recovers it after a failure.

One *life* of the application begins with its recovery. Then five tasks run: one delivers, one
watches, one reports digests, one heals, and one may publish a snapshot. `Broken` in any of them
ends the life, and the next one begins. Nothing here can hold up the engine or another replica.
"""

from __future__ import annotations

import asyncio
import math
import os
import secrets
import tempfile
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from rendezvous_raft import errors
from rendezvous_raft.base.system import syncing
from rendezvous_raft.cluster.interceptor import snapshots
from rendezvous_raft.cluster.interceptor.application import (
    CANNOT_START,
    STOP_S,
    Application,
    Broken,
    Stuck,
)
from rendezvous_raft.cluster.interceptor.commands import Crash, Heal, Rejoin, Reset, Snapshot
from rendezvous_raft.cluster.interceptor.comparison import Comparison
from rendezvous_raft.cluster.interceptor.differences import (
    SAMPLE_BYTES,
    Differences,
    Kind,
    Sample,
    request_line,
)
from rendezvous_raft.cluster.interceptor.digests import NO_ANSWER, UNCHECKED, conflict
from rendezvous_raft.cluster.interceptor.log import Log
from rendezvous_raft.cluster.interceptor.machine import Request, is_read
from rendezvous_raft.cluster.interceptor.messages import (
    Answer,
    Refusal,
    Spare,
    Unanswered,
    exchange,
    stamped,
    unconditional,
)
from rendezvous_raft.cluster.interceptor.settings import MIB, ReplicaConfig

if TYPE_CHECKING:
    from structlog.typing import FilteringBoundLogger

    from rendezvous_raft.base.observability.metrics import ReplicaMetrics

TICK_S = 0.05
REPORT_S = 0.25
"""Time between two reports of digests. Each is a log entry."""
DYING_S = 0.25
"""A process that closed a connection because it dies has ended within this time."""
STALL_S = 5.0
"""A replica that needs this long for a request that a majority has answered stops serving."""
CAUGHT_UP_MS = 2_000
"""A recovering replica serves when its next request is at most this much older than the newest."""
PAUSES_S = (0.1, 0.5, 1.0, 2.0, 5.0)
"""Before the next life, while the lives fail in a row."""
BATCH_MAX = 64
"""Deliveries before reads and snapshots get their turn."""
SNAPSHOT_DUE_BYTES = 16 * MIB
SNAPSHOT_RETRY_S = 10.0
SNAPSHOT_TURN_S = 2.0
"""How long each replica leaves a snapshot for healing to those before it."""
HEAL_PAUSES_S = (10.0, 30.0, 120.0, 600.0)
"""The least time after each healing until the next. An hour without one starts the list again."""
CALM_S = 3_600.0
RECENT_MS = 10_000
"""How long any answer is kept, for the replicas that ask for it."""
ABORT_S = (0.5, 2.0)
"""A server error that took longer than the first time may come from a worker that its master has
aborted. Such a worker ends within the second time."""
ROUTINE_REPEATS = 2
"""A server replaces its workers as a routine if that many recoveries in a row end one again."""
LATE_WRITE_S = 0.05
LATE_CHECK_EVERY_S = 0.25


class _Healing(Broken):
    """The state of the copy differs, so the interceptor replaces it."""


class _Crashed(Broken):
    """The application has died or hung while it executed a request."""


class Delivery:
    """Keeps the local application in step with the history."""

    def __init__(
        self,
        config: ReplicaConfig,
        log: Log,
        application: Application,
        differences: Differences,
        metrics: ReplicaMetrics,
        logger: FilteringBoundLogger,
    ) -> None:
        self.delivered = 0
        """The application has executed the requests up to this index."""
        self.stopped_at = 0
        """The request whose different answer has stopped this replica, with `on_difference`."""
        self._differences = differences
        self._config, self._log, self._app, self._logger = config, log, application, logger
        self._problem: str | None = "waiting for a majority of the replicas"
        self._failures = 0
        self._distrust = config.directory / "app-state-unknown"
        """While this file exists, the interceptor does not resume the application's own state."""
        self._waiting: dict[int, list[asyncio.Future[Answer | None]]] = {}
        self._changed = asyncio.Event()
        self._turn = asyncio.Lock()
        """The application gets one request at a time."""
        self._spare = Spare()
        self._skipped = 0
        self._crashed_at = 0
        self._worker_ended_at = -math.inf
        self._worker_repeats = 0
        """The recoveries in a row that have ended a worker no later than before."""
        self._replaces_workers = False
        """Whether the server ends its workers as a routine."""
        self._healings, self._healed_s = 0, 0.0
        self._late_check_s = 0.0
        self._begin_life(0)
        self._metrics = metrics

    def _begin_life(self, index: int) -> None:
        self.delivered = self._sent = index
        self._answers = snapshots.KeptAnswers()
        """Of the requests with a key. They are part of a snapshot."""
        self._recent = snapshots.KeptAnswers()
        self._comparison = Comparison(self._config, self._log, index, self._note_difference)
        self._is_rebuilt = bool(self._log.differs_at)
        """Whether this life has replaced a state that differed."""
        self._failure: str | None = None
        """What another task has found, for `_watch` to raise."""
        self._wrongly_sent = 0
        self._stall: str | None = None
        self._is_saving = False
        self._app_index = 0
        self._has_written = False
        self._first_files: dict[str, tuple[int, int]] | None = None
        """The files before the first request of this life. None once they have changed."""

    # For the proxy and the relay

    @property
    def problem(self) -> str | None:
        """Why this replica is out of service, or None if it serves."""
        return self._problem or self._failure or self._stall

    @property
    def compared(self) -> int:
        """The answers up to this index have been compared with those that count."""
        return self._comparison.compared

    def kept(self, index: int) -> Answer | None:
        """Returns the answer to a request that is recent or has a key."""
        return self._recent.get(index) or self._answers.get(index)

    def sample_of(self, answer: Answer) -> Sample:
        """Returns the beginning of what the replicas compare of an answer."""
        content = answer.content(with_validators=not self._config.is_strict, bytes_max=SAMPLE_BYTES)
        return Sample(answer.status, content)

    def check_serving(self) -> None:
        """Raises a `Refusal` if this replica is out of service."""
        if problem := self.problem:
            text = f"this replica is out of service: {problem}. The request was not executed"
            raise Refusal(503, "out_of_service", text)

    async def reached(self, index: int, timeout_s: float) -> Answer | None:
        """Blocks until a request is delivered, and returns its answer if this replica has it.

        Raises:
            TimeoutError: the time is over, or the application will not get there soon.
        """
        if index <= self.delivered:
            return self.kept(index)
        future: asyncio.Future[Answer | None] = asyncio.get_running_loop().create_future()
        self._waiting.setdefault(index, []).append(future)
        try:
            async with asyncio.timeout(timeout_s):
                return await future
        finally:
            if future in self._waiting.get(index, ()):
                self._waiting[index].remove(future)
                if not self._waiting[index]:
                    del self._waiting[index]

    async def read(self, message: bytes, index_min: int) -> tuple[Answer, int]:
        """Gives a request to this copy only. Returns the answer and the index of its state."""
        try:
            async with asyncio.timeout(self._config.app_timeout_s):
                await self._turn.acquire()
        except TimeoutError:
            raise Refusal(503, "busy", "the application is busy; retry the read") from None
        pid = self._app.pid
        try:
            self.check_serving()
            if self.delivered < index_min:
                raise Refusal(503, "behind", "the application has restarted; retry the read")
            now_ms = max(self._log.history.time_ms, time.time_ns() // 1_000_000)
            message = stamped(message, time=now_ms, seed=secrets.randbits(63))
            index, address = self.delivered, self._app.address
            await self._check_app_index()
            answer = await exchange(address, message, timeout_s=self._config.app_timeout_s)
            self._check_workers()
            return answer, index
        except Unanswered:
            pass
        except (Broken, OSError) as error:
            self._failure = f"the application did not answer a read: {_why(error)}"
            raise Refusal(503, "out_of_service", self._failure) from None
        finally:
            self._turn.release()
        await asyncio.sleep(DYING_S)
        if self.problem or self._ending() or self._app.pid != pid:
            raise Refusal(503, "out_of_service", "the application died; retry the read")
        raise _no_answer()

    def history_changed(self) -> None:
        """Wakes the delivery. The engine calls it, before anybody else sees the change."""
        self._changed.set()
        skipped = self._log.history.skipped
        if skipped > self._skipped:
            self._skipped = skipped
            if self._sent >= skipped:
                self._wrongly_sent = skipped
                self._failure = f"request {skipped} was skipped, and this copy got it"

    # The lives

    async def run(self) -> None:
        """Runs the application until the task is cancelled."""
        try:
            while True:
                error = await self._live()
                self._problem = str(error)
                if isinstance(error, Stuck):
                    await self._stay_out()
                elif not isinstance(error, _Healing):
                    self._logger.warning("application_failed", reason=self._problem)
                await self._app.stop()
                await self._report_end(error)
                await asyncio.sleep(PAUSES_S[min(self._failures, len(PAUSES_S) - 1)])
                self._failures += 1
                self._metrics.restarts.inc()
        finally:
            self._problem = "shutting down"
            self._give_up_waiting()
            await self._app.stop(grace_s=STOP_S)

    async def _live(self) -> Exception:
        """Recovers the application and delivers to it. Returns what has ended that."""
        try:
            await self._recover()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._watch())
                tasks.create_task(self._report_regularly())
                tasks.create_task(self._heal_when_needed())
                if self._config.has_snapshots:
                    tasks.create_task(self._snapshot_regularly())
                try:
                    await self._deliver_all()
                finally:  # at once, because a read may be next in turn
                    self._problem = "the application is stopping"
        except Exception as raised:
            error = raised.exceptions[0] if isinstance(raised, ExceptionGroup) else raised
            if not isinstance(error, Broken | Stuck | OSError):
                self._logger.error("delivery_failed", exc_info=error)  # noqa: TRY400
            if self.stopped_at or 0 < self._wrongly_sent <= self.delivered:
                with suppress(OSError):
                    self._mark_unknown()
            return error
        raise AssertionError

    async def _report_end(self, error: Exception) -> None:
        """Reports the last answers of a life, and the request that has ended it."""
        if self._wrongly_sent:
            return
        await self._comparison.report()
        history = self._log.history
        may_skip = self._app.is_child and not self._config.is_strict
        if isinstance(error, _Crashed) and may_skip and self._sent > history.agreed:
            self._crashed_at = self._sent
            with suppress(errors.RendezvousError):  # the next crash is reported too
                await self._log.propose(Crash(self._sent, self._log.voters))

    async def _stay_out(self) -> None:
        """Leaves the application as it is, for an operator to look at, until it ends."""
        event = "replica_diverged" if self.stopped_at else "replica_out_of_service"
        self._logger.error(event, reason=self._problem)
        self._give_up_waiting()
        while not self._app.ending():
            await self._comparison.report()
            await asyncio.sleep(REPORT_S)

    async def _recover(self) -> None:
        """Starts the application in a known state."""
        config, app = self._config, self._app
        self._begin_life(0)
        await self._join()
        self.stopped_at = 0
        self._problem = self._problem if self._failures else "the application is starting"
        has_state = not app.is_child or config.app_dir.exists()
        if config.app_index_path and has_state and not self._distrust.exists():
            await app.start()
            index, history = await self._ask_index(), self._log.history
            if index > history.last:
                raise Stuck(
                    f"the application reports index {index}, but the log ends at {history.last};"
                    " give it empty data and restart this replica"
                )
            if index + 1 >= history.first:
                self._begin_life(index)
                self._is_rebuilt = index < self._log.differs_at
                return
            await app.stop()
        elif app.is_child and not self._distrust.exists() and any(config.app_dir.glob("*")):
            raise Stuck(
                f"{CANNOT_START}: {config.app_dir} has files, which each start would delete."
                " Move them to app_template, or choose another data_dir"
            )
        history = self._log.history
        index, parts = history.snapshot_index, history.snapshot
        if not app.is_child and not index and history.last and self._distrust.exists():
            raise Stuck(
                "nobody knows which requests the application has executed. Give it empty data,"
                f" delete {self._distrust} and restart this replica. To recover without help, let"
                " `rendezvous replicate` start the application, or set app_index_path"
            )
        if app.is_child or index:
            self._mark_unknown()
        answers = snapshots.KeptAnswers()
        if index:
            answers = await snapshots.restore(config, app, parts)
        else:
            if app.is_child:
                await asyncio.to_thread(app.empty_directory, with_template=True)
            await app.start()
        if config.app_index_path:
            await asyncio.to_thread(os.sync)
            self._distrust.unlink(missing_ok=True)
        else:
            self._mark_unknown()
        self._begin_life(index)
        self._answers = answers

    async def _join(self) -> None:
        """Withdraws the votes of the last life. Afterwards the local history is current."""
        while True:
            with suppress(errors.RendezvousError):
                await self._log.propose(Reset())
                await self._log.activate()  # a new cluster compares from its first request on
                return
            await asyncio.sleep(REPORT_S)

    def _mark_unknown(self) -> None:
        self._distrust.touch()
        descriptor = os.open(self._config.directory, os.O_RDONLY)
        try:
            syncing.sync(descriptor)
        finally:
            os.close(descriptor)

    async def _ask_index(self) -> int:
        path, address = self._config.app_index_path, self._app.address
        message = stamped(f"GET {path} HTTP/1.1\r\nHost: {address}\r\n\r\n".encode())
        try:
            answer = await exchange(address, message, timeout_s=self._config.app_timeout_s)
            if answer.status != 200 or not answer.body.strip().isdigit():
                raise Broken(f"app_index_path: {path} has status {answer.status}, or no number")
            return int(answer.body)
        except (Unanswered, OSError) as error:
            raise Broken(f"app_index_path: no answer from {path}: {_why(error)}") from None

    async def _check_app_index(self) -> None:
        """Notices that an application which is not a child has lost requests in a restart."""
        if self._config.app_index_path and not self._app.is_child:
            index = await self._ask_index()
            if index < self._app_index:
                self._failure = f"the application went back from index {self._app_index} to {index}"
                raise Broken(self._failure)
            self._app_index = index

    # Delivering

    async def _deliver_all(self) -> None:
        target = self._log.history.last
        self._first_files = self._app.files() if self._app.workers.pids else {}
        self._problem = f"catching up from request {self.delivered} to {target}"
        if self._failures > 1:
            self._problem += f", after {self._failures} failures of the application"
        for index in [index for index in self._waiting if index <= self.delivered]:
            self._release(index, self.kept(index))
        await self._check_app_index()
        while True:
            self._changed.clear()
            history = self._log.history
            if self._problem and self.delivered >= target:
                upcoming = history.requests.get(self.delivered + 1)
                if upcoming is None or history.time_ms - upcoming.time_ms <= CAUGHT_UP_MS:
                    self._problem, self._failures = None, 0
                    self._logger.info("replica_serves", index=self.delivered, pid=self._app.pid)
            if self.delivered >= history.last:
                await self._changed.wait()
                continue
            async with self._turn:
                await self._check_app_index()
                with closing(self._spare):
                    end = self.delivered + BATCH_MAX
                    while self.delivered < (last := min(end, self._log.history.last)):
                        # A worker that retires closes the connections that it has accepted.
                        has_next = self.delivered + 1 < last
                        self._spare.is_wanted = has_next and not self._replaces_workers
                        await self._deliver(self.delivered + 1)
                await self._check_app_index()

    async def _deliver(self, index: int) -> None:
        if self._failure:
            raise Broken(self._failure)
        request = self._log.history.requests.get(index)
        if request is None:
            raise Broken(f"request {index} is no longer kept, so the snapshot must be restored")
        answer, digest = await self._execute(index, request)
        plain = self._without_preconditions(request)
        if plain and answer.status == 412 and await self._comparison.has_succeeded_elsewhere(index):
            answer, digest = await self._execute(index, request._replace(message=plain))
        files = self._app.files() if self._is_late_check_due(index, request) else None
        comparison, history = self._comparison, self._log.history
        now_ms = history.time_ms
        if request.key_expires_ms:
            self._answers.add(index, request.key_expires_ms, answer)
        self._recent.add(index, now_ms + RECENT_MS, answer)
        comparison.add(index, digest)
        self._compare()
        if plain or index == self._crashed_at or conflict(digest, history.digests.get(index)):
            # The machine must know this answer before a client does. Then the others follow this
            # answer, or the request is not skipped, or this replica forwards.
            await comparison.report()
            await self._until(lambda: comparison.reported >= index)
            if plain and request.replica == self._log.replica:
                await comparison.await_decision(index)  # a replay follows only a decided answer
            if self._failure:
                raise Broken(self._failure)
        self.delivered = index
        self._answers.trim(now_ms)
        self._recent.trim(now_ms)
        self._release(index, answer)
        if files is not None:
            await asyncio.sleep(LATE_WRITE_S)
            self._late_check_s = time.monotonic() + LATE_CHECK_EVERY_S
            for name, _ in sorted(files.items() ^ self._app.files().items())[:1]:
                self._differences.note_late_write(index, name)

    def _without_preconditions(self, request: Request) -> bytes | None:
        """Returns a conditional write as this copy repeats it, if only another one accepts it.

        An `ETag` from a file's time is valid on one copy, and on none after a replay. Status 412
        says that nothing was executed, so the repetition executes the write once.
        """
        if self._config.is_strict or is_read(request.message):
            return None
        return unconditional(request.message)

    def _is_late_check_due(self, index: int, request: Request) -> bool:
        if not self._config.check_late_writes or self._problem or is_read(request.message):
            return False
        return index > self._comparison.replay_end and time.monotonic() >= self._late_check_s

    async def _execute(self, index: int, request: Request) -> tuple[Answer, bytes]:
        """Returns the answer to a request, and its digest."""
        if not request.message:
            text = "the request crashed the application, and was skipped. It has changed nothing"
            return Refusal(410, "skipped", text).answer, UNCHECKED
        self._sent, started_s = index, time.monotonic()
        message = stamped(request.message, index=index, time=request.time_ms, seed=request.seed)
        try:
            answer = await exchange(
                self._app.address,
                message,
                timeout_s=self._config.app_timeout_s,
                is_patient=not self._app.is_child,  # it cannot be killed, so it may still execute
                spare=self._spare,
            )
        except ConnectionRefusedError:  # The request has not arrived, so it is not to blame.
            raise Broken(f"the application {self._ending() or 'refuses connections'}") from None
        except OSError as error:
            raise self._crash(_why(error)) from None
        except Unanswered as error:
            return _no_answer().answer, await self._digest_of_silence(index, _why(error))
        took_s = time.monotonic() - started_s
        self._metrics.delivery.observe(took_s)
        if answer.status >= 500 and took_s > ABORT_S[0] and self._app.workers.pids:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._until(self._ending), ABORT_S[1])
            if ending := self._ending():
                raise self._crash(f"it {ending}")
        self._has_written |= answer.status < 400 and not is_read(request.message)
        self._check_workers()  # or the answer may come from an empty successor
        return answer, await self._comparison.digest(request.message, answer)

    async def _digest_of_silence(self, index: int, reason: str) -> bytes:
        """Returns a digest if closing the connection is how the application treats this request.

        A handler of `http.server` does that when it raises. One such request must not stop the
        service. The evidence: the application lives on, and a majority sees the same.

        Raises:
            Broken: there is no such evidence.
        """
        comparison = self._comparison
        if self._log.history.digests.get(index) != NO_ANSWER:
            await asyncio.sleep(DYING_S)
        if (ending := self._ending()) or not await self._app.is_listening():
            raise self._crash(f"it {ending}" if ending else reason)
        is_replay = index <= comparison.replay_end and self._app.is_child
        if is_replay and not (self._config.is_strict or self._replaces_workers):
            return NO_ANSWER  # another recovery would give the same
        comparison.add(index, NO_ANSWER)
        with suppress(TimeoutError):
            async with asyncio.timeout(self._config.app_timeout_s):
                await self._until(lambda: self._log.history.agreed >= index)
        if self._log.history.digests.get(index) != NO_ANSWER:
            raise Broken(f"the application did not answer request {index}: {reason}")
        return NO_ANSWER

    def _ending(self) -> str | None:
        """Returns how the application or one of its workers has ended, or None."""
        if ending := self._app.ending():
            return ending
        return next((f"lost its worker {pid}" for pid in self._app.workers.ended()), None)

    def _check_workers(self) -> None:
        """Raises `Broken` if a worker has ended, and may have taken state with it."""
        workers = self._app.workers
        if self._replaces_workers:
            workers.add_siblings()  # a successor can live shorter than a tick
        if not (ended := workers.ended()):
            return
        if self._failure:
            raise Broken(self._failure)  # several tasks may see one end, which counts once
        # A server that replaces its worker after a number of requests does so in each recovery.
        is_repeat = self.delivered <= self._worker_ended_at + 1
        self._worker_repeats = self._worker_repeats + 1 if is_repeat else 0
        self._worker_ended_at = max(self._worker_ended_at, self.delivered)
        repeats_min = 1 if self._config.snapshot_directory else ROUTINE_REPEATS
        if self._worker_repeats >= repeats_min and not self._replaces_workers:
            self._replaces_workers = True
            self._logger.warning("application_replaces_workers", request=self.delivered)
        if self._replaces_workers and self._may_lose_memory():
            workers.forget_ended()
            return
        self._failure = (
            f"the worker {ended[0]} of the application has ended, and its memory is lost. If the"
            " server replaces its workers, as with --max-requests, turn that off, or keep the state"
            " in files in the working directory"
        )
        raise Broken(self._failure)

    def _may_lose_memory(self) -> bool:
        """Returns whether the successor of a worker finds the effect of the writes in files."""
        if self._config.has_snapshots:
            return self._config.snapshot_directory
        if self._first_files is not None and self._first_files != self._app.files():
            self._first_files = None
        return self._first_files is None or not self._has_written

    def _crash(self, reason: str) -> Broken:
        index = self._sent
        text = f"the application did not answer request {index}: {reason}"
        if index > self._log.history.agreed:
            text += f". If that happens on every replica, use `rendezvous replicate --skip {index}`"
        return _Crashed(text)

    def _compare(self) -> None:
        self._comparison.compare()
        if self._config.is_strict and self._comparison.conflict_at:
            raise self._stop_at(self._comparison.conflict_at)

    def _note_difference(self, kind: Kind, index: int, own: bytes, agreed: bytes) -> None:
        answer = self.kept(index)
        self._differences.note_answer(
            kind, index, (own, agreed), lambda: self.sample_of(answer) if answer else None
        )

    def _stop_at(self, index: int) -> Stuck:
        self.stopped_at = index
        request = self._log.history.requests.get(index)
        line = request_line(request.message if request else b"")
        return Stuck(
            f"diverged: its answer to request {index} ({line}) differs from that of the other"
            " replicas. Make the application deterministic or set unchecked_paths, then restart"
            " this replica"
        )

    def _release(self, index: int, answer: Answer | None) -> None:
        for future in self._waiting.pop(index, ()):
            if not future.done():
                future.set_result(answer)

    def _give_up_waiting(self) -> None:
        for futures in self._waiting.values():
            for future in futures:
                if not future.done():
                    future.set_exception(TimeoutError())

    # Beside the delivery

    async def _watch(self) -> None:
        position, since_s = self.delivered, time.monotonic()
        while True:
            await asyncio.sleep(TICK_S)
            history, now_s = self._log.history, time.monotonic()
            if ending := self._app.ending():
                if self._sent > self.delivered:
                    raise self._crash(f"it {ending}")
                raise Broken(f"the application {ending}")
            if self._failure:
                raise Broken(self._failure)
            if not self._turn.locked():  # otherwise the exchange in progress looks
                self._check_workers()
            self._app.workers.add_siblings()
            self._compare()
            if position != self.delivered or history.agreed <= position:
                position, since_s, self._stall = self.delivered, now_s, None
            elif now_s - since_s > STALL_S and self._is_saving:
                self._stall = "the application is paused for a snapshot"
            elif now_s - since_s > STALL_S:
                self._stall = f"the application hangs; the others have answered {position + 1}"
                self._give_up_waiting()

    async def _report_regularly(self) -> None:
        while True:
            await asyncio.sleep(REPORT_S)
            await self._comparison.report()

    async def _heal_when_needed(self) -> None:
        """Ends the life of a copy whose state differs, and lets a rebuilt one vote again."""
        while True:
            await self._until(lambda: self._log.differs_at)
            with suppress(errors.RendezvousError):  # the next round tries again
                if self._is_rebuilt and not self._comparison.conflict_at:
                    await self._rejoin()
                else:
                    await self._heal()
            await asyncio.sleep(TICK_S)

    async def _rejoin(self) -> None:
        self._compare()
        if not (self._problem or self._comparison.conflict_at):
            await self._log.propose(Rejoin(self._log.voters, ""))
            self._is_rebuilt = False
            self._logger.info("replica_healed", index=self.delivered)

    async def _heal(self) -> None:
        """Waits for the turn to heal and for a snapshot. Returns if this copy takes over first."""
        log, index = self._log, self._log.differs_at
        self._is_rebuilt = False
        self._compare()
        if self._config.is_strict:
            raise self._stop_at(index)
        self._mark_unknown()
        if time.monotonic() > self._healed_s + CALM_S:
            self._healings = 0
        pause_s = (0.0, *HEAL_PAUSES_S)[min(self._healings, len(HEAL_PAUSES_S))]
        can_heal = self._app.is_child or self._config.has_snapshots
        due_s = self._healed_s + pause_s if can_heal else math.inf
        wait_s = round(max(0.0, due_s - time.monotonic()), 1) if can_heal else None
        self._logger.warning("replica_forwards", request=index, heals_in_s=wait_s)
        await self._until(lambda: not log.differs_at or time.monotonic() >= due_s)
        if log.differs_at and self._config.has_snapshots:
            wanted = log.history.last
            await log.propose(Heal())
            await self._until(lambda: not log.differs_at or log.history.snapshot_index >= wanted)
        if log.differs_at:
            self._healings, self._healed_s = self._healings + 1, time.monotonic()
            self._metrics.healings.inc()
            raise _Healing(f"healing, because its state differs since request {index}")

    async def _snapshot_regularly(self) -> None:
        while True:
            await self._until(lambda: self._is_snapshot_due() or self._is_snapshot_wanted())
            if not self._is_snapshot_due():
                await asyncio.sleep(self._rank() * SNAPSHOT_TURN_S)
                if not self._is_snapshot_wanted():
                    continue
            try:
                await self._publish_snapshot()
            except (Broken, OSError, errors.RendezvousError) as error:
                self._metrics.snapshot_failures.inc()
                self._logger.warning("application_snapshot_failed", reason=str(error))
                await asyncio.sleep(SNAPSHOT_RETRY_S)

    def _is_snapshot_due(self) -> bool:
        """One replica's snapshot serves all, so each waits longer than those before it by name."""
        config, history = self._config, self._log.history
        count = self.delivered - history.snapshot_index
        due_bytes = min(SNAPSHOT_DUE_BYTES, config.history_bytes_max / 4)
        fullness = max(count / config.snapshot_every, history.size_bytes / due_bytes)
        if self.problem or self._log.differs_at or count <= 0 or fullness < 1:
            return False
        return fullness >= 1 + self._rank() / 2

    def _is_snapshot_wanted(self) -> bool:
        history = self._log.history
        is_able = not (self.problem or self._log.differs_at)
        return is_able and history.snapshot_index < history.snapshot_wanted <= self.delivered

    def _rank(self) -> int:
        """Returns the place among those that take snapshots. A doubtful replay gives the last."""
        if self._comparison.conflict_at:
            return 5
        log = self._log
        names = (one.name for one in log.engine.status().members)
        return min(4, sum(name < log.replica for name in names if name not in log.history.diverged))

    async def _publish_snapshot(self) -> None:
        with tempfile.TemporaryFile(dir=self._config.directory, buffering=0) as file:
            async with self._turn:
                index, self._is_saving = self.delivered, True
                try:
                    await self._check_app_index()
                    await snapshots.save(self._config, self._app, self._answers, file)
                    await self._check_app_index()
                    self._check_workers()  # or the snapshot may be that of an empty successor
                finally:
                    self._is_saving = False
            # Others may restore only a state whose answers a majority has confirmed.
            comparison = self._comparison
            await self._until(lambda: min(comparison.reported, self._log.history.agreed) >= index)
            if index > self._log.history.snapshot_index:
                await self._log.propose(Snapshot(index), snapshots.parts_of(file))

    @staticmethod
    async def _until(condition: Callable[[], object]) -> None:
        while not condition():  # noqa: ASYNC110 - it depends on several sources
            await asyncio.sleep(TICK_S)


def _no_answer() -> Refusal:
    text = "the application got the request, and closed the connection without a whole answer"
    return Refusal(502, "no_answer", text)


def _why(error: Exception) -> str:
    return "app_timeout_s is over" if isinstance(error, TimeoutError) else str(error)
