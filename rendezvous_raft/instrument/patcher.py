"""Replaces functions of libraries with hooks, and restores them.

`Patcher` does so at once. `LibraryPatcher` waits until the application imports the library.
"""

from __future__ import annotations

import inspect
import logging
import re
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import (
    AbstractContextManager,
    ExitStack,
)
from dataclasses import dataclass, field, replace
from functools import cache, partial, wraps
from importlib.metadata import PackageNotFoundError, version
from pkgutil import resolve_name
from typing import Any, ClassVar, Self, TypeAlias

from rendezvous_raft.client.evidence import count_use_without_request
from rendezvous_raft.context import claim_missing_context, current_session
from rendezvous_raft.instrument.imports import after_each_import, forget
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.tracking.blocks import is_suppressed

_REPLACED = (
    "{} stands in the place of the library's class. Turn off this integration of the other package"
)

_log = logging.getLogger(__name__)


Hook: TypeAlias = Callable[..., Any]
"""Runs instead of a function: `hook(original, *arguments, **options)`. For a method, the first of
the arguments is its instance."""


class Always(partial[Any]):
    """A hook that also runs outside of a request."""


class Patcher(ABC):
    """Replaces functions of a library in this process. Outside of a request, most change nothing.

    Args:
        rules: Objects of `rule_type`, which configure the hooks.
    """

    rule_type: ClassVar[type] = Rule
    """The class of the rules. `rendezvous run` creates one for each entry in its file."""
    is_suppressible: ClassVar[bool] = True
    """Whether `suppress` turns the hooks off."""
    _counts_missing_contexts: ClassVar[bool] = False
    """Whether a call is counted if it belongs to work that has arrived without a context."""
    _buried: ClassVar[dict[Hook, Hook]] = {}
    """Removed patches that a later patch of another library still calls, and what they replaced."""

    def __init__(self, rules: Iterable[Any]) -> None:
        self.rules: tuple[Any, ...] = tuple(rules)
        self._patches: list[tuple[Any, str, Hook, Hook]] = []
        """The class or module, the name of the function, its replacement, and the function."""

    @abstractmethod
    def hooks(self) -> Iterable[tuple[Any, str, Hook]]:
        """Yields the functions to replace, each as its class or module, its name and its hook."""

    def instrument(self) -> Self:
        """Replaces the functions of the library. Calling it again has no effect.

        Raises:
            RuntimeError: The installed version of the library lacks a function, or another library
                has made it unreachable. Nothing was replaced.
        """
        if not self._patches:
            self._replace(list(self.hooks()))
        return self

    def uninstrument(self) -> None:
        """Restores the functions of the library.

        If another library has replaced them as well, its replacements stay.
        """
        for owner, name, patch, original in self._patches:
            if vars(owner)[name] is patch:
                while original in self._buried:
                    original = self._buried.pop(original)  # noqa: PLW2901
                setattr(owner, name, original)
            else:
                self._buried[patch] = original
        self._patches.clear()

    def _replace(self, hooks: Sequence[tuple[Any, str, Hook]]) -> None:
        for owner, name, _ in hooks:
            if obstacle := _obstacle(owner, name):
                raise RuntimeError(f"nothing was instrumented: {obstacle}")
        for owner, name, hook in hooks:
            original = vars(owner)[name]
            # A wrapper of wrapt, as OpenTelemetry has them, finds its instance only when bound.
            is_proxy = isinstance(owner, type) and hasattr(original, "_self_wrapper")
            patch = self._patch(getattr(owner, name) if is_proxy else original, hook)
            setattr(owner, name, patch)
            self._patches.append((owner, name, patch, original))

    def _patch(self, original: Hook, hook: Hook) -> Hook:
        patches = self._patches
        may_skip = self.is_suppressible
        runs_always = isinstance(hook, Always)
        is_of_datastore = self._counts_missing_contexts

        @wraps(original)
        def call(*arguments: Any, **options: Any) -> Any:
            # Most calls end here, so this check must come first.
            is_idle = current_session() is None or (may_skip and is_suppressed())
            if is_idle and is_of_datastore and not is_suppressed() and claim_missing_context():
                count_use_without_request()
            if (is_idle and not runs_always) or not patches:
                return original(*arguments, **options)
            return hook(original, *arguments, **options)

        @wraps(original)
        async def call_async(*arguments: Any, **options: Any) -> Any:
            return await call(*arguments, **options)

        @wraps(original)
        async def call_asgi(app: object, scope: object, receive: object, send: object) -> Any:
            return await call(app, scope, receive, send)

        # Servers find out how to call an application. They look whether it is a coroutine function,
        # and uvicorn calls it without arguments: if that succeeds, it takes it for a factory.
        if not inspect.iscoroutinefunction(original):
            return call
        is_asgi = tuple(inspect.signature(original).parameters)[1:] == ("scope", "receive", "send")
        return call_asgi if is_asgi else call_async


@dataclass(frozen=True, slots=True)
class Library:
    """What a `LibraryPatcher` replaces in a library."""

    version_min: str
    """The oldest version that the hooks support."""
    hooks: Mapping[str, Hook]
    """The hooks by the functions that they replace, for example `flask:Flask.__call__`."""
    subscriptions: Mapping[str, Callable[[], AbstractContextManager[None]]] = field(
        default_factory=dict
    )
    """For modules that offer callbacks, a block in which ours are registered."""

    def bind(self, setting: object) -> Library:
        """Returns the same library with a setting as the first argument of each hook."""
        hooks = {
            place: (Always if isinstance(hook, Always) else partial)(hook, setting)
            for place, hook in self.hooks.items()
        }
        return replace(self, hooks=hooks)


class LibraryPatcher(Patcher):
    """Replaces functions of libraries as soon as the application has imported them.

    So it never imports a library that the application does not use. If a library cannot be
    instrumented, the application continues without, and a warning says why.
    """

    def __init__(self, rules: Iterable[Any]) -> None:
        super().__init__(rules)
        self._additions: list[Callable[[], None]] = []
        """The callbacks for `after_each_import`."""
        self._subscriptions = ExitStack()

    @abstractmethod
    def libraries(self) -> Mapping[str, Library]:
        """Returns the libraries to instrument, by their names on PyPI."""

    def hooks(self) -> Iterable[tuple[Any, str, Hook]]:
        """See `Patcher.hooks`. Imports all libraries."""
        for library in self.libraries().values():
            for place, hook in library.hooks.items():
                yield _resolve(place, hook)

    def instrument(self) -> Self:
        """Replaces the functions of all libraries, now or after their import."""
        if not self._additions:
            for name, library in self.libraries().items():
                places = *library.hooks, *library.subscriptions
                for module in dict.fromkeys(place.partition(":")[0] for place in places):
                    addition = partial(self._add, name, library, module)
                    self._additions.append(addition)
                    after_each_import(module, addition)
        return self

    def uninstrument(self) -> None:
        """See `Patcher.uninstrument`."""
        for addition in self._additions:
            forget(addition)
        self._additions.clear()
        self._subscriptions.close()
        super().uninstrument()

    def _add(self, name: str, library: Library, module: str) -> None:
        places = [place for place in library.hooks if place.partition(":")[0] == module]
        try:
            _check_version(name, library.version_min)
            hooks = [_resolve(place, library.hooks[place]) for place in places]
            # A class that another module defines stays the same when this one is loaded anew.
            known = [one[:2] for one in self._patches if inspect.isclass(one[0])]
            self._replace([one for one in hooks if one[:2] not in known])
            if module in library.subscriptions:
                self._subscriptions.enter_context(library.subscriptions[module]())
        except (AttributeError, ImportError, RuntimeError) as error:
            _warn_once(name, str(error))


@cache
def _warn_once(library: str, cause: str) -> None:
    """Several modules of a library, and several instrumentors, can meet the same obstacle."""
    _log.warning("Rendezvous does not instrument %s: %s", library, cause)


def _obstacle(owner: Any, name: str) -> str:
    """Returns why a function of a class or module cannot be replaced. Empty: it can."""
    if not (inspect.isclass(owner) or inspect.ismodule(owner)) and callable(owner):
        kind = owner if inspect.isroutine(owner) else type(owner)
        return _REPLACED.format(f"{kind.__module__}.{kind.__qualname__}")
    if name not in vars(owner):
        return (
            f"{owner.__name__} has no {name}(). Install a version of this library that Rendezvous"
            " supports"
        )
    return ""


def _resolve(place: str, hook: Hook) -> tuple[Any, str, Hook]:
    module, _, path = place.partition(":")
    owner, _, name = path.rpartition(".")
    found = resolve_name(f"{module}:{owner}")
    # A monitoring agent may have put its own subclass in the place of the library's class.
    package = module.partition(".")[0]
    own = (one for one in getattr(found, "__mro__", ()) if _package_of(one) == package)
    if name not in getattr(found, "__dict__", ()):
        found = next(own, found)
        if isinstance(found, type) and _package_of(found) != package:
            raise RuntimeError(_REPLACED.format(f"{found.__module__}.{found.__qualname__}"))
    return found, name, hook


def _package_of(kind: type) -> str:
    return kind.__module__.partition(".")[0]


def _check_version(name: str, version_min: str) -> None:
    try:
        installed = version(name)
    except PackageNotFoundError:  # for example, it is part of the application
        return
    if _numbers(installed) < _numbers(version_min):
        raise RuntimeError(f"version {installed} is too old. Install {version_min} or later")


def _numbers(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)[:2]]
