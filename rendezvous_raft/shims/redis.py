"""Writes to Redis together with a branch, for redis-py.

A transaction (MULTI/EXEC) has the data, the marker of the branch, and an entry in the stream of the
service. A replica applies all of it at once. So whoever sees the marker also sees the data, and
monitors that read the stream learn of it at once (B1, B2).

redis-py needs much more time for the five commands of that transaction than for one. So `write`
sends them as one script, which replicas also apply at once. If the server refuses the script, the
transaction follows. So the right to run scripts is optional, and callers get the usual errors.

The id of a write names the primary, so that a monitor can release the write if a failover loses it
(`proofs/redis_release.py`). For that, a shim that writes asks for `INFO replication` once a second.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Sequence
from contextlib import suppress as ignore
from functools import cache
from traceback import walk_tb
from typing import Any

import redis
import redis.asyncio
import redis.asyncio.client
import redis.asyncio.cluster
import redis.client
import redis.cluster
from redis.exceptions import ExecAbortError, NoPermissionError

from rendezvous_raft.base.proofs.names import writer_of
from rendezvous_raft.base.proofs.redis_release import name_in_redis
from rendezvous_raft.base.system import clock
from rendezvous_raft.client import AsyncClient, Client
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.markers import (
    MARKER_PREFIX,
    MARKER_TTL_S,
    NO_CLUSTER,
    Layout,
    check_marker_ttl,
    marker_key,
    stream_key,
)
from rendezvous_raft.protocol.off_switch import is_disabled
from rendezvous_raft.shims.branch_list import advise
from rendezvous_raft.shims.tracking import AsyncWriteTracker, WriteTracker, confirm, confirm_async
from rendezvous_raft.tracking.sync_async import resolved, run_now

STREAM_ENTRIES_MAX = 10_000
"""Length of a stream, roughly. A monitor that misses entries finds the markers themselves."""
_DONE = 0
_SCRIPT = f"""
if not (redis.acl_check_cmd('SET', KEYS[2], '')
  and redis.acl_check_cmd('XADD', KEYS[3], '*', '', '')) then return {{err='NOPERM marker'}} end
redis.call('SET', KEYS[1], unpack(ARGV, 4))
local marked = redis.pcall('SET', KEYS[2], ARGV[1], 'EX', ARGV[2])
local id = redis.pcall('XADD', KEYS[3], 'MAXLEN', '~', {STREAM_ENTRIES_MAX}, '*', 'branch', ARGV[3])
return (marked.err or id.err) and {{1, marked, id}} or {_DONE}
""".encode()
"""Does what a SET and `marker_commands` do. The script can fail only before its first write, and it
always fails there on servers older than Redis 7. After that write, the script returns `_DONE`, or
the three results if one of them is an error."""
_SCRIPT_VALUE_MAX = 16_384
"""The server copies the arguments of a script, so a longer value goes into a transaction."""
_PAUSE_S = 60.0
"""How long a shim sends no script or INFO after a refusal, which would double the load."""
_NAME_S = 1.0
"""How long a shim trusts its primary's name, and how long a write may take before a monitor could
take it for lost. A monitor waits several times as long."""

Pipeline = redis.client.Pipeline | redis.asyncio.client.Pipeline
CLUSTER = (redis.cluster.ClusterPipeline, redis.asyncio.cluster.ClusterPipeline)


def is_rejected(error: Exception) -> bool:
    """Tells whether Redis has definitely not executed a transaction that ended with this error.

    Redis does not roll back. If one command fails while the transaction runs, Redis still executes
    the others. So call `execute(raise_on_error=False)`, which raises no error of such a command.
    """
    cause = error.__context__
    if isinstance(error, redis.WatchError):
        # redis-py also raises it if the connection was lost, perhaps after the EXEC.
        return not isinstance(cause, redis.ConnectionError | redis.TimeoutError | OSError)
    if isinstance(error, redis.DataError):  # redis-py cannot send one of the arguments
        return True
    functions = {frame.f_code.co_name for frame, _ in walk_tb(error.__traceback__)}
    if "get_connection" in functions:  # redis-py gets its connection before it sends anything
        return True
    is_refused = isinstance(error, ExecAbortError) or isinstance(cause, ExecAbortError)
    return is_refused and _is_first_attempt(error)


def _is_first_attempt(error: Exception) -> bool:
    """Tells whether redis-py has sent the transaction only once.

    After a lost connection, redis-py sends it again. The first attempt may have been executed, even
    if the server refuses the second one, for example after a failover. redis-py counts the failures
    only in a local variable. If a new version has no such variable, the answer is always False.
    """
    for frame, _ in walk_tb(error.__traceback__):
        if frame.f_code.co_name == "call_with_retry":
            return frame.f_locals.get("failures") == 0
    return False


def _may_be_released(branch_id: str) -> bool:
    """Tells whether a write has taken so long that a monitor may have taken it for lost."""
    is_named = bool(writer_of(branch_id).server)
    return is_named and clock.time_ms() - horizon.time_ms(branch_id) > _NAME_S * 1_000


class _Writer:
    """Executes the writes of either shim. See `tracking/sync_async.py` for its coroutines."""

    def __init__(
        self, tracker: WriteTracker | AsyncWriteTracker, store: Any, prefix: str, ttl_s: float
    ) -> None:
        self._tracker, self._store, self._prefix = tracker, store, prefix
        self._ttl_s = check_marker_ttl(ttl_s)
        self._confirm = confirm if isinstance(tracker, WriteTracker) else confirm_async
        # A subclass, or a client with a single connection, may send a command to another place
        # than its pipelines.
        is_plain = type(store) in {redis.Redis, redis.asyncio.Redis} and not (
            store.connection or getattr(store, "single_connection_client", False)
        )
        self._script_from_s = -math.inf if is_plain else math.inf
        """The monotonic time from which `write` may send the script. Infinity means never."""
        self._name = "", -math.inf if is_plain and not tracker.layout.is_compat else math.inf
        """The primary's name, and until when it holds."""

    async def write(
        self, key: str, value: object, branch_id: str | None, options: dict[str, Any]
    ) -> str:
        """See `RedisShim.write`."""

        def transaction() -> Any:
            pipeline = self._store.pipeline()
            pipeline.set(key, value, **options)
            return pipeline

        is_long = isinstance(value, (bytes, str, memoryview)) and len(value) > _SCRIPT_VALUE_MAX
        if is_long or is_disabled() or clock.monotonic() < self._script_from_s:
            return (await self.execute(transaction(), branch_id))[0]
        arguments = key, value
        if options:
            # Let redis-py translate the options into the words of a command, `SET key value ...`.
            words, _ = transaction().command_stack[0]
            arguments = words[1:]
        return (await self._track(transaction, branch_id, arguments))[0]

    async def execute(self, transaction: Any, branch_id: str | None) -> tuple[str, list[Any]]:
        """See `RedisShim.execute`."""
        check_transaction(transaction)
        if is_disabled():
            return "", await resolved(transaction.execute())
        count = len(transaction)
        tracked_id, results = await self._track(lambda: transaction, branch_id)
        return tracked_id, results[:count]

    async def _track(
        self,
        get_transaction: Callable[[], Any],
        branch_id: str | None,
        script: Sequence[Any] = (),
        *,
        has_data: bool = True,
    ) -> tuple[str, Any]:
        """Executes a write with its marker. Returns the branch id, and the transaction's results.

        `script` has the arguments of a SET to try as a script, before the transaction that does the
        same. If the script succeeds, that transaction is not even built, and there are no results.
        """
        # `is_in_doubt`: the script may have run, so a rejected transaction proves nothing.
        script_answer, is_in_doubt = None, False

        def has_no_effect(error: Exception) -> bool:
            return not is_in_doubt and is_rejected(error)

        server = await self._primary_name() if branch_id is None else ""
        write = self._tracker._own_write(has_no_effect, branch_id, server=server)  # noqa: SLF001
        with write as tracked_id:
            try:
                if script:
                    try:
                        script_answer = await resolved(self._send_script(tracked_id, *script))
                    except redis.ResponseError as error:
                        is_in_doubt = not (_is_first_attempt(error) or is_rejected(error))
                        is_forbidden = isinstance(error, NoPermissionError)
                        pause_s = math.inf if is_forbidden else _PAUSE_S
                        self._script_from_s = clock.monotonic() + pause_s
                if script_answer == _DONE:
                    transaction, commands, results = None, [], []
                elif script_answer:
                    # The script has run, and one of its results is an error. The transaction is not
                    # sent, and only lets redis-py name the failed command.
                    transaction = self._with_marker(get_transaction(), tracked_id)
                    commands, results = transaction.command_stack, script_answer
                else:
                    # No script was sent, or the server has refused it.
                    transaction = self._with_marker(get_transaction(), tracked_id)
                    commands = transaction.command_stack  # `execute` resets the transaction.
                    results = await resolved(transaction.execute(raise_on_error=False))
            except Exception as error:
                advise(error, tracked_id, has_no_effect)
                raise
        if write.is_confirmed:  # The caller has asked to wait for the registration.
            await resolved(self._confirm(write.registration))
        if has_data and _may_be_released(tracked_id):
            # A retry may have stored the data after that marker. A second marker follows the data.
            with ignore(redis.RedisError):
                await self._track(self._store.pipeline, None, has_data=False)
        if transaction is not None:
            transaction.raise_first_error(commands, results)
        return tracked_id, results

    async def _primary_name(self) -> str:
        """Returns the name of the primary for a new id. Empty: the server does not show it."""
        name, until_s = self._name
        if (now_s := clock.monotonic()) < until_s:
            return name
        self._name = "", now_s + _PAUSE_S  # Concurrent writes do not ask too.
        with ignore(redis.RedisError):  # The write reports a server that is away.
            facts = await resolved(self._store.info("replication"))
            database = self._store.connection_pool.connection_kwargs.get("db", 0)
            own = facts.get("master_replid", "") if facts.get("role") == "master" else ""
            self._name = name_in_redis(own, database), now_s + _NAME_S
        return self._name[0]

    def _with_marker(self, transaction: Any, branch_id: str) -> Any:
        add_marker(transaction, branch_id, self._tracker.service, self._prefix, self._ttl_s)
        return transaction

    def _send_script(self, branch_id: str, key: object, *rest: object) -> Any:
        marker = marker_key(branch_id, self._prefix)
        stream = stream_key(self._tracker.service, self._prefix)
        now_ms, ttl_s = time.time_ns() // 1_000_000, int(self._ttl_s)
        return self._store.execute_command(
            "EVAL", _SCRIPT, 3, key, marker, stream, now_ms, ttl_s, branch_id, *rest
        )


class RedisShim:
    """Writes to Redis, and tracks each write as a branch. Threads can share it.

    Args:
        rendezvous: The client that registers the branches.
        store: The connection to the primary.
        service: The name of the service, which readers wait for.
        regions: Regions that get the data, besides those of the service's monitors.
        tag: Name of the operation within the service.
        layout: With `compat-main` or `compat-words23`, monitors of the original Rendezvous also
            find the writes.
        prefix: What the keys of markers begin with. The monitors need the same value.
        marker_ttl: Seconds for which a marker lasts. A replica that lags more never shows it.

    Example:
        ```python
        posts = RedisShim(rendezvous, Redis(), "post-storage", regions=["eu", "us"])
        with rendezvous.request():
            posts.write("post:1", "Hello!")
        ```
    """

    def __init__(
        self,
        rendezvous: Client,
        store: redis.Redis,
        service: str,
        *,
        regions: Sequence[str] = (),
        tag: str = "",
        layout: str = Layout.DEFAULT,
        prefix: str = MARKER_PREFIX,
        marker_ttl: float = MARKER_TTL_S,
    ) -> None:
        tracker = WriteTracker(rendezvous, service, regions=regions, tag=tag, layout=layout)
        self._writer = _Writer(tracker, store, prefix, marker_ttl)

    def write(
        self,
        key: str,
        value: bytes | str | float,
        *,
        branch_id: str | None = None,
        **options: Any,
    ) -> str:
        """Sets a key, and returns the id of the branch.

        Args:
            key: The key.
            value: The value.
            branch_id: None: a new id. Give the same id to repeat a write that may be executed. The
                error of the first attempt names it.
            options: Other arguments of `Redis.set`.

        Raises:
            RedisError: The branch is closed if nothing was written. Otherwise it stays open.
            RendezvousError: See `WriteTracker.track`.
        """
        return run_now(self._writer.write(key, value, branch_id, options))

    def execute(
        self, transaction: redis.client.Pipeline, *, branch_id: str | None = None
    ) -> tuple[str, list[Any]]:
        """Executes the commands of a pipeline as one tracked write.

        Args:
            transaction: The pipeline.
            branch_id: See `write`. Add the commands again, because redis-py has removed them from
                the pipeline. They are executed again, so use it with those that you can repeat.

        Returns:
            The id of the branch, and the results of the commands.

        Raises:
            TypeError: The pipeline belongs to a Redis Cluster. Nothing was written.
            ValueError: The pipeline is empty or no transaction. Nothing was written.
            ResponseError: A command has failed. Redis does not roll back, so the other commands may
                be executed. If they are, the monitors close the branch.
            RedisError, RendezvousError: See `write`.
        """
        return run_now(self._writer.execute(transaction, branch_id))


class AsyncRedisShim:
    """Writes to Redis from asyncio, and tracks each write as a branch. See `RedisShim`."""

    def __init__(
        self,
        rendezvous: AsyncClient,
        store: redis.asyncio.Redis,
        service: str,
        *,
        regions: Sequence[str] = (),
        tag: str = "",
        layout: str = Layout.DEFAULT,
        prefix: str = MARKER_PREFIX,
        marker_ttl: float = MARKER_TTL_S,
    ) -> None:
        tracker = AsyncWriteTracker(rendezvous, service, regions=regions, tag=tag, layout=layout)
        self._writer = _Writer(tracker, store, prefix, marker_ttl)

    async def write(
        self,
        key: str,
        value: bytes | str | float,
        *,
        branch_id: str | None = None,
        **options: Any,
    ) -> str:
        """See `RedisShim.write`."""
        return await self._writer.write(key, value, branch_id, options)

    async def execute(
        self, transaction: redis.asyncio.client.Pipeline, *, branch_id: str | None = None
    ) -> tuple[str, list[Any]]:
        """See `RedisShim.execute`."""
        return await self._writer.execute(transaction, branch_id)


def check_transaction(transaction: Pipeline) -> None:
    """Makes sure that a pipeline has commands, and that Redis executes all of them or none.

    Raises:
        TypeError: It belongs to a cluster. Nothing was written.
        ValueError: It is empty, or no transaction. Nothing was written.
    """
    if _is_of_cluster(type(transaction)):
        raise TypeError(f"nothing was written: {NO_CLUSTER}. Use a server without cluster mode")
    attributes = vars(transaction)  # the two kinds of pipelines name it differently
    if not (attributes.get("transaction") or attributes.get("is_transaction")):
        raise ValueError(
            "nothing was written: create the pipeline with transaction=True, because the data and"
            " its marker must arrive together"
        )
    if not len(transaction):
        raise ValueError(
            "nothing was written: the pipeline has no commands. redis-py removes them when it"
            " executes a pipeline, so add them again before you repeat a call"
        )


@cache
def _is_of_cluster(kind: type) -> bool:
    return issubclass(kind, CLUSTER)  # slow, because the classes of redis-py are protocols


def add_marker(
    transaction: Pipeline,
    branch_id: str,
    service: str,
    prefix: str = MARKER_PREFIX,
    ttl_s: float = MARKER_TTL_S,
) -> None:
    """Adds the commands that let monitors find the write."""
    for command in marker_commands(branch_id, service, prefix, ttl_s):
        transaction.execute_command(*command)


def marker_commands(
    branch_id: str, service: str, prefix: str, ttl_s: float
) -> list[tuple[str | int, ...]]:
    """Returns the command that writes a marker, and the one that announces it to the monitors."""
    stream = stream_key(service, prefix)
    return [
        ("SET", marker_key(branch_id, prefix), time.time_ns() // 1_000_000, "EX", int(ttl_s)),
        ("XADD", stream, "MAXLEN", "~", STREAM_ENTRIES_MAX, "*", "branch", branch_id),
    ]
