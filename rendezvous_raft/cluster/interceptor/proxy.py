"""The port of the service: takes the requests of clients, and returns the local copy's answers."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from aiohttp import EMPTY_PAYLOAD, HttpVersion11, StreamReader, web
from aiohttp.http import HttpProcessingError, RawRequestMessage

from rendezvous_raft import errors
from rendezvous_raft.base.observability.http_connection import HeadLimit
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.base.system.listening import close_server
from rendezvous_raft.cluster.interceptor.commands import PART_BYTES, Order, Outcome
from rendezvous_raft.cluster.interceptor.log import TIMEOUT_S, Log
from rendezvous_raft.cluster.interceptor.messages import (
    HEADERS_MAX,
    LINE_BYTES_MAX,
    Answer,
    Refusal,
    end_to_end,
    header_lines,
    with_client,
)
from rendezvous_raft.cluster.server.api.http import listen

if TYPE_CHECKING:
    from aiohttp.abc import AbstractStreamWriter

    from rendezvous_raft.cluster.interceptor.delivery import Delivery
    from rendezvous_raft.cluster.interceptor.relay import Relay
    from rendezvous_raft.cluster.interceptor.settings import ReplicaConfig

READS = frozenset(("GET", "HEAD", "OPTIONS"))
REQUESTS_MAX = 4_096
"""Requests in progress on one replica."""
KEYS_MAX = 1_000_000
"""Keys that have not expired. Each takes about 350 bytes."""
HEAD_BYTES_MAX = 1024 * 1024
"""Of the first line and all headers of a request together. They enter the log like its body."""
UPLOAD_S_MAX = 60.0
"""Time for a client to send a body."""
_OFFERS = ("h2", "http/", "tls/")
"""Upgrades that some clients offer with ordinary requests. They are ignored."""
_NOT_EXECUTED = "The request was not executed"


class Proxy:
    """Serves `listen_address`. `count` gets the outcome of each request."""

    def __init__(
        self,
        config: ReplicaConfig,
        log: Log,
        delivery: Delivery,
        relay: Relay,
        count: Callable[[str, int], None],
    ) -> None:
        self._relay = relay
        self.is_draining = False
        self._config, self._log, self._delivery, self._count = config, log, delivery, count
        self._in_progress = 0
        self._listener: asyncio.Server | None = None
        self._server = web.Server(self._serve)

    async def open(self) -> None:
        """Listens. Raises `OSError`."""
        bound = listen(Address.parse(self._config.listen_address), setting="listen_address")
        loop, connect = asyncio.get_running_loop(), partial(_Connection, self._server, self._count)
        self._listener = await loop.create_server(connect, sock=bound, backlog=REQUESTS_MAX)

    async def close(self, timeout_s: float) -> None:
        """Stops listening, and gives the requests in progress this much time."""
        if self._listener is not None:
            listener, self._listener = self._listener, None
            await close_server(listener)
            self._server.pre_shutdown()
            await self._server.shutdown(max(timeout_s, 0.01))  # 0 would mean no limit

    def limit_usage(self) -> dict[str, float]:
        """Returns the used share of each limit at which the proxy refuses requests."""
        keys, now_ms = self._log.history.keys, time.time_ns() // 1_000_000
        # Only writes remove expired keys. While the oldest has expired, a new key finds room.
        live_keys = len(keys) if keys and next(iter(keys.values()))[2] >= now_ms else 0
        return {
            "http_requests_max": self._in_progress / REQUESTS_MAX,
            "idempotency_keys_max": live_keys / KEYS_MAX,
        }

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        index = None
        self._in_progress += 1
        try:
            answer, index = await self._answer(request)
        except Refusal as refusal:
            answer = refusal.answer
        except errors.RendezvousError as error:
            if error.definite:
                answer = Refusal(503, error.code, f"{error.message}. {_NOT_EXECUTED}").answer
            else:
                answer = _unknown("a majority did not confirm the request in time").answer
        finally:
            self._in_progress -= 1
        self._count(answer.error, answer.status)
        stays = request.keep_alive and _is_whole(request) and not self.is_draining
        return _Verbatim(answer, index, stays_open=stays)

    async def _answer(self, request: web.BaseRequest) -> tuple[Answer, int]:
        """Returns the answer, and the index of the state that it comes from."""
        _check_replicable(request)
        mode, index_min = self._read_options(request)
        if self.is_draining or self._in_progress > REQUESTS_MAX:
            why = "shutting down" if self.is_draining else "overloaded"
            raise Refusal(503, why.replace(" ", "_"), f"this replica is {why}. {_NOT_EXECUTED}")
        body = await self._body(request)
        is_forwarding = self._relay.is_forwarding
        if not is_forwarding:
            self._delivery.check_serving()
        start = f"{request.method} {request.raw_path}".encode(errors="surrogateescape")
        length = len(body) if "Transfer-Encoding" in request.headers else None
        headers = header_lines(self._headers(request), length)
        message = b"%b HTTP/%d.%d\r\n%b\r\n%b" % (start, *request.version, headers, body)
        is_full = self._log.history.size_bytes >= self._config.history_bytes_max
        if request.method in READS and (mode != "ordered" or is_full) and not is_forwarding:
            try:
                return await self._read(message, index_min, is_local=mode == "local")
            except Refusal:
                if not self._relay.is_forwarding:
                    raise
        key = fingerprint = b""
        if given := request.headers.get("Idempotency-Key"):
            owner = request.headers.get("Authorization", "").encode(errors="surrogateescape")
            key = _digest(given.encode(errors="surrogateescape"))
            fingerprint = _digest(b"\n".join((start, owner, body)))
        return await self._order(message, key, fingerprint, is_full=is_full)

    def _headers(self, request: web.BaseRequest) -> list[tuple[bytes, bytes]]:
        """Returns the headers for the log, with what each copy would take from its own socket."""
        headers = end_to_end(request.raw_headers)
        if "Host" not in request.headers:
            host, port, *_ = request.get_extra_info("sockname") or ("localhost", 80)
            headers.append((b"Host", str(Address(host, port)).encode()))
        if self._config.forwarded_headers and request.remote:
            return with_client(headers, request.remote)
        return headers

    def _read_options(self, request: web.BaseRequest) -> tuple[str, int]:
        mode = request.headers.get("Rendezvous-Read", self._config.reads).lower()
        if mode not in {"ordered", "linearizable", "local"}:
            raise Refusal(400, "invalid", "Rendezvous-Read must be ordered, linearizable or local")
        index = request.headers.get("Rendezvous-Index", "0")
        if not (index.isascii() and index.isdigit() and len(index) <= 19):
            raise Refusal(400, "invalid", "Rendezvous-Index must be the number from an answer")
        return mode, int(index)

    async def _body(self, request: web.BaseRequest) -> bytes:
        limit = self._config.body_bytes_max
        body = bytearray()
        size = request.content_length or 0
        if request.body_exists and size <= limit:
            expects = request.headers.get("Expect", "").lower() == "100-continue"
            try:
                if expects and request.version >= HttpVersion11:
                    await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
                async with asyncio.timeout(UPLOAD_S_MAX):
                    while len(body) <= limit and (chunk := await request.content.readany()):
                        body += chunk
            except TimeoutError:
                raise Refusal(
                    408, "slow_body", f"the body came too slowly. {_NOT_EXECUTED}"
                ) from None
            except (OSError, HttpProcessingError, web.RequestPayloadError):
                raise _incomplete() from None
        if max(size, len(body)) > limit:
            text = f"the body has more than {limit} bytes (body_bytes_max). {_NOT_EXECUTED}"
            raise Refusal(413, "body_too_large", text)
        if not _is_whole(request):
            raise _incomplete()
        return bytes(body)

    async def _read(self, message: bytes, index: int, *, is_local: bool) -> tuple[Answer, int]:
        if not is_local:
            await self._log.engine.read_barrier(deadline_s=time.monotonic() + TIMEOUT_S)
            index = self._log.history.last
        is_ordered = index <= self._log.history.last
        try:
            await self._delivery.reached(
                index, self._config.app_timeout_s if is_ordered else TIMEOUT_S
            )
        except TimeoutError:
            text = f"this replica has reached index {self._delivery.delivered}, and not {index}"
            raise Refusal(503, "behind", f"{text}. {_NOT_EXECUTED}") from None
        return await self._delivery.read(message, index)

    async def _order(
        self, message: bytes, key: bytes, fingerprint: bytes, *, is_full: bool
    ) -> tuple[Answer, int]:
        config, keys, now_ms = self._config, self._log.history.keys, time.time_ns() // 1_000_000
        if key not in keys or keys[key][2] < now_ms:
            if is_full:
                advice = "wait for a snapshot" if config.has_snapshots else "turn on snapshots"
                text = f"the kept requests fill history_bytes_max; raise it, or {advice}"
                raise Refusal(507, "history_full", f"{text}. {_NOT_EXECUTED}")
            if key and len(keys) >= KEYS_MAX and next(iter(keys.values()))[2] >= now_ms:
                text = f"{KEYS_MAX} keys are in use; lower idempotency_ttl_s. {_NOT_EXECUTED}"
                raise Refusal(503, "too_many_keys", text)
        *parts, end = (message[at : at + PART_BYTES] for at in range(0, len(message), PART_BYTES))
        ttl_ms = round(config.idempotency_ttl_s * 1_000)
        order = Order(now_ms, secrets.randbits(63), key, fingerprint, ttl_ms, end)
        outcome, index = await self._log.propose(order, parts)
        if outcome is Outcome.KEY_REUSED:
            text = "another request has this Idempotency-Key: method, target, body or Authorization"
            raise Refusal(422, "key_reused", f"{text} differ. {_NOT_EXECUTED}")
        if outcome is not Outcome.DONE:
            raise _unknown("this replica missed the place of the request in the order")
        try:
            answer = await self._relay.answer(index, 2 * config.app_timeout_s)
        except TimeoutError:
            why = self._delivery.problem or "the application is too slow"
            return _unknown(f"the request has index {index}, but {why}").answer, index
        text = "the request was executed once, but this replica does not have its answer"
        return answer or Refusal(502, "answer_lost", text).answer, index


class _Connection(web.RequestHandler):
    """The connection of a client. When its input ends, it answers what has arrived, and closes.

    aiohttp would close at once, although a client that has only shut down its sending side still
    waits for its answers. A client that has left looks the same, until a write fails.
    """

    def __init__(self, server: web.Server, count: Callable[[str, int], None]) -> None:
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            auto_decompress=False,
            max_line_size=LINE_BYTES_MAX,
            max_field_size=LINE_BYTES_MAX,
            max_headers=HEADERS_MAX,
            access_log=None,  # type: ignore[arg-type]
        )
        self._parser = HeadLimit(self._parser, HEAD_BYTES_MAX)  # type: ignore[assignment]
        self.cut_body: StreamReader | None = None
        """The body within which the input ended."""
        self._newest_body: StreamReader = EMPTY_PAYLOAD
        self._count, self._answered, self._has_ended = count, 0, False

    def data_received(self, data: bytes) -> None:
        if self._has_ended:
            return
        super().data_received(data)
        if self._messages:
            message, body = self._messages[-1]
            if isinstance(message, RawRequestMessage):
                self._newest_body = body
            else:  # an error, after which the parser cannot continue
                self._end_input()

    def eof_received(self) -> bool:  # type: ignore[override]
        self._end_input()
        return self._answered < self._request_count  # whether the connection stays open

    def connection_lost(self, exc: BaseException | None) -> None:
        self._end_input()
        super().connection_lost(exc)

    def _end_input(self) -> None:
        """Wakes the task that reads or discards an unfinished body."""
        self._has_ended = True
        if not self._newest_body.is_eof():
            self.cut_body = self._newest_body
            self.cut_body.feed_eof()

    async def finish_response(self, *arguments: Any) -> Any:
        result = await super().finish_response(*arguments)
        self._answered += 1
        if self._has_ended and self._answered >= self._request_count:
            self.close()
        return result

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Answers a request that cannot be parsed, or at which the proxy itself has failed."""
        if status == 400:
            why = (message or "").partition("\n")[0].rstrip(":.")
            refusal = Refusal(400, "invalid", f"cannot parse the request: {why}. {_NOT_EXECUTED}")
        else:
            super().handle_error(request, status, exc, message)  # logs it
            refusal = _unknown("the interceptor has failed at the request")
        self._count(refusal.answer.error, refusal.answer.status)
        return _Verbatim(refusal.answer, None, stays_open=False)


class _Verbatim(web.StreamResponse):
    """Writes an answer with exactly its own headers."""

    def __init__(self, answer: Answer, index: int | None, *, stays_open: bool) -> None:
        super().__init__(status=answer.status)
        self._answer, self._index, self._stays_open = answer, index, stays_open

    @property
    def keep_alive(self) -> bool:
        return self._stays_open

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter:
        status, reason, headers, body, _ = self._answer
        if self._index is not None:
            headers += b"Rendezvous-Index: %d\r\n" % self._index
        if not self._stays_open:
            headers += b"Connection: close\r\n"
        elif request.version < HttpVersion11:
            headers += b"Connection: keep-alive\r\n"
        body = b"" if request.method == "HEAD" else body
        await request.writer.write(b"HTTP/1.1 %d %b\r\n%b\r\n%b" % (status, reason, headers, body))
        return request.writer

    async def write_eof(self, data: bytes = b"") -> None:
        """Does nothing, because `prepare` has written everything."""


def _check_replicable(request: web.BaseRequest) -> None:
    """Refuses what is not one request with one answer."""
    headers = request.headers
    upgrade = headers.get("Upgrade", "").lower()
    if request.method == "CONNECT" or (upgrade and not upgrade.startswith(_OFFERS)):
        what = "upgrades, such as WebSockets, and tunnels"
    elif headers.get("Accept", "").lower() == "text/event-stream":
        what = "event streams"
    elif headers.get("Transfer-Encoding", "chunked").lower() != "chunked":
        what = "transfer encodings other than chunked"
    else:
        return
    raise Refusal(501, "not_replicable", f"{what} cannot be replicated. {_NOT_EXECUTED}")


def _is_whole(request: web.BaseRequest) -> bool:
    """Returns whether the whole body has arrived."""
    body = request.content
    return body.is_eof() and body is not cast("_Connection", request.protocol).cut_body


def _incomplete() -> Refusal:
    return Refusal(400, "invalid", f"the body is incomplete or malformed. {_NOT_EXECUTED}")


def _digest(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=16).digest()


def _unknown(why: str) -> Refusal:
    text = f"{why}. It may be executed; repeat it only with the same Idempotency-Key"
    return Refusal(504, "outcome_unknown", text)
