"""Lets a request wait for background jobs that leave no marker, such as updates of a search index.

Each job is a branch without a monitor. `Work.expected` registers the branch, `Work.performed`
closes it in the worker, and `Work.awaited` waits for the close. The worker first waits until the
cluster knows the job's own writes (see `_report`), so the reader can wait for those too.

A request may send several jobs, so a worker must know which branch is its own. The branch's id
travels in the context's `zone` field, a label for one part of a request, because every SDK and
every queue passes that field on.

A `Session` is the state of a request, and its `earlier` requests are those whose jobs it waits for
too, such as the requests in a cookie. A *read without evidence* may be stale, and increments
`rendezvous_reads_without_evidence_total`. A branch id contains its service's name and its creation
time. The module `horizon` serves here only to parse and compare such ids.

The wait is *best effort* for the jobs of a cookie, a token or a polled task result. The current
request has not sent those jobs, so a late one causes a read without evidence, and never an error.

`cluster_client.close_waiter` returns the process's `CloseWaiter`, the object that waits for
branches to close. It also has the cluster's `client`, and remembers a recent `outage`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from concurrent.futures import Future, wait
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial, wraps
from inspect import isasyncgenfunction, iscoroutinefunction, isgeneratorfunction
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

from rendezvous_raft.base.system import Logger, clock, tracing
from rendezvous_raft.client import evidence
from rendezvous_raft.client.arguments import BranchSpec
from rendezvous_raft.context import Session, entered_session, use_session
from rendezvous_raft.context.value import is_placeholder
from rendezvous_raft.errors import (
    DeadlineExceeded,
    InvalidArgument,
    RendezvousError,
    VisibilityUnknown,
)
from rendezvous_raft.instrument.request import cluster_client
from rendezvous_raft.instrument.rule import needs_cluster
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.call_limits import NAME_BYTES_MAX, REQUIRED_BRANCHES_MAX
from rendezvous_raft.protocol.ids import IdFactory, branch_prefix
from rendezvous_raft.protocol.off_switch import is_disabled
from rendezvous_raft.protocol.policies import OnTimeout, check_policy, check_timeout
from rendezvous_raft.tracking.reads import observations
from rendezvous_raft.tracking.reads.decision import RECENT_S
from rendezvous_raft.tracking.reads.observations import Finding
from rendezvous_raft.tracking.reads.wait_budget import WaitBudget, read_state_of
from rendezvous_raft.tracking.sync_async import run_now

if TYPE_CHECKING:
    from rendezvous_raft.client import Client
    from rendezvous_raft.client.descriptions import BranchDescription

NAME_LENGTH_MAX = 36
"""The longest name of a `Work`. A context's `zone` fits two branch ids with such names, or three
with names of 15 characters."""
REPORT_S = 2.0
"""How long a worker blocks while it reports a job as done, which closes the job's branch. The
worker's process may exit afterwards. If it does not, the report continues in the background."""
PATIENCE_S = 60.0
"""How long the background close waits for missing registrations before it logs an error. Without
the limit, a lost registration would occupy a thread for ever."""
PAUSE_S = 0.02
"""The first pause between attempts to close a job. Pauses grow, so as not to flood a node."""
LATE_JOB_ADVICE = "Is a worker running, and was its job sent within `with work.expected():`?"

ValueT = TypeVar("ValueT")
FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])

_ids = IdFactory(now_ms=clock.time_ms)
_log = Logger(__name__)


class WorkBlock(Generic[ValueT]):
    """A block of `Work`, for use with `with`, with `async with`, or as a decorator."""

    def __init__(self, steps: Callable[..., AbstractAsyncContextManager[ValueT]]) -> None:
        self._steps = steps
        self._entered: list[AbstractAsyncContextManager[ValueT]] = []

    def __enter__(self) -> ValueT:
        self._entered.append(self._steps(is_async=False))
        return run_now(self._entered[-1].__aenter__())

    def __exit__(self, *error: object) -> None:
        run_now(self.__aexit__(*error))

    async def __aenter__(self) -> ValueT:
        self._entered.append(self._steps(is_async=True))
        return await self._entered[-1].__aenter__()

    async def __aexit__(self, *error: object) -> None:
        await self._entered.pop().__aexit__(*cast("tuple[Any, Any, Any]", error))

    def __call__(self, function: FunctionT) -> FunctionT:
        """Returns a function that runs within such a block.

        Raises:
            TypeError: It is a generator function, whose body would run after the block.
        """
        if isgeneratorfunction(function) or isasyncgenfunction(function):
            raise TypeError(f"{function!r} is a generator function. Use a block in its body")

        @wraps(function)
        def call(*arguments: Any, **options: Any) -> Any:
            with WorkBlock(self._steps):
                return function(*arguments, **options)

        @wraps(function)
        async def call_async(*arguments: Any, **options: Any) -> Any:
            async with WorkBlock(self._steps):
                return await function(*arguments, **options)

        return cast("FunctionT", call_async if iscoroutinefunction(function) else call)


class Work:
    """A kind of job for which readers can wait. Outside of a request, its blocks do nothing.

    Args:
        name: The name that the sender, the worker and the reader share. It must differ from the
            `service` of every rule.
        timeout: How many seconds a request waits for this work.
        on_timeout: What happens after the timeout. With `"raise"`, `awaited` raises the error. With
            `"proceed"`, `awaited` yields False, and records a read without evidence. Two cases
            always proceed: the jobs in a cookie or a token, and a request whose `[[receive]]` rule
            has `on_timeout = "proceed"`.

    Raises:
        InvalidArgument: An argument is invalid, or the process is standalone.

    Example:
        ```python
        indexing = Work("search-index")

        with indexing.expected():  # in the view that writes
            update_index.delay(post.id)

        with indexing.performed():  # in the task
            index.add(post)

        with indexing.awaited():  # in the view that searches
            results = index.search(words)
        ```
    """

    def __init__(self, name: str, *, timeout: float = 5.0, on_timeout: OnTimeout = "raise") -> None:
        given: object = name
        is_valid = isinstance(given, str) and 0 < len(given) <= NAME_LENGTH_MAX
        if not is_valid or branch_prefix(name) != f"{name}-":
            raise InvalidArgument.for_field(
                "name", f"must be 1 to {NAME_LENGTH_MAX} letters, digits and any of _.:/@-"
            )
        check_policy("on_timeout", on_timeout)
        if cluster_client.is_standalone() and not is_disabled():
            cause = "a worker leaves no marker that a reader could look for"
            raise InvalidArgument.for_field(f"Work({name!r})", needs_cluster(cause))
        self.name = name
        self._timeout_s, self._on_timeout = check_timeout("timeout", timeout), on_timeout

    def expected(self) -> WorkBlock[None]:
        """Announces one job, which the block must send. If the block raises, no reader waits."""
        return WorkBlock(lambda **_: self._expect())

    def performed(self) -> WorkBlock[None]:
        """Reports the job as done when the block ends. If the block raises, the job stays open."""
        return WorkBlock(self._perform)

    def awaited(self) -> WorkBlock[bool]:
        """Waits before the block for the jobs of this request, and of its cookie or token.

        Yields whether all of them have ended. Instrumented reads then see what they have written.
        """
        return WorkBlock(self._await)

    @asynccontextmanager
    async def _expect(self) -> AsyncGenerator[None]:
        from rendezvous_raft.tracking.writes.registrar import Registration  # noqa: PLC0415 - gRPC

        if (session := _request()) is None:
            yield
            return
        branch_id = _ids.branch_id(self.name)
        spec = BranchSpec(self.name, branch_id=branch_id, monitored=False)
        client = cluster_client.close_waiter(is_async=False).client
        # The branch is registered in the background. It is not urgent, as the sender does not wait.
        job = Registration(client, session, spec, is_urgent=False)
        # `note_shared` records that others may now write for this request. That is so even if the
        # context is never sent anywhere: the worker may be a thread that outlives the request.
        session.writes.note_shared()
        # The new job replaces any job of this `Work` in the zone. Jobs of other kinds stay.
        jobs = [*(one for one in _jobs_in(session) if not self._is_own(one)), branch_id]
        while len(",".join(jobs)) > NAME_BYTES_MAX:
            _log.error("Readers wait for %s in vain: one message has too many jobs", jobs.pop(0))
        try:
            with use_session(session.in_zone(",".join(jobs))):
                yield
        except BaseException:
            job.withdraw()
            raise

    @asynccontextmanager
    async def _perform(self, *, is_async: bool) -> AsyncGenerator[None]:
        from rendezvous_raft.client import background, reports  # noqa: PLC0415 - loads gRPC

        session = _request()
        yield
        if session is None or not (jobs := list(filter(self._is_own, _jobs_in(session)))):
            return
        # The report runs in a thread, so it needs the synchronous client even for an async worker.
        waiter = cluster_client.close_waiter(is_async=False)
        # The close needs the job's writes registered, so `hurry` sends the pending batches now.
        background.hurry()
        call = partial(_report, waiter.client, session, jobs[0])
        branches = len(session.writes.unacknowledged)
        report: Future[None] = reports.report(waiter.client, branches, call)
        if waiter.outage.is_known(session) or session.writes.is_cluster_down:
            # The cluster has recently failed to answer, so waiting would only delay the worker.
            return
        # Some workers end their process after each job, without waiting for threads.
        with tracing.registering(session.request_id) as delay:
            if is_async:
                # A thread measures the timeout, because a test may have stopped the loop's clock.
                await asyncio.to_thread(wait, [report], REPORT_S)
            else:
                wait([report], REPORT_S)
            if not report.done():
                delay.note(tracing.Outcome.UNPROVEN, evidence.Reason.UNAVAILABLE.value)
                # If the cluster is down, record that in `waiter.outage`, so that later jobs skip
                # this wait. A synchronous client would block the worker's event loop.
                workers_client = cluster_client.close_waiter(is_async=is_async).client
                await waiter.outage.check(workers_client, session)
            elif error := report.exception():
                delay.note(tracing.Outcome.UNPROVEN, evidence.Reason.UNAVAILABLE.value)
                _log.error("Readers wait for %s until they time out: %s", jobs[0], error)

    @asynccontextmanager
    async def _await(self, *, is_async: bool) -> AsyncGenerator[bool]:
        session = _request()
        if session is not None and observations.is_on():
            # `rendezvous run --observe` only records what would happen. The record names no table
            # (`name_data`), but has the caller's place in the code, which only this thread knows.
            observations.name_data("")
            self._observe(session, observations.place_for_later())
            session = None
        yield session is None or await self._wait(session, is_async=is_async)

    def _observe(self, session: Session, place: str) -> None:
        """Records for `--observe` whether the reader would have waited, without delaying it."""
        from rendezvous_raft.client import background  # noqa: PLC0415 - loads gRPC

        def check() -> None:
            with tracing.delay(tracing.WORK):  # Nobody waits, so the calls to a node get no span.
                problem = run_now(self._first_problem(session, 0.0, is_async=False))
            if problem is None:
                observations.note(Finding.FRESH, self.name)
            else:
                finding = Finding.STALE if _is_late(problem[0]) else Finding.UNKNOWN
                observations.note(finding, self.name, place, str(problem[0]))

        # A request that cannot have writes (`is_blank`) has sent no jobs either.
        if session.needs.earlier is not None or not session.writes.is_blank:
            background.run_in_thread(cluster_client.close_waiter(is_async=False).client, check)

    async def _wait(self, session: Session, *, is_async: bool) -> bool:
        """Waits within one span. Returns whether all jobs have ended."""
        with tracing.delay(tracing.WORK) as delay:
            delay.describe([self.name], tracing.own_region(), session.request_id)
            # A read without evidence or an error replaces this outcome later.
            delay.note(tracing.Outcome.VISIBLE)
            return await self._wait_within_budget(session, is_async=is_async)

    async def _wait_within_budget(self, session: Session, *, is_async: bool) -> bool:
        """Waits within the request's time budget. Returns whether all jobs have ended."""
        shared = read_state_of(session)
        # All waits of a request for this `Work` share one timeout. The budget sums their time.
        budget = shared.other_budgets.setdefault(self.name, WaitBudget())
        began_s = clock.monotonic()
        # `session.needs.proceeds` says that every read of this request fails open.
        proceeds = session.needs.proceeds or self._on_timeout == "proceed"
        deadline_s = budget.end_s(session, self._timeout_s, began_s, proceeds=proceeds)
        try:
            problem = await self._first_problem(session, deadline_s, is_async=is_async)
        finally:
            budget.charge(began_s, clock.monotonic())
            # Later reads must ask the cluster again, to learn of the workers' writes.
            session.writes.note_change()
        if problem is None:
            return True
        budget.explain_failure(self._timeout_s, deadline_s)
        error, is_best_effort = problem
        is_late = _is_late(error)
        advice = LATE_JOB_ADVICE if is_late else f"The work is {self.name!r}"
        if not (is_best_effort or proceeds):
            error.add_note(advice)
            raise error
        # `reason_of` returns None for a caller's mistake, such as an invalid setting.
        cause = evidence.reason_of(error) or evidence.Reason.UNAVAILABLE
        reason = evidence.Reason.COOKIE if is_best_effort else cause
        evidence.count(reason, "" if shared.has_warned else f"{error}. {advice}")
        if is_late:
            evidence.count_late_job(reason)
        shared.has_warned = True
        return False

    async def _first_problem(
        self, session: Session, deadline_s: float, *, is_async: bool
    ) -> tuple[RendezvousError, bool] | None:
        """Waits for the jobs of this request and of its earlier requests.

        Returns None if all have ended. Otherwise returns the first error, and whether the failed
        wait was best effort.
        """
        earlier = session.needs.earlier
        for one in (session, *(earlier.sessions if earlier else ())):
            # `patience_s` is set for the requests of a cookie, a token or a polled task result.
            is_best_effort = one is not session and bool(earlier and earlier.patience_s is not None)
            error = await self._wait_for(
                one, deadline_s, is_best_effort=is_best_effort, is_async=is_async
            )
            if error is not None:
                return error, is_best_effort
        if earlier is not None and earlier.is_cut_recently:
            # The cookie was full or overwritten, and has lost requests whose jobs may still run.
            return VisibilityUnknown("the cookie does not name all recent requests"), True
        return None

    async def _wait_for(
        self,
        request: Session,
        deadline_s: float,
        *,
        is_best_effort: bool,
        is_async: bool,
    ) -> RendezvousError | None:
        """Waits for the jobs of one request. Returns None if all have ended, or else the error."""
        # A job is a branch without a marker. Others can add one only if they know the request's id,
        # and the request lists its own branches without markers in `unnamed`.
        may_have_jobs = not request.writes.is_private or bool(request.writes.unnamed)
        if not may_have_jobs:
            return None
        current_jobs = _jobs_in(request)  # a worker must not wait for its own job
        cutoff = horizon.as_digits(int((clock.time() - RECENT_S) * 1_000))
        abandoned: list[str] = []

        def is_too_old(branch_id: str) -> bool:
            # A failed job must not delay each request for as long as the cookie lasts. So a
            # best-effort wait abandons a job after `RECENT_S`: the job times out without a wait.
            # `covered` returns those of the ids that were created up to the cutoff.
            return is_best_effort and bool(horizon.covered([branch_id], cutoff))

        def select_or_abandon(branch: BranchDescription) -> bool:
            """Returns whether to wait for an open branch. Adds an old job to `abandoned`."""
            if branch.service != self.name:
                return False
            if is_too_old(branch.branch_id):
                abandoned.append(branch.branch_id)
                return False
            return branch.branch_id not in current_jobs

        # `select_or_abandon` sees only the branches that the cluster knows. The wait must also last
        # until the `unacknowledged` jobs are registered. A placeholder stands for ids that did not
        # fit into the context.
        unregistered = [
            one
            for one in request.writes.unacknowledged
            if self._is_own(one) or is_placeholder(one)
            if one not in current_jobs and not is_too_old(one)
        ]
        try:
            waiter = cluster_client.close_waiter(is_async=is_async)
            left_s = deadline_s - clock.monotonic()
            await waiter.wait(request, unregistered, select_or_abandon, left_s)
        except RendezvousError as error:
            return error
        if not abandoned:
            return None
        details = {"evidence": evidence.Reason.TIMEOUT.value}
        return DeadlineExceeded(f"the branch {abandoned[0]} is still open", details=details)

    def _is_own(self, branch_id: str) -> bool:
        """Returns whether a branch is a job of this `Work`."""
        return horizon.split(branch_id)[0] == f"{self.name}-"


def _request() -> Session | None:
    """Returns the current request. Without one, all blocks do nothing."""
    return None if is_disabled() else entered_session()


def _is_late(error: RendezvousError) -> bool:
    """Returns whether a job has not ended in time. Other errors leave the job's state unknown."""
    return evidence.reason_of(error) is evidence.Reason.TIMEOUT


def _jobs_in(session: Session) -> list[str]:
    """Returns the branch ids of the jobs that the session's zone names."""
    return [one for one in (session.zone or "").split(",") if horizon.split(one)[0]]


def _report(client: Client, session: Session, job: str, pause: Callable[[float], None]) -> None:
    """Closes a job's branch once the cluster has registered that branch and the job's writes."""
    deadline_s, problem = clock.monotonic() + PATIENCE_S, "some of its writes are not registered"
    pause_s = PAUSE_S
    while clock.monotonic() < deadline_s:
        try:
            with use_session(session):
                required = [job, *session.writes.unacknowledged]
                batches = (
                    required[start : start + REQUIRED_BRANCHES_MAX]
                    for start in range(0, len(required), REQUIRED_BRANCHES_MAX)
                )
                if not any(
                    client.describe_request(required_branches=batch).missing_branches
                    for batch in batches
                ):
                    client.close_branch(job, all_regions=True, request_id=session.request_id)
                    return
        except RendezvousError as error:
            if evidence.is_temporary(error):
                raise  # `reports.report` calls this function again when the cluster is back.
            problem = str(error)
        pause(pause_s)
        pause_s = min(1.5 * pause_s, REPORT_S)
    evidence.count_dropped("failed", 1)
    _log.error("Readers wait for %s until they time out: %s", job, problem)
