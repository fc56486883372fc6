"""Puts `Access` in front of the methods of the gRPC services.

The caller is identified once for each gRPC call, and so once for an `Execute` stream. A method is
wrapped once, when its handler is registered. While access control has nothing to do, only the
methods that show the certificates of monitors, gateways and the SDK's streams are.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from rendezvous_raft.cluster.core.results import BranchesClosed
from rendezvous_raft.cluster.server.access.permits import Permit
from rendezvous_raft.cluster.server.access.roles import Permission
from rendezvous_raft.cluster.server.access.rules import RULES, Rule
from rendezvous_raft.cluster.server.api.failures import message_of, status_of
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.tls.identity import ClientRole

if TYPE_CHECKING:
    from rendezvous_raft.cluster.node.calls import BranchClosing
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.access.control import Access
    from rendezvous_raft.cluster.server.api.failures import FailureReporter
    from rendezvous_raft.cluster.server.api.rpcs import Behaviour, Call, Context, Method, Rpc
    from rendezvous_raft.types import Revision

CALLER_KEY = "rendezvous-caller-bin"
"""Metadata of a forwarded call: the certificate of its caller. Empty: the caller has none."""
SENDER_KEY = "rendezvous-forwarded-by"
"""Metadata of a call that a node has forwarded: the name of that node's shard."""
_SHOW_CERTIFICATES = ("Subscribe", "SubscribeBranches", "GetShardMap")
"""The methods by which a node learns of monitors and gateways. Both ask for the map regularly."""
_CALLER_KINDS = {ClientRole.MONITOR: "monitor", ClientRole.GATEWAY: "gateway"}


class Authorizer:
    """Applies the rules of `access/rules.py` to methods."""

    def __init__(self, access: Access, reporter: FailureReporter) -> None:
        self._access = access
        self._reporter = reporter

    def call(
        self,
        rpc: Rpc,
        service: str,
        name: str,
        surround: Callable[[Method], Method] | None,
    ) -> Rpc:
        """Guards a method that gRPC calls.

        Args:
            rpc: the method.
            service: the service as `RULES` names it.
            name: the name of the method.
            surround: translates the refusals for the clients of a compat port.

        Raises:
            KeyError: the method has no rule.
        """
        rule, access, action = RULES[service][name], self._access, f"{service}/{name}"
        is_compat = service.startswith("compat.")
        if name in _SHOW_CERTIFICATES:
            rpc = replace(rpc, method=self._noting_certificate(rpc.method, is_compat=is_compat))
        if name == "Execute":
            rpc = replace(rpc, method=self._noting_stream(rpc.method))
        if not access.is_active:
            return rpc
        admitted = self._admitted(rpc.method, rule, action)
        inner = surround(admitted) if surround else admitted

        async def method(request: Any, call: Call) -> Any:
            permit = call.permit = _identify(access, call.context, action, is_compat=is_compat)
            if name == "Execute":  # it ends itself, because each item needs its own result
                return await inner(request, call)
            return await permit.while_valid(inner(request, call), writes=rule.writes)

        return replace(rpc, method=method)

    def item(self, rpc: Rpc, service: str, name: str) -> Rpc:
        """Guards a method that the items of `Execute` call."""
        rule, action, steps = RULES[service][name], f"{service}/{name}", rpc.steps
        if not self._access.is_active:
            return rpc
        if rule.holds in self._access.quotas.limits:
            steps = None  # the task of the item holds the quota
        if steps is not None:
            read_request = steps.read

            def read(request: Any, call: Call) -> Any:
                _permit_of(call).admit(rule, action, request)
                return read_request(request, call)

            steps = replace(cast("Any", steps), read=read)
        return replace(rpc, method=self._admitted(rpc.method, rule, action), steps=steps)

    def certificate_of(self, context: Context) -> bytes:
        """Returns the certificate of a caller, also of one behind a gateway. Empty: it has none."""
        certificate, named = peer_certificate(context), _named_caller(context)
        if named is None:
            return certificate
        identity = self._access.caller(certificate or None).identity
        return named if identity is not None and identity.may_forward else certificate

    def plain(
        self, behaviour: Behaviour, service: str, name: str, *, is_compat: bool = False
    ) -> Behaviour:
        """Guards a method of a standard service, such as health, which is not an `Rpc`."""
        rule, access, action = RULES[service][name], self._access, f"{service}/{name}"
        if not access.is_active:
            return behaviour

        async def serve(request: object, context: Context) -> object:
            try:
                permit = _identify(access, context, action, is_compat=is_compat)
                permit.admit(rule, action, request)
                return await permit.while_valid(behaviour(request, context), writes=False)
            except RendezvousError as fault:
                error = self._reporter.for_client(fault, method=action)
            metadata = self._reporter.trailing_metadata(error)
            ending = context.abort(status_of(error), message_of(error), metadata)
            del context  # as in `RpcHandlers.wrap`
            return await ending

        return serve

    def _noting_certificate(self, method: Method, *, is_compat: bool) -> Method:
        """Lets the node warn before the certificate of a monitor or gateway expires."""

        async def noting(request: Any, call: Call) -> Any:
            certificate = self.certificate_of(call.context)
            caller = self._access.caller(certificate or None, is_compat=is_compat)
            if caller.identity is None:
                return await method(request, call)
            kind = _CALLER_KINDS.get(caller.identity.role) if caller.identity.role else None
            if hasattr(request, "service") and not getattr(request, "observe_only", False):
                kind = "monitor"  # whatever its role, it closes branches
            # The call of a monitor through another node does not show the monitor's own host.
            if kind is None or call.metadata(SENDER_KEY) is not None:
                return await method(request, call)
            with self._access.caller_certificates.calling(kind, caller, call.context.peer()):
                return await method(request, call)

        return noting

    def _noting_stream(self, method: Method) -> Method:
        """Keeps an application's certificate in the metrics, although a stream shows it once."""

        async def noting(request: Any, call: Call) -> Any:
            caller = self._access.caller(peer_certificate(call.context) or None)
            with self._access.application_certificates.streaming(caller):
                return await method(request, call)

        return noting

    def _admitted(self, method: Method, rule: Rule, action: str) -> Method:
        quota = rule.holds if rule.holds in self._access.quotas.limits else None
        is_administrative = rule.permission is Permission.ADMINISTER
        closes = rule.permission is Permission.CLOSE

        async def admitted(request: Any, call: Call) -> Any:
            permit = _permit_of(call)
            permit.admit(rule, action, request)
            if quota is not None:
                return await permit.holding(quota, action, partial(method, request, call))
            if is_administrative or (closes and ClientRole.OPERATOR in permit.caller.roles):
                return await permit.recorded(rule, action, request, method(request, call))
            return await method(request, call)

        return admitted


def _identify(access: Access, context: Context, action: str, *, is_compat: bool) -> Permit:
    caller = access.caller(peer_certificate(context) or None, is_compat=is_compat)
    peer = context.peer()
    if access.revoked is not None:
        access.connections.note(peer, caller)
    if (named := _named_caller(context)) is not None:
        caller = access.caller_behind(caller, named, action=action, peer=peer)
    return Permit(access, caller, peer, action)


def _named_caller(context: Context) -> bytes | None:
    for key, value in context.invocation_metadata() or ():
        if key == CALLER_KEY and isinstance(value, bytes):
            return value
    return None


def peer_certificate(context: Context) -> bytes:
    """Returns the certificate that TLS has verified. Empty: there is none."""
    return next(iter(context.auth_context().get("x509_pem_cert", ())), b"")


def _permit_of(call: Call) -> Permit:
    if call.permit is None:
        raise AssertionError("the call has not passed `Authorizer.call`")
    return call.permit


def writer_of(call: Call) -> str:
    """Returns the name to store with the branches that a call registers. Empty without roles."""
    return "" if call.permit is None else call.permit.stored_name


async def close_as_permitted(
    node: Node, closing: BranchClosing, call: Call, deadline_s: float
) -> tuple[BranchesClosed, Revision, dict[int, RendezvousError]]:
    """Closes what the caller may close. Every close of a client must go through here.

    Returns:
        What `Node.close_branches` returns, and the errors of the refused closes by their index.
    """
    if call.permit is not None:
        return await call.permit.close(node, closing, deadline_s)
    result, at = await node.close_branches(closing, deadline_s=deadline_s)
    return result, at, {}
