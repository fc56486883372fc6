"""The checkpoints of `/v1/fresh`, with fake datastores in virtual time."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import pytest
from monitor_fakes import FakeProbe

from chaos.benches.virtual_time import advance, run_virtual
from rendezvous_raft.errors import DeadlineExceeded, Overloaded, Unavailable
from rendezvous_raft.monitor.checkpoints import CALLERS_MAX, DELETED_AT_ONCE, Checkpoints
from rendezvous_raft.monitor.ports import ProbeMisconfigured
from rendezvous_raft.monitor.settings import WatchConfig


class Primary:
    """A datastore that takes 0.1 s for a marker. Its next `faults` writes fail."""

    def __init__(self):
        self.begun, self.stored = [], set()
        self.faults, self.is_replica = 0, False

    async def check_role(self):
        if self.is_replica:
            raise ProbeMisconfigured("it is a replica")

    async def write(self, marker):
        if self.faults:
            self.faults -= 1
            raise OSError("redis://user:secret@primary has hung up")
        self.begun.append(marker)
        await advance(0.1)
        self.stored.add(marker)

    async def delete(self, unneeded):
        self.stored.difference_update(unneeded)

    async def close(self):
        pass


@asynccontextmanager
async def running():
    """Yields the checkpoints and their two datastores. No marker may remain afterwards."""
    primary, replica = Primary(), FakeProbe()
    checkpoints = Checkpoints(primary, replica)
    task = asyncio.create_task(checkpoints.run())
    yield checkpoints, primary, replica
    task.cancel()
    await asyncio.wait([task])
    await checkpoints.close()
    assert not primary.stored


def test_callers_share_only_a_checkpoint_that_begins_after_them():
    async def scenario():
        async with running() as (checkpoints, primary, replica):
            first = asyncio.create_task(checkpoints.wait(60))
            await advance(0.05)
            later = [asyncio.create_task(checkpoints.wait(60)) for _ in range(50)]
            await advance(1)
            assert len(primary.begun) == 2  # the second has not waited for the replica
            replica.visible.add(primary.begun[0])
            await advance(1)
            assert first.done()
            assert not any(one.done() for one in later)
            replica.visible.add(primary.begun[1])
            await asyncio.gather(first, *later)
            probes = len(replica.calls)
            await advance(60)
            assert (len(primary.begun), len(replica.calls)) == (2, probes)

    run_virtual(scenario())


def test_no_failure_counts_as_evidence():
    async def scenario():
        async with running() as (checkpoints, primary, replica):
            replica.visible, primary.is_replica = primary.stored, True
            with pytest.raises(Unavailable, match="it is a replica"):
                await checkpoints.wait(1)
            primary.is_replica, primary.faults = False, 2
            with pytest.raises(Unavailable, match="has hung up") as raised:
                await checkpoints.wait(1)
            assert "secret" not in str(raised.value)
            replica.check_faults = [ProbeMisconfigured("the endpoint is a primary")] * 100
            with pytest.raises(DeadlineExceeded, match="the endpoint is a primary"):
                await checkpoints.wait(1)
            replica.check_faults, replica.endpoint_faults = [], 100
            with pytest.raises(DeadlineExceeded):
                await checkpoints.wait(1)
            replica.endpoint_faults, primary.faults = 0, 1  # an idle connection has broken
            await checkpoints.wait(1)

    run_virtual(scenario())


def test_callers_and_markers_stay_bounded_while_a_replica_is_stuck():
    async def scenario():
        async with running() as (checkpoints, primary, _):
            calls = (checkpoints.wait(1) for _ in range(CALLERS_MAX + 1))
            *late, last = await asyncio.gather(*calls, return_exceptions=True)
            assert ({type(one) for one in late}, type(last)) == ({DeadlineExceeded}, Overloaded)
            for _ in range(3 * DELETED_AT_ONCE):
                with pytest.raises(DeadlineExceeded, match="fake:1 lags"):
                    await checkpoints.wait(0.2)
                assert len(primary.stored) <= DELETED_AT_ONCE + 2

    run_virtual(scenario())


@pytest.mark.parametrize(
    ("probe", "cause"),
    [
        ({"kind": "s3", "endpoints": ["s3://b"]}, "replicate in order"),
        ({"kind": "redis", "endpoints": ["redis://r"]}, "must be a URL of redis"),
        ({"kind": "mysql", "endpoints": ["mysql://r/d"], "check_commit_order": False}, "remove"),
        ({"kind": "mysql", "endpoints": ["mysql://r/d"], "layout": "compat-main"}, "remove"),
    ],
)
def test_a_checkpoint_that_would_prove_nothing_is_refused(probe, cause):
    with pytest.raises(ValueError, match=cause):
        WatchConfig(service="s", region="eu", probe=probe, checkpoint_url="mysql://p/d")
