"""Handlers for AWS Lambda that wait until the data of their event is visible.

`docs/queues-and-functions.md` shows how to use and deploy them. This module loads the client and
nothing else, because every cold start pays for it.
"""

from __future__ import annotations

import inspect
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import wraps
from typing import Any, Literal, Protocol, TypeAlias

from rendezvous_raft.base.system import tracing
from rendezvous_raft.client import Client, background, evidence, levels
from rendezvous_raft.client.checks import wait_margin_s
from rendezvous_raft.context import RendezvousContext, entered_session, use_session
from rendezvous_raft.errors import InvalidArgument, RendezvousError, RequestExpired, RequestNotFound
from rendezvous_raft.propagation import lambda_events
from rendezvous_raft.propagation.calls import CallDetails, IncomingCall
from rendezvous_raft.propagation.messages import find_context, parse_json
from rendezvous_raft.protocol.off_switch import is_disabled
from rendezvous_raft.protocol.policies import Fresh, OnMissing, OnTimeout
from rendezvous_raft.tracking.reads.waits import WaitBeforeRead, accepting_absence
from rendezvous_raft.types import NoCheckpoint, ReadLevel

WAIT_S_MIN = 0.1
"""Shortest wait, however little time is left."""
FREEZE_MARGIN_S = 0.1
"""What is left of the time of an invocation when it stops to wait for registrations."""
FINISH_S_MAX = 3.0
"""How long an invocation waits for them, which is what an outage adds to its duration."""
IDLE_S_MAX = 60.0
"""Between two events, Lambda freezes the process. After this time, its connections may be lost."""
UNKNOWN_CALLER_S_MAX = 3.0
"""How long a new request waits for its checkpoint, which is all that it needs of the cluster."""
OUTAGE_S = 60.0
"""The pause after such a wait has failed. Its handler works without the cluster, so an outage must
rarely stall it."""

Event: TypeAlias = Any
"""The first argument of a handler: usually a `dict`, for direct calls any JSON value."""
FindContext: TypeAlias = Callable[[Event], RendezvousContext | None]

_log = logging.getLogger(__name__)


class Invocation(Protocol):
    """The second argument of a handler, as far as this module uses it."""

    def get_remaining_time_in_millis(self) -> int:
        """Returns the time until Lambda ends the function."""


Handler: TypeAlias = Callable[[Event, Any], Any]


def rendezvous_handler(
    client: Client | None = None,
    *,
    wait_for: Sequence[str] = (),
    on_timeout: OnTimeout = "raise",
    on_missing: OnMissing = "raise",
    start_request: bool = False,
    reserve: float = 0.2,
    report_failures: bool = False,
    context_of: FindContext = find_context,
    fresh: Literal[False] | None = None,
) -> Callable[[Handler], Handler]:
    """Decorates a handler, so that it runs when the data of its event can be read.

    The handler runs within the request of its event. It gets the records of a batch one at a time,
    each as an event with one record, because each may belong to another request. Lambda gets all
    `batchItemFailures` that it returns. The response to an HTTP call gets the context, so that the
    next waits of the caller cover what the handler has written.

    The wait also takes a checkpoint, so the handler sees all earlier commits. A missing one fails
    nothing, and increments `rendezvous_reads_without_evidence_total`.

    Args:
        client: The client that waits, and whose region counts. None: a new one, with the settings
            of `Client.from_env`. All events that reach the same process share it.
        wait_for: The services whose data the handler reads. Empty: it does not wait.
        on_timeout: What to do if the data is not visible in time. `"raise"`: raise an exception, so
            that Lambda repeats the event. `"proceed"`: call the handler anyway.
        on_missing: What to do if the event has no context. `"proceed"`: call the handler at once.
        start_request: Start a request for an event without a context. Use it where your users call
            the function directly, and not behind another service: its writes would be missed.
        reserve: Seconds that the handler needs for one record after the wait.
        report_failures: Only for queues and streams. Lambda then repeats the failed records and not
            the whole batch. Turn on `ReportBatchItemFailures` for the function first: without it,
            Lambda takes failed records for successful ones, and they are lost.
        context_of: Finds the context of an event or record. See `find_context`.
        fresh: False: take no checkpoint, and wait only for the writes of the event's request.

    Raises:
        InvalidArgument: An argument or a setting of the client is invalid.

    Example:
        ```python
        @rendezvous_handler(wait_for=["post-storage"])
        def notify(event, invocation):
            ...  # the post is visible here
        ```
    """
    if fresh is not None and fresh is not False:
        raise InvalidArgument.for_field("fresh", "must be False, or left out")
    events = _Events(
        client=Client.from_env() if client is None else client,
        gate=WaitBeforeRead(wait_for, on_timeout, on_missing)
        if wait_for and not is_disabled()
        else None,
        start_request=start_request,
        reserve_s=reserve,
        report_failures=report_failures,
        context_of=context_of,
        takes_checkpoints=fresh is None,
    )

    def decorate(handler: Handler) -> Handler:
        @wraps(handler)
        def handle(event: Event, invocation: Invocation) -> Any:
            return events.handle(handler, event, invocation)

        return handle

    return decorate


@dataclass(slots=True)
class _Outage:
    """Until when new requests do without a checkpoint, because the cluster has not answered."""

    until: float = 0.0


@dataclass(slots=True)
class _Waits:
    """The waits of one invocation. Its writes replicate together, so they share one deadline."""

    client: Client
    gate: WaitBeforeRead
    invocation: Invocation
    reserve_s: float
    fresh: Fresh
    outage: _Outage
    total_s: float = 0.0
    failure: RendezvousError | None = None
    """The last error that has taken time."""

    def wait(self, records_left: int) -> None:
        """Returns when the handler may read the data of the current request."""
        # The span includes the policy, which accepts some errors of `wait_request`.
        with tracing.delay(tracing.WAIT) as delay:
            session = entered_session()
            request_id = "" if session is None else session.request_id
            delay.describe(self.gate.services, self.client.region, request_id)
            self._wait(records_left)
            delay.note(tracing.Outcome.VISIBLE)

    def _wait(self, records_left: int) -> None:
        left_s = self.invocation.get_remaining_time_in_millis() / 1_000
        self.total_s = self.total_s or left_s
        kept_s = max(min(self.reserve_s * records_left, self.total_s / 2), self.reserve_s)
        if self.failure is not None and left_s < kept_s * 3 / 4 and entered_session() is not None:
            # Even the shortest waits add up, and Lambda repeats a batch that runs out of time.
            self.gate.without_evidence(self.failure)
            return
        wait_s = max(left_s - kept_s - wait_margin_s(left_s - kept_s), WAIT_S_MIN)
        if (session := entered_session()) is not None and session.writes.is_blank and self.fresh:
            self._take_checkpoint(min(wait_s, UNKNOWN_CALLER_S_MAX))
            return
        absence = None
        try:
            with accepting_absence():
                try:
                    self.gate.ask(self.client, wait_s, fresh=session is not None and self.fresh)
                except (RequestNotFound, RequestExpired) as error:
                    absence = error.details.get("checkpoint_reason", NoCheckpoint.OLD_NODE)
                    raise
            # The request has no writes, but the wait got no checkpoint.
            if absence is not None and self.fresh:
                needs = session and session.needs
                is_complete = needs and needs.since_s is None and needs.earlier is None
                level = ReadLevel.OWN_WRITES if is_complete else ReadLevel.NONE
                levels.count_missing(absence, session, level)
        except RendezvousError as error:
            if error.retryable:
                self.failure = error
            self.gate.without_evidence(error)

    def _take_checkpoint(self, wait_s: float) -> None:
        """Covers the earlier writes of a caller that has sent no context. Never raises."""
        if time.time() < self.outage.until:
            evidence.count(evidence.Reason.UNAVAILABLE)
            return
        try:
            with use_session(None):  # No node needs to learn of the request.
                self.client.wait_request(
                    services=self.gate.services, timeout=wait_s, fresh=self.fresh
                )
        except RendezvousError as error:
            self.outage.until = time.time() + OUTAGE_S
            evidence.count(evidence.Reason.UNAVAILABLE, str(error))


@dataclass(slots=True, kw_only=True)
class _Events:
    """Passes events to a handler, each within its request and after its wait."""

    client: Client
    gate: WaitBeforeRead | None
    start_request: bool
    reserve_s: float
    report_failures: bool
    context_of: FindContext
    takes_checkpoints: bool
    outage: _Outage = field(default_factory=_Outage)
    used_at: float = field(default_factory=time.time)
    """When the last event ended, by the clock that continues while the process is frozen."""

    def handle(self, handler: Handler, event: Event, invocation: Invocation) -> Any:
        """Handles one invocation."""
        if time.time() - self.used_at > IDLE_S_MAX:
            self.client.renew_connections()
        # A caller waits for the answer to an HTTP call, so only such a call gives way.
        is_call = isinstance(event, Mapping) and "requestContext" in event
        fresh: Fresh = self.takes_checkpoints and ("cheap" if is_call else "firm")
        waits = None
        if self.gate is not None:
            waits = _Waits(self.client, self.gate, invocation, self.reserve_s, fresh, self.outage)

        def run(part: Event, record: Event, records_left: int) -> Any:
            if lambda_events.is_about_marker(record):
                return None
            call, must_wait = self._receive(record, is_message=record is not event)
            with use_session(call.session):
                if waits is not None and must_wait:
                    waits.wait(records_left)
                answer = handler(part, invocation)
            return lambda_events.with_headers(part, answer, call.response_headers())

        try:
            records = lambda_events.records_of(event)
            # The application's own `context_of` expects the whole event of a broker.
            if records and ("Records" in event or self.context_of is find_context):
                return self._handle_records(run, event, records)
            return run(event, event, 1)
        finally:
            if background.running():  # Lambda would freeze the registration of a write
                left_s = invocation.get_remaining_time_in_millis() / 1_000 - FREEZE_MARGIN_S
                with tracing.registering("") as delay:
                    background.finish(timeout_s=min(max(left_s, 0.0), FINISH_S_MAX))
                    if background.running():
                        delay.note(tracing.Outcome.UNPROVEN, evidence.Reason.UNAVAILABLE.value)
            self.used_at = time.time()

    def _handle_records(
        self,
        run: Callable[[Event, Event, int], Any],
        event: Event,
        records: Sequence[lambda_events.Record],
    ) -> Any:
        """Returns the answer to a batch, with the records that Lambda must repeat."""
        failures: list[object] = []
        stopped: set[str] = set()
        window = {"state": event["state"]} if "state" in event else {}
        for index, record in enumerate(records):
            if record.sequence in stopped:
                failures.append(record.failure())
                continue
            try:
                answer = run(
                    {**event, **window, **record.alone}, record.content, len(records) - index
                )
            except Exception:
                if not self.report_failures:
                    raise
                answer = {"batchItemFailures": [record.failure()]}
                _log.exception("Lambda will repeat the record %s", *record.failure().values())
            if inspect.iscoroutine(answer):
                answer.close()
                raise TypeError(
                    "the handler has not run, because Lambda needs a plain function. Decorate one"
                    " that calls `asyncio.run`"
                )
            if answer is not None and len(records) == 1 and record.identifier is None:
                return answer  # CloudFront and SES act on it, and others send it to a destination
            if isinstance(answer, bytes):  # Lambda takes them for JSON
                answer = parse_json(answer)
            if not isinstance(answer, Mapping):
                continue
            if "state" in answer:  # of a tumbling window
                window = {"state": answer["state"]}
            if reported := answer.get("batchItemFailures"):
                failures += reported
                if record.sequence is not None:
                    stopped.add(record.sequence)
        return {**window, "batchItemFailures": failures}

    def _receive(self, record: Event, *, is_message: bool) -> tuple[IncomingCall, bool]:
        """Returns the request of a record, and whether the handler has to wait for it."""
        is_exempt = lambda_events.cannot_carry_context(record)
        faults: list[str] = []
        try:
            if self.context_of is find_context and isinstance(record, Mapping):
                context = find_context(record, on_dropped=faults.append)
            else:
                context = self.context_of(record)
        except Exception as error:
            if not is_exempt:
                raise
            _log.warning("Found no context for deleted data: %s", error)
            context = None
        call = IncomingCall(
            CallDetails({} if context is None else context.to_headers()),
            on_dropped=None,
            start_request=self.client.request if self.start_request or faults else None,
            is_message=True,
        )
        if context is not None:
            return call, True
        if faults and call.session is not None:
            call.session.note_loss()
        # Only a call of a user is expected to have no context. A wait counts for itself.
        is_unnoticed = not faults and (is_message if self.start_request else self.gate is None)
        if (is_exempt or is_unnoticed) and not is_disabled():
            evidence.count(evidence.Reason.NO_CONTEXT)
        return call, not is_exempt
