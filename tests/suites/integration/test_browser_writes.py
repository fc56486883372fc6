"""Chromium writes in parallel to Django, while the replica is stuck."""

from __future__ import annotations

import asyncio
import shutil
import socket
import subprocess
import sys
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from chromium import chromium
from support.waiting import until

from rendezvous_raft.lab.stores.sql import PostgresStore

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

SITE = """
import os, time
from urllib.parse import urlsplit
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpResponse
from django.urls import path
from rendezvous_raft.client.evidence import reads_without_evidence

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"], DATABASES={
    alias: dict(ENGINE="django.db.backends.postgresql", HOST=url.hostname, PORT=url.port,
                USER=url.username, NAME=url.path[1:], CONN_MAX_AGE=None)
    for alias, url in zip(("default", "replica"), map(urlsplit, URLS))
})

def run(alias, statement):
    with connections[alias].cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchone()[0]

def create(request):
    run("default", "CREATE TABLE orders (id int)")
    return HttpResponse(headers={"set-cookie": "login=ann"})

def place(request):
    run("default", "INSERT INTO orders VALUES (1)")
    while "slow" in request.GET and not os.path.exists("go"):
        time.sleep(0.05)
    return HttpResponse("saved")

def count(request):
    orders = run("replica", "SELECT count(*) FROM orders")
    return HttpResponse(f"{orders} orders, {sum(reads_without_evidence().values())} doubts")

def cookies(request):
    return HttpResponse(request.headers["cookie"])

urlpatterns = [path(view.__name__, view) for view in (create, place, count, cookies)]
app = get_wsgi_application()
"""
GET = "get = (path, options) => fetch(path, options).then((response) => response.text())"
AS_STRANGER = "get('/count', {credentials: 'omit'})"


@pytest.fixture
async def shop(tmp_path):
    """Gives the URL of two processes of gunicorn, and the link to their replica."""
    if shutil.which("postgres") is None:
        pytest.skip("PostgreSQL is not installed")
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        directory.chmod(0o711)  # servers drop the rights of root
        store = await stack.enter_async_context(PostgresStore(directory, one_way_s=0))
        stack.callback(store.link.heal)
        urls, program = (
            [store.url("eu"), store.url("us")],
            [sys.executable, "-m", "rendezvous_raft"],
        )
        (tmp_path / "shop.py").write_text(SITE.replace("URLS", repr(urls)))
        init = [*program, "init", "--standalone", "--service", "shop", "--apply-schema", urls[0]]
        await asyncio.to_thread(subprocess.run, init, cwd=tmp_path, check=True)
        rules = tmp_path / "rendezvous-rules.toml"  # Checkpoints would hide a fault of the cookie.
        rules.write_text(rules.read_text().replace("[[postgres]]", "[[postgres]]\nfresh = false"))
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        server = await asyncio.create_subprocess_exec(
            *(*program, "run", sys.executable, "-m", "gunicorn", "shop:app", "--no-control-socket"),
            *("--workers=2", "--threads=4", "--timeout=0", f"--bind=fd://{listener.fileno()}"),
            cwd=tmp_path,
            pass_fds=[listener.fileno()],
        )
        stack.push_async_callback(server.wait)
        stack.callback(server.terminate)
        stack.callback((tmp_path / "go").touch)
        yield f"http://127.0.0.1:{listener.getsockname()[1]}", store.link


async def test_a_slow_response_hides_none_of_a_burst_of_writes(shop, tmp_path):
    async def result(script):
        options = {"expression": script, "awaitPromise": True, "returnByValue": True}
        return (await page.call("Runtime.evaluate", **options))["result"]["value"]

    async def has_only_the_slow_write():
        return await result(AS_STRANGER) == "1 orders, 0 doubts"

    url, link = shop
    async with chromium(tmp_path / "browser") as page:
        await page.visit(f"{url}/create")
        await page.evaluate(f"{GET}; slow = get('/place?slow', {{method: 'POST'}})")
        await until(has_only_the_slow_write, timeout_s=60)
        link.cut()
        burst = "Promise.all(Array.from({length: 100}, () => get('/place', {method: 'POST'})))"
        assert await result(burst) == ["saved"] * 100
        (tmp_path / "go").touch()
        assert await result("slow") == "saved"
        cookies = await result("get('/cookies')")
        assert ("login=ann" in cookies, len(cookies) < 1_500) == (True, True)
        assert await has_only_the_slow_write()
        assert await result("get('/count')") == "101 orders, 0 doubts"
