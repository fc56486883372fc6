"""Instruments a process as a rules file says, without a change to its code.

`import rendezvous_raft` calls `instrument_process` if the variable `RENDEZVOUS_AUTO` is true. The
command `rendezvous run` checks the file, sets the variables, and lets Python import this package at
the start of every process of the application (`startup/sitecustomize.py`).

A file with one rule for redis-py:

    [[redis]]
    service = "post-storage"
    patterns = ["post:*"]
    regions = ["eu", "us"]

A *table* is all TOML entries with one name, such as `[[redis]]`. Its *instrumentor* is the subclass
of `Patcher` that replaces the functions of the table's libraries. An *adapter* is the replacements
for one library.

`INSTRUMENTORS` lists the tables. Other packages can add more, with entry points in the group
`rendezvous_instrumentor` that name an instrumentor.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pkgutil import resolve_name
from threading import Lock
from typing import TYPE_CHECKING, Any, get_type_hints

from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument.patching import versions
from rendezvous_raft.instrument.patching.imports import after_import, watch_package
from rendezvous_raft.instrument.warnings import unsupported_libraries, unsupported_queues
from rendezvous_raft.settings import inputs
from rendezvous_raft.settings.datastores import DATASTORES, DEFAULT_PORTS
from rendezvous_raft.system import Logger

if TYPE_CHECKING:  # most processes need neither
    from pathlib import Path

    from rendezvous_raft.instrument.patching.patcher import Patcher

GROUP = "rendezvous_instrumentor"
"""The group of entry points that name the instrumentors of other packages."""
RULES_VARIABLE = "RENDEZVOUS_AUTO_RULES"
"""The variable that names the rules file."""
RULES_FILE = "rendezvous-rules.toml"
"""The default rules file, in the current directory."""
DEFAULTS: dict[str, Any] = {"receive": [{}]}
"""The tables that apply if the rules file has no table of the same name. `[[receive]]` makes
servers and consumers read the context of each incoming call or message."""
# Celery is represented by "kombu". Celery's command imports "celery" before gevent or eventlet
# patches the process, which is too early to load the instrumentors.
_QUEUES = ("aiokafka", "confluent_kafka.cimpl", "kombu", *unsupported_queues.MODULES)
INSTRUMENTORS = {
    **{
        kind: (one.instrumentor, list(one.instrumented))
        for kind, one in DATASTORES.items()
        if one.instrumentor
    },
    "propagate": (
        "rendezvous_raft.instrument.propagate:ContextInstrumentor",
        [
            "aio_pika",
            "boto3",
            "grpc",
            "httpx",
            "rendezvous_raft.context",  # any process that uses contexts may pass them to threads
            "requests",
            "stomp",
            *_QUEUES,
        ],
    ),
    "receive": (
        "rendezvous_raft.instrument.receive:ReceiverInstrumentor",
        ["aio_pika", "boto3", "django", "flask", "grpc", "starlette", "stomp", *_QUEUES],
    ),
    "sqlalchemy": ("rendezvous_raft.instrument.sqlalchemy:SqlAlchemyInstrumentor", ["sqlalchemy"]),
}
"""For each table, its instrumentor and the modules of its libraries. The instrumentor loads after
the first import of one of these modules. Instrumentors of other packages load at startup."""
_RULE_TYPES = {
    **dict.fromkeys(("dynamodb", "mongodb", "s3"), "rendezvous_raft.instrument.rule:Rule"),
    **dict.fromkeys(
        ("mysql", "postgres", "sqlalchemy"), "rendezvous_raft.instrument.rule_types.sql:SqlRule"
    ),
    "propagate": "rendezvous_raft.instrument.rule_types.context:Propagation",
    "receive": "rendezvous_raft.instrument.rule_types.context:Reception",
    "redis": "rendezvous_raft.instrument.rule_types.redis:RedisRule",
}
"""The `rule_type` of each of `INSTRUMENTORS`, which loads much faster than the instrumentor."""
_DRIVERS = {
    "dynamodb": "botocore",
    "mongodb": "pymongo",
    "redis": "redis",
    "s3": "boto3",
    "sqlalchemy": "sqlalchemy",
}
"""The tables whose instrumentor cannot be imported without its library, with the library's name on
PyPI."""
SWITCHES = ("outside_requests", "register_all", "standalone", "strict_names")
"""The boolean settings before the first table. In order, they protect scripts, register every write
with the cluster, work without a cluster, and refuse services or regions that no monitor has
announced. An environment variable overrides each of them."""
_NO_SERVICE = (
    "%s: rule %d of [[%s]] has an empty `service`, whose writes no cluster accepts. Give it the"
    " same name in the rules of all its writers and readers"
)

_log = Logger(__name__)


class _Unloadable(Exception):
    """The instrumentor of a table does not work with the installed version of its library."""


def load_rules(file: Path) -> list[tuple[type[Patcher], list[Any]]]:
    """Returns the instrumentors that a file names, each with its rules.

    Leaves out those that cannot load with the installed libraries. `check_adapters` reports them.

    Raises:
        InvalidArgument: The file cannot be read or has a mistake, or a library is not installed.
            The message names it.
    """
    return [table for table in _load_tables(file).values() if table is not None]


def check_rules(file: Path | str) -> None:
    """Finds the mistakes that `load_rules` finds, without importing the instrumented libraries.

    It loads an instrumentor only if another package provides it, or if its library is missing.

    Raises:
        InvalidArgument: See `load_rules`.
    """
    switches, tables = _read(file)
    environ = _environ_of(switches)
    for name, entries in tables.items():
        if name not in _RULE_TYPES or (name in _DRIVERS and not find_spec(_DRIVERS[name])):
            with suppress(_Unloadable):
                _load_table(file, name, entries, environ)
            continue
        _check_form(file, name, entries)
        _rules_of(
            file, name, entries, environ, (resolve_name(_RULE_TYPES[name]), _mode_check(name))
        )


def check_adapters(rules_file: Path) -> list[versions.AdapterCheck]:
    """Loads the adapter of each installed library that the rules instrument.

    Imports these libraries, but replaces none of their functions, and needs no cluster.

    Raises:
        InvalidArgument: See `load_rules`.
    """
    checks: list[versions.AdapterCheck] = []
    for name, table in _load_tables(rules_file).items():
        library = _DRIVERS.get(name, "")
        if table is None:
            checks += versions.check_adapter(library, partial(resolve_name, INSTRUMENTORS[name][0]))
        elif name in INSTRUMENTORS:
            # `table` is the instrumentor's class and its rules.
            checks += table[0]._check_adapters(table[1], library)  # noqa: SLF001 - not for users
    # A library can have several adapters, but gets one result. A problem sorts last, and so wins.
    checks.sort(key=lambda check: (check.library, check.problem))
    return list({check.library: check for check in checks}.values())


def instrument_process(environ: Mapping[str, str] = os.environ) -> None:
    """Instruments the libraries that the rules file names, each after its import.

    If an adapter cannot load, a warning says so, and its library stays as it is.

    Raises:
        InvalidArgument: The rules file cannot be read, or has an invalid switch, an unknown table
            or a mistake in another package's table. A mistake in a table of `INSTRUMENTORS` is
            raised later, by the import of the table's library.
    """
    file = environ.get(RULES_VARIABLE) or RULES_FILE
    switches, tables = _read(file)
    for name, is_on in switches.items():
        variable = inputs.PREFIX + name.upper()
        os.environ[variable] = os.environ.get(variable) or str(is_on).lower()
    watch_package("celery")  # Any of its modules may be the first that imports kombu.
    for name, entries in tables.items():
        instrument = _instrument_once(file, name, entries)
        if name not in INSTRUMENTORS:
            instrument()
            continue
        for module in INSTRUMENTORS[name][1]:
            after_import(module, instrument)
    if inputs.is_switched_on(inputs.PREFIX + "OUTSIDE_REQUESTS", os.environ):
        after_import("rendezvous_raft.instrument.patching.patcher", _track_outside)
    unsupported_libraries.warn_after_import(tables)
    unsupported_queues.warn_after_import(tables)


def _track_outside() -> None:
    """Turns `outside_requests` on. It runs only in a process that has loaded an instrumentor."""
    resolve_name("rendezvous_raft.instrument.outside_requests:OutsideInstrumentor")(()).instrument()


def _instrument_once(file: Path | str, name: str, entries: Any) -> Callable[[], None]:
    """Returns a function that instruments the libraries of a table when it is first called."""
    # The first call takes this lock and never releases it, so all other calls return.
    first_call = Lock()

    def instrument() -> None:
        if not first_call.acquire(blocking=False):
            return
        try:
            patcher_type, rules = _load_table(file, name, entries, os.environ)
        except _Unloadable as error:
            versions.warn_not_instrumented(_DRIVERS[name], error.args[0])
            return
        patcher = patcher_type(rules)
        try:
            patcher.instrument()
        except Exception as error:  # noqa: BLE001 - it would fail an import of the application
            patcher.uninstrument()
            versions.warn_not_instrumented(_DRIVERS.get(name, name), error)

    return instrument


def _load_tables(file: Path | str) -> dict[str, tuple[type[Patcher], list[Any]] | None]:
    """Returns the instrumentor and rules of each table, or None for a table that cannot load."""
    switches, tables = _read(file)
    environ = _environ_of(switches)
    loaded: dict[str, tuple[type[Patcher], list[Any]] | None] = {}
    for name, entries in tables.items():
        try:
            loaded[name] = _load_table(file, name, entries, environ)
        except _Unloadable:
            loaded[name] = None
    return loaded


def _environ_of(switches: Mapping[str, bool]) -> dict[str, str]:
    """Returns the variable for the switch `standalone`, as the application will have it."""
    variable = inputs.PREFIX + "STANDALONE"
    return {variable: os.environ.get(variable) or str(switches.get("standalone", False))}


def _mode_check(name: str) -> Callable[..., None]:
    """Returns the function that the `check_rule` of a table's instrumentor calls."""
    from rendezvous_raft.instrument import rule  # noqa: PLC0415 - most processes create no rule
    from rendezvous_raft.instrument.rule_types import context  # noqa: PLC0415

    if name in {"propagate", "receive"}:
        return context.check_mode
    return partial(rule.check_mode, works_standalone=name in {*DEFAULT_PORTS, "sqlalchemy"})


def _read(file: Path | str) -> tuple[dict[str, bool], dict[str, Any]]:
    """Returns the switches and the tables of a file."""
    try:
        tables = inputs.with_known_keys(inputs.read_toml(file), [*SWITCHES, *INSTRUMENTORS])
        given = {name: str(tables.pop(name)) for name in SWITCHES if name in tables}
        switches = {name: _convert(name, value, bool) for name, value in given.items()}
    except (InvalidArgument, OSError, ValueError) as error:
        raise InvalidArgument.for_field(str(file), str(error)) from error
    if not any(tables.values()):
        _log.warn_once("%s has no rules, so no write is tracked and no read waits", str(file))
    return switches, DEFAULTS | tables


def _load_table(
    file: Path | str, name: str, entries: Any, environ: Mapping[str, str]
) -> tuple[type[Patcher], list[Any]]:
    """Imports the instrumentor of a table, and returns it with the table's checked rules."""
    import_paths = {known: place for known, (place, _) in INSTRUMENTORS.items()}
    if name not in import_paths:
        import_paths |= _instrumentors_of_other_packages()
    place = f"{file}: {name}"
    if name not in import_paths:
        known = ", ".join(f"[[{known}]]" for known in sorted(import_paths))
        advice = inputs.suggestion(name, [*import_paths, *SWITCHES])
        raise InvalidArgument.for_field(place, f"is unknown; there is {known}{advice}")
    _check_form(file, name, entries)
    try:
        if name in _DRIVERS:
            versions.check_version(_DRIVERS[name])
        patcher_type: type[Patcher] = resolve_name(import_paths[name])
    except Exception as error:
        if name in _DRIVERS and versions.installed_version(_DRIVERS[name]):
            raise _Unloadable(error) from error
        if not isinstance(error, ModuleNotFoundError):
            raise
        raise InvalidArgument.for_field(
            place, f"needs the module {error.name}, which is not installed"
        ) from error
    kind = patcher_type.rule_type, getattr(patcher_type, "check_rule", None)
    return patcher_type, _rules_of(file, name, entries, environ, kind)


def _check_form(file: Path | str, name: str, entries: object) -> None:
    if not isinstance(entries, list) or not all(isinstance(one, dict) for one in entries):
        raise InvalidArgument.for_field(f"{file}: {name}", f"must be written as [[{name}]]")


def _rules_of(
    file: Path | str,
    name: str,
    entries: Any,
    environ: Mapping[str, str],
    kind: tuple[type, Callable[..., None] | None],
) -> list[Any]:
    """Returns the checked rules of a table. `kind` has their `rule_type` and `check_rule`."""
    rule_type, check = kind
    rules = []
    standalone = inputs.is_switched_on(inputs.PREFIX + "STANDALONE", environ)
    for number, entry in enumerate(entries, 1):
        try:
            rules.append(rule_type(**_arguments(rule_type, entry)))
            if check:
                check(rules[-1], standalone=standalone)
        except (InvalidArgument, TypeError, ValueError) as error:
            # A TypeError names a field that is missing or unknown.
            problem = str(error).partition("__init__() ")[2] or str(error)
            place = f"{file}: rule {number} of [[{name}]]"
            raise InvalidArgument.for_field(place, problem) from error
        # An empty `service` is only a warning. Markers work without that name, so an error could
        # stop an application that works.
        if getattr(rules[-1], "service", None) == "":
            _log.warn_once(_NO_SERVICE, str(file), number, name)
    return rules


def _instrumentors_of_other_packages() -> dict[str, str]:
    """Returns the import path for each of their tables. This reads every installed package."""
    from importlib.metadata import entry_points  # noqa: PLC0415 - loads slowly

    return {entry.name: entry.value for entry in entry_points(group=GROUP)}


def _arguments(rule_type: type, entry: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the fields of a rule in the types that its class declares."""
    from dataclasses import is_dataclass  # noqa: PLC0415 - most processes create no rule

    try:
        types = get_type_hints(rule_type)
    except NameError:  # its module imports a type only for type checkers
        return dict(entry)
    fields = inputs.with_known_keys(entry, types)
    for name in fields.keys() - types.keys():
        if name in SWITCHES:
            raise InvalidArgument.for_field(name, "must stand before the first table of the file")
        if is_dataclass(rule_type):
            known = [one for one in types if not one.startswith("_")]
            raise InvalidArgument.for_field(name, f"no such field{inputs.suggestion(name, known)}")
    return {name: _convert(name, value, types.get(name)) for name, value in fields.items()}


def _convert(name: str, value: Any, annotation: Any) -> Any:
    try:
        return inputs.convert(name, value, annotation)
    except ValueError as error:
        raise InvalidArgument.for_field(name, str(error)) from None
