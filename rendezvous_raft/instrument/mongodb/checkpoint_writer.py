"""Commits checkpoints on the primary of a MongoDB replica set, through the application's clients.

A checkpoint is a marker without data. A secondary that has the checkpoint also has every earlier
write, which is the evidence that a fresh read needs.

Rendezvous creates no client of its own. For example, an application reads through a direct
connection to a secondary, and writes through a second client. The writer tries the reading client,
finds that it reaches no primary, and uses the second one. It writes only to a primary of the
reader's own replica set.

`on_primary` keeps a frozen primary from stalling the read, and still gives a distant one its time.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine, Hashable, Iterator
from concurrent.futures import Future
from contextvars import copy_context
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from pymongo import AsyncMongoClient, timeout
from pymongo.errors import NetworkTimeout, PyMongoError
from pymongo.server_selectors import writable_server_selector
from pymongo.topology_description import TOPOLOGY_TYPE

from rendezvous_raft.instrument.mongodb.markers import DatabaseNotes, MarkerCollection
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.protocol.ids import branch_prefix
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.checkpoints import note_answer, note_primary
from rendezvous_raft.tracking.primary_liveness import EXTENSION_S_MAX, wait_for_login
from rendezvous_raft.tracking.sources import NoCheckpoint
from rendezvous_raft.tracking.sync_async import resolved, run_now

ROUND_TRIPS_MAX = 16
"""The round trips of a login, a checkpoint and the deletion of old markers. A step gets that much
extra time, or else fresh reads far from the primary would never get their checkpoint."""

ResultT = TypeVar("ResultT")
_tasks: set[asyncio.Task[Any]] = set()
"""Keeps the logins and steps alive that outlast their request."""


@dataclass(slots=True)
class MongoDbCheckpointWriter:
    """The `CheckpointWriter` for one MongoDB read of the application."""

    read: MarkerCollection
    """The marker collection on the member that the application reads."""
    is_majority: bool
    """Whether the read sees only what a majority has, which lags on a primary too."""
    clients: WeakValueDictionary[int, Any]
    """The application's clients. The reading one may be read-only, or reach only one member."""
    notes_of: Callable[[MarkerCollection], Awaitable[DatabaseNotes]]

    @property
    def key(self) -> Hashable:
        """The replica set and the database. One checkpoint serves the reads of all members."""
        return self.read.origin_text() or (self.read.member.description.address, self.read.database)

    async def is_primary(self, _rule: Rule) -> bool:
        """Returns whether the read sees all commits anyway, and so needs no checkpoint."""
        return self.read.member.description.is_writable and not self.is_majority

    async def commit(self, rule: Rule, timeout_s: float) -> str:
        """Commits a checkpoint and returns its branch id, or raises `NoCheckpoint`."""
        failures: list[NoCheckpoint] = []
        for client in self._candidates(rule):
            try:
                write = partial(self._write, rule, client)
                if branch_id := await on_primary(client, self.read.member, write, timeout_s):
                    return branch_id
            except PyMongoError as error:
                failures.append(NoCheckpoint(f"{error!s:.200}", is_silent=error.timeout))
                if error.timeout and client is self.read.client:
                    break
        raise NoCheckpoint.of_all(failures)

    def _candidates(self, rule: Rule) -> Iterator[Any]:
        own, database = self.read.client, self.read.database
        yield own
        others = [one() for one in self.clients.valuerefs()] if self.read.origin_text() else []
        for client in (one for one in others if one is not None):
            is_alike = isinstance(client, AsyncMongoClient) == isinstance(own, AsyncMongoClient)
            # A client for asyncio belongs to the first event loop that uses it.
            is_free = vars(client).get("_loop") in (None, vars(own).get("_loop"))
            if client is not own and is_alike and is_free and not vars(client).get("_closed"):
                members = client.topology_description.server_descriptions()
                if any(rule.serves(f"{host}:{port}/{database}") for host, port in members):
                    yield client

    async def _write(self, rule: Rule, client: Any, member: Any) -> str:
        """Commits a checkpoint. Returns no id if the member is not the reader's primary."""
        markers = MarkerCollection(client, member, self.read.database)
        if markers.origin_text() != self.read.origin_text() or not member.description.is_writable:
            return ""
        notes = await self.notes_of(markers)
        branch_id = branch_prefix(rule.service) + notes.clock.ulid()
        journals = notes.needs_journal and self.is_majority
        await replace(markers, journals=journals).insert([branch_id])
        note_primary(str(member.description.election_id))
        if not notes.is_tidy:
            note_answer()
            await markers.tidy(notes)
        return branch_id


async def primary_of(client: Any) -> Any:
    """Returns the `Server` that gets the writes of a client. A direct client has only one."""
    with suppress():
        select = client._select_server  # noqa: SLF001
        return await resolved(select(writable_server_selector, None, "insert"))


async def on_primary(
    client: Any, reader: Any, step: Callable[[Any], Awaitable[ResultT]], timeout_s: float
) -> ResultT:
    """Runs a step with the `primary_of` a client, unless that server is silent for `timeout_s`.

    The time limit of pymongo covers a whole block, and discards a login that exceeds it. So a
    login, and a step at a distant primary, run in the background with a longer limit. A login that
    ends late leaves its connection in the client's pool.

    Args:
        client: A client of the application.
        reader: The `Server` of the read. It names the primary before a new client has found it.
        step: Gets the `Server` of the primary.
        timeout_s: How long the primary may send nothing.

    Raises:
        PyMongoError: The step has failed or timed out.
    """

    async def log_in() -> Any:
        with timeout(timeout_s + EXTENSION_S_MAX):
            await MarkerCollection(client, found := await primary_of(client), "admin").ping()
        note_answer()
        return found

    async def run(limit_s: float) -> ResultT:
        with timeout(limit_s):
            return await step(member)

    topology = client._topology  # noqa: SLF001
    members = topology.description.server_descriptions() if topology else {}
    is_direct = len(members) == 1 and topology.description.topology_type == TOPOLOGY_TYPE.Single
    address = next((one for one in members if is_direct or members[one].is_writable), None)
    member: Any = topology.get_server_by_address(address) if address else None
    if member is None or not (member.pool.conns and member.description.is_server_type_known):
        likely = address or reader.description.primary or ("", 0)
        member = await _in_background(client, log_in(), likely, timeout_s)
    travel_s = ROUND_TRIPS_MAX * (member.description.round_trip_time or 0.0)
    if travel_s < timeout_s / 2:
        return await run(timeout_s)
    work = run(timeout_s + travel_s)
    return await _in_background(client, work, member.description.address, timeout_s)


async def _in_background(
    client: Any, work: Coroutine[Any, Any, ResultT], address: tuple[str, int], timeout_s: float
) -> ResultT:
    """Returns the result of some work, or leaves it running if its server falls silent."""
    result: Future[ResultT] | asyncio.Task[ResultT]

    def run() -> None:
        try:
            result.set_result(run_now(work))
        except Exception as error:  # noqa: BLE001 - the reader gets it
            result.set_exception(error)

    if isinstance(client, AsyncMongoClient):
        _tasks.add(result := asyncio.create_task(work))
        result.add_done_callback(_forget)
    else:
        result, target = Future(), partial(copy_context().run, run)
        try:
            threading.Thread(target=target, name="rendezvous-connect", daemon=True).start()
        except RuntimeError:  # The process is exiting, or has too many threads.
            with timeout(timeout_s):
                return await work
    if not await wait_for_login(result, *address, timeout_s):
        raise NetworkTimeout(f"no primary has answered within {timeout_s:g} s")
    return result.result()


def _forget(task: asyncio.Task[Any]) -> None:
    _tasks.discard(task)
    if not task.cancelled():
        task.exception()  # The read has reported the failure, so asyncio need not log it.
