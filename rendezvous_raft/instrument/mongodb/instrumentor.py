"""Instruments pymongo, synchronous and asyncio, so that reads see their request's writes.

A rule's patterns match `<database>.<collection>`. Only pymongo's public methods know what a call
does, and only its server selection knows which member of the replica set runs the call. So both
have a hook, and a context variable carries the `_Call` from the first to the second.

A marker is always written after its data. Secondaries apply writes in order, so a member that has
the marker also has the data. For example, a request calls `insert_one` and then `find_one`:

1. `_method` notes that `insert_one` writes. Once pymongo has selected the primary, `_select` begins
   the branch.
2. After the insert, `_mark` puts the marker into the database's collection `rendezvous_branches`.
3. For `find_one`, pymongo selects a secondary, and `_select` checks for the marker there. If the
   secondary lags, the read waits, or falls back: `_select` then returns the primary instead.
4. If the primary answers with an error, `_read` repeats the read without a fallback.

The marker of a transaction follows the commit, because a refused marker within the transaction
would abort it.

`Session` is a Rendezvous request's state in this process, and is unrelated to pymongo's
`ClientSession`. A `Write` tracks the branches of a call or transaction in one database. Its
*origin* is a short text in the context that identifies that database. A *checkpoint* is a marker
without data, which proves that a secondary has all earlier writes.

The same coroutines serve both kinds of client. `resolved` awaits a result only if it is awaitable,
and `run_now` runs a synchronous client's coroutine without an event loop.
"""

from __future__ import annotations

import os
from asyncio import current_task
from collections.abc import Callable, Iterable, Mapping
from contextvars import ContextVar
from copy import copy
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import cache, partial
from importlib import import_module
from inspect import iscoroutinefunction, signature
from threading import get_ident
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary, finalize

from pymongo import AsyncMongoClient, MongoClient
from pymongo.errors import (
    BulkWriteError,
    ConnectionFailure,
    NotPrimaryError,
    OperationFailure,
    PyMongoError,
    WriteError,
)
from pymongo.server_type import SERVER_TYPE
from pymongo.topology_description import TOPOLOGY_TYPE

from rendezvous_raft.base.proofs.names import Namer
from rendezvous_raft.base.system import clock
from rendezvous_raft.context import Session, current_session
from rendezvous_raft.instrument.mongodb import calls
from rendezvous_raft.instrument.mongodb.calls import READS, WRITES, CallEffects, Namespace
from rendezvous_raft.instrument.mongodb.checkpoint_writer import (
    MongoDbCheckpointWriter,
    on_primary,
    primary_of,
)
from rendezvous_raft.instrument.mongodb.markers import DatabaseNotes, MarkerCollection
from rendezvous_raft.instrument.ordered import OrderedInstrumentor
from rendezvous_raft.instrument.patching import private_names
from rendezvous_raft.instrument.patching.patcher import Always, Hook
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.markers import BESIDE, MARKER_TABLE, record_prefix
from rendezvous_raft.protocol.shard_map import with_hint
from rendezvous_raft.tracking.backoff import Backoff
from rendezvous_raft.tracking.call_deadlines import asking_primary, fails_open
from rendezvous_raft.tracking.primary_liveness import run_until
from rendezvous_raft.tracking.read_source import SeenMarkers, Snapshot, Source, WaitOn
from rendezvous_raft.tracking.reads import observations, unprotected
from rendezvous_raft.tracking.reads.wait_budget import ATTEMPT_S_MIN
from rendezvous_raft.tracking.sync_async import resolved, run_now
from rendezvous_raft.tracking.writes.write import State, Write, find_earlier_markers

DATABASES_MAX = 1_000
"""How many `DatabaseNotes` a process remembers, which bounds its memory."""
_INTERNAL = frozenset({"", "$external", "admin", "config", "local"})
"""The databases without data of the application."""
_ROUTERS = frozenset({SERVER_TYPE.Mongos, SERVER_TYPE.LoadBalancer})
"""The servers that choose another member for each call, so a marker check proves nothing there."""
_UNAUTHORIZED = 13
_ABORTED = "TransientTransactionError"
"""The label of the errors after which a transaction is known not to have committed."""


@dataclass(slots=True)
class _Writes:
    """What a call or a transaction has written."""

    by_database: dict[tuple[str, Session | None], Write] = field(default_factory=dict)
    client: Any = None
    member: Any = None
    """The `Server` of pymongo that has executed the writes."""
    attempts: int = 0
    """How often pymongo has selected a server for the writes. A retry selects again."""
    election: str = ""
    """The election id of `member` at the time of the writes."""
    is_durable: bool = False
    """Whether the acknowledged writes survive an election, as they do with `w="majority"`."""
    may_be_committed: bool = False
    """Whether a commit has ended with an unknown outcome."""
    journals: bool = False
    """Whether the marker waits for the primary's journal, as the write itself has done."""
    finalizer: Any = None
    """Ends a transaction whose session the application drops without ending it."""


@dataclass(slots=True)
class _Call:
    """A public method of pymongo in progress."""

    effects: CallEffects
    owner: Any
    """The collection, database or client whose method it is."""
    write_concern: Any = None
    writes: _Writes = field(default_factory=_Writes)
    """The call's writes, unless they belong to a transaction."""
    runner: object = None
    """The task or thread that executes the call. Background tasks that pymongo starts meanwhile
    inherit the context variable, and must not act for the call."""
    session: Any = None
    """The `ClientSession` in whose transaction the call runs."""
    has_fallen_back: bool = False
    stays: bool = False
    """Whether the read has failed on the primary, and must run on the member that pymongo chose."""


class MongoDbInstrumentor(OrderedInstrumentor):
    """Instruments pymongo. See `Instrumentor`.

    Example:
        ```python
        posts = Rule(service="posts", patterns=["blog.*"], regions=["eu", "us"])
        MongoDbInstrumentor([posts]).instrument()
        ```
    """

    _runs_without_session = True

    def __init__(self, rules: Iterable[Rule], **clients: Any) -> None:
        super().__init__(rules, **clients)
        self._call: ContextVar[_Call | None] = ContextVar("rendezvous_mongodb", default=None)
        self._transactions: WeakKeyDictionary[Any, _Writes] = WeakKeyDictionary()
        self._snapshots: WeakKeyDictionary[Any, Snapshot] = WeakKeyDictionary()
        self._ahead_of_majority: set[str] = set()
        """The primaries that may have acknowledged writes of this process without a majority. On
        any other primary, a majority read need not wait for the markers of those writes."""
        self._notes: dict[str, DatabaseNotes] = {}
        """The cached id, clock and cleanup state of each database, by its primary and its name."""
        self._seen: WeakKeyDictionary[Session, dict[str, SeenMarkers]] = WeakKeyDictionary()
        self._backoffs: WeakKeyDictionary[Session, Backoff] = WeakKeyDictionary()
        """For each request whose primary has not answered, when its reads may fall back again.
        Otherwise each of its reads would wait for that primary."""
        self._answered_s: WeakKeyDictionary[Session, dict[int, float]] = WeakKeyDictionary()
        """For each request and client, when the primary last answered a ping. A ping before each
        fallback would double the commands on the primary."""
        self._clients: WeakValueDictionary[int, Any] = WeakValueDictionary()
        """The application's clients, for checkpoints. The key is the `id`, because clients with the
        same hosts are equal even if their users differ."""

    def hooks(self) -> Iterable[tuple[type, str, Hook]]:
        """Yields the functions of pymongo to patch, each with its hook.

        A hook in `Always` also runs outside of requests.
        """
        private_names.require("pymongo")
        public = [
            ("collection.{}Collection", (*WRITES, *READS, *calls.DEFINITIONS), calls.of_collection),
            ("database.{}Database", calls.DATABASE_METHODS, calls.of_database),
            ("mongo_client.{}MongoClient", calls.CLIENT_METHODS, calls.of_client),
        ]
        session = "client_session.{}ClientSession"
        hooks: list[tuple[str, str, Hook]] = [
            (place, name, partial(_run_hook, partial(self._method, describe)))
            for place, names, describe in public
            for name in names
        ]
        hooks += [
            ("mongo_client.{}MongoClient", "__init__", Always(self._create_client)),
            ("cursor.{}Cursor", "_refresh", partial(_run_hook, self._fetch)),
            ("mongo_client.{}MongoClient", "_select_server", partial(_run_hook, self._select)),
            ("mongo_client.{}MongoClient", "_retryable_read", partial(_run_hook, self._read)),
            ("change_stream.{}ChangeStream", "try_next", Always(_run_hook, _next_change)),
            ("pool.Pool", "checkin", partial(_run_hook, self._check_in)),  # codespell:ignore
            (session, "commit_transaction", Always(_run_hook, self._commit)),
            (session, "abort_transaction", Always(_run_hook, self._abort)),
            (session, "_end_session", Always(_run_hook, self._abort)),
        ]
        for package, prefix in (("synchronous", ""), ("asynchronous", "Async")):
            for place, name, hook in hooks:
                module, _, kind = place.format(prefix).partition(".")
                yield getattr(import_module(f"pymongo.{package}.{module}"), kind), name, hook

    async def checkpoint(self, target: Any) -> bool:
        """Writes markers without data to a `Database`. Returns whether a rule has applied."""
        client = getattr(target, "client", None)
        if not isinstance(client, MongoClient | AsyncMongoClient):
            return False
        writes = _Writes(client=client, member=await primary_of(client))
        if writes.member.description.is_writable:
            await self._begin(writes, [(target.name, None)], w=1)
        has_rules = bool(writes.by_database)
        await self._finish(writes)
        return has_rules

    def _create_client(
        self, original: Hook, client: Any, /, *arguments: Any, **options: Any
    ) -> None:
        original(client, *arguments, **options)
        self._clients[id(client)] = client

    async def _method(
        self, describe: Hook, original: Hook, owner: Any, /, *arguments: Any, **options: Any
    ) -> Any:
        """Runs a public method of pymongo, and then writes the markers for what it has written."""
        method = original.__name__
        named = dict(zip(_parameters(original), arguments, strict=False)) | options
        concern = options.get("write_concern") if method == "bulk_write" else None
        call = _Call(describe(owner, method, named), owner, concern or owner.write_concern)
        try:
            result = await self._within(call, partial(original, owner, *arguments, **options))
        except BaseException as error:
            # After a retry, an earlier attempt may have written, even if the last one was rejected.
            if _is_rejected(method, error) and call.writes.attempts == 1:
                _withdraw(call.writes)
            await _mark(call.writes, error)
            raise
        await self._finish(call.writes)
        is_listing = method.startswith("list_collection") and current_session() is not None
        # The marker collection stays hidden, unless the application's filter asks for it.
        if is_listing and MARKER_TABLE not in str(named.get("filter")):
            _hide_markers(result)
        return result

    async def _fetch(self, original: Hook, cursor: Any) -> Any:
        """Fetches a cursor's next batch. Only the first batch is a read that may have to wait."""
        collection = cursor.collection
        is_new = cursor.cursor_id is None
        effects = CallEffects((collection.database.name, collection.name) if is_new else None)
        return await self._within(_Call(effects, collection), partial(original, cursor))

    async def _within(self, call: _Call, execute: Callable[[], Any]) -> Any:
        """Runs pymongo's code with `call` as the current call, so that `_select` can find it."""
        token, call.runner = self._call.set(call), _runner()
        try:
            return await resolved(execute())
        except OperationFailure as error:
            if call.session is not None and _has_aborted(error):
                await self._end_without_commit(call.session)
            raise
        finally:
            call.runner = call.session = None
            self._call.reset(token)

    async def _read(self, original: Hook, /, *arguments: Any, **options: Any) -> Any:
        """Runs a read. If that fails on the primary, the secondary may still be able to answer.

        The secondary may have an index that the primary lacks, or be quick enough for `maxTimeMS`.
        """
        try:
            return await resolved(original(*arguments, **options))
        except OperationFailure:
            call = self._call.get()
            if call is None or call.runner != _runner() or call.stays or not call.has_fallen_back:
                raise
            call.stays = True
        return await resolved(original(*arguments, **options))

    async def _select(
        self, original: Hook, client: Any, selector: Any, session: Any, *rest: Any, **options: Any
    ) -> Any:
        """Returns the member that runs the current call.

        Before a read, this waits for the request's writes. Before a write, it begins the branches.
        """
        member = await resolved(original(client, selector, session, *rest, **options))
        call = self._call.get()
        if call is None or call.runner != _runner():
            return member
        request, place = current_session(), call.effects.read
        for database, _ in filter(None, (place, *call.effects.written)):
            server = f"{_address(member)}/{database}"
            if database not in _INTERNAL and self.may_adopt(server):
                has_notes = await MarkerCollection(client, member, database).has_notes()
                self.adopt(server, has_table=has_notes)
        # In observe mode, Rendezvous only reports stale reads. The report names the collection.
        if place and self.reader.observes:
            observations.name_data(".".join(filter(None, place)))
        # An unprotected read of a secondary increments `rendezvous_reads_without_evidence_total`.
        if place and request is None:
            is_replica, address = _is_replica(member, selector), _address(member)
            rules = self._rules_for(address, place)
            unprotected.note_read(rules, is_replica=is_replica, server=("mongodb", address))
        if request is None:
            return member
        if session is not None and session.in_transaction:
            call.session = session
        member = await self._wait(call, client, member, session, selector)
        # A secondary refuses a write, unless it forwards the write to the primary, as for `$out`.
        if call.effects.written and (member.description.is_writable or call.effects.is_forwarded):
            await self._before_write(call, client, member, session)
        return member

    async def _before_write(self, call: _Call, client: Any, member: Any, session: Any) -> None:
        """Begins the branches of a call, or adds them to those of the call's transaction."""
        writes, concern = call.writes, call.write_concern
        if in_transaction := session is not None and session.in_transaction:
            writes = self._transactions.setdefault(session, _Writes())
            if writes.finalizer is None:
                writes.finalizer = finalize(session, _abandon, writes, os.getpid())
                writes.finalizer.atexit = False
            concern = session._transaction.opts.write_concern  # noqa: SLF001
        writes.client = client
        writes.member = member if member.description.is_writable else await primary_of(client)
        writes.attempts += 1
        await self._begin(writes, call.effects.written, getattr(concern, "document", {}).get("w"))
        # The writes of a transaction stay uncommitted after this call returns.
        if in_transaction:
            for write in writes.by_database.values():
                write.stays_open()

    async def _wait(
        self, call: _Call, client: Any, member: Any, session: Any, selector: Any
    ) -> Any:
        """Waits until a member has the writes. Returns it, or the primary after a fallback."""
        place, snapshot = call.effects.read, None
        if session is not None and (session.in_transaction or session.options.snapshot):
            snapshot = self._snapshot(session)
            if not snapshot.is_taken and place is None:
                # A write takes the snapshot without a wait. Later reads still check for markers.
                snapshot.taken_s = clock.monotonic()
            elif not snapshot.is_taken and place is not None:
                # The first read takes the snapshot for all later reads, so it waits for
                # the writes to every collection.
                place = place[0], None
        if place is None:
            return member
        level = "local" if call.owner.read_concern.level in (None, "local") else "majority"
        markers = MarkerCollection(client, member, place[0], "majority" if snapshot else level)
        # Only a check within the application's session shows what its snapshot contains.
        if snapshot is not None and snapshot.is_taken:
            markers = replace(markers, session=session, collection=place[1])
        rules = self._rules_for(_address(member), place)
        # With a read preference other than the primary, a router may choose any secondary.
        if member.description.server_type in _ROUTERS and getattr(selector, "mode", None):
            rules = [_distrusting(rule) for rule in rules]
        is_majority = session.options.snapshot if snapshot else level == "majority"
        chosen = member

        def source_of(markers: MarkerCollection, **more: Any) -> Source:
            is_replica = partial(_is_replica, markers.member, selector)
            more |= {"is_replica": is_replica, "may_lag": lambda _: is_replica()}
            return self._source(markers, is_majority=is_majority, snapshot=snapshot, **more)

        async def fall_back(rule: Rule, left_s: float, wait_on: WaitOn) -> bool:
            # A fallback needs no further proof: the replica set names its own primary, and the
            # client logs in to every member as the same user.
            nonlocal chosen
            topology = client._topology.description  # noqa: SLF001 - the public one opens it
            has_primary = topology.topology_type == TOPOLOGY_TYPE.ReplicaSetWithPrimary
            if member.description.is_writable or call.effects.written or not has_primary:
                return False
            with asking_primary(proceeds=fails_open(rule)) as end_s:
                if not await self._has_live_primary(client, member, left_s, end_s):
                    return False
            chosen = await primary_of(client)
            await wait_on(source_of(MarkerCollection(client, chosen, markers.database, level)))
            return True

        source = source_of(markers, fall_back=None if snapshot or call.stays else fall_back)
        is_async = isinstance(client, AsyncMongoClient)
        call.has_fallen_back = await self.reader.wait(rules, source, is_async=is_async)
        return chosen

    async def _has_live_primary(
        self, client: Any, reader: Any, left_s: float, end_s: float
    ) -> bool:
        """Pings the primary before a fallback. pymongo takes long to notice a frozen member.

        A marker check and the application's own query follow, and neither can return to the
        secondary. So the ping gets only a third of the time until `end_s`.
        """
        session, began_s = current_session(), clock.monotonic()
        if session is None or began_s >= end_s:
            return False
        if (backoff := self._backoffs.setdefault(session, Backoff())).is_active:
            return False
        answered_s = self._answered_s.setdefault(session, {})
        last_answer_s = answered_s.get(id(client))
        if last_answer_s is not None and clock.monotonic() < last_answer_s + ATTEMPT_S_MIN:
            return True
        ping = partial(
            on_primary,
            client,
            reader,
            lambda one: MarkerCollection(client, one, "admin").ping(),
            max(left_s, ATTEMPT_S_MIN),
        )
        try:
            is_async = isinstance(client, AsyncMongoClient)
            await run_until(began_s + (end_s - began_s) / 3, ping, is_async=is_async)
        except (PyMongoError, TimeoutError):
            backoff.note_failure(clock.monotonic() - began_s)
            return False
        backoff.note_success()
        answered_s[id(client)] = clock.monotonic()
        return True

    def _source(self, markers: MarkerCollection, *, is_majority: bool, **more: Any) -> Source:
        """Returns the functions with which `tracking/reads/` examines the read's member."""
        address = _address(markers.member)
        # Even on the primary, a majority read can miss what this process has written there.
        is_behind = is_majority and address in self._ahead_of_majority
        seen = self._seen_markers(markers, is_behind=is_behind)
        is_on_primary = markers.member.description.server_type == SERVER_TYPE.RSPrimary
        # A majority read lags on the primary too, so waiting helps there as it does on a secondary.
        seen.is_primary = is_on_primary and not is_majority
        return Source(
            server=address,
            system="mongodb",
            check_markers=markers.find_markers,
            origin=markers.origin_text,
            seen_markers=seen,
            explain=markers.explain,
            checkpoint_writer=partial(
                MongoDbCheckpointWriter, markers, is_majority, self._clients, self._notes_of
            ),
            **more,
        )

    def _seen_markers(self, markers: MarkerCollection, *, is_behind: bool = False) -> SeenMarkers:
        """Returns the markers that the current request has seen on a member.

        pymongo hides its connections, so the member's process id and election id reveal a restart
        or a failover. `is_behind` says that the read may miss even this process's writes to the
        member, so the read must check for their markers too.
        """
        member, session = markers.member.description, current_session()
        assert session is not None  # noqa: S101 - hooks run only within a request
        process = (member.topology_version or {}).get("processId")
        server = f"{member.address} {process} {member.election_id} {markers.database}"
        identity = server if member.is_writable and not is_behind else ""
        seen_by_server = self._seen.setdefault(session, {})
        key = f"{server} {markers.level} {identity}"
        return seen_by_server.get(key) or seen_by_server.setdefault(key, SeenMarkers(identity))

    def _snapshot(self, session: Any) -> Snapshot:
        """Returns the record of when a `ClientSession` took its current snapshot."""
        is_first = session._starting_transaction or (  # noqa: SLF001
            session.options.snapshot and session._snapshot_time is None  # noqa: SLF001
        )
        if is_first or session not in self._snapshots:
            self._snapshots[session] = Snapshot()
            if not is_first:  # The session took its snapshot before the request.
                self._snapshots[session].taken_s = float("-inf")
        return self._snapshots[session]

    def _rules_for(self, address: str, place: Namespace) -> list[Rule]:
        database, collection = place
        server = f"{address}/{database}"
        if database in _INTERNAL or collection == MARKER_TABLE:
            return []
        if collection is not None:
            return self.select(server, [f"{database}.{collection}"])
        return [
            rule
            for rule in self.select(server)
            if any(_may_match(database, pattern) for pattern in rule.patterns)
        ]

    async def _begin(self, writes: _Writes, places: Iterable[Namespace], w: object) -> None:
        """Begins a `Write` for each database in which a rule covers the written data.

        `w` is that option of the write concern, or None for the server's default.
        """
        writes.election = str(writes.member.description.election_id)
        if w != "majority":
            self._ahead_of_majority.add(_writer(writes.member))
        session = current_session()
        assert session is not None  # noqa: S101 - hooks run only within a request
        for place in places:
            server, key = _writer(writes.member), (place[0], session)
            if not (rules := self._rules_for(server, place)):
                continue
            markers = MarkerCollection(writes.client, writes.member, place[0])
            seen = self._seen_markers(markers)
            if key not in writes.by_database:
                notes = await self._notes_of(markers)
                writes.is_durable = notes.defaults_to_majority if w is None else w == "majority"
                writes.journals = notes.needs_journal and not isinstance(w, int)
                origin = markers.origin(notes.ids).text
                for rule in rules:
                    await find_earlier_markers(session, rule, origin, seen, markers.find_markers)
                writes.by_database[key] = self.begin_write(
                    (),
                    server,
                    database=place[0],
                    origin=origin,
                    is_async=isinstance(writes.client, AsyncMongoClient),
                    seen_markers=seen,
                    ulid=partial(_ulid, markers.name(), notes, session.request_id),
                    locator=BESIDE + markers.origin_text().encode(),
                )
            writes.by_database[key].move_to(server, seen)  # a retry may find another primary
            writes.by_database[key].add(rules)

    async def _notes_of(self, markers: MarkerCollection) -> DatabaseNotes:
        """Returns a database's cached `DatabaseNotes`, or reads them if they have expired."""
        identity = self._seen_markers(markers).identity
        notes = self._notes.get(identity)
        if notes is None or clock.monotonic() >= notes.expires_s:
            if len(self._notes) >= DATABASES_MAX:
                self._notes = {}
            notes = self._notes[identity] = await markers.read_notes()
        return notes

    async def _finish(self, writes: _Writes) -> None:
        """Writes the markers of successful writes, and deletes old markers if that is due."""
        pending = dict(writes.by_database)
        await _mark(writes)
        for (database, _), write in pending.items():
            notes = self._notes.get(write.seen_markers.identity if write.seen_markers else "")
            if notes is not None and not notes.is_tidy and write.state is State.MARKED:
                await MarkerCollection(writes.client, writes.member, database).tidy(notes)
            await write.confirm_async()

    async def _check_in(self, original: Hook, pool: Any, connection: Any) -> Any:
        """Inserts the marker of a write with `w=0`, before its connection returns to the pool.

        Such a write gets no answer, so only a marker on the same connection is sure to follow it.
        """
        call = self._call.get()
        try:
            is_writing = call and call.writes.by_database and call.runner == _runner()
            if call and is_writing and not call.write_concern.acknowledged:
                await _mark(call.writes, connection=connection)
        finally:
            await resolved(original(pool, connection))

    async def _commit(self, original: Hook, session: Any) -> None:
        writes = self._transactions.get(session) or _Writes()
        try:
            await resolved(original(session))
        except BaseException as error:
            is_aborted = isinstance(error, PyMongoError) and error.has_error_label(_ABORTED)
            # An abort proves nothing if an earlier attempt to commit had an unknown outcome.
            if is_aborted and not writes.may_be_committed:
                _withdraw(writes)
                await _mark(writes, error)
            else:  # the application may repeat the commit, which the marker must not overtake
                writes.may_be_committed = True
            raise
        self._forget(session)
        await self._finish(writes)

    async def _abort(self, original: Hook, session: Any, *rest: Any, **options: Any) -> None:
        try:
            await resolved(original(session, *rest, **options))
        finally:
            await self._end_without_commit(session)

    async def _end_without_commit(self, session: Any) -> None:
        if (writes := self._forget(session)) is not None:
            unknown = ConnectionFailure("the outcome of the commit is unknown")
            if not writes.may_be_committed:
                _withdraw(writes)
            await _mark(writes, unknown if writes.may_be_committed else None)

    def _forget(self, session: Any) -> _Writes | None:
        if (writes := self._transactions.pop(session, None)) is not None:
            writes.finalizer.detach()
        return writes


def _run_hook(hook: Hook, original: Hook, /, *arguments: Any, **options: Any) -> Any:
    """Runs a coroutine function as the hook of a synchronous or an asyncio function."""
    steps = hook(original, *arguments, **options)
    return steps if iscoroutinefunction(original) else run_now(steps)


def _runner() -> object:
    """Returns the current task, or outside of an event loop the id of the thread."""
    try:
        return current_task() or get_ident()
    except RuntimeError:
        return get_ident()


@cache
def _parameters(method: Hook) -> list[str]:
    """Returns the names of a method's parameters. `signature` is too slow for each call."""
    return list(signature(method).parameters)[1:]


def _may_match(database: str, pattern: str) -> bool:
    """Returns whether a pattern can match a collection of a database. A `*` can span the dot."""
    start, star, _ = pattern.partition(".")[0].partition("*")
    return fnmatchcase(database, start + star)


def _distrusting(rule: Rule) -> Rule:
    """Returns a copy of a rule without `trust_connection`, so that no marker check is trusted.

    It bypasses the constructor, which refuses that setting together with `fresh`.
    """
    other = copy(rule)
    object.__setattr__(other, "trust_connection", False)
    return other


def _is_replica(member: Any, selector: Any) -> bool:
    """Returns whether a read goes to a secondary, or to a router that may choose one."""
    is_routed = member.description.server_type in _ROUTERS and getattr(selector, "mode", None)
    return bool(is_routed) or not member.description.is_writable


def _address(member: Any) -> str:
    return "{}:{}".format(*member.description.address)


def _writer(member: Any) -> str:
    """Returns where the writes go. With a direct connection, the member can be a secondary."""
    description = member.description
    if not description.is_writable and description.primary:
        return "{}:{}".format(*description.primary)
    return _address(member)


def _is_rejected(method: str, error: BaseException) -> bool:
    """Returns whether a failed call has changed nothing. A bulk write can fail halfway."""
    if isinstance(error, WriteError):
        return "_one" in method
    is_forbidden = isinstance(error, OperationFailure) and error.code == _UNAUTHORIZED
    return is_forbidden and method in WRITES and method != "bulk_write"


def _has_aborted(error: OperationFailure) -> bool:
    """Returns whether the server has ended the transaction. Not every refused command ends it."""
    if isinstance(error, BulkWriteError):
        return bool(error.details.get("writeErrors"))
    return isinstance(error, WriteError) or error.has_error_label(_ABORTED)


def _hide_markers(listed: Any) -> None:
    """Removes the marker collection from a list of names, or from a cursor's first batch."""
    entries = listed if isinstance(listed, list) else listed._data  # noqa: SLF001
    for entry in list(entries):
        if (entry if isinstance(entry, str) else entry["name"]) == MARKER_TABLE:
            entries.remove(entry)


async def _next_change(original: Hook, stream: Any) -> Any:
    """Skips the markers in the changes of a database, unless the stream asks for them."""
    while True:
        change = await resolved(original(stream))
        place = change.get("ns") if isinstance(change, Mapping) else None
        if not isinstance(place, Mapping) or str(place.get("coll")).lower() != MARKER_TABLE:
            return change
        if MARKER_TABLE in f"{stream._target!r} {stream._pipeline}":  # noqa: SLF001
            return change


def _withdraw(writes: _Writes) -> None:
    """Ends writes that have changed nothing.

    If a reader may already be waiting for a write, that write stays and still gets its marker.
    """
    writes.election = ""  # There is no data that an election could lose.
    for key, write in list(writes.by_database.items()):
        write.rolled_back()
        if write.state is not State.AWAITED:
            del writes.by_database[key]


def _abandon(writes: _Writes, pid: int) -> None:
    """Ends a transaction that nobody can commit any more. The garbage collector may call this."""
    if os.getpid() != pid:
        return  # The parent still has the session.
    if not writes.may_be_committed:
        _withdraw(writes)
    for (database, _), write in writes.by_database.items():
        retry = partial(_insert_again, writes.client, "", database, _ids_of(write))
        write.marker_failed(None, retry)


def _ids_of(write: Write) -> list[str]:
    """Returns the ids of a write's markers, and that of its caller's record."""
    branch_ids = [one for _, one in write.markers]
    if branch_ids and (caller := write.caller):
        branch_ids.append(record_prefix(caller) + horizon.split(branch_ids[0])[1])
    return branch_ids


async def _mark(
    writes: _Writes, error: BaseException | None = None, connection: Any = None
) -> None:
    """Writes the markers and ends the writes. Raises only if it is cancelled."""
    pending, writes.by_database = writes.by_database, {}
    # After a lost connection or a cancellation, an attempt now would only delay the application.
    # `marker_failed` retries in the background.
    failure = error if isinstance(error, ConnectionFailure) or _is_cancellation(error) else None
    # Only an acknowledged write that an election can lose ties its retry to the same primary.
    election = "" if error or writes.is_durable else writes.election
    for (database, _), write in pending.items():
        branch_ids = _ids_of(write)
        retry = partial(_insert_again, writes.client, election, database, branch_ids)
        if failure is None:
            try:
                markers = MarkerCollection(
                    writes.client, writes.member, database, journals=writes.journals
                )
                await markers.insert(branch_ids, connection)
            except BaseException as caught:  # noqa: BLE001 - a cancellation is raised below
                failure = caught
        if failure is None:
            write.committed()
        else:
            write.marker_failed(failure, retry)
    if failure is not None and failure is not error and _is_cancellation(failure):
        raise failure


def _is_cancellation(error: BaseException | None) -> bool:
    return error is not None and not isinstance(error, Exception)


async def _insert_again(client: Any, election: str, database: str, branch_ids: list[str]) -> None:
    """Retries failed markers. Given an `election` id, it raises if the primary has another one.

    An address would not suffice: a member can roll back a write and then become primary again.
    """
    member = await primary_of(client)
    if election and election != str(member.description.election_id):
        raise NotPrimaryError("the primary has changed, and may have lost the write")
    await MarkerCollection(client, member, database).insert(branch_ids)


def _ulid(server: str, notes: DatabaseNotes, request_id: str) -> str:
    """Returns the ULID of a write. It names the primary, so that a reader can prove a rollback."""
    if not server:
        return notes.clock.ulid(request_id)
    return with_hint(Namer(server).ulid(notes.clock.now_ms()), request_id)
