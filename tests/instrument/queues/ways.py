"""What the applications beside this file share. Their replica never receives a write.

Each way of sending a task has at most one write, so the outcome of a read shows what it knew of:

| outcome | the read |
|---|---|
| `WAITED` | knew of the write, and waited for it until its timeout |
| `READ` | had a context without a write |
| `NO_CONTEXT` | had no context, which `on_missing = "raise"` forbids |

`python on_NAME.py` prints the expected and the actual outcome of each way.
"""

from __future__ import annotations

import json
import os
import sys
from contextlib import nullcontext
from pathlib import Path

from redis import Redis
from support.waiting import WaitedInVain, until_sync

from rendezvous_raft import RendezvousError
from rendezvous_raft.context import LOST, current_session, use_session
from rendezvous_raft.instrument.request.incoming import new_request

WAITED, READ, NO_CONTEXT = "DeadlineExceeded", "read", "waited for a checkpoint"
BROKER, NOTES = os.environ["BROKER"], Path(os.environ["NOTES"])
HAS_PLAIN_WORKER = bool(os.environ.get("PLAIN_WORKER"))
primary, replica = (
    Redis.from_url(os.environ[one], socket_timeout=90) for one in ("PRIMARY", "REPLICA")
)
_ways = {}


def request():
    return use_session(new_request())


def write(*_):
    primary.set("order:1", "placed")
    return "order:1"


def read():
    try:
        replica.get("order:1")
    except RendezvousError as error:
        if LOST in current_session().writes.unacknowledged and type(error).__name__ == WAITED:
            return NO_CONTEXT
        return type(error).__name__
    return READ


def read_after(_):
    """Reads in the caller, once it has seen the end of a task."""
    return "the end is unknown" if "?" in current_session().writes.unnamed else read()


def note(name):
    """Reads in the worker."""
    (draft := NOTES / f"{name}.draft").write_text(read(), encoding="utf-8")
    draft.rename(NOTES / name)


def is_first(name):
    """Returns whether a task runs for the first time."""
    path = NOTES / f"{name}.ran"
    has_run = path.exists()
    path.touch()
    return not has_run


def way(expected=WAITED, *, in_request=True, plain=False):
    """Registers a function that gets its name. It returns the outcome, or a task notes that.

    With `plain`, the way must also work with a worker that runs without Rendezvous.
    """

    def register(function):
        if plain or not HAS_PLAIN_WORKER:
            _ways[function.__name__] = function, READ if HAS_PLAIN_WORKER else expected, in_request
        return function

    return register


def main():
    seen = {}
    for name, (function, _, in_request) in _ways.items():
        with request() if in_request else nullcontext():
            seen[name] = function(name)
    for name in [name for name, outcome in seen.items() if not isinstance(outcome, str)]:
        path = NOTES / name
        try:
            until_sync(path.exists, timeout_s=60)
            seen[name] = path.read_text(encoding="utf-8")
        except WaitedInVain:
            seen[name] = "did not run"
    json.dump({name: [_ways[name][1], outcome] for name, outcome in seen.items()}, sys.stdout)
