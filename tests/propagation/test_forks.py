"""Servers and pools that fork after the application has used its global clients."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import pytest
from web_servers import gunicorn_server

from rendezvous_raft import Client

pytestmark = pytest.mark.slow

APPLICATION = '''
import asyncio
import os

from rendezvous_raft import AsyncClient, BranchNotFound, Client

client = Client.from_env()
async_client = AsyncClient.from_env()
parent = os.getpid()


async def register_async():
    """Uses both clients. Returns the processes that have loaded the application and run this."""
    with client.request():
        client.register_branch("posts")
        branches = [async_client.register_branch("posts") for _ in range(2)]
        await asyncio.gather(*branches)
    return parent, os.getpid()


def register(_=None):
    return asyncio.run(register_async())


def fail(_=None):
    client.close_branch("unknown")


register()
'''

WEB = """
import json

from application import register, register_async

def wsgi(environ, start_response):
    start_response("200 OK", [("content-type", "text/plain")])
    return [json.dumps(register()).encode()]

async def asgi(scope, receive, send):
    assert scope["type"] == "http"
    body = json.dumps(await register_async()).encode()
    await send({"type": "http.response.start", "status": 200, "headers": []})
    await send({"type": "http.response.body", "body": body})
"""

POOL = """
import multiprocessing
import os
import sys

from application import BranchNotFound, fail, register

if __name__ == "__main__":
    with multiprocessing.get_context(sys.argv[1]).Pool(2) as pool:
        assert os.getpid() not in [child for _, child in pool.map(register, range(4))]
        try:
            pool.apply(fail)
        except BranchNotFound as error:
            print(error)
    register()
"""

CELERY = """
import os
import sys

from application import BranchNotFound, fail, register
from celery import Celery

app = Celery("tests", broker=os.environ["REDIS"], backend=os.environ["REDIS"])
app.conf.broker_connection_retry_on_startup = True
app.task(name="register")(register)
app.task(name="fail")(fail)

if __name__ == "__main__":
    for answer in [app.send_task("register") for _ in range(4)]:
        parent, child = answer.get(timeout=30)
        assert parent != child
    try:
        app.send_task("fail").get(timeout=30)
    except BranchNotFound as error:
        print(error)
"""

MESSAGE = "branch unknown is not registered\n"
"""What both programs print: the exception of a child, as its parent catches it."""


@pytest.fixture
def directory(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A directory with the application. Its clients find a real node in the environment."""
    # As documented: the stream of the concurrent writes may still be ending during the fork.
    monkeypatch.setenv("GRPC_POLL_STRATEGY", "poll")
    (tmp_path / "application.py").write_text(APPLICATION, encoding="utf-8")
    return tmp_path


@pytest.mark.parametrize(
    ("worker", "kind"),
    [("sync", "wsgi"), ("gthread", "wsgi"), ("uvicorn.workers.UvicornWorker", "asgi")],
)
def test_gunicorn_can_load_the_application_before_it_forks(
    directory: Path, worker: str, kind: str
) -> None:
    (directory / "web.py").write_text(WEB, encoding="utf-8")
    options = ("--preload", "--workers", "2", "--worker-class", worker)
    with gunicorn_server(directory, f"web:{kind}", *options) as url:
        children = set()
        while len(children) < 2:
            parent, child = httpx.get(url, timeout=30).json()
            assert parent != child
            children.add(child)


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_a_pool_of_processes_can_use_the_clients(directory: Path, method: str) -> None:
    (directory / "pool.py").write_text(POOL, encoding="utf-8")
    assert output_of(directory, "pool.py", method) == MESSAGE


def test_the_workers_of_celery_can_use_the_clients(
    directory: Path, redis_server: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDIS", redis_server.admin_url)
    (directory / "tasks.py").write_text(CELERY, encoding="utf-8")
    command = [sys.executable, "-m", "celery", "--app", "tasks", "worker", "--concurrency", "2"]
    with subprocess.Popen(command, cwd=directory) as worker:
        try:
            assert output_of(directory, "tasks.py") == MESSAGE
        finally:
            worker.terminate()


def output_of(directory: Path, *command: str) -> str:
    """Runs a program in the directory, and returns what it prints."""
    done = subprocess.run(
        [sys.executable, *command], cwd=directory, stdout=subprocess.PIPE, text=True, check=True
    )
    return done.stdout
