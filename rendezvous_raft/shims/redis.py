"""Writes to Redis together with a branch, for redis-py.

A transaction (MULTI/EXEC) has the data, the marker of the branch, and an entry in the stream of the
service. A replica applies all of it at once. So whoever sees the marker also sees the data, and
monitors that read the stream learn of it at once (T1, T2).
"""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import cache
from traceback import walk_tb
from typing import Any

import redis
import redis.asyncio
import redis.asyncio.client
import redis.asyncio.cluster
import redis.client
import redis.cluster
from redis.exceptions import ExecAbortError

from rendezvous_raft.client import AsyncClient, Client
from rendezvous_raft.protocol.markers import (
    MARKER_PREFIX,
    MARKER_TTL_S,
    NO_CLUSTER,
    Layout,
    check_marker_ttl,
    marker_key,
    stream_key,
)
from rendezvous_raft.shims.branch_list import advise
from rendezvous_raft.shims.tracking import AsyncWriteTracker, WriteTracker, confirm, confirm_async

STREAM_ENTRIES_MAX = 10_000
"""Length of a stream, roughly. A monitor that misses entries finds the markers themselves."""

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
    if "get_connection" in functions:  # redis-py takes one from the pool before it sends anything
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


class RedisShim:
    """Writes to Redis, and tracks each write as a branch. Threads can share it.

    Args:
        rendezvous: The client that registers the branches.
        store: The connection to the primary.
        service: The name of the service, which readers wait for.
        regions: The regions whose replicas will have the data.
        tag: Name of the operation within the service.
        layout: With `compat-main` or `compat-words23`, monitors of the original Rendezvous also
            find the writes.
        prefix: What the keys of markers begin with. The monitors need the same value.
        marker_ttl: Seconds for which a marker lasts. A replica that is later never shows it.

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
        regions: Sequence[str],
        tag: str = "",
        layout: str = Layout.DEFAULT,
        prefix: str = MARKER_PREFIX,
        marker_ttl: float = MARKER_TTL_S,
    ) -> None:
        self._tracker = WriteTracker(rendezvous, service, regions=regions, tag=tag, layout=layout)
        self._prefix = prefix
        self._ttl_s = check_marker_ttl(marker_ttl)
        self._store = store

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
        transaction = self._store.pipeline()
        transaction.set(key, value, **options)
        return self.execute(transaction, branch_id=branch_id)[0]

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
        check_transaction(transaction)
        count = len(transaction)
        write = self._tracker._own_write(is_rejected, branch_id)  # noqa: SLF001 - only for shims
        with write as tracked_id:
            try:
                add_marker(
                    transaction, tracked_id, self._tracker.service, self._prefix, self._ttl_s
                )
                commands = transaction.command_stack
                results = transaction.execute(raise_on_error=False)
            except Exception as error:
                advise(error, tracked_id, is_rejected)
                raise
        if write.is_confirmed:
            confirm(write.registration)
        transaction.raise_first_error(commands, results)  # type: ignore[no-untyped-call]
        return tracked_id, results[:count]


class AsyncRedisShim:
    """Writes to Redis from asyncio, and tracks each write as a branch. See `RedisShim`."""

    def __init__(
        self,
        rendezvous: AsyncClient,
        store: redis.asyncio.Redis,
        service: str,
        *,
        regions: Sequence[str],
        tag: str = "",
        layout: str = Layout.DEFAULT,
        prefix: str = MARKER_PREFIX,
        marker_ttl: float = MARKER_TTL_S,
    ) -> None:
        self._tracker = AsyncWriteTracker(
            rendezvous, service, regions=regions, tag=tag, layout=layout
        )
        self._prefix = prefix
        self._ttl_s = check_marker_ttl(marker_ttl)
        self._store = store

    async def write(
        self,
        key: str,
        value: bytes | str | float,
        *,
        branch_id: str | None = None,
        **options: Any,
    ) -> str:
        """See `RedisShim.write`."""
        transaction = self._store.pipeline()
        transaction.set(key, value, **options)
        return (await self.execute(transaction, branch_id=branch_id))[0]

    async def execute(
        self, transaction: redis.asyncio.client.Pipeline, *, branch_id: str | None = None
    ) -> tuple[str, list[Any]]:
        """See `RedisShim.execute`."""
        check_transaction(transaction)
        count = len(transaction)
        write = self._tracker._own_write(is_rejected, branch_id)  # noqa: SLF001 - only for shims
        with write as tracked_id:
            try:
                add_marker(
                    transaction, tracked_id, self._tracker.service, self._prefix, self._ttl_s
                )
                commands = transaction.command_stack
                results = await transaction.execute(raise_on_error=False)
            except Exception as error:
                advise(error, tracked_id, is_rejected)
                raise
        if write.is_confirmed:
            await confirm_async(write.registration)
        transaction.raise_first_error(commands, results)
        return tracked_id, results[:count]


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
