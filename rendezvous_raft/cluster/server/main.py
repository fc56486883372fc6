"""Runs one node as a process: event loop, garbage collector, signals, exit status.

A start can fail for three kinds of reasons, and each has its own exit status:

- *The settings are wrong* (2). Only what the settings themselves say counts, so `load_node_config`
  finds all of this, and nothing below ends with this status.
- *The files in the data directory need repair* (65): they are damaged, or belong to another node.
- *Anything else in the outside world* (75): an address or a host name that does not exist yet, a
  port or a data directory that the previous process still uses, a certificate that is being
  renewed, a full disk. This may pass without anybody's help, so the node tries again for a while.

Supervisors must restart the node after 75, and not after 2 and 65.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import sys
from typing import TYPE_CHECKING, Self

import uvloop

from rendezvous_raft.base.observability.logs import configure_logs
from rendezvous_raft.base.observability.output import queue_output
from rendezvous_raft.base.observability.systemd import SystemdNotifier, log_reload
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.base.system.host_names import HostNames, is_local, loopback_problem
from rendezvous_raft.base.system.signals import on_hangup, on_signals
from rendezvous_raft.cluster.server import descriptors
from rendezvous_raft.cluster.server.api.http import listen
from rendezvous_raft.cluster.server.build import build_server, logger_of, needs_repair
from rendezvous_raft.cluster.server.process.trimming import with_trimming
from rendezvous_raft.protocol.markers import MARKER_TTL_S
from rendezvous_raft.types import Standing

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

    from rendezvous_raft.base.settings.node import NodeConfig
    from rendezvous_raft.cluster.server.process.lifecycle import ReadyNotice, Server

    Build = Callable[[NodeConfig], Awaitable[Server]]

EXIT_OK = 0
EXIT_FAILED = 1
EXIT_DAMAGED = 65
EXIT_BLOCKED = 75
START_PATIENCE_S = 30.0
"""How long a node tries to start. Supervisors that limit the number of starts per minute, as
systemd does, must not reach that limit."""
RETRY_S = 1.0
"""Pause between two attempts to start."""
OBJECTS_BETWEEN_COLLECTIONS = 50_000
"""How many new objects make a garbage collection due. It then takes about 20 ms. Python's default
of 700 would start one for almost every command."""
_YOUNG = 0


def run_node(
    config: NodeConfig,
    *,
    on_ready: Callable[[ReadyNotice], None] | None = None,
    patience_s: float = START_PATIENCE_S,
    build: Build | None = None,
) -> int:
    """Runs a node until SIGTERM or SIGINT, and returns the exit status of the process.

    Args:
        config: the settings.
        on_ready: called once the node serves. By default a banner is written to standard output,
            but only when `log_format` is `console`.
        patience_s: how long to try again when something outside the settings prevents the start.
        build: builds a member with another state machine than the metadata store.

    Returns:
        0 after a graceful shutdown, 65 when the files in `data_dir` need repair, 75 when something
        else prevented the start, 1 when the disk failed or after an unexpected error.
    """
    queue_output()
    configure_logs(level=config.log_level, style=config.log_format)
    descriptors.set_limit()
    announce = _banner_for(config) if on_ready is None else on_ready
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        return runner.run(with_trimming(_serve(config, announce, patience_s, build)))


async def _serve(
    config: NodeConfig,
    announce: Callable[[ReadyNotice], None],
    patience_s: float,
    build: Build | None,
) -> int:
    logger = logger_of(config)
    if config.overriding_variables:
        logger.warning("environment_overrides_file", variables=config.overriding_variables)
    warn_of_risks(config)
    with StopSignals() as signals:
        try:
            server = await _start(config, signals, patience_s, build)
        except OSError as error:
            if not needs_repair(error):
                logger.error("node_failed_to_start", reason=str(error))  # noqa: TRY400  no bug
                return EXIT_BLOCKED
            reason, advice = str(error), "rendezvous wal verify DIR; rendezvous server rejoin"
            logger.error("node_failed_to_start", reason=reason, next=advice)  # noqa: TRY400
            return EXIT_DAMAGED
        except Exception:
            logger.exception("node_failed_to_start")
            return EXIT_FAILED
        if server is None:
            return EXIT_OK
        signals.reload = server.checks.ready
        _warn_of_strangers(config, server)
        announce(server.notice())
        systemd = SystemdNotifier()
        systemd.started(lambda: server.checks.live().ok)
        server.drain.add_listener(systemd.stopping)
        graceful = await serve_until_signalled(server, signals)
    return EXIT_OK if graceful else EXIT_FAILED


async def _start(
    config: NodeConfig, signals: StopSignals, patience_s: float, build: Build | None = None
) -> Server | None:
    """Starts a node, and tries again while something prevents it that may pass.

    Returns:
        The node, or None if a signal stopped the process while it waited.

    Raises:
        OSError: the files need repair, or the last attempt failed.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + patience_s
    names = HostNames(len(config.binds) + len(config.members))
    reason = None
    while not signals.first.is_set():
        if build is None:  # other services may leave reference cycles behind
            keep_collections_short()
        try:
            await _check_addresses(config, names)
            server = await (build or build_server)(config)
            await server.start()
        except OSError as error:
            if needs_repair(error) or loop.time() >= deadline_s:
                raise
            if str(error) != reason:
                reason = str(error)
                logger_of(config).warning("node_waits_to_start", reason=reason)
        else:
            return server
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RETRY_S):
                await signals.first.wait()
    return None


async def _check_addresses(config: NodeConfig, names: HostNames) -> None:
    """Raises `OSError` if the node cannot listen where the other members will call it.

    Each server checks its own address again. But it would block the event loop until DNS answers,
    and gRPC does not say why it cannot listen.
    """
    found = {}
    for setting, bind in config.binds.items():
        try:
            found[bind.host] = await names.find(bind.host)
        except (OSError, ValueError) as error:
            raise OSError(f"{setting}: cannot listen on {bind}: {error}") from error
        listen(bind, setting=setting).close()
        problem = loopback_problem(bind.host, found[bind.host])
        is_announced = str(bind) == getattr(config.own_member, setting, None)
        if problem and is_announced and await _has_remote_peer(config, names):
            raise OSError(f"{setting}: {problem}")
    for host, addresses in found.items():
        if problem := loopback_problem(host, addresses):
            logger_of(config).warning("listens_only_on_loopback", reason=problem)
        elif addresses != (host,):
            logger_of(config).info("own_name_resolved", host=host, addresses=addresses)


async def _has_remote_peer(config: NodeConfig, names: HostNames) -> bool:
    """Returns whether a member is known to be on another machine."""
    hosts = (Address.parse(member.raft_address).host for member in config.members)
    answers = await asyncio.gather(*map(names.find, hosts), return_exceptions=True)
    return any(isinstance(one, tuple) and not is_local(one) for one in answers)


def _warn_of_strangers(config: NodeConfig, server: Server) -> None:
    """Logs where the members in the settings differ from the cluster's. Settings change none."""
    status = server.node.status()
    if status.waiting is None and status.identity:
        known = [member.name for member in status.members]
        strangers = [member.name for member in config.members if member.name not in known]
        if strangers:
            logger_of(config).warning(
                "members_not_in_cluster",
                members=strangers,
                next="run `rendezvous cluster add` for each, or remove them from the settings",
            )
        marked = {member.name: member.non_voter for member in config.members}
        stored = {member.name: member.standing is Standing.NON_VOTER for member in status.members}
        if differing := [name for name in stored if marked.get(name, stored[name]) != stored[name]]:
            logger_of(config).warning(
                "non_voter_setting_ignored",
                members=differing,
                next="`non_voter` applies only at bootstrap; see `rendezvous cluster members`",
            )


class StopSignals:
    """Catches SIGTERM, SIGINT and SIGHUP while it is entered, also during the start."""

    def __init__(self) -> None:
        self.first = asyncio.Event()
        """Set by the first signal: shut down gracefully."""
        self.second = asyncio.Event()
        """Set by the second signal: cancel the calls in progress."""
        self.reload: Callable[[], object] = lambda: None
        """Runs at SIGHUP. The check of readiness will do, because it loads changed certificates."""
        self._handlers = contextlib.ExitStack()

    def __enter__(self) -> Self:
        self._handlers.enter_context(on_signals(lambda _number: self._arrived()))
        self._handlers.enter_context(on_hangup(self._hung_up))
        return self

    def __exit__(self, *exception: object) -> None:
        self._handlers.close()

    def _hung_up(self) -> None:
        log_reload()
        self.reload()

    def _arrived(self) -> None:
        (self.second if self.first.is_set() else self.first).set()


async def serve_until_signalled(server: Server, signals: StopSignals) -> bool:
    """Shuts the node down at the first signal, or when its disk fails. Returns when it has closed.

    Returns:
        False if the disk failed: only a new process can find out what is on it.
    """
    waiting = [asyncio.create_task(e.wait()) for e in (signals.first, server.disk_failed)]
    try:
        await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in waiting:
            task.cancel()
    if not signals.first.is_set():
        await server.close(drain_timeout_s=0)
        return False
    closing = asyncio.create_task(server.close())
    hurrying = asyncio.create_task(signals.second.wait())
    try:
        await asyncio.wait({closing, hurrying}, return_when=asyncio.FIRST_COMPLETED)
        if not closing.done():
            await server.hurry()
        await closing
    finally:
        hurrying.cancel()
    return True


def keep_collections_short() -> None:
    """Keeps Python's garbage collector from stopping the node. Call it before each start.

    A full collection visits every object. With 100,000 requests in the state it takes 0.2 s on a
    quiet machine, with two million 4 s. That is long enough for the followers to elect another
    leader, and it would happen each time the state has grown by a quarter.

    But the state contains no reference cycles, and calls leave none behind (`test_core_cycles.py`
    and `test_collector.py` check both), so reference counting frees almost everything. Each
    object that survives a collection is therefore *frozen*: later collections skip it, and their
    time depends only on what is new. The price is that a frozen object that becomes part of a
    garbage cycle later stays in memory until the process ends, or starts another node.
    """
    gc.unfreeze()
    gc.set_threshold(OBJECTS_BETWEEN_COLLECTIONS)
    gc.collect()
    gc.freeze()
    if _freeze_survivors not in gc.callbacks:
        gc.callbacks.append(_freeze_survivors)


def _freeze_survivors(phase: str, info: dict[str, int]) -> None:
    """Freezes what is left after a collection of the young generation.

    Everything older is frozen already, so the young generation is all there is. One collection in
    eleven also covers an older generation; its survivors are frozen after the next one. Python
    3.14.0 to 3.14.4 never collect the young generation alone, so there this does nothing.
    """
    if phase == "stop" and info["generation"] == _YOUNG:
        gc.freeze()


def warn_of_risks(config: NodeConfig) -> None:
    """Logs the settings that are fine for development and dangerous in production."""
    logger = logger_of(config)
    if config.in_memory:
        logger.warning("data_in_memory", consequence="all data is lost when this process ends")
    limits = config.node_limits()
    if max(limits.open_ttl_ms, limits.overdue_ttl_ms) > MARKER_TTL_S * 1_000:
        logger.warning(
            "open_ttl_longer_than_markers",
            consequence="monitors do not find writes of shims that take longer than 15 days",
        )
    plain = [] if config.has_tls else [config.grpc_bind]
    if config.insecure_compat or not config.has_tls:
        plain += config.compat_binds.values()
    for bind in plain:
        logger.warning("grpc_without_tls", address=str(bind))
    if config.authorization is None:
        logger.warning(
            "authorization_not_set",
            consequence="every gRPC client may make any call, even one that changes the cluster",
            next="set authorization to enforce, audit or off; see docs/security.md",
        )
    if config.authorization == "enforce" and config.grpc_tls_crl is None:
        logger.warning(
            "revocation_list_not_set",
            consequence="the node accepts revoked certificates",
            next="set grpc_tls_crl to a copy of ca.crl; see docs/security.md",
        )
    if config.members and not config.has_raft_tls:
        logger.warning("raft_without_tls", address=str(config.raft_bind))
    if not config.http_bind.is_loopback:
        logger.warning("http_reachable_from_other_machines", address=str(config.http_bind))


def _banner_for(config: NodeConfig) -> Callable[[ReadyNotice], None]:
    def show(notice: ReadyNotice) -> None:
        if config.log_format == "console":
            sys.stdout.write(notice.to_banner("https" if config.http_tls else "http"))
            sys.stdout.flush()

    return show
