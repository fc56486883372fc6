"""Replicas of servers that others wrote: Radicale as in the guide, and the workers of gunicorn."""

from __future__ import annotations

import asyncio
import os
import re
import shlex
import signal
import sys
from pathlib import Path

import pytest
from replicas import call, running
from support.waiting import until

from rendezvous_raft.cluster.interceptor.dev import DevReplicas
from rendezvous_raft.devcluster.node_process import fetch_status

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]

NOTES = """
import os, pathlib, time, flask
app, notes, file = flask.Flask("notes"), [], pathlib.Path("notes")

@app.post("/memory")
def in_memory():
    notes.append(1)
    return str(len(notes))

@app.post("/file")
def in_file():
    if (sign := pathlib.Path(__file__).with_name("drop_once")).exists():
        sign.unlink()
        flask.request.environ["gunicorn.socket"].shutdown(2)
        return ""
    file.write_text((file.read_text() if file.exists() else "") + "x")
    return str(len(file.read_text()))

app.get("/slow", endpoint="slow")(lambda: time.sleep(600))
"""
EVENT = (
    "BEGIN:VCALENDAR\r\nVERSION:2.0\r\nPRODID:test\r\nBEGIN:VEVENT\r\nUID:{0}\r\n"
    "DTSTAMP:20260101T000000Z\r\nDTSTART:20260101T100000Z\r\nEND:VEVENT\r\nEND:VCALENDAR\r\n"
)
SYNC = b'<sync-collection xmlns="DAV:"><sync-token/><prop><getetag/></prop></sync-collection>'
USER = {"Authorization": "Basic YW5uOnB3"}


@pytest.fixture
def gunicorn(tmp_path):
    (tmp_path / "notes_app.py").write_text(NOTES)
    options = ("--bind", "127.0.0.1:{port}", "--pythonpath", str(tmp_path), "--no-control-socket")
    return (sys.executable, "-m", "gunicorn", *options, "notes_app:app")


async def until_answered(address, line, body=b"", **headers):
    async with asyncio.timeout(60):
        while (reply := await call(address, line, body, **headers)).status in (503, 504):
            await asyncio.sleep(0.05)  # tidy: allow sleeping-tests: the back-off of a client
    return reply


async def count(replica, path, key):
    return int((await until_answered(replica.address, f"POST {path}", Idempotency_Key=key)).body)


async def test_a_killed_worker_is_a_crash(tmp_path, gunicorn):
    async with running(tmp_path, 1, gunicorn) as (only,):
        assert await count(only, "/memory", "a") == 1
        (worker,) = only.state["workers"]
        assert worker != only.state["pid"]
        os.kill(worker, signal.SIGKILL)
        assert await count(only, "/memory", "b") == 2


async def test_no_snapshot_has_the_state_of_an_empty_successor(tmp_path, gunicorn):
    victim = tmp_path / "victim"
    command = (
        f"test -e {victim} || exit 1; pid=$(cat {victim}); rm {victim}; kill -9 $pid;"
        " while test -e /proc/$pid; do sleep 0.01; done"
    )
    settings = {"snapshot_command": command, "restore_command": "true", "snapshot_every": 1}
    async with running(tmp_path, 1, gunicorn, **settings) as (only,):
        pid = only.state["pid"]
        victim.write_text(str(only.state["workers"][0]))
        assert await count(only, "/memory", "a") == 1
        await until(lambda: only.state["pid"] != pid)
        assert await count(only, "/memory", "b") == 2
        assert only.state["snapshot_index"] == 0


@pytest.mark.timeout(180)
async def test_a_request_at_which_every_worker_is_aborted_loses_nothing(tmp_path, gunicorn):
    async with running(tmp_path, 3, (*gunicorn, "--timeout", "8")) as replicas:
        assert await count(replicas[0], "/memory", "first") == 1
        assert (await replicas[0].call("GET /slow")).status == 410
        assert [await count(one, "/memory", one.config.name) for one in replicas] == [2, 3, 4]


@pytest.mark.timeout(180)
@pytest.mark.parametrize("snapshots", [True, pytest.param(False, marks=pytest.mark.long)])
async def test_a_server_may_replace_its_workers_if_the_state_is_in_files(
    tmp_path, gunicorn, snapshots
):
    command = (*gunicorn, "--max-requests", "3")
    async with running(tmp_path, 1, command, snapshot_directory=snapshots) as (only,):
        assert [await count(only, "/file", key) for key in range(10)] == list(range(1, 11))
        (tmp_path / "drop_once").touch()  # stands in for a retiring worker of uvicorn
        os.kill(only.state["pid"], signal.SIGKILL)
        await until(lambda: not (tmp_path / "drop_once").exists())
        assert await count(only, "/file", "after the replay") == 11


@pytest.mark.timeout(180)
async def test_a_replaced_worker_never_hides_the_loss_of_writes_in_memory(tmp_path, gunicorn):
    async with running(tmp_path, 1, (*gunicorn, "--max-requests", "3")) as (only,):
        for _ in range(8):  # reads leave nothing to lose
            assert (await until_answered(only.address, "GET /missing")).status == 404
        pid = only.state["pid"]

        async def write_more_than_a_worker_takes():
            for key in range(4):
                assert await count(only, "/memory", key) == key + 1

        writing = asyncio.create_task(write_more_than_a_worker_takes())
        await until(lambda: writing.done() or only.state["pid"] != pid)
        assert not writing.done(), writing.exception()
        writing.cancel()
        await asyncio.wait([writing])


@pytest.mark.timeout(180)  # it starts six Python processes
async def test_radicale_as_in_the_guide_survives_a_killed_leader(tmp_path):
    guide = (Path(__file__).parents[3] / "docs" / "replicate.md").read_text(encoding="utf-8")
    line = re.search(r"--dev 3 -- (radicale .*)", guide.replace("\\\n", ""))[1]
    command = (sys.executable, "-m", *shlex.split(line))
    async with DevReplicas(command, directory=tmp_path) as cluster:
        addresses = {one.url.removeprefix("http://"): one for one in cluster.replicas}
        assert (await call(next(iter(addresses)), "MKCALENDAR /ann/work/", **USER)).status == 201
        roles = {a: (await fetch_status(one.http_address))["role"] for a, one in addresses.items()}
        leader = max(roles, key=lambda address: roles[address] == "leader")
        survivors, acknowledged = [address for address in addresses if address != leader], []

        async def write(address, names):
            for name in names:
                put = (f"PUT /ann/work/{name}.ics", EVENT.format(name).encode())
                reply = await until_answered(address, *put, Idempotency_Key=name, **USER)
                assert reply.status == 201
                acknowledged.append(name.encode())
                sync = await until_answered(address, "REPORT /ann/work/", SYNC, **USER)
                assert sync.status == 207
                token = re.search(rb"<sync-token>.*</sync-token>", sync.body)[0]
                again = SYNC.replace(b"<sync-token/>", token)  # the other copies refuse it
                assert (
                    await until_answered(address, "REPORT /ann/work/", again, **USER)
                ).status == 207

        await write(leader, "ab")
        traffic = asyncio.gather(write(survivors[0], "cdefg"), write(survivors[1], "hijkl"))
        await until(lambda: len(acknowledged) > 4 or traffic.done())
        addresses[leader].process.kill()
        await traffic
        for address in survivors:
            calendar = (await until_answered(address, "GET /ann/work/", **USER)).body
            assert sorted(re.findall(rb"UID:(\w+)", calendar)) == sorted(acknowledged)
            status = await fetch_status(addresses[address].http_address)
            assert status["application"]["diverged"] == {}
        assert len(acknowledged) == 12
