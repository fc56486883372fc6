"""The bursts of the workload `api` reach the code for runs, and the judge sees each call."""

from __future__ import annotations

import asyncio
import random
from contextlib import AsyncExitStack

import pytest
from support.cluster import activate_commands, start_server
from support.waiting import until

from chaos.judging.ledger import Ledger
from chaos.judging.waits import Answers
from chaos.workloads import load
from rendezvous_raft import AsyncClient
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.core.runs import Run
from rendezvous_raft.cluster.node.wait_groups import WaitGroups

pytestmark = pytest.mark.slow


async def judge_bursts(monkeypatch, is_enough):
    """Sends bursts to one real node until `is_enough(answers, node)`, and returns the answers."""
    monkeypatch.setattr(load, "HELD_S_MAX", 0.05)
    monkeypatch.setattr(load, "CLOSE_PAUSE_S_MAX", 0.1)
    answers, stop = Answers(Ledger()), asyncio.Event()
    async with AsyncExitStack() as stack:
        config = NodeConfig(grpc_address="127.0.0.1:0", http_address="127.0.0.1:0")
        server = await start_server(stack, config)
        await activate_commands(server.node)
        client = await stack.enter_async_context(AsyncClient(server.grpc_address))
        routes, rng = [load.Route(("n1",), client)] * 3, random.Random(1)
        reader = load.BurstReader("b", routes, answers.ledger, answers, lambda _: 0.0, rng)
        task = asyncio.create_task(reader.run(stop))
        try:
            await until(lambda: task.done() or is_enough(answers, server.node))
        finally:
            stop.set()
            await task
    return answers


async def test_bursts_form_runs_and_groups_and_get_right_answers(monkeypatch):
    seen = set()

    def is_enough(answers, node):
        requests = node.replicator.machine.state.requests
        runs = [one for one in map(requests.stored, requests) if isinstance(one, Run)]
        if any(len(run.branches) > 1 and run.branches[1].closed_at_ms for run in runs):
            seen.add("a run with a second branch that was closed")
        if node._waits.groups.blocked:
            seen.add("a blocked group")
        return len(seen) == 2 and answers.woken_waits

    answers = await judge_bursts(monkeypatch, is_enough)
    assert len(seen) == 2
    assert (answers.ledger.violations.counts, answers.ledger.errors) == ({}, {})


async def test_a_group_that_shares_one_verdict_is_a_false_release(monkeypatch):
    monkeypatch.setattr(WaitGroups, "_divisions", lambda self, state, part: [[*part.request_ids]])
    answers = await judge_bursts(monkeypatch, lambda answers, _: answers.ledger.violations)
    assert [*answers.ledger.violations.counts] == ["false release"]
