"""Replaces functions of libraries with hooks.

| class | its hooks |
|---|---|
| `Patcher` | what all have in common |
| `Instrumentor` | track writes to a datastore, and let reads wait, for the data that rules select |
| `LibraryPatcher` | for libraries that the application may not use, or import later |

To support another datastore, write a subclass of `Instrumentor` that returns its hooks. If it
applies changes in order, start from `ordered.py`, as `redis.py` does.
`docs/instrumentation.md` shows how `rendezvous run` finds it.
"""

from __future__ import annotations

import inspect
import logging
import re
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Generator, Iterable, Mapping, Sequence
from contextlib import (
    AbstractContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase, translate
from functools import cache, partial, wraps
from importlib.metadata import PackageNotFoundError, version
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, ClassVar, Self, TypeAlias

from rendezvous_raft.client.arguments import OnTimeout
from rendezvous_raft.client.checks import check_seconds
from rendezvous_raft.client.evidence import count_use_without_request
from rendezvous_raft.context import claim_missing_context, current_session
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument.arrivals import use_shards_of
from rendezvous_raft.instrument.cluster import NEEDS_CLUSTER, is_standalone, use_clients
from rendezvous_raft.instrument.imports import after_each_import, forget
from rendezvous_raft.instrument.unmatched import Unmatched
from rendezvous_raft.tracking import observations
from rendezvous_raft.tracking.blocks import is_suppressed, is_tracked, suppress
from rendezvous_raft.tracking.flavors import run_now
from rendezvous_raft.tracking.reads import Reader
from rendezvous_raft.tracking.sources import WhenLate
from rendezvous_raft.tracking.waits import WaitBeforeRead

if TYPE_CHECKING:  # they load gRPC
    from rendezvous_raft.client import AsyncClient, Client
    from rendezvous_raft.shims.tracking import IsRejected

EVERYTHING = ("*",)
NO_REGIONS = ("local",)
"""The `regions` of a rule that names none, which only a standalone process accepts."""
_REPLACED = (
    "{} stands in the place of the library's class. Turn off this integration of the other package"
)

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """Says which data belongs to a service, and how to read it.

    Raises:
        InvalidArgument: A field has another type or value. The message names it.
    """

    service: str
    """The service whose writes these are. Its monitors close the branches."""
    patterns: Sequence[str] = EVERYTHING
    """Names of the data, with `*` and `?`. In Redis, these are keys: `post:*`. The module of each
    instrumentor says what they are elsewhere. By default, the rule is for the whole database."""
    servers: Sequence[str] = EVERYTHING
    """SQL, Redis, MongoDB: the primary and its replicas as the application addresses them, each as
    `host:port` or `host:port/database`, with `*` and `?`. By default, all servers."""
    trust_connection: bool = True
    """SQL, Redis, MongoDB: whether all calls on one connection reach the same server. Turn it off
    behind a proxy that chooses a server for each read, also within a transaction. Reads then rely
    on the monitors alone."""
    regions: Sequence[str] = NO_REGIONS
    """The regions in which a write becomes visible. Required with a cluster."""
    tag: str = ""
    """Name of the operation within the service."""
    timeout: float = 5.0
    """How many seconds all reads of a request wait together."""
    on_timeout: OnTimeout = "raise"
    """What to do if the data is not visible in time. `"raise"`: the read fails. `"proceed"`: read
    what is there, and log a warning."""
    when_late: WhenLate = "wait"
    """What a read does while its replica lacks a write. `"primary"`: with Django, SQLAlchemy and
    pymongo, it goes to the primary. `"wait"`, and with other libraries: it waits."""
    primary_after: float = 0.0
    """How many seconds a request waits before its reads go to the primary."""
    _match: Callable[[str], object] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        for name in ("patterns", "servers", "regions"):
            names = getattr(self, name)
            is_list = isinstance(names, list | tuple) and all(isinstance(n, str) for n in names)
            if not is_list or not names:
                raise InvalidArgument.for_field(name, "must be a list of one or more names")
        if any("://" in server or "@" in server for server in self.servers):
            # It would match no server, and so turn the rule off.
            raise InvalidArgument.for_field(
                "servers", "must be host:port or host:port/database, without a scheme or a user"
            )
        if type(self.trust_connection) is not bool:
            raise InvalidArgument.for_field("trust_connection", "must be true or false")
        kinds = {"service": str, "tag": str, "timeout": int | float, "primary_after": int | float}
        for name, kind in kinds.items():
            if not isinstance(getattr(self, name), kind):
                expected = "text" if kind is str else "a number of seconds"
                raise InvalidArgument.for_field(name, f"must be {expected}")
        check_seconds("timeout", self.timeout)
        check_seconds("primary_after", self.primary_after)
        if self.when_late not in {"wait", "primary"}:
            raise InvalidArgument.for_field("when_late", 'must be "wait" or "primary"')
        self.gate()  # checks the rest
        pattern = re.compile("|".join(map(translate, self.patterns)))
        object.__setattr__(self, "_match", pattern.match)

    def matches(self, name: str) -> bool:
        """Returns whether data of this name belongs to the rule."""
        return self._match(name) is not None

    @property
    def is_whole(self) -> bool:
        """Whether the rule is for all data of a database."""
        return "*" in self.patterns

    def serves(self, server: str) -> bool:
        """Returns whether the rule is for a server, given as `host:port/database`."""
        names = server, server.rpartition("/")[0]
        return any(fnmatchcase(name, pattern) for pattern in self.servers for name in names)

    def gate(self, region: str = "") -> WaitBeforeRead:
        """Returns the wait that precedes a read of a client in a region.

        If the data does not become visible there, the client reads it from another region. The wait
        is then for all regions.
        """
        region = region if region in self.regions else ""
        return WaitBeforeRead((self.service,), self.on_timeout, region=region)


class NotSupported(Exception):
    """A write of configured data that cannot be tracked. Nothing was written.

    The message names a call that can be tracked. Within a `suppress` block, all calls are possible.
    """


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
        is_of_datastore = isinstance(self, Instrumentor)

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


class Instrumentor(Patcher):
    """Instruments the driver of a datastore in this process.

    Args:
        rules: Which data belongs to which service.
        client: The client for synchronous drivers. None: one with the settings of
            `Client.from_env`.
        async_client: The same, for asyncio.
        standalone: Whether to work without a cluster. None: without a client, as the variable
            `RENDEZVOUS_STANDALONE` says.

    Raises:
        InvalidArgument: A setting of `Client.from_env` is missing or malformed, or a rule needs a
            cluster.
    """

    works_standalone: ClassVar[bool] = False
    """Whether readers can look for markers themselves."""

    def __init__(
        self,
        rules: Iterable[Rule],
        *,
        client: Client | None = None,
        async_client: AsyncClient | None = None,
        standalone: bool | None = None,
    ) -> None:
        super().__init__(rules)
        if standalone is None:
            standalone = not (client or async_client) and is_standalone()
        for rule in self.rules:
            self.check_rule(rule, standalone=standalone)
        if not standalone:
            from rendezvous_raft.client import AsyncClient, Client  # noqa: PLC0415 - loads gRPC

            client, async_client = (
                client or Client.from_env(),
                async_client or AsyncClient.from_env(),
            )
            use_shards_of(client, async_client)
            use_clients(client, async_client)
        self._client: Any = None if standalone else client
        self._async_client: Any = None if standalone else async_client
        self.reader = Reader(self._client, self._async_client)
        """Lets reads wait."""
        self._unmatched = Unmatched(self.rules, "patterns")

    def _patch(self, original: Hook, hook: Hook) -> Hook:
        if self.reader.observes:
            hook = (Always if isinstance(hook, Always) else partial)(_without_refusals, hook)
        return super()._patch(original, hook)

    @classmethod
    def check_rule(cls, rule: Rule, *, standalone: bool) -> None:
        """Raises `InvalidArgument` if a rule does not work with a cluster, or without one."""
        if not standalone and rule.regions is NO_REGIONS:
            raise InvalidArgument("missing the field regions, which a cluster needs")
        if standalone and not cls.works_standalone:
            cause = "only monitors can tell when a write to this datastore is visible"
            raise InvalidArgument.for_field(rule.service, NEEDS_CLUSTER.format(cause))
        if standalone and not rule.trust_connection:
            cause = "reads then rely on the monitors"
            raise InvalidArgument.for_field("trust_connection = false", NEEDS_CLUSTER.format(cause))

    def uninstrument(self) -> None:
        """See `Patcher.uninstrument`. Reports the patterns that have matched nothing."""
        super().uninstrument()
        self._unmatched.report()

    def matching(self, names: Iterable[str]) -> list[Rule]:
        """Returns the rules for data with one of these names. See `active_rules`."""
        names = tuple(names)
        self._unmatched.note(names)
        return [rule for rule in self.active_rules if any(map(rule.matches, names))]

    @property
    def active_rules(self) -> list[Rule]:
        """All rules, except for those of services whose writes the application tracks itself."""
        return [rule for rule in self.rules if not is_tracked(rule.service)]

    def refuse(self, names: Iterable[str], call: str, instead: str) -> None:
        """Refuses a write that cannot be tracked, if a rule matches one of the names (V11).

        Args:
            names: The names of the data.
            call: What the application has called.
            instead: What it can do instead, as a sentence.

        Raises:
            NotSupported: There is such a rule. Nothing was written.
        """
        for name in names:
            for rule in self.matching([name]):
                raise NotSupported(
                    f"nothing was written: {call} of {name} cannot be tracked, so readers of the"
                    f" service {rule.service!r} would not wait for it. {instead} To make the call"
                    " without tracking it, use `with rendezvous_raft.instrument.suppress():`"
                )

    def wait(self, rules: Iterable[Rule]) -> None:
        """Waits until the data of these rules can be read.

        Raises:
            RendezvousError: See `WaitBeforeRead.wait`.
        """
        run_now(self.reader.wait(rules, None, is_async=False))

    async def wait_async(self, rules: Iterable[Rule]) -> None:
        """See `wait`."""
        await self.reader.wait(rules, None, is_async=True)

    @contextmanager
    def track(
        self, rules: Sequence[Rule], is_rejected: IsRejected, *, locator: bytes = b""
    ) -> Generator[list[str]]:
        """Tracks a write that the block executes. Yields the id of a branch for each rule.

        Args:
            rules: The rules for the data.
            is_rejected: See `IsRejected`.
            locator: Where the data is, for the monitor.

        Raises:
            RendezvousError: See `WriteTracker.track`.
        """
        from rendezvous_raft.shims.tracking import WriteTracker  # noqa: PLC0415 - loads gRPC

        with ExitStack() as branches:
            branch_ids = [
                branches.enter_context(
                    WriteTracker(
                        self._client, rule.service, regions=rule.regions, tag=rule.tag
                    ).track(is_rejected, locator=locator)
                )
                for rule in rules
            ]
            with suppress():
                yield branch_ids

    @asynccontextmanager
    async def track_async(
        self, rules: Sequence[Rule], is_rejected: IsRejected
    ) -> AsyncGenerator[list[str]]:
        """See `track`."""
        from rendezvous_raft.shims.tracking import AsyncWriteTracker  # noqa: PLC0415 - loads gRPC

        async with AsyncExitStack() as branches:
            branch_ids = [
                await branches.enter_async_context(
                    AsyncWriteTracker(
                        self._async_client, rule.service, regions=rule.regions, tag=rule.tag
                    ).track(is_rejected)
                )
                for rule in rules
            ]
            with suppress():
                yield branch_ids


def _without_refusals(hook: Hook, original: Hook, /, *arguments: Any, **options: Any) -> Any:
    try:
        return hook(original, *arguments, **options)
    except NotSupported:
        observations.note(observations.Finding.REFUSED, "", observations.place_in_application())
    with suppress():
        return original(*arguments, **options)
