"""The scenarios of the fault sweep, and their checks. Each run needs a separate process."""

from __future__ import annotations

import asyncio
import logging
import os
import socket
import threading
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

import flask
import httpx
from fault_applications import APPLICATIONS
from fault_proxy import LOOPBACK, STALL, Proxies, pause_until
from werkzeug.serving import make_server

from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import Session, use_session
from rendezvous_raft.instrument import fresh, suppress
from rendezvous_raft.instrument.propagate import ContextInstrumentor, Propagation
from rendezvous_raft.instrument.receive import ReceiverInstrumentor, Reception
from rendezvous_raft.instrument.request.incoming import new_request
from rendezvous_raft.monitor import prober
from rendezvous_raft.monitor.monitor import Monitor
from rendezvous_raft.monitor.sdk import SdkMetadataService
from rendezvous_raft.monitor.settings import WatchConfig
from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import parse_server
from rendezvous_raft.testing import TestServer
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints
from rendezvous_raft.tracking.reads.reader import moved_reads

RECOVERY_S = 5.0
PATIENCE_S = 45.0
"""The limit for what must happen at all, however slow the machine is."""
POLLS_MIN = 4
"""A read that sends one request so often has waited for its replica."""
POOL_TIMEOUT_S = 2.0
"""How long the bystander waits for a connection. That is less than a read's generated timeout."""
SLOW_ANSWER_S = 0.45
"""Less than the time after which a primary counts as silent, even if a deadline halves it."""


class Datastore(NamedTuple):
    """The servers that all runs share. Each pair has the primary first."""

    kind: str
    urls: tuple[str, str]
    probe: dict
    member_ports: tuple[int, ...] = ()
    """Where the members of a replica set tell a driver to connect."""


class _Scenario(ExitStack):
    is_stuck = False
    """Whether the scenario needs a replica that receives nothing."""

    def __init__(self, datastore, point, *, is_strict):
        super().__init__()
        self._kind = APPLICATIONS[datastore.kind]
        self._datastore, self._point, self._is_strict = datastore, point, is_strict
        self.proxies = Proxies(self._kind.name_of, point)
        self.violations, self.trips = [], []

    @staticmethod
    def is_fault_point(_trip):
        return True

    def run(self):
        with self:
            self._play()
        self._await(lambda: not self.proxies.open_connections, "a connection has leaked")

    def _start_application(self, urls, changes, pool_timeout_s=None, **clients):
        """Instruments the driver with the rule of `rendezvous init`, and returns all its rules."""
        servers = [parse_server(one) for one in urls]
        plan = plan_rules(Path(os.devnull), servers, standalone=True)
        if self._datastore.kind in {"postgres", "mysql"}:
            plan = plan.with_pairs([[one.address for one in servers]], ())
        rules = tomllib.loads(plan.addition)
        (fields,) = rules[self._datastore.kind]
        kind = self._kind.instrumentor
        instrumentor = kind([kind.rule_type(**fields | changes)], **clients)
        self.callback(instrumentor.instrument().uninstrument)
        with suppress():
            self._application = self.enter_context(self._kind(*urls, pool_timeout_s=pool_timeout_s))
        return rules

    def _through_proxy(self, server, url):
        return _with_port(url, self.proxies.listen(server, urlsplit(url).port))

    def _use_members(self, urls):
        """Returns the members' own URLs, whose addresses then lead to the ports of `urls`."""
        ports, resolve = self._datastore.member_ports, socket.getaddrinfo
        if not ports:
            return urls
        targets = {port: urlsplit(url).port for port, url in zip(ports, urls, strict=True)}
        socket.getaddrinfo = lambda host, port, *more, **options: resolve(
            host, targets.get(port, port), *more, **options
        )
        return list(map(_with_port, urls, ports))

    def _recover(self):
        """Lets the time for the recovery pass without traffic. False: there was no fault."""
        self.proxies.point, self.proxies.step = None, "recovery"
        self.trips = [one for one in list(self.proxies.trips) if one.step not in {"", "recovery"}]
        if (end_s := self.proxies.fault_ends_s) is not None:
            end_s = end_s if self._is_strict else max(end_s, time.monotonic())
            pause_until(end_s + RECOVERY_S + starved_s(os.getpid()))
        return end_s is not None

    def _expect(self, holds, violation):
        if not holds:
            self.violations.append(f"{self.proxies.step}: {violation}")

    def _await(self, condition, violation):
        deadline_s = time.monotonic() + PATIENCE_S
        while not (holds := condition()) and time.monotonic() < deadline_s + starved_s(os.getpid()):
            pause_until(time.monotonic() + 0.05)
        self._expect(holds, violation)


class Reads(_Scenario):
    """A write, a read during lag, a fallback and a fresh read: with the fault, and after it."""

    def _play(self):
        urls = list(map(self._through_proxy, ("primary", "replica"), self._datastore.urls))
        self._start_application(self._use_members(urls), {}, standalone=True)
        application, point = self._application, self._point
        self._has_recovered, self._permitted = False, ()
        # Without Rendezvous, a fault of the application's own connection fails one call too.
        if point and point.trip.connection == "application":
            is_stall = point.fault == STALL
            self._permitted = application.stall_errors if is_stall else application.drop_errors
        first = self._write("write")
        self._read("read", application.read, *first)
        self._fall_back("fallback")
        self._read_fresh("fresh read")
        if not self._recover():
            return
        self._has_recovered = True
        checkpoints.ANSWER_S = PATIENCE_S  # so that a slow machine causes no second fault
        self._read_fresh("later fresh read")
        self._fall_back("later fallback")
        self._read("later read", application.read, *self._write("later write"))
        self._read("later read of the first write", application.read, *first)

    def _write(self, step):
        """Returns the key and the context of a write. It tries again after a permitted error."""
        self.proxies.step = step
        while True:
            with use_session(session := new_request()):
                if self._call(self._application.write, key := _new_key()) is not _FAILED:
                    return key, session.context

    def _read_fresh(self, step):
        permitted, point = self._permitted, self._point
        # A stall that a fallback has met stops the whole primary, and so this write too.
        is_stalled = point and point.fault == STALL and not self._has_recovered
        if is_stalled and (point.trip.step, point.trip.server) == ("fallback", "primary"):
            self._permitted = self._application.stall_errors
        with suppress():  # as by a client without Rendezvous
            key, _ = self._write("")
        self._permitted = self._permitted and permitted
        self._read(step, fresh()(self._application.read), key, None)

    def _fall_back(self, step):
        before = moved_reads()
        self._read(step, self._application.read_or_fall_back, *self._write(f"write for {step}"))
        if self._has_recovered and moved_reads() == before:
            polls = max(n for trip, n in list(self.proxies.trips.items()) if trip.step == step)
            self._expect(polls < POLLS_MIN, "the read waits, and does not fall back")

    def _read(self, step, read, key, context):
        self.proxies.step, before = step, reads_without_evidence()
        with use_session(Session(context) if context else new_request()):
            rows = self._call(read, key)
        is_counted = reads_without_evidence() != before
        self._expect(rows in (_FAILED, [], [key.encode()]), f"wrong rows: {rows}")
        self._expect(rows or is_counted, "a stale read is not counted")
        self._expect(not (is_counted and self._has_recovered), "the read has no evidence")

    def _call(self, function, key):
        try:
            return function(key)
        except Exception as error:
            if not isinstance(getattr(error, "orig", error), self._permitted):
                raise
            logging.getLogger(__name__).warning("The application's call has failed: %s", error)
            self._permitted = ()
            return _FAILED


class Neighbours(_Scenario):
    """A called service reads a stuck replica, and cannot fall back. Who else suffers?

    The *caller* has written, and uses httpx with its default timeout. The *bystander* has written
    nothing, and needs the service's only connection while a caller's read may be waiting on it.
    """

    is_stuck = True

    @staticmethod
    def is_fault_point(trip):
        """Selects the faults that a call does not meet without Rendezvous."""
        return trip.server == "primary" and trip.step == "call"

    def _play(self):
        urls = list(map(self._through_proxy, ("primary", "replica"), self._datastore.urls))
        rules = self._start_application(
            self._use_members(urls), {}, pool_timeout_s=POOL_TIMEOUT_S, standalone=True
        )
        self._start_service(rules)
        self._threads = self.enter_context(ThreadPoolExecutor())
        first, second = self._write(), self._write()
        # Either call may be the first to ask the primary, so both belong to one step.
        self._call("call", *first)
        self._call_beside_bystander("call", *second)
        if self._recover():
            self._call_beside_bystander("later", *self._write())

    def _start_service(self, rules):
        (receive,), (propagate,) = rules["receive"], rules["propagate"]
        for instrumentor in (
            ReceiverInstrumentor([Reception(**receive, libraries=["flask"])]),
            ContextInstrumentor([Propagation(**propagate | {"clients": ["httpx"]})]),
        ):
            self.callback(instrumentor.instrument().uninstrument)
        service = flask.Flask(__name__)
        service.get("/<key>")(lambda key: list(map(str, self._application.read(key))))
        server = make_server(LOOPBACK, 0, service, threaded=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        url = f"http://{LOOPBACK}:{server.port}"
        self._http = self.enter_context(httpx.Client(base_url=url, verify=False))  # noqa: S501

    def _write(self):
        self.proxies.step = "write"
        with use_session(session := new_request()):
            self._application.write(key := _new_key())
        return key, session.context

    def _call(self, step, key, context):
        self.proxies.step, before = step, reads_without_evidence()
        with use_session(Session(context)):
            try:
                rows = self._http.get(key).raise_for_status().json()
            except httpx.TimeoutException:
                self._expect(False, "the caller gives up")
                return
        self._expect(rows or reads_without_evidence() != before, "a stale read is not counted")

    def _call_beside_bystander(self, step, key, context):
        def requests_to_replica():
            trips = list(self.proxies.trips.items())
            return sum(n for trip, n in trips if (trip.step, trip.server) == (step, "replica"))

        waiting = requests_to_replica() + POLLS_MIN
        call = self._threads.submit(self._call, step, key, context)
        self._await(lambda: call.done() or requests_to_replica() >= waiting, "the call hangs")
        answer = self._http.get("other")
        call.result()
        # Only the primary can prove that the replica is stuck, so a fault there excuses a wait.
        is_excused = self.proxies.fault_ends_s is not None and step != "later"
        self._expect(answer.is_success or is_excused, "the bystander gets no connection")


class SlowPrimary(Neighbours):
    """The primary answers each request in time, but all of them together outlast the caller."""

    @staticmethod
    def is_fault_point(_trip):
        return False

    def _call(self, step, key, context):
        self.proxies.delays_s["primary"] = SLOW_ANSWER_S
        super()._call(step, key, context)

    _call_beside_bystander = _call


class Probes(_Scenario):
    """A monitor starts, and closes the branch of a write: with the fault, and after it."""

    def _play(self):
        if not self._is_strict:  # The timeouts of the drivers still apply.
            prober.PROBE_TIMEOUT_S = PATIENCE_S
        self._node, service = self.enter_context(TestServer()), _new_key()
        self._start_application(
            self._use_members(self._datastore.urls),
            {"service": service, "regions": ["us"]},
            client=self._node.client(),
            async_client=self._node.async_client(),
        )
        probe = dict(self._datastore.probe)
        probe["endpoints"] = [self._through_proxy("replica", one) for one in probe["endpoints"]]
        self.proxies.step = "monitor"
        asyncio.run(self._watch(WatchConfig(service=service, region="us", probe=probe)))

    async def _watch(self, watch):
        async def is_ready():
            return monitor.statistics().ready

        metadata, loop = SdkMetadataService(self._node.async_client("us")), asyncio.get_event_loop()
        with suppress():
            probe = watch.probe.build()
            monitor = Monitor(selection=watch.to_selection(), metadata=metadata, probe=probe)
            running = asyncio.create_task(monitor.run())
        await asyncio.to_thread(
            self._steps, lambda: asyncio.run_coroutine_threadsafe(is_ready(), loop).result()
        )
        monitor.stop()
        await running

    def _steps(self, is_ready):
        self._await(is_ready, "the monitor does not start")
        ready_s = time.monotonic() - starved_s(os.getpid())
        self._close_branch()
        if not self._recover():
            return
        if not is_ready():
            self._await(is_ready, "the monitor stays unready without traffic")
            ready_s = time.monotonic() - starved_s(os.getpid())
        is_late = ready_s > self.proxies.fault_ends_s + RECOVERY_S
        self._expect(not (self._is_strict and is_late), "the monitor is ready late")
        self._close_branch()

    def _close_branch(self):
        with use_session(session := new_request()):
            self._application.write(key := _new_key())
        self._expect(session.writes.markers, "the write has no branch")
        self._await(lambda: not self._node.open_branches(), "a branch stays open")
        with suppress():
            rows = self._application.read(key)
        self._expect(rows == [key.encode()], "a branch was closed before its write had arrived")


_FAILED = object()


def starved_s(pid):
    """Returns how long the main thread of a process has waited for a CPU. Only Linux tells."""
    try:
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    except OSError:
        return 0.0


def _new_key():
    return f"k{time.time_ns()}{os.getpid():08}"


def _with_port(url, port):
    return url.replace(f":{urlsplit(url).port}", f":{port}")
