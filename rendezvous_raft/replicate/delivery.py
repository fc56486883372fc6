"""Delivers the ordered requests to the local application, and recovers it after a failure.

One *life* of the application begins with its recovery. Then four tasks run: one delivers, one
watches, one reports digests, and one may publish a snapshot. `Broken` in any of them ends the life,
and the next one begins. Nothing here can hold up the engine or another replica.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import tempfile
import time
from collections.abc import Callable
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from rendezvous_raft import errors, syncing
from rendezvous_raft.replicate import snapshots
from rendezvous_raft.replicate.application import CANNOT_START, STOP_S, Application, Broken, Stuck
from rendezvous_raft.replicate.commands import PART_BYTES, Log, Report, Reset, Snapshot
from rendezvous_raft.replicate.machine import DIGEST_BYTES, NO_ANSWER, UNCHECKED, Request, differ
from rendezvous_raft.replicate.messages import (
    Answer,
    Refusal,
    Spare,
    Unanswered,
    exchange,
    has_path,
    stamped,
)
from rendezvous_raft.replicate.settings import MIB, ReplicaConfig
from rendezvous_raft.types import Standing

if TYPE_CHECKING:
    from structlog.typing import FilteringBoundLogger

    from rendezvous_raft.observability.metrics import ReplicaMetrics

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


class Delivery:
    """Keeps the local application in step with the history."""

    def __init__(
        self,
        config: ReplicaConfig,
        log: Log,
        application: Application,
        metrics: ReplicaMetrics,
        logger: FilteringBoundLogger,
    ) -> None:
        self.delivered = 0
        """The application has executed the requests up to this index."""
        self.diverged_at = 0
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
        self._begin_life(0)
        self._metrics = metrics

    def _begin_life(self, index: int) -> None:
        self.delivered = self._sent = index
        self._answers = snapshots.KeptAnswers()
        self._reported = min(index, self._log.history.agreed)
        self._digests = bytearray(UNCHECKED * (index - self._reported))
        """Of the requests after `_reported`."""
        self._failure: str | None = None
        """What another task has found, for `_watch` to raise."""
        self._wrongly_sent = 0
        self._stall: str | None = None
        self._is_saving = False
        self._app_index = 0

    # For the proxy

    @property
    def problem(self) -> str | None:
        """Why this replica is out of service, or None if it serves."""
        return self._problem or self._failure or self._stall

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
            return self._answers.get(index)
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
            return await exchange(address, message, timeout_s=self._config.app_timeout_s), index
        except Unanswered:
            pass
        except (Broken, OSError) as error:
            self._failure = f"the application did not answer a read: {_why(error)}"
            raise Refusal(503, "out_of_service", self._failure) from None
        finally:
            self._turn.release()
        await asyncio.sleep(DYING_S)
        if self.problem or self._app.ending() or self._app.pid != pid:
            raise Refusal(503, "out_of_service", "the application died; retry the read")
        raise _no_answer()

    def history_changed(self, *_: object) -> None:
        """Wakes the delivery. The engine calls it, before anybody else sees the change."""
        self._changed.set()
        skipped = self._log.history.skipped
        if skipped > self._skipped:
            self._skipped = skipped
            if self._sent >= skipped:
                self._wrongly_sent = skipped
                self._failure = f"an operator has skipped request {skipped}, which this copy got"

    # The lives

    async def run(self) -> None:
        """Runs the application until the task is cancelled."""
        try:
            while True:
                error = await self._live()
                self._problem = str(error)
                if isinstance(error, Stuck):
                    await self._stay_out()
                else:
                    self._logger.warning("application_failed", reason=self._problem)
                await self._app.stop()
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
            if self.diverged_at or 0 < self._wrongly_sent <= self.delivered:
                with suppress(OSError):
                    self._mark_unknown()
            return error
        raise AssertionError

    async def _stay_out(self) -> None:
        """Leaves the application as it is, for an operator to look at, until it ends."""
        event = "replica_diverged" if self.diverged_at else "replica_out_of_service"
        self._logger.error(event, reason=self._problem)
        self._give_up_waiting()
        while not self._app.ending():
            await self._report()
            await asyncio.sleep(REPORT_S)

    async def _recover(self) -> None:
        """Starts the application in a known state."""
        config, app = self._config, self._app
        self._begin_life(0)
        while True:  # once the command is applied here, so is everything committed before it
            with suppress(errors.RendezvousError):
                await self._log.propose(Reset())
                break
            await asyncio.sleep(REPORT_S)
        self.diverged_at = 0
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
        self._problem = f"catching up from request {self.delivered} to {target}"
        if self._failures > 1:
            self._problem += f", after {self._failures} failures of the application"
        for index in [index for index in self._waiting if index <= self.delivered]:
            self._release(index, self._answers.get(index))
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
                        self._spare.is_wanted = self.delivered + 1 < last
                        await self._deliver(self.delivered + 1)
                await self._check_app_index()

    async def _deliver(self, index: int) -> None:
        if self._failure:
            raise Broken(self._failure)
        request = self._log.history.requests.get(index)
        if request is None:
            raise Broken(f"request {index} is no longer kept, so the snapshot must be restored")
        answer = await self._execute(index, request)
        self.delivered = index
        if request.key_expires_ms:
            self._answers.add(index, request.key_expires_ms, answer)
        self._answers.trim(self._log.history.time_ms)
        self._release(index, answer)

    async def _execute(self, index: int, request: Request) -> Answer:
        """Returns the answer to a request, and notes its digest."""
        if not request.message:
            self._digests += UNCHECKED
            return Refusal(410, "skipped", "an operator has skipped the request").answer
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
        except OSError as error:
            raise self._failed_at(index, _why(error)) from None
        except Unanswered as error:
            if not await self._all_give_no_answer(index):
                raise self._failed_at(index, self._app.ending() or _why(error)) from None
            return _no_answer().answer
        self._metrics.delivery.observe(time.monotonic() - started_s)
        if has_path(request.message, self._config.unchecked_paths):
            digest = UNCHECKED
        else:  # on the event loop, a large body would delay the engine's heartbeats
            is_large = len(answer.body) > MIB
            digest = await asyncio.to_thread(answer.digest) if is_large else answer.digest()
        self._digests += digest
        if differ(digest, self._log.history.digests.get(index)):
            raise self._diverged(index)
        return answer

    async def _all_give_no_answer(self, index: int) -> bool:
        """Returns whether closing the connection is how the application treats this request.

        A handler of `http.server` does that when it raises. One such request must not stop the
        service. The evidence: the application lives on, and a majority sees the same.
        """
        if index > self._log.history.agreed:
            await asyncio.sleep(DYING_S)
        if self._app.ending() or not await self._app.is_listening():
            return False
        self._digests += NO_ANSWER
        with suppress(TimeoutError):
            async with asyncio.timeout(self._config.app_timeout_s):
                await self._until(lambda: self._log.history.agreed >= index)
        return self._log.history.digests.get(index) == NO_ANSWER

    def _failed_at(self, index: int, reason: str) -> Broken:
        text = f"the application did not answer request {index}: {reason}"
        if index > self._log.history.agreed:
            text += f". If that happens on every replica, use `rendezvous replicate --skip {index}`"
        return Broken(text)

    def _diverged(self, index: int) -> Stuck:
        self.diverged_at = index
        request = self._log.history.requests.get(index)
        line = request.message[:200].split(b" HTTP/")[0].split(b"?")[0] if request else b""
        return Stuck(
            f"diverged: its answer to request {index} ({line.decode(errors='replace')}) differs"
            " from that of the other replicas. Make the application deterministic or set"
            " unchecked_paths, then restart this replica"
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
                    raise self._failed_at(self._sent, f"it {ending}")
                raise Broken(f"the application {ending}")
            if self._failure:
                raise Broken(self._failure)
            if 0 < history.diverged.get(self._log.replica, 0) <= self.delivered:
                raise self._diverged(history.diverged[self._log.replica])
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
            await self._report()

    async def _report(self) -> None:
        digests = bytes(self._digests[:PART_BYTES])
        if digests:
            members = self._log.engine.status().members
            voters = " ".join(one.name for one in members if one.standing is Standing.VOTER)
            with suppress(errors.RendezvousError):  # the next report repeats them
                await self._log.propose(Report(self._reported + 1, digests, voters))
                del self._digests[: len(digests)]
                self._reported += len(digests) // DIGEST_BYTES

    async def _snapshot_regularly(self) -> None:
        while True:
            await self._until(self._is_snapshot_due)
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
        if self.problem or count <= 0 or fullness < 1:
            return False
        rank = sum(one.name < self._log.replica for one in self._log.engine.status().members)
        return fullness >= 1 + min(rank, 4) / 2

    async def _publish_snapshot(self) -> None:
        with tempfile.TemporaryFile(dir=self._config.directory, buffering=0) as file:
            async with self._turn:
                index, self._is_saving = self.delivered, True
                try:
                    await self._check_app_index()
                    await snapshots.save(self._config, self._app, self._answers, file)
                    await self._check_app_index()
                finally:
                    self._is_saving = False
            # Others may restore only a state whose answers a majority has confirmed.
            await self._until(lambda: min(self._reported, self._log.history.agreed) >= index)
            if index > self._log.history.snapshot_index:
                await self._log.propose(Snapshot(index), snapshots.parts_of(file))

    @staticmethod
    async def _until(condition: Callable[[], bool]) -> None:
        while not condition():  # noqa: ASYNC110 - it depends on several sources
            await asyncio.sleep(TICK_S)


def _no_answer() -> Refusal:
    text = "the application got the request, and closed the connection without a whole answer"
    return Refusal(502, "no_answer", text)


def _why(error: Exception) -> str:
    return "app_timeout_s is over" if isinstance(error, TimeoutError) else str(error)
