"""The thread that waits for the disk. Most tests of the log replace it by an executor."""

from __future__ import annotations

import asyncio
import errno
import threading

import pytest

from rendezvous_raft.cluster.replication.raft.log.sync_worker import SyncWorker


@pytest.fixture
def worker():
    worker = SyncWorker(None)
    yield worker
    worker.close()


async def test_calls_keep_their_order_and_a_cancelled_one_is_skipped_unless_it_runs(worker):
    began, may_end, done = threading.Event(), threading.Event(), []

    def block():
        began.set()
        may_end.wait(30)
        done.append("running")

    running = asyncio.create_task(worker.run(block))
    first, skipped, last = (asyncio.create_task(worker.run(done.append, n)) for n in range(3))
    await asyncio.to_thread(began.wait, 30)
    running.cancel()
    skipped.cancel()
    may_end.set()
    await asyncio.wait([running, first, skipped, last])
    assert done == ["running", 0, 2]


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC])
async def test_an_error_reaches_its_caller_and_the_thread_continues(worker, code):
    def fail():
        raise OSError(code, "planned")

    with pytest.raises(OSError, match="planned"):
        await worker.run(fail)
    assert worker.failed is (code == errno.EIO)
    assert await worker.run(int, "7") == 7


async def test_closing_completes_the_calls_and_refuses_later_ones(worker):
    threads = []
    for _ in range(3):
        worker.submit(lambda: threads.append(threading.current_thread()), lambda _: None)
    worker.close()
    assert [thread.is_alive() for thread in threads] == [False] * 3
    with pytest.raises(RuntimeError):
        await worker.run(int)
