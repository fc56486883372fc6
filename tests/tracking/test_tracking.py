"""What becomes of a branch when the write of its data succeeds, fails, or gets no answer."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import textwrap
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from contextvars import copy_context
from typing import Any

import pytest

from rendezvous_raft import (
    AsyncClient,
    Client,
    InvalidArgument,
    RendezvousContext,
    RendezvousError,
)
from rendezvous_raft.client import background, batches
from rendezvous_raft.shims.tracking import (
    WRITTEN,
    AsyncWriteTracker,
    WriteTracker,
    confirm_writes,
)
from rendezvous_raft.testing import TestServer
from rendezvous_raft.tracking.blocks import is_tracked

Write = Callable[..., RendezvousContext]


class Rejected(Exception):
    """The datastore has not executed the write."""


class NoAnswer(Exception):
    """Nobody knows whether the datastore has executed the write."""


def is_rejected(error: Exception) -> bool:
    return isinstance(error, Rejected)


class HeldRegistrations:
    """Branches are registered only when a test says so."""

    def __init__(self) -> None:
        self.begun = threading.Semaphore(0)
        self._end: Future[None] = Future()

    def release(self) -> None:
        if not self._end.done():
            self._end.set_result(None)

    def begin(self) -> Future[None]:
        self.begun.release()
        return self._end


@pytest.fixture
def held(monkeypatch: pytest.MonkeyPatch, registers_in_threads) -> Iterator[HeldRegistrations]:
    held = HeldRegistrations()
    register, register_async = Client.register_branch, AsyncClient.register_branch

    def register_later(*arguments: Any, **options: Any) -> Any:
        held.begin().result()
        return register(*arguments, **options)

    async def register_later_async(*arguments: Any, **options: Any) -> Any:
        await asyncio.wrap_future(held.begin())
        return await register_async(*arguments, **options)

    monkeypatch.setattr(Client, "register_branch", register_later)
    monkeypatch.setattr(AsyncClient, "register_branch", register_later_async)
    yield held
    held.release()


def write_with_threads(
    server: TestServer, error: type[Exception] | None = None, writes: int = 1
) -> RendezvousContext:
    """Tracks writes that end with an error, or with None. Returns the context after the last."""
    client = server.client()
    tracker = WriteTracker(client, "posts", regions=["eu", "us"])
    with client.request() as request:
        for _ in range(writes):
            with tracker.track(is_rejected):
                if error:
                    raise error
        return request.context


def write_with_asyncio(
    server: TestServer, error: type[Exception] | None = None, writes: int = 1
) -> RendezvousContext:
    """Does the same in an event loop, which then ends."""

    async def write() -> RendezvousContext:
        client = server.async_client()
        tracker = AsyncWriteTracker(client, "posts", regions=["eu", "us"])
        with client.request() as request:
            for _ in range(writes):
                async with tracker.track(is_rejected):
                    if error:
                        raise error
            return request.context

    return asyncio.run(write())


both = pytest.mark.parametrize("write", [write_with_threads, write_with_asyncio])


@both
def test_a_write_leaves_its_branch_to_the_monitors(
    write: Write, rendezvous_server: TestServer
) -> None:
    write(rendezvous_server)
    assert len(rendezvous_server.open_branches("posts", "eu")) == 1
    assert len(rendezvous_server.open_branches("posts", "us")) == 1


@both
def test_a_write_does_not_wait_for_its_registration(
    write: Write, rendezvous_server: TestServer, held: HeldRegistrations
) -> None:
    """It outlives the event loop of the writer."""
    context = write(rendezvous_server)
    assert len(context.unacknowledged) == 1  # so readers wait for it
    held.release()
    assert rendezvous_server.open_branches("posts") == list(context.unacknowledged)


@both
def test_no_number_of_writes_waits_for_registrations(
    write: Write, rendezvous_server: TestServer, held: HeldRegistrations
) -> None:
    write(rendezvous_server, writes=3_000)
    assert len(background.unfinished().threads) <= batches.THREADS_MAX
    held.release()
    assert len(rendezvous_server.open_branches("posts")) == 3_000


def test_the_requests_of_an_outage_share_a_few_threads(rendezvous_server, held, monkeypatch):
    monkeypatch.setattr(background, "RUNNING_MAX", 100)
    client, before = rendezvous_server.client(), threading.active_count()
    tracker = WriteTracker(client, "posts", regions=["eu"])
    for _ in range(110):
        with client.request(), tracker.track(is_rejected):
            pass
    assert threading.active_count() <= before + batches.THREADS_MAX
    held.release()
    assert len(rendezvous_server.open_branches("posts")) == 110


def test_a_worker_that_can_start_no_thread_closes_a_rejected_write(
    rendezvous_server, held, monkeypatch
):
    """Python 3.12 starts no thread at the exit."""
    with pytest.raises(Rejected):
        write_with_threads(rendezvous_server, Rejected)
    monkeypatch.setattr(background, "RUNNING_MAX", 0)
    held.release()
    assert not rendezvous_server.open_branches()


@pytest.mark.parametrize("error", [RuntimeError, SystemExit, asyncio.CancelledError])
def test_an_override_that_raises_loses_only_its_branch(rendezvous_server, caplog, error):
    class Failing(Client):
        def register_branch(self, *arguments, **options):
            if options["branch_id"] == "lost":
                raise error("broken")
            return super().register_branch(*arguments, **options)

    with Failing(rendezvous_server.address) as client, client.request():
        for name in ("lost", "kept"):
            with WriteTracker(client, "posts", regions=["eu"]).track(bool, branch_id=name):
                background.finish(client, 50)
    assert rendezvous_server.open_branches("posts") == ["kept"]
    assert any("lost" in one and "broken" in one for one in caplog.messages)


def test_a_refused_branch_does_not_take_its_batch_with_it(rendezvous_server, held):
    client = rendezvous_server.client()
    tracker = WriteTracker(client, "posts", regions=["eu"])
    with client.request():
        for name, locator in (("a", b""), ("b", b""), ("refused", b"x" * 600), ("c", b"")):
            with tracker.track(is_rejected, branch_id=name, locator=locator):
                pass
    held.release()
    assert rendezvous_server.open_branches("posts") == ["a", "b", "c"]


@both
@pytest.mark.usefixtures("registers_in_threads")
def test_during_an_outage_readers_wait_and_writers_do_not(
    write: Write,
    rendezvous_server: TestServer,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    rendezvous_server.fail_next(InvalidArgument("refused"), "register_branch")
    first = write(rendezvous_server)
    background.finish()
    monkeypatch.setattr(background, "RUNNING_MAX", 0)
    second = write(rendezvous_server)
    assert not rendezvous_server.open_branches()
    for context, reason in ((first, "refused"), (second, "other calls are in progress")):
        assert any(context.unacknowledged[0] in one and reason in one for one in caplog.messages)


@both
def test_a_write_can_wait_for_its_registration(write: Write, rendezvous_server: TestServer) -> None:
    with confirm_writes():
        assert not write(rendezvous_server).unacknowledged
        rendezvous_server.fail_next(InvalidArgument("refused"), "register_branch")
        with pytest.raises(RendezvousError) as caught:
            write(rendezvous_server)
    assert WRITTEN in caught.value.__notes__


ENDING_WRITERS = {
    "threads": """
        client = Client({address!r})
        with client.request(), WriteTracker(client, "posts", regions=["eu"]).track(bool): pass
        """,
    "asyncio": """
        async def write():
            client = AsyncClient({address!r})
            with client.request():
                async with AsyncWriteTracker(client, "posts", regions=["eu"]).track(bool): pass
        asyncio.run(write())
        """,
    "closed client": """
        with Client({address!r}) as client, client.request():
            with WriteTracker(client, "posts", regions=["eu"]).track(bool): pass
        os._exit(0)
        """,
    "closed asyncio client": """
        async def write():
            async with AsyncClient({address!r}) as client:
                with client.request():
                    async with AsyncWriteTracker(client, "posts", regions=["eu"]).track(bool): pass
            os._exit(0)
        asyncio.run(write())
        """,
}


@pytest.mark.parametrize("program", ENDING_WRITERS.values(), ids=ENDING_WRITERS)
@pytest.mark.slow
def test_a_write_is_registered_although_its_process_ends(
    program: str, rendezvous_server: TestServer
) -> None:
    imports = (
        "import asyncio, os\n"
        "from rendezvous_raft import AsyncClient, Client\n"
        "from rendezvous_raft.shims.tracking import AsyncWriteTracker, WriteTracker\n"
    )
    text = imports + textwrap.dedent(program).format(address=rendezvous_server.address)
    subprocess.run([sys.executable, "-c", text], check=True)
    assert len(rendezvous_server.open_branches("posts")) == 1


def test_branches_that_the_original_knows_name_their_request(rendezvous_server: TestServer) -> None:
    client = rendezvous_server.client()
    tracker = WriteTracker(client, "posts", regions=["eu"], layout="compat-main")
    with client.request("r:1"):
        with tracker.track(is_rejected) as branch_id:
            pass
        with tracker.track(is_rejected, branch_id=branch_id) as repeated_id:
            pass
        with tracker.track(is_rejected, branch_id="b1") as own_id:
            pass
    assert branch_id.endswith(":r:1")
    assert (repeated_id, own_id) == (branch_id, "b1:r:1")
    with (
        client.request("r" * 120),
        pytest.raises(InvalidArgument, match="Nothing was written"),
        tracker.track(is_rejected),
    ):
        pytest.fail("the data must not be written")


@both
def test_nobody_waits_for_a_write_that_the_datastore_has_rejected(
    write: Write, rendezvous_server: TestServer
) -> None:
    with pytest.raises(Rejected):
        write(rendezvous_server, Rejected)
    assert not rendezvous_server.open_branches("posts")


@both
def test_a_write_without_an_answer_keeps_its_branch_open(
    write: Write, rendezvous_server: TestServer
) -> None:
    with pytest.raises(NoAnswer):
        write(rendezvous_server, NoAnswer)
    assert len(rendezvous_server.open_branches("posts", "eu")) == 1


def test_a_branch_stays_open_if_a_repeated_write_fails(rendezvous_server: TestServer) -> None:
    tracker = WriteTracker(rendezvous_server.client(), "posts", regions=["eu"])
    with rendezvous_server.client().request():
        with pytest.raises(NoAnswer), tracker.track(is_rejected) as branch_id:
            raise NoAnswer
        # The first attempt has written the data, so the datastore refuses to write it again.
        with pytest.raises(Rejected), tracker.track(is_rejected, branch_id=branch_id):
            raise Rejected
        assert rendezvous_server.open_branches("posts") == [branch_id]
        rendezvous_server.become_visible("posts")
        with tracker.track(is_rejected, branch_id=branch_id):
            pass
        assert not rendezvous_server.open_branches("posts")


async def test_nobody_waits_for_a_write_that_was_cancelled(rendezvous_server: TestServer) -> None:
    client = rendezvous_server.async_client()
    tracker = AsyncWriteTracker(client, "posts", regions=["eu"])
    writing = asyncio.Event()

    async def write(*, is_undone: bool) -> None:
        async with client.request(), tracker.track(lambda error: is_undone):
            writing.set()
            await asyncio.Event().wait()

    for is_undone in (True, False):
        writing.clear()
        task = asyncio.create_task(write(is_undone=is_undone))
        await writing.wait()
        while not rendezvous_server.open_branches("posts"):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        assert task.cancelled()
        while is_undone and rendezvous_server.open_branches("posts"):
            await asyncio.sleep(0)
    assert rendezvous_server.open_branches("posts")


def repeat_with_threads(server: TestServer) -> None:
    """Repeats a rejected write with the id of its branch, as a loop of attempts may do."""
    tracker = WriteTracker(server.client(), "posts", regions=["eu"])
    branch_id = None
    with server.client().request():
        for error in (Rejected, None):
            with suppress(Rejected), tracker.track(is_rejected, branch_id=branch_id) as branch_id:
                if error:
                    raise error
    assert server.open_branches() == [branch_id]


def repeat_with_asyncio(server: TestServer) -> None:
    """Does the same in an event loop."""

    async def repeat() -> None:
        tracker = AsyncWriteTracker(server.async_client(), "posts", regions=["eu"])
        branch_id = None
        async with server.async_client().request():
            for error in (Rejected, None):
                with suppress(Rejected):
                    async with tracker.track(is_rejected, branch_id=branch_id) as branch_id:
                        if error:
                            raise error
        assert server.open_branches() == [branch_id]

    asyncio.run(repeat())


@pytest.mark.parametrize("repeat", [repeat_with_threads, repeat_with_asyncio])
def test_readers_wait_for_the_repetition_of_a_rejected_write(
    repeat: Callable[[TestServer], None], rendezvous_server: TestServer
) -> None:
    repeat(rendezvous_server)


def test_a_block_may_end_in_another_thread(rendezvous_server: TestServer) -> None:
    """FastAPI runs the two halves of a plain generator in two threads."""
    client = rendezvous_server.client()
    with client.request():
        block = WriteTracker(client, "posts", regions=["eu"]).track(lambda _: True)
        first, second = copy_context(), copy_context()
        branch_id = first.run(block.__enter__)
        assert first.run(is_tracked, "posts")
        second.run(block.__exit__, None, None, None)
        assert not first.run(is_tracked, "posts")
    assert rendezvous_server.open_branches() == [branch_id]


@pytest.mark.parametrize(("regions", "layout"), [([], "compat-main"), ("eu", "default")])
def test_a_tracker_refuses_unusable_regions(regions, layout, rendezvous_server) -> None:
    for kind, client in (
        (WriteTracker, rendezvous_server.client()),
        (AsyncWriteTracker, rendezvous_server.async_client()),
    ):
        with pytest.raises(InvalidArgument, match="regions"):
            kind(client, "posts", regions=regions, layout=layout)


def test_nothing_is_written_outside_of_a_request(rendezvous_server: TestServer) -> None:
    tracker = WriteTracker(rendezvous_server.client(), "posts", regions=["eu"])
    with pytest.raises(InvalidArgument, match="belongs to no request"), tracker.track(is_rejected):
        pytest.fail("the block must not run")
