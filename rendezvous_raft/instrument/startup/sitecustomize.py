"""Instruments a process before its application starts.

`rendezvous run` puts this directory on the `PYTHONPATH` of the application. Python imports a module
of this name whenever it starts. So this file runs in each Python process of the application, also
in environments without Rendezvous.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from typing import Any


def run_hidden_module() -> None:
    """Runs the module of this name that the environment would import without this directory."""
    here = Path(__file__).parent
    spec = PathFinder.find_spec(__name__, [entry for entry in sys.path if Path(entry) != here])
    if spec is not None and spec.loader is not None:
        spec.loader.exec_module(module_from_spec(spec))


def stay_first() -> None:
    """Keeps this module from being hidden in the processes that follow.

    Python imports only the first module of this name. The launchers of monitoring agents put
    theirs first on the `PYTHONPATH`, and then replace their process with the application.
    """
    here, execv = str(Path(__file__).parent), os.execv

    def reorder() -> None:
        entries = os.environ.get("PYTHONPATH", "").split(os.pathsep)
        if here in entries[1:]:
            os.environ["PYTHONPATH"] = os.pathsep.join(sorted(entries, key=lambda one: one != here))

    def reorder_and_execute(*arguments: Any) -> Any:
        reorder()
        return execv(*arguments)

    reorder()
    vars(os)["execv"] = reorder_and_execute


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
