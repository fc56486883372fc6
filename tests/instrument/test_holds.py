"""Holds, with real frameworks and clients. The tests stand in for the monitors, except the last.

A *hold* delays a response until the writes of its request are visible in all regions. The fixture
`world` makes writes of the service `keys` on a node of the test kit. If `world.open()` is 0 when a
response has arrived, the hold has waited for them.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from urllib.request import ProxyHandler, build_opener
from wsgiref.simple_server import make_server

import aiohttp
import flask
import grpc
import httpx
import pytest
import requests
import urllib3
from redis import Redis
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route
from support.waiting import until

from rendezvous_raft import (
    AsyncClient,
    Client,
    InvalidArgument,
    RendezvousContext,
    RequestNotFound,
    Unavailable,
    current_context,
    use_context,
)
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import current_session
from rendezvous_raft.instrument import Rule, hold, hold_async, suppress
from rendezvous_raft.instrument.automatic import load_rules
from rendezvous_raft.instrument.propagate import HTTP_CLIENTS, ContextInstrumentor, Propagation
from rendezvous_raft.instrument.receive import ReceiverInstrumentor, Reception
from rendezvous_raft.instrument.redis import RedisInstrumentor
from rendezvous_raft.instrument.request import cluster_client
from rendezvous_raft.lab.stores.redis import RedisStore
from rendezvous_raft.monitor import close_visible_branches
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.tracking.writes.write import Write

pytestmark = pytest.mark.slow

KEYS = Rule(service="keys", regions=["eu", "us"])
PATIENT = {"hold": True, "hold_timeout": 30}


class World:
    """Makes writes in the current request, and shows what the node and the counters know."""

    def __init__(self, server):
        self.server, self.client = server, server.client("eu")
        self._counted = Counter(reads_without_evidence())
        cluster_client.use_clients(self.client, server.async_client("eu"))

    def begin(self):
        write = Write(self.client, current_session(), "primary", "origin", is_async=False)
        write.add([KEYS])
        return write

    def write(self):
        """Commits a write that becomes visible region by region, while somebody waits for it."""
        self.begin().committed()
        self.server.open_branches()  # it is registered
        for region in KEYS.regions:
            self.server.when_blocked(lambda one=region: self.server.become_visible("keys", one))

    def open(self):
        """Returns how many branches of `keys` are open."""
        return len(self.server.open_branches("keys"))

    def counted(self):
        """Returns the reads without evidence since the start of the test, by reason."""
        return Counter(reads_without_evidence()) - self._counted


@pytest.fixture
def world(rendezvous_server):
    return World(rendezvous_server)


def receive(**fields):
    """Instruments the web frameworks, with these settings for incoming requests."""
    ReceiverInstrumentor([Reception(start_requests=True, **fields)]).instrument()


def test_a_response_leaves_when_all_regions_have_the_writes_of_its_path(world):
    receive(**PATIENT, hold_paths=["/keys/*"])
    site = flask.Flask("keys")
    site.post("/keys/<key>", endpoint="revoke")(lambda key: world.write() or key)
    site.post("/other", endpoint="other")(lambda: world.begin().committed() or "")
    site.get("/keys/<key>", endpoint="show")(lambda key: key)
    assert site.test_client().get("/keys/1").text == "1"
    assert world.server.calls == []
    assert (site.test_client().post("/keys/1").text, world.open()) == ("1", 0)
    for odd in ({"PATH_INFO": "//keys/1"}, {"SCRIPT_NAME": "/api"}):
        answer = site.test_client().post("/keys/1", environ_overrides=odd)
        assert (answer.text, world.open()) == ("1", 0)
    world.server.calls.clear()
    site.test_client().post("/other")
    assert (world.server.calls, world.counted()) == ([], {})


def test_a_hold_covers_a_commit_in_the_teardown_and_writes_of_a_stream(world):
    receive(**PATIENT)
    site, writes = flask.Flask("keys"), []

    @site.post("/")
    def revoke():
        writes.append(world.begin())
        return (world.write() or part for part in "ab")

    @site.teardown_request
    def commit(_):
        writes.pop().committed()
        world.server.when_blocked(lambda: world.server.become_visible("keys"))

    seen = [(part, world.open()) for part in site.test_client().post("/").response]
    assert (seen, world.counted()) == ([(b"a", 0), (b"b", 0)], {})


async def test_an_asgi_response_is_held_before_its_headers(world):
    receive(**PATIENT)

    async def revoke(_):
        world.write()
        return Response()

    async def send(_):
        seen.append(world.open())

    seen, scope = [], {"type": "http", "method": "GET", "path": "/", "headers": []}
    await Starlette(routes=[Route("/", revoke)])(scope, None, send)
    assert (seen, world.counted()) == ([0, 0], {})


def test_a_response_of_grpc_is_held(world):
    receive(**PATIENT, hold_paths=["/Keys/*"])
    methods = {"Revoke": grpc.unary_unary_rpc_method_handler(lambda *_: world.write() or b"done")}
    with ThreadPoolExecutor(1) as pool, ExitStack() as stack:
        server = grpc.server(pool, [grpc.method_handlers_generic_handler("Keys", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        server.start()
        stack.callback(lambda: server.stop(None).wait())
        with grpc.insecure_channel(f"127.0.0.1:{port}", [("grpc.enable_http_proxy", 0)]) as channel:
            assert channel.unary_unary("/Keys/Revoke")(b"", timeout=50) == b"done"
    assert (world.open(), world.counted()) == (0, {})


def test_a_called_service_does_not_wait_for_the_transaction_of_its_caller(world):
    receive(**PATIENT)
    site = flask.Flask("keys")
    site.post("/")(lambda: world.begin().rolled_back() or "")
    with world.client.request():
        write, headers = world.begin(), current_context().to_headers()
    site.test_client().post("/", headers=headers)
    assert (world.open(), world.counted()) == (1, {})
    write.committed()


@pytest.mark.parametrize("fault", ["late", "down"])
def test_a_response_without_evidence_leaves_and_is_counted_once(fault, world):
    receive(hold=True, hold_timeout=0.05)
    site = flask.Flask("keys")
    site.post("/")(lambda: (world.begin().committed() or part for part in "ab"))
    if fault == "down":
        world.server.fail_next(Unavailable("down"), "describe_request")
    assert (site.test_client().post("/").text, world.counted()) == ("ab", {"hold": 1})


def test_a_hold_waits_for_committed_writes_but_not_for_an_open_one_or_for_work(world, caplog):
    with world.client.request():
        world.client.register_branch("keys", monitored=False)
        world.begin().rolled_back()
        assert hold(3_600) is True
        committed, write = world.begin(), world.begin()
        committed.committed()
        world.server.open_branches()
        closer, branch_id = world.server.client(), committed.markers[0][1]
        world.server.when_blocked(lambda: closer.close_branch(branch_id, all_regions=True))
        assert hold(3_600) is False
        assert branch_id not in world.server.open_branches()
        write.committed()
    assert world.counted() == {"hold": 1}
    assert "its own transaction is still open" in caplog.text


def test_an_answer_from_before_the_registration_is_no_evidence(world, monkeypatch):
    def describe_too_early(**_):
        monkeypatch.undo()
        registration = world.client.register_branch("keys", regions=["us"], branch_id=branch_id)
        world.server.when_blocked(lambda: world.server.become_visible("keys"))
        raise RequestNotFound(f"before {registration.revision}", details={"settled": "true"})

    with world.client.request():
        branch_id = IdFactory().branch_id("keys")
        current_session().writes.name_marker(branch_id, "origin", is_registered=True)
        monkeypatch.setattr(world.client, "describe_request", describe_too_early)
        assert (hold(30), world.open()) == (True, 0)


async def test_a_task_holds_for_the_writes_of_its_sender(world):
    assert (hold(), world.counted()) == (False, {"hold": 1}), "it knows of no request"
    with world.client.request():
        world.write()
        context = current_context()
    with use_context(context):
        assert (await hold_async(30), world.open(), hold(-1)) == (True, 0, True)


def in_called_service(work, *, hops=1, without=()):
    """Runs a function with the context that arrives after some calls, but without some fields."""
    if not hops:
        return work()
    fields = [one for one in current_context().encode().split(";") if one[0] not in without]
    with use_context(RendezvousContext.decode(";".join(fields))):
        return in_called_service(work, hops=hops - 1)


@pytest.mark.parametrize("has_marker", [True, False])
def test_a_called_service_holds_for_registered_writes_of_the_cookie(has_marker, world):
    receive(cookie=True, cookie_secret="s" * 16)
    site = flask.Flask("keys")

    @site.post("/")
    def revoke():
        current_context()  # as for a task, so the cluster gets the write under this request
        if has_marker:
            world.write()
        else:
            world.client.register_branch("keys", regions=["us"], monitored=True)
            world.server.when_blocked(lambda: world.server.become_visible("keys"))
        return flask.redirect("/", 303)

    site.get("/")(lambda: in_called_service(lambda: [world.open(), hold(30), world.open()], hops=2))
    assert site.test_client().post("/", follow_redirects=True).json == [1, True, 0]
    assert world.counted() == {}


@pytest.mark.parametrize("sign", "+?")
def test_a_hold_behind_an_incomplete_cookie_is_counted(sign, world):
    with use_context(RendezvousContext.decode(f"1;r=r1;m=;b={sign}")):
        assert (in_called_service(hold), world.counted()) == (False, {"hold": 1})


@pytest.mark.parametrize("way", [{"hops": 0}, {"hops": 2}, {"without": "b"}])
async def test_a_page_holds_for_the_writes_in_its_cookie(way, world):
    """Nobody has registered the write, so the monitor of each region must look it up."""
    receive(cookie=True, cookie_secret="s" * 16)
    site = flask.Flask("keys")
    found, operator = set(), world.server.async_client()

    def watch(region):
        client = world.server.async_client(region)
        return close_visible_branches(client, "keys", lambda ids: found.add(region) or ids)

    async def are_announced():
        return len((await operator.list_services()).get("keys", ())) == 2

    site.post("/", endpoint="revoke")(lambda: world.begin().committed() or flask.redirect("/", 303))
    site.get("/", endpoint="announce")(
        lambda: [in_called_service(lambda: hold(30), **way), sorted(found)]
    )
    async with asyncio.TaskGroup() as tasks:
        monitors = [tasks.create_task(watch(region)) for region in KEYS.regions]
        await until(are_announced, timeout_s=30)
        page = await asyncio.to_thread(site.test_client().post, "/", follow_redirects=True)
        for monitor in monitors:
            monitor.cancel()
    assert page.json == [True, ["eu", "us"]]


@pytest.fixture
def webhook(world):
    """The port of a server that answers how many writes are open, and whether it got a context."""

    def answer(environ, start_response):
        start_response("200 OK", [])
        return [json.dumps([world.open(), "HTTP_RENDEZVOUS_CONTEXT" in environ]).encode()]

    with make_server("127.0.0.1", 0, answer) as server:
        thread = threading.Thread(target=server.serve_forever, args=[0.01])
        thread.start()
        yield server.server_port
        server.shutdown()
        thread.join()


async def call(library, url):
    if library == "aiohttp":
        async with aiohttp.ClientSession(url) as http, http.post("/") as response:
            return json.loads(await response.read())
    if library == "urllib":
        with build_opener(ProxyHandler({})).open(url) as response:
            return json.load(response)
    if library == "urllib3":
        with urllib3.PoolManager() as http:
            return http.request("POST", url).json()
    if library == "asyncio":
        async with httpx.AsyncClient(trust_env=False) as http:
            return (await http.post(url)).json()
    with requests.Session() if library == "requests" else httpx.Client(trust_env=False) as http:
        if library == "requests":
            http.trust_env = False
        return http.post(url).json()


@pytest.mark.parametrize("library", [*sorted(HTTP_CLIENTS), "asyncio"])
@pytest.mark.parametrize(
    ("fields", "seen"),
    [
        ({}, [0, False]),
        ({"hosts": ["127.0.0.1"]}, [1, True]),
        ({"hold_hosts": ["*.example.com"]}, [1, False]),
    ],
)
async def test_only_a_call_to_a_foreign_host_is_held(library, fields, seen, world, webhook):
    rule = Propagation(clients=list(HTTP_CLIENTS), **PATIENT, **fields)
    ContextInstrumentor([rule]).instrument()
    with world.client.request():
        world.begin().committed() if seen[0] else world.write()
        assert await call(library, f"http://127.0.0.1:{webhook}") == seen
    assert world.counted() == {}


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("standalone = true\n[[receive]]\nhold = true", "hold: needs a cluster"),
        ("standalone = true\n[[propagate]]\nclients = ['httpx']\nhold = true", "needs a cluster"),
        ("[[receive]]\nhold_paths = ['/a']", "needs hold = true"),
        ("[[receive]]\nhold = true\nhold_paths = ['a']", "must begin with"),
        ("[[receive]]\nhold = true\nhold_paths = []", "one or more"),
        ("[[receive]]\nhold = true\nhold_timeout = -1", "hold_timeout"),
        ("[[propagate]]\nclients = ['httpx']\nhold = true\nhold_hosts = ['a:80']", "no scheme"),
        ("[[propagate]]\nclients = ['celery']\nhold = true", "needs requests or httpx"),
    ],
)
def test_a_mistake_in_a_hold_is_named(text, problem, tmp_path):
    (tmp_path / "rules.toml").write_text(text, encoding="utf-8")
    with pytest.raises(InvalidArgument, match=problem):
        load_rules(tmp_path / "rules.toml")


def test_a_standalone_process_counts_a_hold(world, monkeypatch, caplog):
    monkeypatch.setenv("RENDEZVOUS_STANDALONE", "true")
    with world.client.request():
        world.begin().committed()
        assert (hold(), world.counted()) == (False, {"hold": 1})
    assert "needs a cluster" in caplog.text


@pytest.mark.timeout(300)
@pytest.mark.parametrize("is_held", [pytest.param(False, marks=pytest.mark.long), True])
async def test_a_revoked_key_is_refused_at_the_next_call_of_another_client(
    is_held, redis_server, tmp_path
):
    """A real cluster with its monitors, and a replica of Redis that is 50 ms behind."""
    async with RedisStore(tmp_path, one_way_s=0.05) as store:
        urls = {region: store.server(region).url for region in KEYS.regions}
        with ThreadPoolExecutor(1) as pool:
            accepted = await asyncio.wrap_future(pool.submit(revoke_keys, urls, is_held))
    assert accepted == 0 if is_held else accepted > 0


def revoke_keys(urls, is_held):
    """Returns how many of 200 revoked keys the next call has accepted."""

    def start(*arguments, **options):
        command = [sys.executable, "-m", "rendezvous_raft", *arguments]
        process = stack.enter_context(subprocess.Popen(command, **options))
        stack.callback(process.terminate)
        return process

    with ExitStack() as stack:
        dev = start("dev", "--no-store", "--base-port", "0", "--json", stdout=subprocess.PIPE)
        nodes = {one["region"]: one["grpc"] for one in json.loads(dev.stdout.readline())["nodes"]}
        for region, url in urls.items():
            place = ["--service", "keys", "--region", region, "--endpoints", nodes[region]]
            source = ["--datastore", "redis", "--endpoint", url, "--http-address", "127.0.0.1:0"]
            start("monitor", "run", *place, *source)
        primary, replica = (stack.enter_context(Redis.from_url(url)) for url in urls.values())
        primary.mset(dict.fromkeys(range(200), "valid"))
        assert primary.wait(1, 30_000) == 1
        client = stack.enter_context(Client(nodes["eu"], region="eu"))
        RedisInstrumentor([KEYS], client=client, async_client=AsyncClient(nodes["eu"])).instrument()
        receive(hold=is_held, hold_timeout=60)
        site = flask.Flask("keys")
        site.delete("/<key>", endpoint="revoke")(lambda key: str(primary.delete(key)))

        @site.get("/<key>")
        def use(key):
            with suppress():  # It stands for a service without Rendezvous, so only the hold helps.
                return "", 200 if replica.get(key) else 401

        accepted = 0
        for key in range(200):
            assert site.test_client().delete(f"/{key}").text == "1"
            accepted += site.test_client().get(f"/{key}").status_code == 200
        return accepted
