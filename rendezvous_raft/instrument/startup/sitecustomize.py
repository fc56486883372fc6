"""Instruments a process before its application starts.

`rendezvous run` puts this directory on the `PYTHONPATH` of the application. Python imports a module
of this name whenever it starts. So this file runs in each Python process of the application, also
in environments without Rendezvous.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from functools import wraps
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from typing import Any

HERE = os.path.dirname(__file__)  # noqa: PTH120 - pathlib would slow down each start
LIBRARIES = frozenset(
    {"MySQLdb", "asyncpg", "psycopg", "psycopg2", "pymongo", "pymysql", "redis", "sqlalchemy"}
    | {"aio_pika", "aiokafka", "boto3", "confluent_kafka", "kombu", "pynamodb", "stomp"}
    | {"django", "flask", "grpc", "starlette"}
)
"""A process that imports one of these is probably part of the application. HTTP clients are not
listed, because many unrelated tools use them."""


class Reminder:
    """Prints a warning at the first import of one of `LIBRARIES`. It finds no modules itself.

    A process that imports none of them prints nothing. It may be a tool that the application runs,
    and a warning would end up in the output that the application captures.
    """

    def __init__(self, warning: str) -> None:
        self._warning = warning

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        """Prints the warning if it is due, and leaves the import to the other finders."""
        if self._warning and name in LIBRARIES and sys.stderr and PathFinder.find_spec(name):
            sys.stderr.write(self._warning)
            self._warning = ""


def run_hidden_module() -> None:
    """Runs the environment's own `sitecustomize`, which this file hides from Python."""
    here = os.path.normpath(HERE)
    own = [(index, one) for index, one in enumerate(sys.path) if os.path.normpath(one) == here]
    # The hidden module may search for another `sitecustomize` too. If it found this file, the two
    # would run each other endlessly.
    sys.path[:] = [entry for entry in sys.path if os.path.normpath(entry) != here]
    try:
        spec = PathFinder.find_spec(__name__, sys.path)
        if spec is not None and spec.loader is not None:
            spec.loader.exec_module(module_from_spec(spec))
    finally:
        for index, entry in own:
            sys.path.insert(index, entry)


def stay_first() -> None:
    """Wraps `os.execv` and `os.execve` so that this directory stays first on the `PYTHONPATH`.

    Python imports only the first module of this name. The launchers of monitoring agents put
    theirs first on the `PYTHONPATH`, and then replace their process with the application.
    """
    here, execv, execve = HERE, os.execv, os.execve

    def reordered(environ: Mapping[Any, Any]) -> dict[str, str]:
        entries = os.fsdecode(environ.get("PYTHONPATH", "")).split(os.pathsep)
        if here not in entries[1:]:
            return {}
        return {"PYTHONPATH": os.pathsep.join(sorted(entries, key=lambda one: one != here))}

    @wraps(execv)
    def execute(*arguments: Any) -> Any:
        os.environ.update(reordered(os.environ))
        return execv(*arguments)

    @wraps(execve)
    def execute_with(path: Any, argv: Any, env: Any) -> Any:
        # `os.environb` refuses `str` keys.
        changes = {} if env is os.environb else reordered(env)
        return execve(path, argv, {**env, **changes} if changes else env)

    os.environ.update(reordered(os.environ))
    setattr(os, "execv", execute)  # noqa: B010 - type checkers refuse the assignment
    setattr(os, "execve", execute_with)  # noqa: B010
    if execve in os.supports_fd:
        os.supports_fd.add(execute_with)


def instrument() -> None:
    """Instruments the process if it can import Rendezvous, and otherwise arranges a warning."""
    try:
        import rendezvous_raft  # noqa: F401, PLC0415 - importing it instruments the process
    except ModuleNotFoundError as error:
        reminder = Reminder(
            f"rendezvous run: nothing is instrumented in {sys.executable}, so its writes are not"
            f" registered and its reads do not wait: {error}. Install rendezvous-raft there\n"
        )
        sys.meta_path.insert(0, reminder)
        for name in LIBRARIES.intersection(sys.modules):
            reminder.find_spec(name)


try:
    run_hidden_module()
finally:
    stay_first()
    instrument()
