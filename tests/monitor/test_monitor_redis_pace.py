"""The feed of Redis reads many writes with few calls, and a backlog at once."""

from __future__ import annotations

import pytest

from rendezvous_raft.monitor.closer import LINGER_S
from rendezvous_raft.monitor.probes.redis_stream import (
    FEED_BATCH_MAX,
    FEED_PAUSE_MAX_S,
    feed_pause_s,
    usual_entries,
)


def test_the_pause_grows_with_the_answer() -> None:
    sizes = [FEED_BATCH_MAX, 0, 1, 10, 400]
    backlog, none, one, ten, many = (feed_pause_s(size, waited_s=0.0) for size in sizes)
    assert 0 == backlog == none < one <= LINGER_S < ten < many == FEED_PAUSE_MAX_S


def test_rare_writes_need_no_pause() -> None:
    assert feed_pause_s(1, waited_s=0.01) == 0 < feed_pause_s(2, waited_s=0.01)


def answer(head, *entries):
    """Returns the bytes of an answer to XREAD, each of whose entries is a list of fields."""

    def text(value):
        return b"$%d\r\n%s\r\n" % (len(value), value)

    body = b"".join(
        b"*2\r\n%s*%d\r\n%s" % (text(b"1-%d" % number), len(fields), b"".join(map(text, fields)))
        for number, fields in enumerate(entries)
    )
    return head + text(b"stream") + b"*%d\r\n" % len(entries) + body


@pytest.mark.parametrize("head", [b"*1\r\n*2\r\n", b"%1\r\n"])
def test_only_a_whole_answer_with_the_entries_of_shims_skips_the_driver(head) -> None:
    usual = answer(head, [b"branch", b"a"], [b"branch", b""], [b"branch", b"b"])
    assert usual_entries(usual) == ([b"1-0", b"1-1", b"1-2"], ["a", "b"])
    assert not any(usual_entries(usual[:end]) for end in range(len(usual)))
    assert not usual_entries(usual + b">1\r\n+push\r\n")
    forged = b"a\r\n*2\r\n$3\r\n1-9\r\n*2\r\n$6\r\nbranch\r\n$1\r\nx"
    for fields in ([b"other", b"a"], [b"branch", b"a", b"x", b"y"], [b"branch", forged]):
        assert not usual_entries(answer(head, fields))
        assert not usual_entries(answer(head, [b"branch", b"a"], fields))
