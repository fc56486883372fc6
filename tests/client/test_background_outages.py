"""The work of the background outlasts an outage, and costs the cluster little meanwhile."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest
from support.waiting import until
from twins import close

from rendezvous_raft._proto.rendezvous.v1 import types_pb2 as types
from rendezvous_raft.client import Client, background, batches, evidence
from rendezvous_raft.errors import NoLeader, Overloaded, ProposalTimeout
from rendezvous_raft.protocol.shard_map import ANY_REQUEST, ShardMap, request_id_in
from rendezvous_raft.shims.tracking import WriteTracker


class Subclass(Client):
    """Its registrations run in threads, like those of a process with gevent."""


class Outage:
    """Makes a fake node refuse some writes, and notes those that it takes."""

    def __init__(self, node, refuses=lambda _field, _request: True, error=NoLeader):
        self.refuses, self.refusals, self.taken = refuses, 0, []
        answer = node._answer_write

        def answer_or_refuse(field, request):
            if self.refuses(field, request):
                self.refusals += 1
                raise error("not now")
            self.taken.append(field)
            return answer(field, request)

        node._answer_write = answer_or_refuse

    async def lasts(self, refusals):
        goal = self.refusals + refusals
        await until(lambda: self.refusals >= goal)

    async def end(self, client):
        self.refuses = lambda *_: False
        await until(lambda: not background.running(client))


@pytest.fixture(params=[Client, Subclass])
async def client(request, node, brisk, monkeypatch):
    monkeypatch.setattr(batches, "PROBE_PAUSE_S_MAX", 0.005)
    no_budget = replace(brisk, attempt_s_max=60, budget_max=0, budget_per_s=0)
    client = request.param(node.address, retry=no_budget)
    yield client
    await close(client)


def write(client, count, request_id=lambda _: None, *, is_rejected=False):
    tracker = WriteTracker(client, "posts", regions=["eu"])
    for number in range(count):
        with client.request(request_id(number)), suppress(KeyError), tracker.track(bool):
            if is_rejected:
                raise KeyError("rejected")


@pytest.mark.parametrize("error", [NoLeader, Overloaded, ProposalTimeout])
async def test_registrations_outlast_an_outage_without_a_budget(node, client, error, caplog):
    outage = Outage(node, error=error)
    write(client, 20)
    await outage.lasts(60)
    await until(lambda: background.is_down(client))
    await outage.end(client)
    assert outage.taken == ["register_branch"] * 20
    assert not background.is_down(client)
    assert not caplog.messages


async def test_one_call_at_a_time_probes(node, client):
    outage = Outage(node)
    write(client, 1)
    await outage.lasts(3)
    write(client, 50)
    await outage.lasts(20)
    assert max(len(batch.items) for batch in node.batches) == 1
    await outage.end(client)
    assert len(outage.taken) == 51


async def test_withdrawals_outlast_an_outage(node, client):
    outage = Outage(node, lambda field, _: field == "close_branches")
    write(client, 5, is_rejected=True)
    await outage.lasts(20)
    await outage.end(client)
    assert outage.taken.count("close_branches") == 5


async def test_a_full_queue_counts_what_it_drops(node, client, monkeypatch):
    monkeypatch.setattr(batches, "QUEUED_MAX", 4)
    outage, before = Outage(node), evidence.dropped_branches().get("queue_full", 0)
    write(client, 7)
    await outage.lasts(10)
    await outage.end(client)
    assert (len(outage.taken), evidence.dropped_branches()["queue_full"] - before) == (4, 3)


async def test_a_shard_that_is_down_delays_no_other(node, client, monkeypatch):
    monkeypatch.setattr(batches, "PROBE_PAUSE_S_MIN", 3_600)
    monkeypatch.setattr(batches, "PROBE_PAUSE_S_MAX", 3_600)
    router, in_shard = client._routes.sharded(), request_id_in("s2", ANY_REQUEST)
    router.learn(ShardMap.from_message(types.ShardMap(version=1, shards=[{"name": "s2"}])))
    router.reported = lambda *_: None  # the fake node knows no shards
    outage = Outage(node, lambda _, request: request.request_id == in_shard)
    write(client, 1, lambda _: in_shard)
    await until(lambda: outage.refusals and background.is_down(client))
    write(client, 10, "r{}".format)
    await until(lambda: len(outage.taken) == 10)
    for lane in tuple(background.backlogs):
        outage.refuses = lambda *_: False
        lane.probe_at(0.0)
    await outage.end(client)


async def test_a_silent_cluster_counts_as_down_and_holds_up_a_worker(node, client, monkeypatch):
    monkeypatch.setattr(background, "SILENCE_S", 0.01)
    monkeypatch.setattr(background, "OUTAGE_POLL_S", 0.01)
    assert not background.sit_out(client)
    node.hold.clear()
    write(client, 1)
    await until(lambda: background.is_down(client))
    sitting = asyncio.create_task(asyncio.to_thread(background.sit_out, client))
    assert not (await asyncio.wait([sitting], timeout=0.1))[0]
    node.hold.set()
    await sitting
