"""The health checks of a node, and the standard gRPC health service on top of them.

Readiness says whether the node can serve clients. Liveness says whether the process works at all.
It must not depend on the cluster, or an orchestrator would restart every node on the minority side
of a network partition.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import grpc
from grpc_health.v1 import health_pb2

from rendezvous_raft.cluster.server.api.polling import Polled

if TYPE_CHECKING:
    from rendezvous_raft.cluster.node.member import AnyMember
    from rendezvous_raft.cluster.node.ports import ClusterStatus
    from rendezvous_raft.cluster.server.access.status import SecurityReports
    from rendezvous_raft.cluster.server.api.drain import DrainSignal
    from rendezvous_raft.cluster.server.api.rpcs import Context, PlainGuard

IDLE_S_MAX = 5.0
"""The event loop or an engine that has not run for this long is stuck."""
AFTER_DIVERGENCE = 'keep its data directory, and follow "A member has diverged" in docs/recovery.md'
HEALTH_SERVICE = "grpc.health.v1.Health"


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The result of one check, shown as `[+]raft ok` or `[-]apply_lag 9312 entries`."""

    name: str
    ok: bool
    detail: str

    def __str__(self) -> str:
        return f"[{'+' if self.ok else '-'}]{self.name} {self.detail}"


@dataclass(frozen=True, slots=True)
class HealthReport:
    """The results of several checks."""

    checks: tuple[CheckResult, ...]

    @property
    def ok(self) -> bool:
        """Whether every check passed."""
        return all(check.ok for check in self.checks)

    @property
    def failed(self) -> tuple[str, ...]:
        """The names and details of the checks that failed, such as `raft: no leader`."""
        return tuple(f"{check.name}: {check.detail}" for check in self.checks if not check.ok)

    def __str__(self) -> str:
        return "\n".join([*map(str, self.checks), "ok" if self.ok else "failed"])


class HealthChecks:
    """The checks behind `/livez`, `/readyz` and the gRPC health service."""

    def __init__(
        self,
        *,
        node: AnyMember,
        drain: DrainSignal,
        loop_idle_s: Callable[[], float],
        engine_idle_s: Callable[[], float],
        security: SecurityReports | None = None,
        failing_calls: Callable[[], list[str]] = list,
    ) -> None:
        """Keeps what the checks look at.

        Args:
            node: the node.
            drain: makes readiness fail as soon as it is given.
            loop_idle_s: returns the seconds since the event loop last ran its timer.
            engine_idle_s: returns the seconds since the engine last ran.
            security: knows whether the certificates let clients connect.
            failing_calls: returns which calls keep failing. They do not affect readiness.
        """
        self.security = security
        self.failing_calls = failing_calls
        self._node = node
        self._drain = drain
        self._loop_idle_s = loop_idle_s
        self._engine_idle_s = engine_idle_s
        self._started = False

    def started(self) -> None:
        """Records that the node has started. Until then it is not ready."""
        self._started = True

    def live(self, *, exclude: Collection[str] = ()) -> HealthReport:
        """Checks whether the process works. The result never depends on other nodes."""
        # The engine does not run before the node has started: it is still reading its files.
        engine_idle_s = self._engine_idle_s() if self._started else 0.0
        idle = {"loop": self._loop_idle_s(), "engine": engine_idle_s}
        return HealthReport(
            tuple(
                CheckResult(name, seconds < IDLE_S_MAX, _idle_detail(seconds))
                for name, seconds in idle.items()
                if name not in exclude
            )
        )

    def ready(self, *, exclude: Collection[str] = ()) -> HealthReport:
        """Checks whether the node can serve clients."""
        status = self._node.status()
        draining = self._drain.given or self._node.draining
        raft = _raft_detail(status)
        checks = (
            CheckResult("started", self._started, "ok" if self._started else "not yet"),
            CheckResult("raft", raft == "ok", raft),
            _check_lag(status),
            CheckResult("halted", status.halted is None, _halt_detail(status)),
            CheckResult("disk", status.read_only is None, _reason(status.read_only)),
            CheckResult("drain", not draining, "shutting down" if draining else "ok"),
            *certificate_checks(self.security),
            *(
                CheckResult(name, why is None, _reason(why))
                for name, why in self._node.problems().items()
            ),
        )
        return HealthReport(tuple(check for check in checks if check.name not in exclude))


def certificate_checks(security: SecurityReports | None) -> tuple[CheckResult, ...]:
    """Checks that clients can complete a TLS handshake. Without TLS, there is no such check."""
    if security is None or not security.has_tls:
        return ()
    why = security.unreachable()
    return (CheckResult("certificate", why is None, _reason(why)),)


def _check_lag(status: ClusterStatus) -> CheckResult:
    lag = max(max(status.commit_index, status.leader_commit_index) - status.applied_index, 0)
    detail = f"{lag} entries" + (f", {status.behind}" if status.behind else "")
    return CheckResult("apply_lag", status.behind is None, detail)


def _raft_detail(status: ClusterStatus) -> str:
    if status.waiting:
        return status.waiting
    # A removed node may still remember its last leader.
    if status.not_member:
        return "not a member of the cluster; add this node with `rendezvous cluster add`"
    if status.leader is None:
        return "no leader"
    has_own_check = status.halted or status.read_only or status.cut_off == status.behind
    if status.cut_off and not has_own_check:
        return status.cut_off
    # Only members that have stored a node's start can recognise an older copy of its directory.
    return status.unstored_start or "ok"


def _halt_detail(status: ClusterStatus) -> str:
    if status.diverged:
        return f"{status.diverged}; {AFTER_DIVERGENCE}"
    return _reason(status.halted)


def _idle_detail(seconds: float) -> str:
    return "ok" if seconds < IDLE_S_MAX else f"idle for {seconds:.1f} s"


def _reason(text: str | None) -> str:
    return "ok" if text is None else text


class Readiness(Protocol):
    """The checks of a node or a gateway."""

    def ready(self) -> HealthReport:
        """Checks whether the process can serve clients."""
        ...


class HealthService:
    """`grpc.health.v1.Health`. Runs the checks for each call, so its answers are never stale."""

    def __init__(self, checks: Readiness, *, services: Collection[str], drain: DrainSignal) -> None:
        self._checks = checks
        self._is_ready = Polled(lambda: checks.ready().ok)
        self._services = frozenset({"", *services})
        self._drain = drain

    def handler(self, guard: PlainGuard) -> grpc.GenericRpcHandler:
        """Returns the handler of the service, to be added to a gRPC server."""
        check = guard(self.check, HEALTH_SERVICE, "Check")
        watch = guard(self.watch, HEALTH_SERVICE, "Watch")
        parse = health_pb2.HealthCheckRequest.FromString
        serialize = health_pb2.HealthCheckResponse.SerializeToString
        return grpc.method_handlers_generic_handler(
            HEALTH_SERVICE,
            {
                "Check": grpc.unary_unary_rpc_method_handler(check, parse, serialize),
                "Watch": grpc.unary_stream_rpc_method_handler(watch, parse, serialize),
            },
        )

    async def check(self, request: Any, context: Context) -> Any:
        """Returns the status now. Fails with NOT_FOUND for a service that the node lacks."""
        if request.service not in self._services:
            await context.abort(grpc.StatusCode.NOT_FOUND, "no such service")
        return self._response(request.service, is_ready=self._checks.ready().ok)

    async def watch(self, request: Any, context: Context) -> None:
        """Sends the status now and after every change, until the node drains."""
        changed, last = asyncio.Event(), None
        self._drain.add_listener(changed.set)
        try:
            with self._is_ready.listening(changed.set):
                while True:
                    changed.clear()
                    draining = self._drain.given  # read first: the signal may come during the write
                    is_ready = bool(self._is_ready.value) and not draining
                    if (response := self._response(request.service, is_ready=is_ready)) != last:
                        await context.write(last := response)
                    if draining:
                        return
                    await changed.wait()
        finally:
            self._drain.remove_listener(changed.set)

    def _response(self, service: str, *, is_ready: bool) -> Any:
        response = health_pb2.HealthCheckResponse
        if service not in self._services:
            return response(status=response.SERVICE_UNKNOWN)
        return response(status=response.SERVING if is_ready else response.NOT_SERVING)
