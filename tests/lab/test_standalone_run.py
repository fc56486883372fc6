"""The standalone run of the benchmark, on a real Redis whose replication is cut."""

from __future__ import annotations

import shutil
from pkgutil import resolve_name

import pytest

from rendezvous_raft.base.settings.datastores import DATASTORES
from rendezvous_raft.context import RendezvousContext
from rendezvous_raft.errors import DeadlineExceeded
from rendezvous_raft.lab.standalone import instrumented
from rendezvous_raft.lab.stores.redis import RedisStore
from rendezvous_raft.lab.trial import LINKED_DATASTORES, STANDALONE_DATASTORES


@pytest.mark.slow  # it imports the drivers
def test_the_benchmark_knows_which_datastores_work_standalone():
    kinds = {name: resolve_name(DATASTORES[name].instrumentor) for name in LINKED_DATASTORES}
    assert {name for name in kinds if kinds[name].works_standalone} == set(STANDALONE_DATASTORES)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
async def test_the_read_itself_waits_for_the_marker_in_the_context(tmp_path):
    async with RedisStore(tmp_path, one_way_s=0) as store:
        store.link.cut()
        async with instrumented(store, wait_timeout_s=0.01) as coordination:
            request = coordination.register("p", "unused", b"")
            await coordination.write(store, "p", b"text", "unused", request)
            context = RendezvousContext.decode(request.context.encode())
            with pytest.raises(DeadlineExceeded, match="lacks the write"):
                await coordination.read(store, "us", "p", context)
        assert await store.read("us", "p") is None
        store.link.heal()
        async with instrumented(store, wait_timeout_s=60) as coordination:
            assert (await coordination.read(store, "us", "p", context)).body == b"text"
