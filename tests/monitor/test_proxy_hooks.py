"""The hooks with real datastores, and with the proxies as docs/proxies.md configures them."""

from __future__ import annotations

import asyncio
import grp
import os
import pwd
import re
import shutil
import socket
import ssl
import subprocess
import tempfile
import tomllib
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from pkgutil import resolve_name

import aiohttp
import pytest
from click.testing import CliRunner
from support.cluster import start_server
from support.waiting import until

from rendezvous_raft import AsyncClient
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.base.settings.toml import to_toml
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.monitor.runner import MonitorProcess
from rendezvous_raft.monitor.settings import MonitorConfig
from rendezvous_raft.operations.admin import creation
from rendezvous_raft.operations.cli.app import app

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]

GUIDE = (Path(__file__).parents[2] / "docs" / "proxies.md").read_text()
STORES = {
    "redis": "RedisStore",
    "postgres": "PostgresStore",
    "mysql": "MysqlStore",
    "mongodb": "MongoDbStore",
}
SERVICE = r"""
// Writes to the primary, reads from the replica, and knows nothing of Rendezvous.
const [port, primary, replica] = process.argv.slice(1).map(Number);
const redis = (at, command) => new Promise((resolve) => {
  const link = require("net").connect(at, "127.0.0.1", () => link.write(`${command}\r\n`));
  link.once("data", (answer) => { resolve(String(answer)); link.end(); });
});
require("http").createServer(async (request, response) => {
  for await (const _ of request);
  const key = `post:${request.url.split("?")[0].slice(1)}`;
  if (request.method === "POST") await redis(primary, `SET ${key} text`);
  else if (await redis(replica, `EXISTS ${key}`) !== ":1\r\n") response.statusCode = 404;
  response.end("service");
}).listen(port, "127.0.0.1");
"""
PROXIES = pytest.mark.parametrize(
    "proxy", ["nginx", pytest.param("traefik", marks=pytest.mark.long)]
)


class Site:
    """A datastore with a replica in `us`, its monitor, and what else a test starts."""

    def __init__(self, stack):
        self.stack = stack
        self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self.directory.chmod(0o711)  # servers drop the rights of root

    async def start(self, kind="redis", *, node="", primary="eu"):
        store_type = resolve_name(f"support.ordinary_stores:{STORES[kind]}")
        try:
            store = store_type(self.directory, one_way_s=0.01)
            self.store = await self.stack.enter_async_context(store)
        except GeoStoreError as error:
            if "not installed" in str(error):
                pytest.skip(str(error))
            raise
        self.stack.callback(store.link.heal)
        self.http = await self.stack.enter_async_context(aiohttp.ClientSession())
        return await self.start_monitor(node, primary)

    async def start_monitor(self, node="", primary="eu"):
        watch = {"service": "posts", "region": "us", "probe": self.store.probe_settings("us")}
        url = self.store.url(primary, "writer")
        self.monitor = MonitorProcess(
            MonitorConfig(
                endpoints=[node or self.silent_address()],  # `/v1/fresh` needs no cluster
                http_address="127.0.0.1:0",
                watch=[watch | {"checkpoint_url": url}, watch | {"service": "likes"}],
            )
        )
        self.running = asyncio.create_task(self.monitor.run())
        self.stack.push_async_callback(asyncio.wait, [self.running])
        self.stack.callback(self.monitor.stop)
        await self.monitor.wait_started()

        async def is_connected():  # pymongo leaks the socket of a connection that is cancelled
            found = [one.statistics() for one in self.monitor.monitors]
            return all(feed.works for one in found for feed in one.feeds)

        await until(is_connected, timeout_s=60)
        return f"127.0.0.1:{self.monitor.http_port}"

    def silent_address(self):
        """Returns an address that takes connections and never answers."""
        listener = self.stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        return f"127.0.0.1:{listener.getsockname()[1]}"

    async def call(self, address, path, method="GET", **options):
        async with self.http.request(method, f"http://{address}{path}", **options) as response:
            return response.status, await response.text()

    async def run(self, address, program, *arguments):
        if not shutil.which(program):
            pytest.skip(f"{program} is not installed")
        process = subprocess.Popen([program, *map(str, arguments)], stdin=subprocess.DEVNULL)
        self.stack.callback(process.wait)
        self.stack.callback(process.terminate)

        async def answers():
            assert process.poll() is None
            with suppress(aiohttp.ClientConnectionError):
                status, text = await self.call(address, "/none")
                return status == 401 or text == "service"

        await until(answers, timeout_s=60)
        return address

    async def service(self):
        (port,) = free_ports(1)
        ports = [self.store.server(region).port for region in self.store.regions]
        return await self.run(f"127.0.0.1:{port}", "node", "-e", SERVICE, port, *ports)

    async def proxy(
        self, name, service, hook, *, timeout="30s", limit="40s", path="/v1/fresh?", login=""
    ):
        """Starts a proxy with the guide's configuration, but other addresses and timeouts."""
        home = Path(tempfile.mkdtemp(dir=self.directory))
        web, inner = (f"127.0.0.1:{port}" for port in free_ports(2))
        addresses = {"8080": web, "8081": inner, "3000": service, "7690": hook}
        section = rf"(?si)### {name}\n.*?(?:```\n(.*?)\n```\n\n)?```\w+\n(.*?)```"
        command, text = re.search(section, GUIDE).groups("")
        text = text.replace("timeout=1s", f"timeout={timeout}").replace("/v1/fresh?", path)
        text = re.sub(r" (2s|500ms)\b", f" {limit}", text).replace("/var/log/nginx", str(home))
        text = text.replace(":8080;", f":8080; {login}")
        command, text = (
            re.sub(r"127\.0\.0\.1:(\d+)", lambda found: addresses[found[1]], one)
            for one in (command, text)
        )
        self.log = home / "without-evidence.log"
        if name == "traefik":
            (home / "routes.yaml").write_text(text)
            flags = command.replace("routes.yaml", f"{home}/routes.yaml").split()
            return await self.run(web, *flags, "--global.checkNewVersion=false")
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{kind}_temp_path {home}/{kind};" for kind in kinds)
        user = f"user {pwd.getpwuid(os.getuid()).pw_name} {grp.getgrgid(os.getgid()).gr_name};"
        (home / "nginx.conf").write_text(
            f"{user} daemon off; master_process off; pid {home}/pid; events {{}}"
            f" http {{ access_log off; {paths}\n{text} }}"
        )
        return await self.run(web, "nginx", "-e", "stderr", "-c", home / "nginx.conf")


@pytest.fixture
async def site():
    async with AsyncExitStack() as stack:
        yield Site(stack)


@PROXIES
async def test_a_node_service_misses_its_data_only_without_the_hook(site, proxy):
    hook, service = await site.start(), await site.service()
    guarded = await site.proxy(proxy, service, hook)
    site.store.link.cut()
    assert (await site.call(service, "/first", "POST"))[0] == 200
    assert (await site.call(service, "/first"))[0] == 404
    read = asyncio.create_task(site.call(guarded, "/first?service=other"))
    assert (await site.call(hook, "/v1/fresh?service=posts&timeout=0.2"))[0] == 503
    assert not read.done()
    site.store.link.heal()
    assert (await read)[0] == 200

    async def user(name):
        for number in range(5):
            await site.call(guarded, f"/{name}-{number}", "POST", data=b"text")
            assert await site.call(guarded, f"/{name}-{number}") == (200, "service")

    await asyncio.gather(*map(user, range(10)))
    assert proxy != "nginx" or not site.log.read_text()


async def test_the_hook_leaves_the_login_of_nginx_in_force(site):
    hook, service = await site.start(), await site.service()
    (users := site.directory / "users").write_text("ann:{PLAIN}secret\n")
    logins = [
        (
            f"satisfy any; deny all; auth_basic staff; auth_basic_user_file {users};"
            " add_header user $remote_user;"
        ),
        (
            "auth_request /login; auth_request_set $user $upstream_http_name;"
            " add_header user $user;"
            " location = /login { if ($remote_user != ann) { return 401; }"
            " proxy_pass_request_body off; proxy_set_header Content-Length '';"
            " proxy_pass http://127.0.0.1:8080/user; }"
            " location = /user { add_header name ann; return 204; }"
        ),
    ]
    site.store.link.cut()
    await site.call(service, "/unreplicated", "POST")  # without a write, the replica is current
    for login in logins:
        guarded = await site.proxy("nginx", service, hook, timeout="100ms", login=login)
        assert (await site.call(guarded, "/stranger", "POST"))[0] == 401
        async with site.http.post(f"http://ann:secret@{guarded}/staff", data=b"text") as response:
            assert (response.status, response.headers.get("user")) == (200, "ann")
        logged = await until(site.log.read_text, "nginx logs the call after its response")
        assert re.findall(r"POST (\S+)", logged) == ["/staff"]


@PROXIES
async def test_no_outage_fails_a_request(site, proxy):
    hook, service = await site.start(), await site.service()
    stuck = await site.proxy(proxy, service, hook, timeout="100ms")
    site.store.link.cut()
    assert await site.call(stuck, "/a", "POST", data=b"text") == (200, "service")
    assert await site.call(stuck, "/a") == (404, "service")
    assert "timeout" in (await site.call(hook, "/metrics"))[1]
    site.monitor.stop()
    await site.running
    assert await site.call(stuck, "/a", "POST", data=b"text") == (200, "service")
    await until(lambda: proxy != "nginx" or "POST /a" in site.log.read_text(), "the log of nginx")
    hanging = await site.proxy(proxy, service, site.silent_address(), limit="100ms")
    assert await site.call(hanging, "/a", "POST", data=b"text") == (200, "service")


@PROXIES
async def test_the_proxy_passes_the_context_to_a_node(site, proxy):
    node = await start_server(
        site.stack, NodeConfig(grpc_address="127.0.0.1:0", http_address="127.0.0.1:0")
    )
    await site.start(node=node.grpc_address)
    service = await site.service()
    guarded = await site.proxy(proxy, service, node.http_address, path="/v1/wait?region=us&")
    client = await site.stack.enter_async_context(AsyncClient(node.grpc_address))
    branch = await client.register_branch("posts", regions=["us"], request_id="r")
    site.store.link.cut()
    await site.store.write("a", b"text", branch.branch_id)
    headers = {"rendezvous-context": f"1;r=r;v={branch.revision}", "Origin": "http://shop.example"}
    read = asyncio.create_task(site.call(guarded, "/a", headers=headers))

    async def is_waiting():
        return node.node.statistics().waits_in_progress

    await until(is_waiting, timeout_s=60)
    site.store.link.heal()
    assert await read == (200, "service")


@pytest.mark.parametrize(
    "kind",
    ["postgres", *(pytest.param(one, marks=pytest.mark.long) for one in ("mysql", "mongodb"))],
)
async def test_each_datastore_has_checkpoints(site, kind, logs):
    hook, store = await site.start(kind), site.store
    store.link.cut()
    await store.write("first", b"text", None)
    status, body = await site.call(hook, "/v1/fresh?service=posts&timeout=300ms")
    assert (status, "timeout" in body) == (503, True)
    store.link.heal()
    for number in range(5):
        await store.write(f"post-{number}", b"text", None)
        assert await site.call(hook, "/v1/fresh?service=posts&timeout=60") == (200, "visible\n")
        assert await store.read("us", f"post-{number}") == b"text"
    site.monitor.stop()
    await site.running
    assert "checkpoints_not_deleted" not in [line["event"] for line in logs]
    mistaken = await site.start_monitor(primary="us")
    status, body = await site.call(mistaken, "/v1/fresh?service=posts&timeout=60")
    assert (status, "no checkpoint was written" in body) == (503, True)


@pytest.mark.parametrize(
    "kind",
    ["redis", *(pytest.param(one, marks=pytest.mark.long) for one in STORES if one != "redis")],
)
async def test_a_created_cluster_gives_a_fresh_read_with_one_call(site, kind, monkeypatch):
    """Its nodes have TLS and roles. The monitor knows only the node that the caller does not."""
    await site.start(kind)
    site.monitor.stop()
    await site.running
    store, home = site.store, site.directory / "shop"
    watch = {"service": "posts", "region": "us", "probe": dict(store.probe_settings("us"))}
    watch["checkpoint_url"] = store.url("eu", "writer")
    (site.directory / "rendezvous-monitor.toml").write_text(to_toml({"watch": [watch]}))
    monkeypatch.chdir(site.directory)
    monkeypatch.setattr(creation, "installed_wheel", lambda: ("stand-in.whl", b""))
    flags = "--member a=127.0.0.1@us --member b=127.0.0.1:7610@us --monitor m=127.0.0.1@us"
    done = CliRunner().invoke(app, ["cluster", "create", "shop", *flags.split(), "--client=app"])
    assert done.exit_code == 0, done.output
    ports = dict(zip(("7600", "7601", "7602", "7610", "7611", "7612"), free_ports(6), strict=True))

    def settings(name):
        text = (home / name / "settings.toml").read_text()
        text = re.sub(r"(?<=:)76[01][012]\b", lambda found: str(ports[found[0]]), text)
        text = text.replace("/etc/rendezvous/tls", str(home / name))
        return tomllib.loads(text.replace("/var/lib/rendezvous", str(home / f"{name}.data")))

    for name in "ab":
        await start_server(site.stack, NodeConfig(**settings(name), drain_timeout_s=0))
    only_a = {"endpoints": [f"127.0.0.1:{ports['7600']}"], "http_address": None}
    monitor = MonitorProcess(MonitorConfig(**settings("m") | only_a))
    site.stack.push_async_callback(asyncio.wait, [asyncio.create_task(monitor.run())])
    site.stack.callback(monitor.stop)
    tls = ssl.create_default_context(cafile=home / "app/ca.pem")
    tls.load_cert_chain(home / "app/app.pem", home / "app/app-key.pem")

    async def level(timeout):
        url = f"https://127.0.0.1:{ports['7611']}/v1/wait?service=posts&fresh=true"
        async with site.http.get(f"{url}&timeout={timeout}", ssl=tls) as response:
            return response.headers.get("rendezvous-level")

    async def is_fresh():
        return await level(60) == "fresh"

    await until(is_fresh)
    assert (await site.call(f"127.0.0.1:{ports['7611']}", "/livez"))[0] == 200
    store.link.cut()
    await store.write("post", b"text", None)
    assert await level(0.3) == "none"
    store.link.heal()
    assert await level(60) == "fresh"
    assert await store.read("us", "post") == b"text"


async def test_fresh_names_the_mistakes_of_a_setup(site):
    hook = await site.start(primary="us")
    for query, status, cause in [
        ("service=posts&timeout=60", 503, "is a replica"),
        ("service=post", 503, "only posts/us, likes/us"),
        ("service=posts&region=eu", 503, "does not watch"),
        ("service=likes", 503, "has no checkpoint_url"),
        ("", 503, "has no checkpoint_url"),
        ("service=posts&timeout=soon", 400, "timeout"),
        ("service=posts&timeout=0", 400, "above 0"),
        ("services=posts", 400, "service"),
        (f"service=likes&path=/{'a' * 50_000}?services=b", 503, "has no checkpoint_url"),
    ]:
        found, body = await site.call(hook, f"/v1/fresh?{query}", "POST")
        assert (found, cause in body) == (status, True), query
