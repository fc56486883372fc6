"""Copies whose answers or states differ, and the clients that must not notice."""

from __future__ import annotations

import json

import pytest
from replicas import call, running
from support.waiting import until

from rendezvous_raft.cluster.interceptor import comparison, delivery, relay

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _timers(monkeypatch):
    monkeypatch.setattr(delivery, "STALL_S", 60)
    monkeypatch.setattr(delivery, "REPORT_S", 0.05)
    monkeypatch.setattr(comparison, "SETTLE_S", 30)
    monkeypatch.setattr(relay, "SAMPLES_S", 30)
    monkeypatch.setattr(relay, "GONE_CALLS", 1_000)


async def append(replica, line, count, **headers):
    reply = await replica.call("POST /append", line, Lines=count, Otherwise=409, **headers)
    return reply.status


async def damage(replica):
    """Erases the data of one copy behind the back of its interceptor."""
    await until(lambda: replica.state["delivered_index"] == replica.state["ordered_index"] > 0)
    await call(replica.state["address"], "POST /forget")


async def pages(replicas, **headers):
    return [(await one.call("GET /lines", **headers)).body for one in replicas]


async def test_other_content_is_reported_and_all_serve_also_after_a_restart(tmp_path):
    async with running(tmp_path) as replicas:
        a, _, c = replicas
        c.fault("lie")
        assert (await a.call("POST /insert", b"a")).status == 200
        assert (await a.call("GET /random?secret")).status == 200
        await until(lambda: c.state["differences"].get("body"))
        await until(lambda: not c.state["unfinished_examples"])
        examples = json.loads((c.config.directory / "differences.json").read_text())
        assert {
            "kind": "body",
            "request": "POST /insert",
            "index": 1,
            "shown": {f"r{n}": f"status 200, at byte 0: '{body}'" for n, body in enumerate("112")},
        } in examples
        await until(lambda: sum(one.state["differences"].get("read", 0) for one in replicas) == 2)
        assert await c.metric('differences_total{kind="body"}') == 1

        for one in replicas:
            await one.stop()
        for one in replicas:
            await one.start()
        for one in replicas:
            await one.serves()
        assert await pages(replicas) == [b"a"] * 3
        assert [one.state["differences"] for one in replicas] == [{"replay": n} for n in (1, 1, 2)]
        assert a.state["diverged"] == {}


@pytest.mark.parametrize("has_snapshots", [True, False], ids=["snapshot", "replay"])
async def test_a_damaged_copy_heals_and_then_waits_for_its_next_turn(
    tmp_path, monkeypatch, has_snapshots
):
    monkeypatch.setattr(delivery, "HEAL_PAUSES_S", (3_000,))
    async with running(tmp_path, snapshot_directory=has_snapshots) as replicas:
        a, _, c = replicas
        assert await append(c, b"a", 0) == 201
        await damage(c)
        assert await append(a, b"b", 1) == 201
        await until(lambda: c.lines == [b"a", b"b"] and not c.state["diverged"])
        assert (await c.metric("healings_total"), c.state["snapshot_index"]) == (
            1,
            2 * has_snapshots,
        )

        await damage(c)
        assert await append(a, b"c", 2) == 201
        await until(lambda: c.state["forwards_to"])
        large = b"x" * 600_000
        for _ in range(2):
            assert await append(c, large, 3, Idempotency_Key="k") == 201
        for mode in ("ordered", "linearizable", "local"):
            assert await pages([c], Rendezvous_Read=mode) == [b"a\nb\nc\n" + large]
        assert (c.lines, c.problem) == ([], "")
        assert (await c.metric("healings_total"), await c.metric("diverged")) == (1, 1)


async def test_a_write_that_only_the_copy_of_its_session_accepts_reaches_all(tmp_path):
    async with running(tmp_path, snapshot_directory=True) as replicas:
        b = replicas[1]
        tag = (await b.call("GET /tag")).body.decode()
        assert (await b.call("POST /session", b"a", Cookie=tag)).status == 201
        await until(lambda: all(one.lines == [b"a"] for one in replicas))
        await until(lambda: not b.state["diverged"])
        assert [await one.metric("healings_total") for one in replicas] == [1, 0, 1]


async def test_a_copy_that_differs_takes_over_when_the_only_other_state_is_lost(
    tmp_path, monkeypatch
):
    async with running(tmp_path) as replicas:
        a, b, c = replicas
        assert await append(a, b"a", 0) == 201
        tag = (await b.call("GET /tag")).body.decode()
        assert (await b.call("POST /session", b"lost", Cookie=tag)).status == 201
        # Without snapshots, the replay fails at the same request, so both keep forwarding.
        await until(lambda: all(one.state["differences"].get("replay") == 2 for one in (a, c)))
        assert await pages(replicas) == [b"a\nlost"] * 3
        await b.stop()
        monkeypatch.setattr(relay, "GONE_CALLS", 4)
        await until(lambda: "r1" in a.state["diverged"])
        monkeypatch.setattr(relay, "GONE_CALLS", 1_000)
        assert await append(a, b"b", 1) == await append(c, b"c", 2) == 201
        assert await pages([a, c]) == [b"a\nb\nc"] * 2


async def test_a_write_with_the_etag_of_one_copy_reaches_all_and_survives_a_restart(tmp_path):
    async with running(tmp_path) as replicas:
        b = replicas[1]
        tag = (await b.call("GET /tag")).body.decode()
        assert (await b.call("PUT /conditional", b"a", If_Match=tag)).status == 201
        assert (await b.call("PUT /conditional", b"refused", If_Match="old")).status == 412
        assert await pages(replicas) == [b"a"] * 3
        for one in replicas:
            await one.stop()
        for one in replicas:
            await one.start()
        for one in replicas:
            await one.serves()
        assert await pages(replicas) == [b"a"] * 3
        assert b.state["diverged"] == {}


async def test_two_survivors_that_disagree_decide_without_the_third(tmp_path, monkeypatch):
    monkeypatch.setattr(comparison, "SETTLE_S", 0.2)
    monkeypatch.setattr(relay, "SAMPLES_S", 0.2)
    async with running(tmp_path, snapshot_directory=True) as (a, b, c):
        assert await append(b, b"a", 0) == 201
        await c.stop()
        await damage(b)
        assert await append(a, b"b", 1) == 201
        await until(lambda: b.lines == [b"a", b"b"])


async def test_a_request_that_crashes_every_copy_is_skipped(tmp_path):
    async with running(tmp_path) as replicas:
        assert await append(replicas[0], b"a", 0) == 201
        assert (await replicas[0].call("POST /crash")).status == 410
        await until(lambda: all(one.state["delivered_index"] == 2 for one in replicas))
        for one in replicas:
            await one.serves()
        assert await pages(replicas) == [b"a"] * 3
