"""Changes the state of a module, and runs code after a fork, without using private names."""

from __future__ import annotations

import _imp
import ctypes
import os
import traceback
import warnings


def forget(module, *kinds):
    """Empties a module's variables of the given container types, as in a new process."""
    for name, value in vars(module).items():
        if type(value) in kinds and name.islower() and not name.startswith("__"):
            value.clear()


def replace_constant(patch, module, part, value):
    """Replaces the one constant of a module that contains `part`, such as a word of a query."""
    (name,) = [
        name
        for name, old in vars(module).items()
        if name.isupper() and isinstance(old, type(value)) and part in old
    ]
    patch.setattr(module, name, value)


def fork_with(hooks):
    """Forks with "all" of Python's hooks, with the "child's", or with "none", as uWSGI can.

    Without the child's hooks, no other thread may be waiting for the GIL, or the child hangs.
    """
    if hooks == "all":
        return os.fork()
    _imp.acquire_lock()  # From Python 3.13 on, the child's hooks abort unless they can release it.
    child = ctypes.PyDLL(None).fork()
    if not child and hooks == "child's":
        ctypes.pythonapi.PyOS_AfterFork_Child()
    else:
        _imp.release_lock()
    return child


def run_in_fork(function):
    """Calls a function in a child of this process, and fails if the function raises."""
    with warnings.catch_warnings(action="ignore"):  # about the threads of earlier tests
        child = os.fork()
    if not child:
        try:
            function()
        except BaseException:  # noqa: BLE001
            os.write(2, traceback.format_exc().encode())
            os._exit(1)
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
