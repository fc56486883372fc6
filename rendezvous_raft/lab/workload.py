"""The workload: posts are written in one region and read in another.

For each post, the writer writes it to the datastore and publishes a notification. The notification
is faster than the replication of the datastore, so a reader that reads at once finds nothing. The
workload runs several times, with different coordination between writer and reader:
`NoCoordination`, `RendezvousCoordination`, where the reader first waits at a node of the cluster,
and the instrumentation without a cluster, which is in `standalone.py`.

The load is open: posts start on schedule, even if earlier ones are still in progress.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Protocol

from rendezvous_raft.client import AsyncClient
from rendezvous_raft.client.arguments import BranchSpec
from rendezvous_raft.context import RendezvousContext, Session, use_context
from rendezvous_raft.errors import InvalidArgument, RendezvousError
from rendezvous_raft.lab.channels import Channel, ChannelError
from rendezvous_raft.lab.stores.geo import GeoStore, GeoStoreError
from rendezvous_raft.lab.traces import PostTrace
from rendezvous_raft.monitor.pacing import raise_if_cancelled
from rendezvous_raft.propagation import context_headers, find_context
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.tracking.writes import registrar
from rendezvous_raft.types import Consistency

SERVICE = "post-storage"
REGISTER_TIMEOUT_S = 10.0
READ_TIMEOUT_S = 30.0
"""How long a reader retries while the datastore does not answer."""
RETRY_PAUSE_S = 0.05


@dataclass(frozen=True, slots=True)
class ReaderWait:
    """How the wait of a reader ended."""

    prevented: bool | None = False
    """Whether the wait blocked the reader and so prevented an inconsistent read. None: the reader
    cannot tell, so the time at which the post arrived decides."""
    timed_out: bool = False


@dataclass(frozen=True, slots=True)
class Reading:
    """What a reader has found."""

    body: bytes | None
    released_at_s: float
    """When its wait ended."""
    wait: ReaderWait


class Request(Protocol):
    """The writer's request for one post."""

    @property
    def context(self) -> RendezvousContext:
        """The context for the notification. Read it just before it is sent."""
        ...

    async def acknowledged_after_s(self) -> float:
        """Waits for the registration of the post, and returns the seconds that it took."""
        ...

    def abandon(self) -> None:
        """Notes that the post has failed."""
        ...


class Coordination:
    """How writer and reader of a post coordinate: the only difference between the runs."""

    waits = False
    """Whether readers wait for their post."""

    def register(self, post_id: str, branch_id: str, locator: bytes) -> Request | None:
        """Begins the request of a post that is about to be written. Does not block."""
        del post_id, branch_id, locator
        return None

    async def write(
        self, store: GeoStore, post_id: str, body: bytes, branch_id: str, request: Request | None
    ) -> None:
        """Writes a post, and its marker if `register` has returned a request."""
        await store.write(post_id, body, branch_id if request else None)

    async def wait_for_post(self, context: RendezvousContext | None) -> ReaderWait:
        """Blocks the reader until it can read the post of a notification with this context."""
        del context
        return ReaderWait()

    async def read(
        self, store: GeoStore, region: str, post_id: str, context: RendezvousContext | None
    ) -> Reading:
        """Waits for the post of a notification, and then reads it once."""
        wait = await self.wait_for_post(context)
        released_at_s = time.monotonic()
        body = await first_answer(partial(store.read, region, post_id))
        return Reading(body, released_at_s, wait)


class NoCoordination(Coordination):
    """The run without Rendezvous: nothing is registered, and readers read at once."""


async def first_answer(read: Callable[[], Awaitable[bytes | None]]) -> bytes | None:
    """Repeats a read while the datastore does not answer. Its first answer is final."""
    deadline_s = time.monotonic() + READ_TIMEOUT_S
    while True:
        try:
            return await read()
        except GeoStoreError:
            if time.monotonic() >= deadline_s:
                raise
        await asyncio.sleep(RETRY_PAUSE_S)


class RendezvousCoordination(Coordination):
    """The run with the cluster: writer and reader each use the node of their own region.

    With a timeout of 0, readers only ask whether they would have to wait, and then read. This run
    shows what the calls cost without the wait for the replication.

    With `in_background`, the writer registers as the shims do: the cluster may gather the
    registrations, because nobody waits for them. Otherwise each is a call that it commits at once.
    """

    def __init__(
        self,
        *,
        writer: AsyncClient,
        reader: AsyncClient,
        writer_region: str,
        reader_region: str,
        wait_timeout_s: float,
        in_background: bool = False,
    ) -> None:
        self._registration = BackgroundRegistration if in_background else Registration
        self._writer = writer
        self._reader = reader
        self._regions = (writer_region, reader_region)
        self._wait_timeout_s = wait_timeout_s
        self.waits = wait_timeout_s > 0

    def register(self, post_id: str, branch_id: str, locator: bytes) -> Request:
        """Starts to register the branch of the post."""
        return self._registration(
            self._writer,
            request_id=post_id,
            branch_id=branch_id,
            regions=self._regions,
            locator=locator,
        )

    async def wait_for_post(self, context: RendezvousContext | None) -> ReaderWait:
        """Blocks until the post is visible in the reader's region, or the wait times out.

        Raises:
            RendezvousError: The wait failed. The post may or may not be visible.
        """
        if context is None:
            raise InvalidArgument.for_field("context", "is missing in the notification")
        with use_context(context):
            # The context names each branch that the notification depends on, or has a revision that
            # includes it. The reader's own node can therefore decide without asking the leader.
            result = await self._reader.wait_request(
                service=SERVICE,
                region=self._regions[1],
                consistency=Consistency.SESSION,
                timeout=self._wait_timeout_s,
            )
        if not self.waits:
            return ReaderWait()
        return ReaderWait(prevented=result.prevented_inconsistency, timed_out=result.timed_out)


class Registration:
    """The registration of a branch, in parallel with the write of its post.

    The branch id is chosen before the call. Until the node acknowledges the registration, the
    context lists the branch as unacknowledged, and a reader with that context waits for it.
    """

    def __init__(
        self,
        client: AsyncClient,
        *,
        request_id: str,
        branch_id: str,
        regions: tuple[str, ...],
        locator: bytes,
    ) -> None:
        self._started_at_s = time.monotonic()
        # List the branch here already: the task below only starts in the next turn of the loop.
        context = RendezvousContext(request_id, unacknowledged=(branch_id,))
        with use_context(context) as session:
            if session is None:
                raise RuntimeError("use_context returned no session for a context")
            self._session = session
            # The task shares the session, so `context` includes what the registration returns.
            self._task = asyncio.create_task(self._register(client, branch_id, regions, locator))

    @property
    def context(self) -> RendezvousContext:
        """The context for the notification. Read it just before it is sent."""
        return self._session.context

    async def acknowledged_after_s(self) -> float:
        """Waits for the acknowledgement and returns the seconds from the start to it.

        Raises:
            RendezvousError: The registration failed, or its outcome is unknown.
        """
        return await self._task

    def abandon(self) -> None:
        """Cancels the registration, because the post failed. The branch may be registered."""
        self._task.cancel()

    async def _register(
        self, client: AsyncClient, branch_id: str, regions: tuple[str, ...], locator: bytes
    ) -> float:
        await client.register_branch(
            SERVICE,
            regions=regions,
            branch_id=branch_id,
            locator=locator,
            timeout=REGISTER_TIMEOUT_S,
        )
        return time.monotonic() - self._started_at_s


class BackgroundRegistration:
    """A `Registration` that the SDK makes in the background, as for the write of a shim."""

    def __init__(
        self,
        client: AsyncClient,
        *,
        request_id: str,
        branch_id: str,
        regions: tuple[str, ...],
        locator: bytes,
    ) -> None:
        self._started_at_s = time.monotonic()
        self._session = Session(RendezvousContext(request_id), is_new=True)
        spec = BranchSpec(SERVICE, regions, branch_id, locator=locator)
        self._branch = registrar.Registration(client, self._session, spec, is_urgent=False)
        self._ended_at_s = 0.0
        self._branch.future().add_done_callback(self._note_end)

    @property
    def context(self) -> RendezvousContext:
        """See `Registration.context`."""
        return self._session.context

    async def acknowledged_after_s(self) -> float:
        """See `Registration.acknowledged_after_s`."""
        if not self._branch.is_over or self._branch.error:
            await asyncio.wrap_future(self._branch.future())
        return (self._ended_at_s or time.monotonic()) - self._started_at_s

    def abandon(self) -> None:
        """Does nothing. The post may exist, so its branch is registered all the same."""

    def _note_end(self, _: object) -> None:
        self._ended_at_s = time.monotonic()


@dataclass(frozen=True, slots=True, kw_only=True)
class Load:
    """Number, rate and size of the posts of a run."""

    posts: int
    rate_per_s: float
    seed: int
    delay_s: float = 0.0
    """Time that the writer waits between the write and the notification."""
    body_bytes: int = 256
    arrival_timeout_s: float = 60.0
    """Time after the last write in which every notification must arrive and be read."""
    settle_timeout_s: float = 60.0
    """Time after the last read in which every post must become visible."""


@dataclass(frozen=True, slots=True)
class WorkloadResult:
    """What happened to the posts of a run."""

    traces: tuple[PostTrace, ...]
    """Posts that were read, in the order of their reads."""
    errors: tuple[str, ...]
    """One sentence for each post that failed."""
    message_bytes: float | None
    """Average size of a notification. None if there was none."""


@dataclass(slots=True, kw_only=True)
class _Post:
    """A post that was written. The reader of a real system would not know it."""

    post_id: str
    body: bytes
    sent_at_s: float
    write_started_at_s: float
    written_at_s: float
    registration: Request | None
    visible: asyncio.Task[float]
    """Returns when the post became visible in the reader's region."""
    published_at_s: float = 0.0
    replied_at_s: float = 0.0


@dataclass(frozen=True, slots=True)
class _ReadPost:
    post: _Post
    notified_at_s: float
    released_at_s: float
    read_at_s: float
    consistent: bool
    wait: ReaderWait
    registration_s: float


class Workload:
    """One run of the workload.

    Args:
        run_name: Prefix of the post ids.
        store: The datastore that replicates the posts.
        channel: Carries the notifications.
        coordination: How writer and reader coordinate.
        reader_region: Region where the posts are read.
        load: Load of the run.
        progress: Called once per post, when the post was read or has failed.
    """

    def __init__(
        self,
        *,
        run_name: str,
        store: GeoStore,
        channel: Channel,
        coordination: Coordination,
        reader_region: str,
        load: Load,
        progress: Callable[[], None],
    ) -> None:
        self._run_name = run_name
        self._store = store
        self._channel = channel
        self._coordination = coordination
        self._reader_region = reader_region
        self._load = load
        self._progress = progress
        self._published: dict[str, _Post] = {}
        """Posts whose notification has not arrived yet."""
        self._unfinished = load.posts
        """Posts that were neither read nor have failed."""
        self._finished = asyncio.Event()
        self._watching: list[asyncio.Task[float]] = []
        self._message_sizes: list[int] = []
        self._readings: list[_ReadPost] = []
        self._errors: list[str] = []
        self._ids = IdFactory()

    async def run(self, on_write: Callable[[int], None] = lambda _number: None) -> WorkloadResult:
        """Writes every post, reads each once, and waits until all of them are visible.

        Args:
            on_write: Called with the number of each post, from 0, when its write begins.
        """
        async with asyncio.TaskGroup() as tasks:
            receiving = tasks.create_task(self._receive(tasks))
            await self._write_all(tasks, on_write)
            try:
                async with asyncio.timeout(self._load.arrival_timeout_s):
                    await self._finished.wait()
            except TimeoutError:
                for post in self._published.values():
                    self._fail(post.post_id, ChannelError("its notification did not arrive"))
            receiving.cancel()
        traces = await self._trace_all()
        sizes = self._message_sizes
        return WorkloadResult(
            traces=traces,
            errors=tuple(self._errors),
            message_bytes=sum(sizes) / len(sizes) if sizes else None,
        )

    async def _write_all(self, tasks: asyncio.TaskGroup, on_write: Callable[[int], None]) -> None:
        load = self._load
        random = Random(load.seed)  # noqa: S311 - a reproducible load, nothing secret
        starts_at_s = time.monotonic()
        for number in range(load.posts):
            starts_at_s += random.expovariate(load.rate_per_s)
            body = random.randbytes(load.body_bytes)
            await asyncio.sleep(max(0.0, starts_at_s - time.monotonic()))
            tasks.create_task(
                self._write(f"{self._run_name}-{number:06d}", body, sent_at_s=starts_at_s)
            )
            on_write(number)

    async def _write(self, post_id: str, body: bytes, *, sent_at_s: float) -> None:
        """The writer's side of one post: register, write, notify."""
        branch_id = self._ids.branch_id(SERVICE)
        started_at_s = time.monotonic()
        locator = self._store.locator(post_id)
        registration = self._coordination.register(post_id, branch_id, locator)
        try:
            await self._coordination.write(self._store, post_id, body, branch_id, registration)
            post = _Post(
                post_id=post_id,
                body=body,
                sent_at_s=sent_at_s,
                write_started_at_s=started_at_s,
                written_at_s=time.monotonic(),
                registration=registration,
                visible=asyncio.create_task(self._watch(post_id)),
            )
            self._watching.append(post.visible)
            await asyncio.sleep(self._load.delay_s)
            with use_context(registration.context if registration else None):
                header = "".join(itertools.chain(*context_headers().items()))
                self._message_sizes.append(len(post_id) + len(header))
                self._published[post_id] = post
                post.published_at_s = time.monotonic()
                await self._channel.publish(post_id)
            post.replied_at_s = time.monotonic()
        except (GeoStoreError, ChannelError) as error:
            if registration:
                registration.abandon()
            self._published.pop(post_id, None)
            self._fail(post_id, error)

    async def _watch(self, post_id: str) -> float:
        """Returns when the post became visible to the reader, also if the datastore restarts."""
        while True:
            try:
                return await self._store.wait_visible(self._reader_region, post_id)
            except GeoStoreError:
                await asyncio.sleep(RETRY_PAUSE_S)

    async def _receive(self, tasks: asyncio.TaskGroup) -> None:
        """Starts a reader for each notification, until it is cancelled."""
        while True:
            raise_if_cancelled()
            try:
                notifications = await self._channel.receive()
            except ChannelError:
                await asyncio.sleep(RETRY_PAUSE_S)
                continue
            for notification in notifications:
                post = self._published.pop(notification.message, None)
                if post is not None:  # otherwise the channel has delivered it before
                    context = find_context(notification.carrier)
                    tasks.create_task(self._read(post, context, time.monotonic()))

    async def _read(
        self, post: _Post, context: RendezvousContext | None, notified_at_s: float
    ) -> None:
        """The reader's side of one post: wait if the coordination says so, then read once."""
        try:
            found = await self._coordination.read(
                self._store, self._reader_region, post.post_id, context
            )
            read_at_s = time.monotonic()
            registration = post.registration
            registration_s = await registration.acknowledged_after_s() if registration else 0.0
        except (GeoStoreError, RendezvousError) as error:
            if post.registration:
                post.registration.abandon()
            self._fail(post.post_id, error)
            return
        consistent, post.body = found.body == post.body, b""  # large bodies fill the memory
        self._readings.append(
            _ReadPost(
                post=post,
                notified_at_s=notified_at_s,
                released_at_s=found.released_at_s,
                read_at_s=read_at_s,
                consistent=consistent,
                wait=found.wait,
                registration_s=registration_s,
            )
        )
        self._finish()

    async def _trace_all(self) -> tuple[PostTrace, ...]:
        """Waits until every post that was read is visible, and returns the traces."""
        visible = [reading.post.visible for reading in self._readings]
        if visible:
            await asyncio.wait(visible, timeout=self._load.settle_timeout_s)
        traces = tuple(_trace(reading) for reading in self._readings if reading.post.visible.done())
        missing = len(visible) - len(traces)
        self._errors += [f"one of {missing} posts that never became visible"] * missing
        for task in self._watching:
            task.cancel()
        return traces

    def _fail(self, post_id: str, error: Exception) -> None:
        self._errors.append(f"post {post_id}: {type(error).__name__}: {error}")
        self._finish()

    def _finish(self) -> None:
        self._progress()
        self._unfinished -= 1
        if not self._unfinished:
            self._finished.set()


def _trace(reading: _ReadPost) -> PostTrace:
    post, prevented = reading.post, reading.wait.prevented
    if prevented is None:
        prevented = reading.consistent and post.visible.result() > reading.notified_at_s
    return PostTrace(
        post_id=post.post_id,
        sent_at_s=post.sent_at_s,
        write_started_at_s=post.write_started_at_s,
        written_at_s=post.written_at_s,
        published_at_s=post.published_at_s,
        replied_at_s=post.replied_at_s,
        notified_at_s=reading.notified_at_s,
        released_at_s=reading.released_at_s,
        read_at_s=reading.read_at_s,
        visible_at_s=post.visible.result(),
        consistent=reading.consistent,
        prevented=prevented,
        timed_out=reading.wait.timed_out,
        registration_s=reading.registration_s,
    )
