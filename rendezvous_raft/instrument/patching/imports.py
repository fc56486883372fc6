"""Calls functions when this process has imported a module.

Instrumentation must not import libraries that the application does not use. Nor may it import them
earlier than the application does: gunicorn with gevent, for example, first has to replace parts of
the standard library.

So `automatic.py` and `patcher.py` register callbacks here, and a finder on `sys.meta_path` runs
them after the import. An *agent* is a monitoring package, such as Datadog's, that intercepts
imports too.
"""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any, cast

Callback = Callable[[], object]
OWN = "rendezvous_raft."


class _Thread(threading.local):
    """What a thread imports at the moment."""

    depth = 0
    """The number of nested imports of Rendezvous's own modules that are in progress."""

    def __init__(self) -> None:
        self.due: list[Callback] = []
        """The callbacks that wait for the end of these imports."""
        self.finding: set[str] = set()
        """The modules for which the watcher is asking the other finders."""


class _Loader:
    """Stands in for the loader of another finder until its module runs.

    That loader stays as it is: modules in a zip file share one, and those of monitoring agents
    cannot be copied.
    """

    def __init__(self, loader: Any, execute: Callable[[ModuleType], None]) -> None:
        self._loader, self._execute = loader, execute

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_loader"), name)

    def exec_module(self, module: ModuleType) -> None:
        """Puts the real loader back, and runs the module and then its callbacks."""
        if module.__spec__ is not None and cast("object", module.__spec__.loader) is self:
            module.__spec__.loader = self._loader
        if cast("object", module.__loader__) is self:
            module.__loader__ = self._loader
        self._execute(module)


class _Watcher:
    """Finds no modules itself, but notices when those that other finders have found are imported.

    Callbacks wait while modules of Rendezvous are being imported. They may need these modules. For
    example, the client imports gRPC, and what instruments gRPC imports the client.
    """

    def __init__(self) -> None:
        self.callbacks: dict[str, list[Callback]] = {}
        """What to call after the import of each module."""
        self.repeated: dict[str, list[Callback]] = {}
        """What to call after each import of a module, also after a second one."""
        self.packages: tuple[str, ...] = (OWN,)
        """The prefixes of the modules whose imports are always watched."""
        self._thread = _Thread()

    def go_first(self) -> None:
        """Moves before all other finders, because it misses the modules that an earlier one finds.

        pytest, for example, puts its finder first, and loads all packages that have a plugin.
        """
        if sys.meta_path[0] is not self:
            # A new list, because imports in progress iterate over the old one.
            sys.meta_path = [self, *(finder for finder in sys.meta_path if finder is not self)]

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Asks the other finders for a watched module, and wraps its loader. Ignores the rest."""
        self.go_first()
        if not (name in self.callbacks or name in self.repeated or name.startswith(self.packages)):
            return None
        # An agent's finder may call this finder in turn, which would recurse endlessly.
        if name in self._thread.finding:
            return None
        self._thread.finding.add(name)
        try:
            others = (one for one in sys.meta_path if one is not self and hasattr(one, "find_spec"))
            spec = next(filter(None, (one.find_spec(name, path, target) for one in others)), None)
        finally:
            self._thread.finding.discard(name)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_call(module: ModuleType) -> None:
            # The module is in `sys.modules` before it has run. This entry makes `after_import`
            # wait.
            if not name.startswith(OWN):
                self.callbacks.setdefault(name, [])
            self._thread.depth += name.startswith(OWN)
            try:
                execute(module)
            finally:
                self._thread.depth -= name.startswith(OWN)
            # Queue each callback once. Run the queue unless an import of Rendezvous's own modules
            # is still in progress.
            due = self._thread.due
            due += dict.fromkeys((*self.callbacks.pop(name, ()), *self.repeated.get(name, ())))
            while due and not self._thread.depth:
                due.pop(0)()

        spec.loader = cast("Any", _Loader(spec.loader, execute_and_call))
        return spec


_watcher = _Watcher()


def after_import(module: str, callback: Callback) -> None:
    """Calls a function once: now if the module is imported already, or else after its import.

    If the function raises an exception, the import fails with it.
    """
    if sys.modules.get(module) is not None and module not in _watcher.callbacks:
        callback()
        return
    _watcher.go_first()
    _watcher.callbacks.setdefault(module, []).append(callback)


def after_each_import(module: str, callback: Callback) -> None:
    """Does the same as `after_import`, and calls the function again if the module is loaded anew.

    Datadog's agent unloads parts of the standard library when it starts.
    """
    _watcher.go_first()
    _watcher.repeated.setdefault(module, []).append(callback)
    after_import(module, callback)


def watch_package(package: str) -> None:
    """Watches all later imports of a package's modules, even those without a callback.

    If `after_import` is called in the middle of such an import, it then waits for the end.
    """
    _watcher.packages += (f"{package}.",)


def forget(callback: Callback) -> None:
    """Makes sure that `after_import` does not call this function any more."""
    for callbacks in (*_watcher.callbacks.values(), *_watcher.repeated.values()):
        if callback in callbacks:
            callbacks.remove(callback)
