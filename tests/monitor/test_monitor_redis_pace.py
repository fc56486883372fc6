"""The feed of Redis reads many writes with few calls, and a backlog at once."""

from __future__ import annotations

from rendezvous_raft.monitor.closer import LINGER_S
from rendezvous_raft.monitor.probes.redis_stream import (
    FEED_BATCH_MAX,
    FEED_PAUSE_MAX_S,
    feed_pause_s,
)


def test_the_pause_grows_with_the_answer() -> None:
    sizes = [FEED_BATCH_MAX, 0, 1, 10, 400]
    backlog, none, one, ten, many = (feed_pause_s(size, waited_s=0.0) for size in sizes)
    assert 0 == backlog == none < one <= LINGER_S < ten < many == FEED_PAUSE_MAX_S


def test_rare_writes_need_no_pause() -> None:
    assert feed_pause_s(1, waited_s=0.01) == 0 < feed_pause_s(2, waited_s=0.01)
