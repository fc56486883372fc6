"""Lets concurrent users edit rows in an application, and meters what that costs."""

from __future__ import annotations

import asyncio
import itertools
import os
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from dataclasses import replace

from installations import (
    PATIENCE_S,
    PRIMARY,
    Installation,
    install_rendezvous,
    redis,
    wait_until_listening,
)
from support.waiting import until, until_sync
from visits import Addresses, accepted

from chaos.metering.costs import Cost
from chaos.metering.meter import RETURN_FREE_MEMORY, Meter, Site
from chaos.metering.process_usage import family
from chaos.running.nodes import Nodes
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster, MonitorSettings
from rendezvous_raft.devcluster.topology import free_ports

LAG_S = 0.05
READING_EVERY_S = 0.25
REQUESTS_PER_EDIT = 4
THREADS = 4
"""Of each worker of gunicorn. SQLAlchemy's default pool keeps a connection for each of them."""
SERVICE, REGION = "shop", "local"


class Crowd:
    """Starts an application in several ways, one after another, each time with the same data.

    Begin with `without_replica`, which counts the application's own statements.
    """

    def __init__(self, application, postgres, directory, *, users, counts_stale=False, workers=0):
        self._application, self._postgres, self._directory = application, postgres, directory
        self._users, self._counts_stale = users, counts_stale
        self._workers = workers or -(-users // THREADS)
        self.stale_pages = []
        """Their URLs. Without `counts_stale`, the first one fails its edit."""
        self.latencies_s = []
        """How long each GET of the last `edit` has waited for its response's headers."""
        self._numbers = itertools.count()
        self._own_per_request = 0
        self._counting = threading.Lock()
        self._paths = {}
        """The row of each user, by browser."""
        self._meter = self._nodes = None
        self.installation = None
        """The one that serves the users."""

    async def without_replica(self, **load):
        """Sets the application up, and returns the cost of `edit` without Rendezvous."""
        await asyncio.to_thread(self._set_up)
        async with self._serving("alone", options=None, has_replica=False):
            await asyncio.to_thread(self._postgres.make_replica_late, 0)
            self._postgres.store.link.cut(reset=True)
            cost = await self.edit(**load)
            self._postgres.store.link.heal()
        self._own_per_request = cost.statements / cost.requests
        return cost

    def unprotected(self):
        """Runs the application with its replica, but without Rendezvous, during a block."""
        return self._serving(f"plain_{next(self._numbers)}", options=None)

    def standalone(self, *, fresh):
        """Runs the application with the rules of `init` during a block."""
        name = f"{'fresh' if fresh else 'protected'}_{next(self._numbers)}"
        return self._serving(name, options=["--fresh"] * fresh)

    def with_cluster(self, *, nodes):
        """Runs nodes, a monitor, and the application with `register_all` during a block."""
        return self._serving("registered", options=["--service", SERVICE], nodes=nodes)

    async def edit(self, *, edits, pause_s=0, padding_bytes=0, readers=0):
        """Lets all users make some edits, each after a random pause with the mean `pause_s`.

        So many `readers` only open their page, as often as an edit sends requests.
        """
        readings, loop = [], asyncio.get_running_loop()
        self.latencies_s.clear()

        def edit_once(browser):
            word = f"word{next(self._numbers):06}"
            path = self._paths[browser]
            for page in self._application.edit(browser, path, word, "x" * padding_bytes):
                if word not in accepted(page).text:
                    assert self._counts_stale, f"{page.url} is stale"
                    self.stale_pages.append(page.url)

        def read_once(browser):
            for _ in range(REQUESTS_PER_EDIT):
                accepted(browser.get(self._paths[browser]))

        async def use(number, browser):
            rng = random.Random(number)
            for _ in range(edits):
                idle_s = rng.uniform(0, 2 * pause_s)
                await asyncio.sleep(idle_s)  # tidy: allow sleeping-tests: only price.py pauses
                visit = read_once if number < readers else edit_once
                await loop.run_in_executor(threads, visit, browser)

        threads = ThreadPoolExecutor(self._users)
        try:
            async with (
                self._meter.recording(readings.append, every_s=READING_EVERY_S),
                asyncio.TaskGroup() as group,
            ):
                for user in enumerate(self._paths):
                    group.create_task(use(*user))
        finally:
            threads.shutdown(wait=False)  # Their commits need the event loop.
        # The buffers of requests in flight are the application's own, so only the ends count.
        kept_mb = Cost.of([readings[0], readings[-1]]).growth_mb
        return replace(Cost.of(readings), growth_mb=kept_mb)

    def restart_workers(self):
        """Lets gunicorn replace its workers, which then know nothing of earlier conditions."""
        (server,) = self._meter.site.pids
        old = set(family(server)) - {server}
        os.kill(server, signal.SIGHUP)
        until_sync(lambda: old.isdisjoint(family(server)), timeout_s=PATIENCE_S)

    def marker_rows(self):
        """Returns the size of the marker table."""
        database, ask = self.installation.directory.name, self._postgres.ask
        if ask(PRIMARY, "SELECT to_regclass('rendezvous_branches')", database) == [None]:
            return 0
        return ask(PRIMARY, "SELECT count(*) FROM rendezvous_branches", database)[0]

    async def outage(self, **load):
        """Returns the cost of `edit` without any node, and that of registering its writes later."""
        nodes, readings = self._nodes, []

        async def registered():
            requests = nodes.clients[nodes.names[0]].iter_requests(service=SERVICE, page_size=1000)
            return len([one async for one in requests])

        async def have_arrived():
            return await registered() >= expected

        expected = await registered() + self._users * load["edits"]
        await nodes.kill(nodes.names)
        during = await self.edit(**load)
        async with self._meter.recording(readings.append, every_s=READING_EVERY_S):
            await nodes.start(nodes.names)
            await until(have_arrived, "the cluster has the queued writes", timeout_s=PATIENCE_S)
        return during, Cost.of(readings)

    def _set_up(self):
        install_rendezvous(self._application.name)
        with ExitStack() as stack:
            installation, _ = self._install(stack, "original", "template0", has_replica=False)
            for command in self._application.set_up:
                installation.run(command)

    def _install(self, stack, name, template, *, has_replica):
        self._postgres.make_replica_healthy()
        installation = Installation(
            self._application.name, self._directory / name, self._postgres, template=template
        )
        if not has_replica:
            installation.variables["REPLICA_URL"] = installation.primary_url
            installation.replica_url = installation.primary_url
        cache = stack.enter_context(redis(self._directory))
        addresses = Addresses(*free_ports(1), cache, cache)
        workers = f"--workers {self._workers} --threads {THREADS}"
        installation.variables["GUNICORN_CMD_ARGS"] = f"{workers} --keep-alive {PATIENCE_S}"
        installation.variables |= RETURN_FREE_MEMORY
        installation.variables |= self._application.settings(installation, addresses)
        return installation, addresses.port

    @asynccontextmanager
    async def _serving(self, name, *, options, nodes=0, has_replica=True):
        async with AsyncExitStack() as stack:
            installation, port = await asyncio.to_thread(
                self._install, stack, name, "original", has_replica=has_replica
            )
            self.installation = installation
            if options is not None:
                await asyncio.to_thread(installation.protect, *options)
            cluster = await self._add_cluster(stack, installation, nodes) if nodes else None
            command = self._application.commands[-1].format(port=port)
            server = stack.enter_context(installation.start(command))
            site = Site(store=self._postgres.store, pids=[server.pid], users=self._users)
            self._meter = Meter(cluster, site)
            await asyncio.to_thread(wait_until_listening, server, port)
            await asyncio.to_thread(self._join, stack, port)
            await self.edit(edits=2)  # fills pools and caches
            yield
            assert "Traceback" not in installation.output()

    async def _add_cluster(self, stack, installation, count):
        rights = "CREATE USER monitor; GRANT SELECT ON rendezvous_branches TO monitor"
        await asyncio.to_thread(self._postgres.ask, PRIMARY, rights, installation.directory.name)
        url = installation.replica_url.replace("//app@", "//monitor@")
        probe = {"kind": "postgres", "endpoints": [url]}
        settings = ClusterSettings(
            node_count=count,
            regions=(REGION,),
            data_dir=self._directory / "cluster",
            monitors=(MonitorSettings(service=SERVICE, region=REGION, probe=probe),),
            ready_timeout_s=PATIENCE_S,
        )
        cluster = await stack.enter_async_context(DevCluster(settings, report=lambda _event: None))
        self._nodes = Nodes(cluster)
        stack.push_async_callback(self._nodes.close)
        rules = installation.directory / "rendezvous-rules.toml"
        rules.write_text(rules.read_text().replace("\nstandalone = true", "\nregister_all = true"))
        installation.variables["RENDEZVOUS_ENDPOINTS"] = cluster.endpoints
        installation.variables["RENDEZVOUS_REGION"] = REGION
        return cluster

    def _join(self, stack, port):
        self._paths = {}
        for number in range(self._users):
            hooks = {"request": [self._count], "response": [self._note_latency]}
            browser = stack.enter_context(self._application.client(port, event_hooks=hooks))
            self._paths[browser] = self._application.join(browser, f"user{number}")

    def _note_latency(self, response):
        if response.request.method == "GET":
            self.latencies_s.append(time.monotonic() - response.request.extensions["sent_s"])

    def _count(self, request):
        request.extensions["sent_s"] = time.monotonic()
        with self._counting:
            self._meter.site.requests += 1
            self._meter.site.own_statements += self._own_per_request
