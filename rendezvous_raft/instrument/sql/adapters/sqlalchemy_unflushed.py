"""Warns if a request sends its context while a `Session` of SQLAlchemy has unflushed changes.

For example, a view calls `session.add(post)`, queues a task, and then commits. The database had
seen no write when the task left, so the task does not wait for the post. The hooks notice this by
comparing how often the context had been sent at the session's first change, and at its flush.

For a task, Rendezvous can only warn. It cannot list the write in advance, because the session
chooses its connection only in the flush. An early flush would change when the application gets its
errors and takes its locks. If the response begins before the flush, the user's next page takes a
checkpoint.
"""
# ruff: noqa: SLF001 - the library has no event for a changed attribute

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any
from weakref import ref

from sqlalchemy.orm import InstanceState, Session

from rendezvous_raft.base.system import Logger
from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.sql.adapters.sqlalchemy_private_names import NO_FALLBACK, require

NOT_FLUSHED = (
    "The context of a request was sent, as with a task or a message, while a session of SQLAlchemy"
    " had not flushed its changes to %s. The receiver does not wait for them, and may read stale"
    " data. Call session.flush() or session.commit() before you send"
)
_NOTE = "_rendezvous_first_change"
"""The attribute in which an ORM session records its first unflushed change. It holds the request,
how often the request's context had been sent (`exports`), and the name of the model."""

_log = Logger(__name__)


def hooks() -> Iterable[tuple[Any, str, Hook]]:
    """Yields hooks for the changes of a session, and for its flush."""
    require(Session, "_is_clean", loss=f"no warning names unflushed changes, {NO_FALLBACK}")
    yield Session, "_before_attach", _attach
    yield InstanceState, "_modified_event", _modify
    yield Session, "_flush", _flush


def _attach(_: object, original: Hook, session: Any, state: Any, *more: Any) -> Any:
    _note_change(session, state)
    return original(session, state, *more)


def _modify(_: object, original: Hook, state: Any, /, *arguments: Any, **options: Any) -> Any:
    if not state.modified and state.session_id and (session := state.session) is not None:
        _note_change(session, state)
    return original(state, *arguments, **options)


def _note_change(session: Any, state: Any) -> None:
    """Records an ORM session's first change. `current_session()` is Rendezvous's request state."""
    if (request := current_session()) is not None and session._is_clean():
        setattr(session, _NOTE, (request, request.writes.exports, state.class_.__qualname__))
        request.writes.note_pending(_is_dirty(session))


def _is_dirty(session: Any) -> Callable[[], object]:
    """Returns a function that says whether an ORM session still has unflushed changes."""
    weak = ref(session)
    return lambda: (alive := weak()) is not None and not alive._is_clean()


def _flush(_: object, original: Hook, session: Any, /, *arguments: Any, **options: Any) -> Any:
    request, exports, model = vars(session).pop(_NOTE, (None, 0, ""))
    if request is None or request.writes.exports == exports:
        return original(session, *arguments, **options)
    named = set(request.writes.markers)
    result = original(session, *arguments, **options)
    # If the flush adds no marker, no warning is needed: either the context already listed the
    # marker of this transaction, or no rule covers the data.
    if not named.issuperset(request.writes.markers):
        _log.warn_once(NOT_FLUSHED, model)
    return result
