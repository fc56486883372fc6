"""Lets the holder of a lock read what the previous holder has written.

A lock passes from one request to the next, but carries no context. So after a call that may have
got a lock, the request's reads need all that was committed until then. For example, two requests
each take a lock, count the orders on a replica, and insert the next number. The second request must
see the first one's order, although that order is newer than the second request.

An item from a Redis list or stream is handed on in the same way. A process that waits for such
items is a worker, and no script (`servers.py`).

A lock's server needs no rule: many applications lock in Redis, and keep their data elsewhere.
`sql/call.py` does the same for the locks of SQL. The locks of threads are written in C, and have no
hooks. A call that only looks like a lock costs one checkpoint, and only if a read of a replica
follows.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from inspect import isawaitable
from typing import Any

from rendezvous_raft.context import current_session, workload
from rendezvous_raft.instrument.patching.patcher import Always, Hook, Hooks, Library, takes_any_call
from rendezvous_raft.tracking.blocks import is_suppressed

SCRIPTS_MAX = 1_000
"""How many scripts that take a lock a process remembers, which bounds its memory."""

_IF_ABSENT = frozenset({"HSETNX", "MSETNX", "SETNX"})
_SCRIPTS = frozenset({"EVAL", "EVALSHA", "FCALL"})
_WAITS_FOR_ITEM = frozenset(
    {"BLMOVE", "BLMPOP", "BLPOP", "BRPOP", "BRPOPLPUSH", "BZMPOP", "BZPOPMAX", "BZPOPMIN"}
) | {"XREAD", "XREADGROUP"}
_NAMES = (*_IF_ABSENT, *_SCRIPTS, *_WAITS_FOR_ITEM, "SET")
_CANDIDATES = frozenset(
    spelling for one in _NAMES for name in (one, one.lower()) for spelling in (name, name.encode())
)
"""The commands of Redis that can take a lock or an item, as applications spell them."""
_PLAIN_SET_WORDS = 3
"""The length of a SET without options, which takes no lock."""
_names_lock = re.compile(r"(?<![bc])lock|mutex|semaphore", re.IGNORECASE).search
_sets_lock = re.compile(r"""setnx|['"][np]x['"]""", re.IGNORECASE).search
_locking_scripts: set[str] = set()
"""The SHA-1 hashes of the scripts that take a lock. EVALSHA shows no source."""


def libraries() -> Mapping[str, Library]:
    """Returns the hooks of each library that offers locks."""
    hooks = {
        "django": {"django.core.cache.backends.memcached:BaseMemcachedCache.add": _add},
        "fcntl": {"fcntl:flock": _lock_file, "fcntl:lockf": _lock_file},
        "pymongo": _mongodb_hooks(),
        "redis": _redis_hooks("redis", "Redis"),
        "valkey": _redis_hooks("valkey", "Valkey"),
    }
    return {name: Library("0", places) for name, places in hooks.items()}


def _note_lock() -> None:
    if not is_suppressed() and (session := current_session()) is not None:
        session.needs.note_unknown_writes(are_own=False)


def _noting(result: Any, has_lock: Callable[[Any], object] = lambda _: True) -> Any:
    """Returns the result of a call, or awaits it, and notes a lock if `has_lock` accepts it."""

    async def awaited() -> Any:
        if has_lock(value := await result):
            _note_lock()
        return value

    if isawaitable(result):
        return awaited()
    if has_lock(result):
        _note_lock()
    return result


def _add(original: Hook, /, *arguments: Any, **options: Any) -> Any:
    return _noting(original(*arguments, **options), bool)


def _lock_file(original: Hook, file: object, operation: Any, /, *rest: Any) -> Any:
    import fcntl  # noqa: PLC0415 - Windows lacks it

    return _noting(original(file, operation, *rest), lambda _: operation != fcntl.LOCK_UN)


# Redis


def _redis_hooks(package: str, client: str) -> Hooks:
    hooks: dict[str, Hook] = {}
    for prefix in (package, f"{package}.asyncio"):
        # `Always` saves each command the search for its session.
        hooks[f"{prefix}.client:{client}.execute_command"] = Always(_execute_command)
        hooks[f"{prefix}.client:Pipeline.execute"] = _execute_pipeline
        hooks[f"{prefix}.cluster:{client}Cluster.execute_command"] = Always(_execute_command)
    for script in ("Script", "AsyncScript"):
        hooks[f"{package}.commands.core:{script}.__init__"] = Always(_register_script)
    return hooks


@takes_any_call
def _execute_command(original: Hook, /, *arguments: Any, **options: Any) -> Any:
    result, words = original(*arguments, **options), arguments[1:]
    if not _is_candidate(words):
        return result
    if _text(words[0]).upper() in _WAITS_FOR_ITEM and not is_suppressed():
        workload.note_worker()
    return _noting(result, partial(_has_lock, words))


def _execute_pipeline(original: Hook, pipeline: Any, /, *arguments: Any, **options: Any) -> Any:
    commands = [words for words, _ in pipeline.command_stack]
    result = original(pipeline, *arguments, **options)
    if not any(map(_is_candidate, commands)):
        return result
    return _noting(result, lambda answers: any(map(_has_lock, commands, answers)))


def _register_script(original: Hook, script: Any, /, *arguments: Any, **options: Any) -> None:
    original(script, *arguments, **options)
    if _is_locking(_text(script.script)) and len(_locking_scripts) < SCRIPTS_MAX:
        _locking_scripts.add(script.sha)


def _is_candidate(words: Sequence[Any]) -> bool:
    if not (words and isinstance(words[0], (str, bytes)) and words[0] in _CANDIDATES):
        return False
    return words[0] != "SET" or len(words) > _PLAIN_SET_WORDS


def _has_lock(words: Sequence[Any], answer: object) -> bool:
    """Returns whether a command with this answer may have got a lock.

    Rate limiters run a script or a failing SET NX for each page view, which must cost nothing. So a
    script counts only if its source, its name or one of its keys suggests a lock.
    """
    if not _is_candidate(words):
        return False
    name = _text(words[0]).upper()
    if name in _SCRIPTS:
        script, count = map(_text, (*words, "", "")[1:3])  # A pipeline survives a malformed one.
        keys = words[3 : 3 + int(count)] if count.isdecimal() else ()
        is_known = script in _locking_scripts or _is_locking(script)
        return is_known or any(_names_lock(_text(key)) for key in keys)
    if name in _IF_ABSENT or name in _WAITS_FOR_ITEM:
        return bool(answer)
    flags = {_text(word).upper() for word in words[3:]}
    # With GET, the answer is the old value, and so is empty after a success.
    return "NX" in flags and bool(answer) != ("GET" in flags)


def _is_locking(source: str) -> bool:
    return bool(_sets_lock(source) or _names_lock(source))


def _text(word: object) -> str:
    return word.decode("latin-1") if isinstance(word, bytes) else str(word)


# MongoDB


def _mongodb_hooks() -> Hooks:
    hooks: dict[str, Hook] = {}
    for package, prefix in (("synchronous", ""), ("asynchronous", "Async")):
        collection = f"pymongo.{package}.collection:{prefix}Collection"
        for method in ("find_one_and_delete", "find_one_and_replace", "find_one_and_update"):
            hooks[f"{collection}.{method}"] = _find_and_modify
        for method in ("insert_one", "replace_one", "update_one"):
            hooks[f"{collection}.{method}"] = _change_document
    return hooks


def _find_and_modify(original: Hook, /, *arguments: Any, **options: Any) -> Any:
    # An upsert returns no document, so an empty result proves nothing.
    return _noting(original(*arguments, **options))


def _change_document(original: Hook, collection: Any, /, *arguments: Any, **options: Any) -> Any:
    result = original(collection, *arguments, **options)
    return _noting(result) if _names_lock(collection.name) else result
