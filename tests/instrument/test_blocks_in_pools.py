"""A block such as `suppress()` applies to the work that it hands to a thread pool, and no other."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from functools import partial
from multiprocessing.pool import ThreadPool

import pytest

from rendezvous_raft import RendezvousContext, use_context
from rendezvous_raft.instrument import confirm_writes, suppress
from rendezvous_raft.instrument.outside_requests import OutsideInstrumentor
from rendezvous_raft.instrument.propagate import ContextInstrumentor, Propagation
from rendezvous_raft.tracking.blocks import is_confirming, is_suppressed, is_tracked, tracking

BLOCKS = {
    "suppress": (suppress, is_suppressed),
    "confirm_writes": (confirm_writes, is_confirming),
    "track": (partial(tracking, "posts"), partial(is_tracked, "posts")),
}
PATCHERS = {
    "threads": lambda: ContextInstrumentor([Propagation(clients=["threads"])]),
    "outside": lambda: OutsideInstrumentor(()),
}


@pytest.mark.parametrize("patchers", ["threads", "outside", "threads outside", "outside threads"])
@pytest.mark.parametrize("has_request", [True, False])
def test_an_executor_runs_work_within_the_blocks_of_its_submitter(request, patchers, has_request):
    for name in patchers.split():
        request.addfinalizer(PATCHERS[name]().instrument().uninstrument)
    for block, is_within in BLOCKS.values():
        scope = use_context(RendezvousContext("r1")) if has_request else nullcontext()
        with scope, ThreadPoolExecutor(1) as pool:
            with block():
                assert pool.submit(is_within).result()
                assert pool.submit(dict, function=1, blocks=2).result()
                assert is_within()
            assert not pool.submit(is_within).result()


def test_so_does_the_thread_pool_of_multiprocessing(request):
    request.addfinalizer(PATCHERS["outside"]().instrument().uninstrument)
    with ThreadPool(1) as pool:
        for block, is_within in BLOCKS.values():
            with block():
                assert pool.apply(is_within)
            assert not pool.apply(is_within)
