"""A tagged block for Django. It is an `atomic()` block whose last statement inserts the marker.

Within another `atomic()`, the outcome is decided after the block. Django has no signal for a
rollback, but it then drops the functions of `on_commit`. So each branch registers one, and is
closed if Django drops it without having sent a COMMIT. To learn of that COMMIT, the first tagged
block on a connection replaces the connection's private method `_commit` with the function below.
"""

from __future__ import annotations

import os
import weakref
from collections.abc import Callable, Generator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

from django.db import transaction

from rendezvous_raft.base.system import Logger
from rendezvous_raft.context import entered_session
from rendezvous_raft.protocol.off_switch import is_disabled
from rendezvous_raft.shims.tracking import WriteTracker

NO_COMMIT = (
    "This version of Django has no `_commit`, so tagged() cannot tell an outer rollback from a"
    " commit. The branch of such a rollback stays open, and its readers wait until it expires"
)

_log = Logger(__name__)


@contextmanager
def tagged_atomic(
    tracker: WriteTracker, sql_transaction: Any, connection: Any, branch_id: str | None
) -> Generator[str]:
    """See `SqlShim.tagged`. `sql_transaction` is the `SqlTransaction` of the connection."""
    if entered_session() is None or is_disabled():
        with transaction.atomic(using=connection.alias):
            yield ""
        return
    if connection.vendor not in {"postgresql", "mysql"}:
        raise ValueError(f"tagged() supports PostgreSQL and MySQL, not {connection.vendor}")
    sees_commits = hasattr(connection.__class__, "_commit")
    if not sees_commits:
        _log.warn_once(NO_COMMIT)
    elif "_commit" not in vars(connection):
        connection._commit = partial(_commit, weakref.proxy(connection))  # noqa: SLF001
    with (
        ExitStack() as outer,
        transaction.atomic(using=connection.alias),
        sql_transaction.reserve(),
    ):
        write = tracker.begin(branch_id=branch_id)
        outer.enter_context(sql_transaction.explain(write.branch_id))
        if sees_commits:
            connection.on_commit(_CommitHook(sql_transaction, write.reject))
        with write.tracking():
            yield write.branch_id
            if connection.needs_rollback:
                return
            sql_transaction.add_marker(write.branch_id)
    write.confirm()


class _CommitHook:
    """A function for `on_commit` that rejects its branch when it is dropped."""

    def __init__(self, sql_transaction: Any, reject: Callable[[], None]) -> None:
        self.sql_transaction, self.reject = sql_transaction, reject
        pid = os.getpid()  # a child process drops it too, while its parent may commit
        self.on_drop = weakref.finalize(self, lambda: reject() if pid == os.getpid() else None)

    def __call__(self) -> None:
        self.on_drop.detach()


def _commit(connection: Any) -> Any:
    hooks = [one for _, one, *_ in connection.run_on_commit if isinstance(one, _CommitHook)]
    hooks = [one for one in hooks if one.on_drop.detach()]  # Dropping them now rejects nothing.
    for one in hooks:
        one.sql_transaction.is_committing = True
    try:
        result = connection.__class__._commit(connection)  # noqa: SLF001
    except Exception as error:
        for one in hooks:
            if one.sql_transaction.is_rejected(error):
                one.reject()
        raise
    for one in hooks:
        one.sql_transaction.is_committed = True
    return result
