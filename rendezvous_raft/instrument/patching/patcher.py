"""Replaces functions of libraries with hooks, and restores them.

`Patcher` does so at once. `LibraryPatcher` waits until the application imports the library.

A *hook* is a function of Rendezvous that receives the library's function and a call's arguments. A
*patch* stands in the place of the library's function, and decides for each call whether the hook
runs. An *adapter* is all patches of one library. Hooks rely on each other, so a library has either
all of its patches or none.

For example, the patch of `HTTPAdapter.send` calls the original directly outside of a request.
Within a request it calls `hook(original, *arguments)`, which adds the context header.

Every instrumentor derives from one of the two classes. A *session* is the state of a request. With
`outside_requests`, other code has a session too, which `current_session` returns and
`entered_session` does not. `suppress()` is the block in which an application turns hooks off.
"""

from __future__ import annotations

import inspect
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, field, replace
from functools import partial, wraps
from importlib import import_module
from pkgutil import resolve_name
from types import FunctionType
from typing import Any, ClassVar, Self, TypeAlias, TypeVar

from rendezvous_raft.client.evidence import count_use_without_request
from rendezvous_raft.context import claim_missing_context, current_session, entered_session
from rendezvous_raft.instrument.patching import function_proxy, private_names, versions
from rendezvous_raft.instrument.patching.imports import after_each_import, forget
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.protocol.off_switch import is_disabled
from rendezvous_raft.tracking.blocks import suppressed

_ANY_CALL = "takes_any_call"
_UNSUPPORTED = "Install a version of this library that Rendezvous supports"
_REPLACED = (
    "{} stands in the place of the library's class. Turn off this integration of the other package"
)


Hook: TypeAlias = Callable[..., Any]
"""Runs instead of a function: `hook(original, *arguments, **options)`. For a method, the first of
the arguments is its instance. Required arguments come by position, even if the caller has named
them. All others come as the caller has passed them. `Library.bind` supplies one more argument, in
front of `original`."""
HookT = TypeVar("HookT", bound=Hook)
Hooks: TypeAlias = Mapping[str, Hook]
"""Hooks by the functions that they replace, for example `flask:Flask.__call__`."""


class Always(partial[Any]):
    """A hook that also runs outside of a request, and within `suppress()`."""


def takes_any_call(hook: HookT) -> HookT:
    """Marks a hook of a frequent call that accepts its function's arguments by keyword too.

    With `Always`, such a hook needs nothing from its patch, and so runs without a wrapper.
    """
    setattr(hook, _ANY_CALL, True)
    return hook


@dataclass(slots=True)
class _Adapter:
    """The patches of one library, which are removed together."""

    patches: list[tuple[Any, str, Hook, Hook]] = field(default_factory=list)
    """The class or module, the name of the function, its replacement, and the function."""
    subscriptions: ExitStack = field(default_factory=ExitStack)
    has_failed: bool = False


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
    """Whether to increment `rendezvous_reads_without_evidence_total` if the library is used while
    serving a call or message that has arrived without a context."""
    _needs_request: ClassVar[bool] = False
    """Whether the hooks stay off outside of requests, even if `outside_requests` is on."""
    _runs_without_session: ClassVar[bool] = False
    """Whether the hooks also run without any session, so that only `suppress` turns them off."""
    _buried: ClassVar[dict[Hook, Hook]] = {}
    """Removed patches that another library's later patch still calls, with their originals."""

    def __init__(self, rules: Iterable[Any]) -> None:
        self.rules: tuple[Any, ...] = tuple(rules)
        self._patches: dict[str, _Adapter] = {}
        """The adapters by the name of their library. The adapter for `hooks()` has the name ""."""
        if is_disabled():
            # Subclasses, also those of other packages, do further work in their `instrument`.
            vars(self).update(instrument=lambda: self, uninstrument=lambda: None)

    @abstractmethod
    def hooks(self) -> Iterable[tuple[Any, str, Hook]]:
        """Yields the functions to replace, each as its class or module, its name and its hook."""

    def instrument(self) -> Self:
        """Replaces the functions of the library. Calling it again has no effect.

        Raises:
            RuntimeError: The installed version of the library lacks a function, or another library
                has made it unreachable. Nothing was replaced.
        """
        if "" not in self._patches:
            adapter = _Adapter()
            self._replace(adapter, list(self.hooks()))
            self._patches[""] = adapter
        return self

    def uninstrument(self) -> None:
        """Restores the functions of the library.

        If another library has replaced them as well, its replacements stay.
        """
        while self._patches:
            self._restore(self._patches.popitem()[1])

    @classmethod
    def _check_adapters(
        cls,
        rules: Sequence[Any],  # noqa: ARG003 - for subclasses
        library: str,
    ) -> list[versions.AdapterCheck]:
        """Checks that the hooks fit the installed version of `library`, without patching it."""
        # The constructor is skipped, because it may need a cluster. In this package, `hooks()` uses
        # nothing that the constructor sets.
        return versions.check_adapter(library, lambda: check_hooks(object.__new__(cls).hooks()))

    def _load(self, library: str, add: Callable[[_Adapter], object]) -> None:
        """Adds patches to the adapter of a library. After a failure, the library has none at all.

        The modules of a library load one by one, and hooks rely on each other: one may begin a
        request that only a hook in another module ends.
        """
        adapter = self._patches.setdefault(library, _Adapter())
        if adapter.has_failed:
            return
        try:
            add(adapter)
        except Exception as error:  # noqa: BLE001 - it would fail an import of the application
            adapter.has_failed = True
            versions.warn_not_instrumented(library, error)
        # The failure may also have happened in a nested call, for a module that `add` has imported.
        if adapter.has_failed:
            self._restore(adapter)

    def _replace(self, adapter: _Adapter, hooks: Sequence[tuple[Any, str, Hook]]) -> None:
        check_hooks(hooks)
        try:
            for owner, name, hook in hooks:
                original = vars(owner)[name]
                # OpenTelemetry wraps methods with wrapt. Such a wrapper finds its instance only if
                # it is fetched with `getattr`.
                is_proxy = isinstance(owner, type) and hasattr(original, "_self_wrapper")
                function = getattr(owner, name) if is_proxy else original
                patch: Any
                if isinstance(original, classmethod):
                    patch = classmethod(self._patch(_unbound(original), hook, adapter.patches))
                else:
                    patch = self._patch(function, hook, adapter.patches)
                setattr(owner, name, patch)
                adapter.patches.append((owner, name, patch, original))
        except BaseException:
            self._restore(adapter)
            raise

    def _restore(self, adapter: _Adapter) -> None:
        """Removes an adapter's patches.

        A patch that another library has wrapped stays in place, but no longer calls its hook.
        """
        adapter.subscriptions.close()
        while adapter.patches:
            owner, name, patch, original = adapter.patches.pop()
            if type(patch) is function_proxy.FunctionProxy:
                patch.disconnect()
            if vars(owner).get(name) is patch:
                while original in self._buried:
                    original = self._buried.pop(original)
                setattr(owner, name, original)
            else:
                self._buried[patch] = original

    def _patch(self, original: Hook, hook: Hook, patches: Sequence[object]) -> Hook:
        """Returns the replacement of a function. It skips the hook once `patches` is empty."""
        may_skip, is_suppressed = self.is_suppressible, suppressed.get
        runs_always = isinstance(hook, Always)
        is_of_datastore = self._counts_missing_contexts
        find_session = entered_session if self._needs_request else current_session
        needs_session = not self._runs_without_session
        names = function_proxy.required_names(original)
        required = len(names)
        is_decorated = hasattr(original, "__wrapped__")  # A decorator may supply arguments.
        if isinstance(hook, Always):  # Python 3.11 calls a subclass of `partial` more slowly.
            hook = partial(hook.func, *hook.args, **hook.keywords)

        is_unconditional = runs_always and not is_of_datastore
        is_plain = type(original) is FunctionType and not inspect.iscoroutinefunction(original)
        if is_unconditional and is_plain and hasattr(getattr(hook, "func", None), _ANY_CALL):
            return function_proxy.FunctionProxy(partial(hook, original), original)

        def call(*arguments: Any, **options: Any) -> Any:
            if is_unconditional and patches and len(arguments) >= required:
                return hook(original, *arguments, **options)
            if find_session() is None and needs_session:
                # A call or message without a context is reported only at its first datastore call.
                if is_of_datastore and not is_suppressed() and claim_missing_context():
                    count_use_without_request()
                is_hooked = runs_always
            else:
                is_hooked = runs_always or not (may_skip and is_suppressed())
            # After `uninstrument`, `patches` is empty, but another library may still call `call`.
            if not (is_hooked and patches):
                return original(*arguments, **options)
            if len(arguments) < required:
                arguments = function_proxy.by_position(names, arguments, options)
                if len(arguments) < required and not is_decorated:
                    return original(*arguments, **options)  # raises the library's `TypeError`
            return hook(original, *arguments, **options)

        async def call_async(*arguments: Any, **options: Any) -> Any:
            return await call(*arguments, **options)

        async def call_asgi(self: object, scope: object, receive: object, send: object) -> Any:
            return await call(self, scope, receive, send)

        if not inspect.iscoroutinefunction(original):
            return function_proxy.looking_like(original, call)
        # uvicorn takes an application for a factory if a call without arguments succeeds. So the
        # patch of an ASGI application must require its three arguments.
        chosen: Hook = call_asgi if names[1:] == ("scope", "receive", "send") else call_async
        # A coroutine gets its name from its function.
        return function_proxy.looking_like(original, wraps(original)(chosen))


@dataclass(frozen=True, slots=True)
class Library:
    """What a `LibraryPatcher` replaces in a library."""

    version_min: str
    """The oldest version that the hooks support. Empty: the one in `versions.OLDEST`."""
    hooks: Hooks
    subscriptions: Mapping[str, Callable[[], AbstractContextManager[None]]] = field(
        default_factory=dict
    )
    """For each module that offers callbacks, a context manager that registers the callbacks of
    Rendezvous on entry and removes them on exit."""

    def bind(self, setting: object) -> Library:
        """Returns a copy whose hooks get `setting`, such as an `IncomingPolicy`, first."""
        hooks = {
            place: (Always if isinstance(hook, Always) else partial)(hook, setting)
            for place, hook in self.hooks.items()
        }
        return replace(self, hooks=hooks)


class LibraryPatcher(Patcher):
    """Replaces functions of libraries as soon as the application has imported them.

    So it never imports a library that the application does not use. If a library cannot be
    instrumented, the application continues without those hooks, and a warning says why.
    """

    def __init__(self, rules: Iterable[Any]) -> None:
        super().__init__(rules)
        self._additions: list[Callable[[], None]] = []
        """The callbacks for `after_each_import`."""

    @abstractmethod
    def libraries(self) -> Mapping[str, Library]:
        """Returns the libraries to instrument, by their names on PyPI."""

    def hooks(self) -> Iterable[tuple[Any, str, Hook]]:
        """Yields the functions to replace in all libraries, and imports these libraries."""
        for library in self.libraries().values():
            for place, hook in library.hooks.items():
                yield _resolve(place, hook)

    def instrument(self) -> Self:
        """Replaces the functions of all libraries, now or after their import."""
        if not self._additions:
            for name, library in self.libraries().items():
                places = *library.hooks, *library.subscriptions
                for module in dict.fromkeys(place.partition(":")[0] for place in places):
                    # "threads" spans the standard library, gevent and eventlet. Each gets its own
                    # adapter, so that a failure of one leaves the others patched.
                    whole = module.partition(".")[0] if name == "threads" else name
                    addition = partial(self._load, whole, partial(self._add, name, library, module))
                    self._additions.append(addition)
                    after_each_import(module, addition)
        return self

    def uninstrument(self) -> None:
        """Stops waiting for imports, and restores the functions of all libraries."""
        for addition in self._additions:
            forget(addition)
        self._additions.clear()
        super().uninstrument()

    @classmethod
    def _check_adapters(
        cls,
        rules: Sequence[Any],
        library: str,  # noqa: ARG003 - it has several
    ) -> list[versions.AdapterCheck]:
        return [
            check
            for name, one in cls(rules).libraries().items()
            for check in versions.check_adapter(name, partial(_check_library, one))
        ]

    def _add(self, name: str, library: Library, module: str, adapter: _Adapter) -> None:
        """Patches one module of a library, which the application has just imported."""
        versions.check_version(name, library.version_min)
        private_names.require(module)
        places = [place for place in library.hooks if place.partition(":")[0] == module]
        hooks = [_resolve(place, library.hooks[place]) for place in places]
        # A reloaded module may export a class that is patched already, which must not be patched
        # twice.
        known = [one[:2] for one in adapter.patches if inspect.isclass(one[0])]
        self._replace(adapter, [one for one in hooks if one[:2] not in known])
        if module in library.subscriptions:
            adapter.subscriptions.enter_context(library.subscriptions[module]())


def check_hooks(hooks: Iterable[tuple[Any, str, Hook]]) -> None:
    """Raises `RuntimeError` if one of the functions cannot be replaced with its hook."""
    for owner, name, hook in hooks:
        if obstacle := _obstacle(owner, name, hook):
            raise RuntimeError(f"nothing was instrumented: {obstacle}")


def _unbound(method: Any) -> Hook:
    """Returns a class method as a function that takes the class. It keeps a wrapper of wrapt."""

    def call(kind: type, /, *arguments: Any, **options: Any) -> Any:
        return method.__get__(None, kind)(*arguments, **options)

    return function_proxy.looking_like(method.__func__, call)


def _check_library(library: Library) -> None:
    places = [place for place in library.hooks if _can_import(place.partition(":")[0])]
    for module in {place.partition(":")[0] for place in places}:
        private_names.require(module)
    check_hooks(_resolve(place, library.hooks[place]) for place in places)


def _can_import(module: str) -> bool:
    try:
        import_module(module)
    except Exception:  # noqa: BLE001 - it is optional, or needs the settings of the application
        return False
    return True


def _obstacle(owner: Any, name: str, hook: Hook) -> str:
    """Returns why a function of a class or module cannot be replaced, or "" if it can."""
    if not (inspect.isclass(owner) or inspect.ismodule(owner)) and callable(owner):
        kind = owner if inspect.isroutine(owner) else type(owner)
        return _REPLACED.format(f"{kind.__module__}.{kind.__qualname__}")
    if name not in vars(owner):
        return f"{owner.__name__} has no {name}(). {_UNSUPPORTED}"
    if not function_proxy.accepts_calls(hook, vars(owner)[name]):
        return f"{owner.__name__}.{name}() has unknown parameters. {_UNSUPPORTED}"
    return ""


def _resolve(place: str, hook: Hook) -> tuple[Any, str, Hook]:
    """Returns the class or module and the function's name for `module:Class.name`, and the hook."""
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
