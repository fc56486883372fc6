"""Restores the state of the process after each test and each module, so that any order passes.

The product configures the logs and the garbage collector of its process, and patches libraries. So
do Django and uvicorn, which run inside the tests.
"""

from __future__ import annotations

import gc
import logging
import os
import resource
import signal
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import copy_context
from pathlib import Path

import pytest
import structlog

from rendezvous_raft.base.system import once
from rendezvous_raft.context import late, workload
from rendezvous_raft.instrument.patching import imports
from rendezvous_raft.instrument.patching.patcher import Patcher


class _LogStream:
    """Keeps the log of a node in this process out of the output of a command beside it."""

    def __getattr__(self, name: str) -> object:
        is_of_command = type(sys.stdout).__module__ == "click.testing"
        return getattr(sys.__stdout__ if is_of_command else sys.stdout, name)


def pytest_configure() -> None:
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(_LogStream()))


@pytest.fixture(autouse=True)
def _the_test_leaves_nothing() -> Iterator[None]:
    once.forget()
    late.forget()
    workload.forget()
    with restored():
        yield


@pytest.fixture(autouse=True, scope="module")
def _the_module_leaves_nothing() -> Iterator[None]:
    with restored():
        yield
    # Some code unfreezes the heap, and each test adds to it. A full collection of all that would
    # stop the nodes of a later test for so long that their clients take it for an outage.
    gc.collect()
    gc.freeze()


@contextmanager
def restored() -> Iterator[None]:
    with _process(), _variables(), _context(), _logs(), _patches():
        yield


@contextmanager
def _process() -> Iterator[None]:
    with ExitStack() as undo:
        undo.callback(os.chdir, Path.cwd())
        undo.callback(setattr, sys, "path", sys.path[:])
        undo.callback(gc.set_threshold, *gc.get_threshold())
        undo.callback(gc.enable if gc.isenabled() else gc.disable)
        files = resource.RLIMIT_NOFILE
        undo.callback(resource.setrlimit, files, resource.getrlimit(files))
        for number in (signal.SIGHUP, signal.SIGINT, signal.SIGPIPE, signal.SIGTERM):
            undo.callback(signal.signal, number, signal.getsignal(number))
        yield


@contextmanager
def _variables() -> Iterator[None]:
    before = dict(os.environ)
    yield
    for name, _ in os.environ.items() ^ before.items():
        if name in before:
            os.environ[name] = before[name]
        else:
            del os.environ[name]


@contextmanager
def _context() -> Iterator[None]:
    before = copy_context()
    yield
    for variable in copy_context():
        if variable.name.startswith("rendezvous_"):  # all of these have a default
            variable.set(before.run(variable.get))


@contextmanager
def _logs() -> Iterator[None]:
    before = {logger: _settings(logger) for logger in _loggers()}
    disabled_up_to = logging.root.manager.disable
    structured = structlog.get_config()
    yield
    for logger in _loggers():
        # Libraries add a NullHandler when they are imported, which happens only once.
        silent = [handler for handler in logger.handlers if type(handler) is logging.NullHandler]
        old = before.get(logger, (logging.NOTSET, True, False, silent, []))
        logger.level, logger.propagate, logger.disabled, logger.handlers, logger.filters = old
    logging.disable(disabled_up_to)  # it also clears the levels that loggers have cached
    logging.captureWarnings(False)
    structlog.configure(**structured)
    structlog.contextvars.clear_contextvars()


def _loggers() -> list[logging.Logger]:
    known = [logging.root, *logging.root.manager.loggerDict.values()]
    return [logger for logger in known if isinstance(logger, logging.Logger)]


def _settings(logger: logging.Logger) -> tuple[object, ...]:
    return logger.level, logger.propagate, logger.disabled, logger.handlers[:], logger.filters[:]


@contextmanager
def _patches() -> Iterator[None]:
    """Removes the instrumentors that the block creates, and those that wait for an import."""
    waiting = imports._watcher.callbacks
    before = {module: callbacks[:] for module, callbacks in waiting.items()}
    create = Patcher.__init__
    created: list[Patcher] = []

    def create_and_remember(patcher: Patcher, *arguments: object, **options: object) -> None:
        create(patcher, *arguments, **options)
        created.append(patcher)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Patcher, "__init__", create_and_remember)
        yield
    for patcher in reversed(created):
        if patcher._patches or getattr(patcher, "_additions", None):
            patcher.uninstrument()
    for module in list(waiting):
        waiting[module] = [call for call in waiting[module] if call in before.get(module, ())]
        if not waiting[module]:
            del waiting[module]
