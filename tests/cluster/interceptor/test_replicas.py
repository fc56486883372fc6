"""Replicas with real applications that die, hang, lie and lose their files."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import signal
import sys
from contextlib import asynccontextmanager

import pytest
from replicas import APP, running
from support.waiting import until

from rendezvous_raft.cluster.interceptor import delivery, machine, proxy
from rendezvous_raft.cluster.interceptor.application import reserve_port
from rendezvous_raft.cluster.interceptor.interceptor import ask_to_skip
from rendezvous_raft.types import Role

pytestmark = pytest.mark.slow


def fetching(path, body="None"):
    code = (
        "import http.client, os, sys; c = http.client.HTTPConnection('127.0.0.1',"
        f" int(os.environ['PORT'])); c.request('POST', '{path}', {body});"
        " sys.stdout.buffer.write(c.getresponse().read())"
    )
    return shlex.join((sys.executable, "-S", "-c", code))


BY_COMMANDS = {
    "snapshot_command": fetching("/lines"),
    "restore_command": fetching("/load", "sys.stdin.buffer.read()"),
}


@pytest.fixture(autouse=True)
def _timers(monkeypatch):
    monkeypatch.setattr(delivery, "STALL_S", 60)
    monkeypatch.setattr(delivery, "REPORT_S", 0.05)


async def insert(replica, *lines):
    for line in lines:
        assert (await replica.call("POST /insert", line)).status == 200


async def kill_application(replica):
    pid = replica.state["pid"]
    os.kill(pid, signal.SIGKILL)
    await until(lambda: replica.state["pid"] not in (pid, None))
    await replica.serves()


async def all_have(replicas, lines):
    await until(lambda: all(replica.lines == lines for replica in replicas))


async def test_every_replica_accepts_requests_and_all_copies_get_the_same(tmp_path):
    async with running(tmp_path, unchecked_paths=["/random"]) as replicas:
        a, b, c = replicas
        lines = [b"%d" % number for number in range(60)]
        replies = await asyncio.gather(
            *(replicas[int(line) % 3].call("POST /insert", line) for line in lines)
        )
        ordered = sorted(lines, key=lambda line: int(replies[int(line)].body))
        await all_have(replicas, ordered)

        same = [one.call("POST /insert", b"once", Idempotency_Key="k") for one in replicas]
        assert [reply.body for reply in await asyncio.gather(*same)] == [b"61"] * 3
        assert (await b.call("POST /insert", b"other", Idempotency_Key="k")).status == 422
        stolen = await b.call("POST /insert", b"once", Idempotency_Key="k", Authorization="x")
        assert stolen.status == 422

        # The echo has index, time and seed. Each replica answers with that of its own copy.
        echoes = {(await one.call("PUT /", Idempotency_Key="e")).body for one in replicas}
        assert len(echoes) == 1

        # None of these takes a replica out, although the copies' bytes differ or are missing.
        assert (await a.call("GET /gzip")).status == (await a.call("GET /random/1")).status == 200
        assert (await c.call("POST /raise")).header("Rendezvous-Error") == "no_answer"
        assert [await one.metric("app_restarts_total") for one in replicas] == [0, 0, 0]
        await kill_application(b)
        expected = b"\n".join([*ordered, b"once", b"raised"])
        assert [(await one.call("GET /lines")).body for one in replicas] == [expected] * 3
        await until(lambda: a.state["agreed_index"] == a.state["ordered_index"])
        assert a.state["diverged"] == {}


async def test_reads_without_an_entry(tmp_path, monkeypatch):
    async with running(tmp_path, reads="local") as (a, b, c):
        early = asyncio.create_task(b.call("GET /lines", Rendezvous_Index=1))
        await until(lambda: b.server.node._delivery._waiting)
        await insert(a, b"a")
        assert (await early).body == b"a"

        os.kill(c.state["pid"], signal.SIGSTOP)
        await insert(a, b"b", b"c")
        late = asyncio.create_task(c.call("GET /lines", Rendezvous_Read="linearizable"))
        await until(lambda: c.server.node._delivery._waiting)
        os.kill(c.state["pid"], signal.SIGCONT)
        assert ((await late).body, (await late).header("Rendezvous-Index")) == (b"a\nb\nc", "3")
        assert a.state["ordered_index"] == 3

        await b.stop()
        await c.stop()
        monkeypatch.setattr(proxy, "TIMEOUT_S", 0.1)
        monkeypatch.setattr("rendezvous_raft.cluster.interceptor.log.TIMEOUT_S", 0.1)
        assert (await a.call("GET /lines")).body == b"a\nb\nc"
        assert (await a.call("GET /lines", Rendezvous_Index=4)).status == 503
        assert (await a.call("GET /lines", Rendezvous_Read="linearizable")).status == 503
        assert (await a.call("POST /insert", b"d")).status in (503, 504)
        assert a.lines == [b"a", b"b", b"c"]


@pytest.mark.parametrize(
    "settings", [{"snapshot_directory": True}, BY_COMMANDS], ids=["directory", "commands"]
)
async def test_an_emptied_replica_gets_the_snapshot_with_the_answers(
    tmp_path, monkeypatch, settings
):
    monkeypatch.setattr(machine, "SLACK_BYTES", 0)
    (tmp_path / "template").mkdir()
    (tmp_path / "template" / "lines").write_bytes(b"first\n")
    settings = {**settings, "snapshot_every": 5, "app_template": tmp_path / "template"}
    async with running(tmp_path, **settings) as replicas:
        a, b, c = replicas
        lines = [b"first", os.urandom(300_000).hex().encode()]
        assert (await a.call("POST /insert", lines[1], Idempotency_Key="k")).body == b"2"
        await c.stop()
        for covered in (5, 10):
            lines += [b"%d" % number for number in range(covered, covered + 5)]
            await insert(a, *lines[-5:])
            await until(lambda: b.state["snapshot_index"] >= covered)  # noqa: B023
        for one in (a, b):
            await one.server.node.take_snapshot()
        assert 1 not in b.server.node.replicator.machine.requests

        await c.restart(emptied=True)
        await c.serves()
        await kill_application(b)
        for one in replicas:
            assert (await one.call("POST /insert", lines[1], Idempotency_Key="k")).body == b"2"
        assert (await c.call("POST /insert", b"last")).body == b"13"
        await all_have(replicas, [*lines, b"last"])


async def test_a_hung_application_stops_only_its_own_replica(tmp_path, monkeypatch):
    monkeypatch.setattr(delivery, "STALL_S", 0.5)
    async with running(tmp_path) as replicas:
        hung = next(one for one in replicas if one.server.node.status().role is Role.LEADER)
        other = next(one for one in replicas if one is not hung)
        hung.fault("hang")
        assert (await hung.call("POST /insert", b"a", Idempotency_Key="k")).status == 504
        assert (await hung.call("POST /insert", b"refused")).status == 503
        assert "application: the application hangs" in hung.server.checks.ready().failed[0]
        assert hung.server.checks.live().ok
        await other.serves()
        assert (await other.call("POST /insert", b"a", Idempotency_Key="k")).body == b"1"
        await insert(other, b"b")
        hung.fault("")
        await kill_application(hung)
        await all_have(replicas, [b"a", b"b"])


async def test_an_application_that_does_not_answer_in_time_is_restarted(tmp_path):
    async with running(tmp_path, 1) as (only,):
        await insert(only, b"a")
        vars(only.config)["app_timeout_s"] = 0.2
        pid = only.state["pid"]
        os.kill(pid, signal.SIGSTOP)
        await only.call("POST /insert", b"b")
        await until(lambda: only.state["pid"] != pid)
        vars(only.config)["app_timeout_s"] = 60
        await only.serves()
        assert only.lines == [b"a", b"b"]


async def test_strict_replicas_that_answer_differently_stop_serving(tmp_path):
    async with running(tmp_path, on_difference="stop") as (a, b, c):
        c.fault("lie")
        await insert(a, b"a")
        await until(lambda: "diverged: its answer to request 1 (POST /insert)" in c.problem)
        assert [await one.metric("diverged") for one in (a, b, c)] == [0, 0, 1]
        assert (await c.call("GET /lines")).status == 503
        await c.restart()
        await until(lambda: "diverged" in c.problem)
        c.fault("")
        await kill_application(c)
        await until(lambda: not c.state["diverged"])
        assert await c.metric("diverged") == 0

        assert (await b.call("GET /random?secret")).status == 200
        await until(lambda: all("request 2 (GET /random)" in one.problem for one in (a, c)))
        await insert(b, b"b")


async def test_an_operator_skips_a_request_that_crashes_every_replica(tmp_path):
    async with running(tmp_path, on_difference="stop") as replicas:
        a, b, _ = replicas
        await insert(a, b"a")
        await until(lambda: b.state["agreed_index"] == 1)
        crash = asyncio.create_task(a.call("POST /crash"))
        await until(lambda: "--skip 2" in b.problem)
        assert "is 2" in await asyncio.to_thread(ask_to_skip, b.config.directory, 1)
        assert await asyncio.to_thread(ask_to_skip, b.config.directory, 2) == ""
        assert (await crash).status == 410
        await b.serves()
        await insert(b, b"b")
        await all_have(replicas, [b"a", b"b"])


async def test_files_that_were_there_before_the_replica_are_not_deleted(tmp_path):
    async with running(tmp_path, 1) as (replica,):
        await replica.stop()
        shutil.rmtree(replica.config.directory)
        replica.config.app_dir.mkdir(parents=True)
        (source := replica.config.app_dir / "main.py").write_text("the only copy")
        await replica.start()
        await until(lambda: not replica.problem or "has files" in replica.problem)
        assert "has files" in replica.problem
        assert source.read_text() == "the only copy"


async def test_without_snapshots_writes_end_at_the_limit(tmp_path):
    async with running(tmp_path, 1, history_bytes_max=4_096) as (only,):
        line = b"x" * 4_096
        assert (await only.call("POST /insert", line, Idempotency_Key="k")).status == 200
        assert (await only.call("POST /insert", b"more")).status == 507
        assert (await only.call("POST /insert", line, Idempotency_Key="k")).body == b"1"
        assert (await only.call("GET /lines")).body == line


async def test_a_failed_snapshot_is_counted_and_not_used(tmp_path):
    settings = {"snapshot_command": "echo half; exit 1", "restore_command": "true"}
    async with running(tmp_path, 1, snapshot_every=1, **settings) as (only,):
        await insert(only, b"a")
        while not await only.metric("snapshot_failures_total"):
            await only.call("GET /lines")
        await kill_application(only)
        assert (only.lines, only.state["snapshot_index"]) == ([b"a"], 0)


async def test_an_application_that_reports_its_index_keeps_its_files(tmp_path):
    async with running(tmp_path, 1, app_index_path="/index") as (only,):
        await insert(only, b"a")
        (only.config.app_dir / "kept").touch()
        await only.restart()
        await only.serves()
        await insert(only, b"b")
        assert only.lines == [b"a", b"b"]
        assert (only.config.app_dir / "kept").exists()
        (only.config.app_dir / "index").write_text("9")
        await only.restart()
        await until(lambda: "reports index 9, but the log ends at 2" in only.problem)


@asynccontextmanager
async def started_by_others(directory, port):
    directory.mkdir(exist_ok=True)
    process = await asyncio.create_subprocess_exec(*APP, cwd=directory, env={"PORT": str(port)})
    try:
        yield directory / "lines"
    finally:
        process.kill()
        await process.wait()


async def test_an_application_that_others_start(tmp_path):
    with reserve_port() as reserved:
        port = reserved.getsockname()[1]
        async with (
            started_by_others(tmp_path / "first", port) as file,
            running(tmp_path, 1, (), app_address=f"127.0.0.1:{port}") as (only,),
        ):
            await insert(only, b"a")
            await only.restart()
            await until(lambda: "nobody knows which requests" in only.problem)
            assert (await only.call("POST /insert", b"b")).status == 503
            assert file.read_bytes() == b"a\n"
        (only.config.directory / "app-state-unknown").unlink()
        only.config = only.config.model_copy(update={"app_index_path": "/index"})
        try:
            async with started_by_others(tmp_path / "first", port) as file:
                await only.start()
                await only.serves()
                await insert(only, b"b")
                assert file.read_bytes() == b"a\nb\n"
                await only.call("GET /lines")
                await until(lambda: not only.server.node._delivery._turn.locked())
            async with started_by_others(tmp_path / "second", port):  # it has lost everything
                assert (await only.call("POST /insert", b"c")).body == b"3"
        finally:
            await only.stop()


async def test_a_read_whose_application_dies_can_be_sent_elsewhere(tmp_path):
    async with running(tmp_path, count=1, reads="local") as (only,):
        assert (await only.call("GET /raise")).status == 502
        assert (await only.call("GET /crash")).status == 503


async def test_a_request_is_not_blamed_for_an_application_that_had_died_before(tmp_path):
    async with running(tmp_path, count=1) as (only,):
        await insert(only, b"a")
        for _ in range(3):  # The interceptor may notice the death before the request arrives.
            pid = only.state["pid"]
            os.kill(pid, signal.SIGKILL)
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)
            reply = await only.call("GET /lines")
            assert reply.status == 503 or (reply.status, reply.body) == (200, b"a")
            await until(lambda pid=pid: only.state["pid"] not in (None, pid) and not only.problem)
