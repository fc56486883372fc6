"""Serves the unary methods of the metadata service as JSON: `POST /v1/<Method>`.

A call runs the very function that gRPC calls, with `HttpContext` in place of gRPC's context. So
both share validation, limits, roles, routing and metrics. What the gRPC port decides before that
function, by its address and its handshake, `JsonApi.admitted` decides here.
"""

from __future__ import annotations

import asyncio
import ipaddress
import json
import math
import ssl
from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError
from google.protobuf import json_format
from google.protobuf.message_factory import GetMessageClass

from rendezvous_raft import errors
from rendezvous_raft.cluster.server.access.rules import RULES
from rendezvous_raft.cluster.server.api.fields import check_count
from rendezvous_raft.cluster.server.api.http_port import HEADERS, certificate_of, http_status
from rendezvous_raft.cluster.server.api.metadata_service import DESCRIPTOR
from rendezvous_raft.cluster.server.api.rpcs import IDEMPOTENCY_KEY
from rendezvous_raft.protocol.limits import (
    BRANCHES_PER_CALL_MAX,
    GRPC_MESSAGE_BYTES_MAX,
    REGIONS_PER_CALL_MAX,
)

if TYPE_CHECKING:
    from aiohttp.typedefs import Handler
    from google.protobuf.message import Message

    from rendezvous_raft.base.settings.node import NodeConfig
    from rendezvous_raft.cluster.server.api.drain import DrainSignal
    from rendezvous_raft.cluster.server.api.failures import FailureReporter
    from rendezvous_raft.cluster.server.api.http_port import HttpPort
    from rendezvous_raft.cluster.server.api.rpcs import Context, Rpc, RpcHandlers
    from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig

T = TypeVar("T")

METHODS = {
    f"/v1/{method.name}": method
    for method in DESCRIPTOR.methods
    if not (method.client_streaming or method.server_streaming)
}
"""By path."""
OPENAPI_PATH = "/v1/openapi.json"
OPENAPI_FILE = Path(__file__).with_name("openapi.json")
"""`scripts/generate/gen_openapi.py` writes it."""
JSON = "application/json"
BODY_S_MAX = 30.0
"""How long a caller may take to send its body."""
INLINE_BYTES_MAX = 4_096
"""A larger message is converted in a thread. The largest would stop the event loop for 0.1 s."""
VALUES_MAX = 16 * BRANCHES_PER_CALL_MAX + REGIONS_PER_CALL_MAX
"""Of one body: room for the largest registration. protobuf converts each value in Python."""
_OF_BROWSERS = ("Origin", "Sec-Fetch-Site")
"""A browser sends `Origin` with every POST, also to the page's own site. No script can drop it."""
_OF_PROXIES = ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via")


def routes(serve: Handler) -> list[web.RouteDef]:
    """Returns a route for each method, and one for the OpenAPI document, which is public."""
    return [web.get(OPENAPI_PATH, _document), *(web.post(path, serve) for path in METHODS)]


class JsonApi:
    """The methods of the metadata service on an HTTP port.

    Args:
        rpcs: the methods that the gRPC port serves.
        config: the settings of the node or gateway.
        handlers: surrounds the methods as it does for gRPC.
        reporter: explains errors.
        port: limits the calls in progress.
        drain: refuses new calls.
    """

    def __init__(
        self,
        rpcs: dict[str, Rpc],
        config: NodeConfig | GatewayConfig,
        *,
        handlers: RpcHandlers,
        reporter: FailureReporter,
        port: HttpPort,
        drain: DrainSignal,
    ) -> None:
        self.is_started = False
        """Set it when the gRPC port serves. The HTTP port starts earlier, for health checks."""
        self._methods = {
            method.name: handlers.for_http(rpcs[method.name], DESCRIPTOR.full_name, method.name)
            for method in METHODS.values()
        }
        self._reporter = reporter
        self._port = port
        self._drain = drain
        self._needs_certificate = config.grpc_tls_cert is not None
        self._is_local = not (self._needs_certificate or config.insecure_http)
        """Whether only programs on this machine may call."""
        self._converting = asyncio.Lock()

    async def serve(self, request: web.Request) -> web.Response:
        """Answers a call of one of `METHODS`, with its response or with a `Failure`."""
        method, message = METHODS[request.path], None
        try:
            with self.admitted(request, method.name) as context:
                self._refuse_web_pages(request)
                body = await _read(request)
                parse = partial(_parse, body, GetMessageClass(method.input_type)())
                message = await self._convert(parse, len(body))
                response = await self.call(method.name, message, context)
                return await self._convert(partial(_respond, response, 200), response.ByteSize())
        except errors.RendezvousError as error:
            return self.failure(error, _status(error, message), message)

    @contextmanager
    def admitted(self, request: web.Request, method: str) -> Generator[HttpContext]:
        """Yields the context of a call, unless the gRPC port would refuse its caller this method.

        Reads neither the query nor the body.

        Raises:
            Unauthenticated, PermissionDenied: it would.
            NotReady, Draining, Overloaded: this process takes no call at present.
        """
        certificate = certificate_of(request)
        if self._needs_certificate and certificate is None:
            advice = "show one" if self._port.needs_tls else "use https://, and show one"
            raise errors.Unauthenticated(
                f"this call needs a client certificate, as on the gRPC port; {advice}"
            )
        # Even if gRPC listens there too, a firewall may admit others to this port for its metrics.
        if self._is_local and not _is_loopback(request.get_extra_info("sockname", ("",))[0]):
            raise _not_local("this call did not come to a loopback address")
        if self._drain.given:
            raise errors.Draining("this endpoint is shutting down; repeat the call at another one")
        if not self.is_started:
            raise errors.NotReady("this endpoint is starting; repeat the call")
        context = HttpContext(request, certificate)
        self._check_role(certificate, method, context.peer())
        with self._port.calling(request):
            yield context

    def _check_role(self, certificate: bytes | None, method: str, peer: str) -> None:
        """Refuses a caller whom the method would refuse whatever the request says."""
        access, rule = self._port.access, RULES[DESCRIPTOR.full_name][method]
        if access.allows(certificate, rule.permission):
            return
        caller, action = access.caller(certificate), f"{DESCRIPTOR.full_name}/{method}"
        if rule.also and caller.services:  # a monitor may call it for `rendezvous doctor`
            access.check_validity(caller, action=action, peer=peer)
        else:
            access.check(certificate, rule.permission, action=action, peer=peer)

    async def call(self, name: str, message: Message, context: HttpContext) -> Any:
        """Returns the response of a method. Raises `RendezvousError`."""
        answer = await self._methods[name](message, cast("Context", context))
        try:
            if isinstance(answer, errors.RendezvousError):
                raise answer
            return answer
        finally:
            del answer  # no reference cycle through the traceback; see `main.py`

    def failure(
        self, error: errors.RendezvousError, status: int, message: Message | None = None
    ) -> web.Response:
        """Returns the response to a call that has failed."""
        response = _respond(self._reporter.failure(error, message), status)
        if pause_s := error.retry_after:
            response.headers["Retry-After"] = str(math.ceil(pause_s))  # it has no fractions
        return response

    def _refuse_web_pages(self, request: web.Request) -> None:
        """A browser would lend its place in the network, and its certificate, to any page."""
        if any(name in request.headers for name in _OF_BROWSERS):
            raise errors.PermissionDenied(
                "web pages may not call this API, and the call has a browser's header Origin or"
                " Sec-Fetch-Site; nothing was changed"
            )
        if self._is_local:
            # After DNS rebinding, a page reaches the loopback address under its own name.
            host = request.host.rpartition(":")[0] if request.host[-1:] != "]" else ""
            if not _is_loopback((host or request.host).strip("[]")):
                raise _not_local("its header Host is neither localhost nor a loopback address")
            if any(name in request.headers for name in _OF_PROXIES):
                raise _not_local("this call came through a proxy")
        # A form cannot send this type, and a script needs a preflight, which this port refuses.
        if request.headers.get("Content-Type", "").partition(";")[0].strip().lower() != JSON:
            raise errors.InvalidArgument.for_field("Content-Type", f"must be {JSON}")

    async def _convert(self, convert: Callable[[], T], size_bytes: int) -> T:
        if size_bytes <= INLINE_BYTES_MAX:
            return convert()
        async with self._converting:
            return await asyncio.to_thread(convert)


class HttpContext:
    """The part of gRPC's `ServicerContext` that unary methods use."""

    __slots__ = ("_certificate", "_metadata", "_peer", "timeout_s")

    def __init__(self, request: web.Request, certificate: bytes | None) -> None:
        self.timeout_s: float | None = None
        """Of the next call. None: the method's maximum."""
        # No other header becomes metadata: some let a gateway call in the name of others.
        key = request.headers.get(IDEMPOTENCY_KEY)
        self._metadata = () if key is None else ((IDEMPOTENCY_KEY, key),)
        host, port, *_ = request.get_extra_info("peername") or ("", 0)
        self._peer = f"http:[{host}]:{port}" if ":" in host else f"http:{host}:{port}"
        self._certificate = certificate

    def time_remaining(self) -> float | None:
        """Returns the timeout of the call."""
        return self.timeout_s

    def invocation_metadata(self) -> tuple[tuple[str, str], ...]:
        """Returns the idempotency key."""
        return self._metadata

    def peer(self) -> str:
        """Returns the address of the caller, for the audit log."""
        return self._peer

    def auth_context(self) -> dict[str, list[bytes]]:
        """Returns the certificate of the caller, as gRPC does."""
        if self._certificate is None:
            return {}
        return {"x509_pem_cert": [ssl.DER_cert_to_PEM_cert(self._certificate).encode()]}

    def set_trailing_metadata(self, metadata: object) -> None:
        """Drops the map of the shards, which only the SDK uses."""


async def _document(_request: web.Request) -> web.Response:
    body = await asyncio.to_thread(OPENAPI_FILE.read_bytes)
    return web.Response(body=body, content_type=JSON, headers=HEADERS)


async def _read(request: web.Request) -> bytes:
    try:
        async with asyncio.timeout(BODY_S_MAX):
            return await request.read()
    except web.HTTPRequestEntityTooLarge:
        raise errors.LimitExceeded(
            f"the body has more than {GRPC_MESSAGE_BYTES_MAX} bytes; send less in one call",
            details={"limit": "grpc_message_bytes_max"},
        ) from None
    except (OSError, HttpProcessingError, web.RequestPayloadError):  # also the timeout
        reason = f"is damaged, or did not arrive within {BODY_S_MAX:g} s"
        raise errors.InvalidArgument.for_field("body", reason) from None


def _parse(body: bytes, message: Message) -> Message:
    if not body.lstrip().startswith(b"{"):  # protobuf would take `[]` for an empty message
        raise errors.InvalidArgument.for_field("body", "must be a JSON object, at least {}")
    try:
        return json_format.ParseDict(_load(body.decode()), message)
    except errors.RendezvousError:
        raise
    except Exception as error:  # noqa: BLE001  protobuf raises many classes for wrong types
        reason = " ".join(f"{error!s:.1000}".split())
        raise errors.InvalidArgument.for_field("body", reason) from None


def _load(text: str) -> Any:
    """Returns the value of a JSON text. Stops as soon as it has more parts than any valid call."""
    count = 0

    def checked(pairs: list[tuple[str, object]]) -> dict[str, object]:
        nonlocal count
        count += 1 + len(pairs)
        fields: dict[str, object] = {}
        for name, value in pairs[:VALUES_MAX]:
            if name in fields:
                raise ValueError(f"has the duplicate key {name!r}")
            fields[name] = value
            if isinstance(value, list) and value:
                count += len(value)
                if isinstance(value[0], dict):
                    check_count(len(value), name[:80], count_max=BRANCHES_PER_CALL_MAX)
        if count > VALUES_MAX:
            raise ValueError(
                f"has more than {VALUES_MAX} values; one call takes at most {BRANCHES_PER_CALL_MAX}"
                f" branches or closes, and {REGIONS_PER_CALL_MAX} regions"
            )
        return fields

    return json.loads(text, object_pairs_hook=checked)


def _status(error: errors.RendezvousError, request: Message | None) -> int:
    """A revision that the node has not reached is a condition of the caller, and may be wrong."""
    is_late = isinstance(error, errors.DeadlineExceeded)
    if (
        is_late
        and error.revision is not None
        and error.revision < getattr(request, "min_revision", 0)
    ):
        return 412
    return http_status(error)


def _respond(message: Message, status: int) -> web.Response:
    fields = json_format.MessageToDict(message, always_print_fields_with_no_presence=True)
    text = json.dumps(fields) + "\n"
    return web.Response(text=text, status=status, content_type=JSON, headers=HEADERS)


@lru_cache(maxsize=16)
def _is_loopback(host: str) -> bool:
    try:
        address = ipaddress.ip_address(host)
    except ValueError:
        return host.lower() == "localhost"
    return (getattr(address, "ipv4_mapped", None) or address).is_loopback


def _not_local(cause: str) -> errors.PermissionDenied:
    return errors.PermissionDenied(
        f"without TLS, only programs on this machine may call, but {cause}; nothing was changed."
        " Use TLS, or set insecure_http = true"
    )
