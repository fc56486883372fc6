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
from pathlib import Path
from typing import Any


def run_hidden_module() -> None:
    """Runs the module of this name that the environment would import without this directory."""
    here = Path(__file__).parent
    own = [(index, entry) for index, entry in enumerate(sys.path) if Path(entry) == here]
    # That module may look for a hidden one too. If it found this one, neither would ever end.
    sys.path[:] = [entry for entry in sys.path if Path(entry) != here]
    try:
        spec = PathFinder.find_spec(__name__, sys.path)
        if spec is not None and spec.loader is not None:
            spec.loader.exec_module(module_from_spec(spec))
    finally:
        for index, entry in own:
            sys.path.insert(index, entry)


def stay_first() -> None:
    """Keeps this module from being hidden in the processes that follow.

    Python imports only the first module of this name. The launchers of monitoring agents put
    theirs first on the `PYTHONPATH`, and then replace their process with the application.
    """
    here, execv, execve = str(Path(__file__).parent), os.execv, os.execve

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
        changes = {} if env is os.environb else reordered(env)  # that one refuses text as a key
        return execve(path, argv, {**env, **changes} if changes else env)

    os.environ.update(reordered(os.environ))
    setattr(os, "execv", execute)  # noqa: B010 - type checkers refuse the assignment
    setattr(os, "execve", execute_with)  # noqa: B010
    if execve in os.supports_fd:
        os.supports_fd.add(execute_with)


def instrument() -> None:
    """Instruments the process if it can import Rendezvous, and says so if it cannot."""
    try:
        import rendezvous_raft  # noqa: F401, PLC0415 - the import does it
    except ModuleNotFoundError as error:
        sys.stderr.write(
            f"rendezvous run: nothing is instrumented in {sys.executable}, so its writes are not"
            f" registered and its reads do not wait: {error}. Install rendezvous-raft there\n"
        )


try:
    run_hidden_module()
finally:
    stay_first()
    instrument()
