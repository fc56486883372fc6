"""Rules for the code that runs inside an application: its threads, and others' private names."""

from __future__ import annotations

import ast
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator

from rendezvous_raft.instrument.patching.private_names import PRIVATE_NAMES
from tidy.code_rules import dotted, imported_names
from tidy.tree import GROUPS, PACKAGE, Finding, Source, Tree

PARTS = (
    *("client", "base/sql_drivers.py", "context", "instrument", "propagation"),
    *("serverless.py", "shims", "tracking"),
)
IN_APPLICATIONS = tuple(f"{PACKAGE}/{name}" for name in PARTS)
LIFE_OF_THE_PROCESS = re.compile(
    r"threading\.(Thread|Timer)|_thread\.start_\w+|os\.register_at_fork|atexit\.\w+"
    r"|concurrent\.futures\.\w+Executor|(gevent|eventlet)\.(spawn|Greenlet)\w*"
)
THREAD_TABLE = f"{PACKAGE}/instrument/DESIGN.md"
ADAPTERS = f"{PACKAGE}/instrument/sql/adapters"
PRIVATE = re.compile(r"_+[A-Za-z]\w*(?<!__)")
PRIVATE_MODULE = re.compile(r"[A-Za-z]\w*(\.\w+)*\._[a-z]\w*(?<!__)(\.\w+)*(?=:|$)")
OF_NAMED_TUPLES = {"_asdict", "_fields", "_make", "_replace"}
GUARDED_IN_PLACE = {
    f"{PACKAGE}/client/_green.py": {"grpc._cython.cygrpc", "__threadlocal"},
    f"{PACKAGE}/client/background.py": {"grpc._channel"},
    f"{PACKAGE}/instrument/mongodb/checkpoint_writer.py": {"_loop"},
    f"{PACKAGE}/instrument/patching/patcher.py": {"_self_wrapper"},
    f"{PACKAGE}/instrument/transports/http_clients.py": {"_pool", "_proxy_url"},
    f"{ADAPTERS}/mysqldb.py": {"_mysql"},  # Without it, the adapter does not load.
    f"{ADAPTERS}/sqlalchemy_engines.py": {"_proxied"},
    f"{PACKAGE}/shims/sql_django.py": {"_commit"},
    f"{PACKAGE}/shims/sql_sessions.py": {"_connections"},
    f"{PACKAGE}/base/system/stream_polling.py": {"grpc._common"},
    f"{PACKAGE}/base/system/tracing.py": {"_channel", "_interceptor"},
}
"""These files also work without these names."""


def process_life(tree: Tree) -> Iterator[Finding]:
    """Only system/process.py starts threads in applications, and registers for forks and exits."""
    for source in tree.python(*IN_APPLICATIONS):
        names = imported_names(source.nodes)
        for node in source.nodes:
            if isinstance(node, ast.Name | ast.Attribute):
                name = dotted(node, names)
                if LIFE_OF_THE_PROCESS.fullmatch(name):
                    yield Finding(source.path, node.lineno, f"uses {name}")


def listed_threads(tree: Tree) -> Iterator[Finding]:
    """The table in instrument/DESIGN.md lists each thread that starts in an application."""
    table = "".join(one.text for one in tree.sources if one.path == THREAD_TABLE)
    for source in tree.python(*IN_APPLICATIONS, f"{PACKAGE}/base/system/process.py"):
        for name in re.findall(r'(?:start_thread|Scheduler)\(\s*"([\w-]+)"', source.text):
            if f"| `{name}` |" not in table:
                yield Finding(source.path, 0, f"the table lacks the thread {name!r}")


def private_names(tree: Tree) -> Iterator[Finding]:
    """Another library's private name needs a guard; see instrument/patching/private_names.py."""
    sources = list(tree.python(*IN_APPLICATIONS))
    ours = {name for source in sources for name in _defined(source)}
    lists = (names for places in PRIVATE_NAMES.values() for names in places.values())
    allowed = OF_NAMED_TUPLES | {name for names in lists for name in names.split()}
    # SQLAlchemy's adapters pass each name as a text to a guard of sqlalchemy_private_names.py.
    of_sqlalchemy = [one for one in sources if "/sqlalchemy" in one.path]
    checked = {text for one in of_sqlalchemy for text in _texts_outside_lookups(one)}
    for source in sources:
        # An adapter handles a driver's objects, whose names may equal ours by chance.
        own = set(_defined(source)) if source.within(ADAPTERS) else ours
        known = allowed | own | GUARDED_IN_PLACE.get(source.path, set())
        known |= checked if source in of_sqlalchemy else set()
        for line, name in _used(source):
            if PRIVATE.fullmatch(name) and name not in known and "_rendezvous" not in name:
                yield Finding(source.path, line, f"{name} has no guard")


def package_privacy(tree: Tree) -> Iterator[Finding]:
    """No module imports or looks up a private name of another of our packages.

    The rule knows no types. It reports an attribute that only other packages define, and any
    private name of an imported module or class. A subclass may use the names of its base.
    """
    sources = list(tree.python(PACKAGE))
    owners = defaultdict(set)
    for source in sources:
        for name in _defined(source):
            owners[name].add(_package_of(source.path))
    lists = (names for places in PRIVATE_NAMES.values() for names in places.values())
    of_libraries = {name for names in lists for name in names.split()}
    for source in sources:
        own, imported = _package_of(source.path), imported_names(source.nodes)
        for node in source.nodes:
            paths = []
            match node:
                case ast.ImportFrom(str(module), aliases):
                    paths = [f"{module}.{one.name}" for one in aliases]
                case ast.Import(aliases):
                    paths = [one.name for one in aliases]
                case ast.Attribute(_, name) if PRIVATE.fullmatch(name):
                    paths = [dotted(node, imported)]
            for path in paths:
                top, *inner = path.split(".")
                package, *inner = [*_without_group(inner), ""]
                is_private = any(map(PRIVATE.fullmatch, inner))
                if top == PACKAGE and package not in {own, "_proto"} and is_private:
                    yield Finding(source.path, node.lineno, f"{path} is private to {package}")
        if source.within(ADAPTERS, f"{PACKAGE}/base/observability/metrics.py"):
            continue  # These use a library's objects, whose names may equal ours by chance.
        known = OF_NAMED_TUPLES | (of_libraries if own == "instrument" else set())
        known |= GUARDED_IN_PLACE.get(source.path, set())
        for line, name in _used(source):
            others = owners.get(name) or {own}
            if PRIVATE.fullmatch(name) and own not in others and name not in known:
                yield Finding(source.path, line, f"{name} is private to {min(others)}")


def _package_of(path: str) -> str:
    return _without_group(path.split("/")[1:])[0].removesuffix(".py")


def _without_group(names: list[str]) -> list[str]:
    return names[1:] if names and names[0] in GROUPS else names


def private_modules(tree: Tree) -> Iterator[Finding]:
    """No text names another library's private module, past ruff's check of `import` statements."""
    for source in tree.python(PACKAGE):
        for node in source.nodes:
            if not isinstance(node, ast.Call | ast.Subscript):
                continue
            for text in _texts(node.args if isinstance(node, ast.Call) else [node.slice]):
                is_guarded = text in GUARDED_IN_PLACE.get(source.path, ())
                if PRIVATE_MODULE.match(text) and not (is_guarded or text.startswith(PACKAGE)):
                    yield Finding(source.path, node.lineno, f"{text} has no guard")


def _texts(nodes: Iterable[ast.AST]) -> list[str]:
    constants = (one.value for one in nodes if isinstance(one, ast.Constant))
    return [one for one in constants if isinstance(one, str)]


def _texts_outside_lookups(source: Source) -> list[str]:
    """Leaves out the name in `getattr(x, "name")`, which is a use and not a guard."""
    lookups = {
        node.args[1]
        for node in source.nodes
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") in {"getattr", "setattr"}
    }
    return _texts(node for node in source.nodes if node not in lookups)


def _defined(source: Source) -> Iterator[str]:
    for node in source.nodes:
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                yield name
            case ast.Name(name, ast.Store()) | ast.Attribute(ast.Name("self"), name, ast.Store()):
                yield name


def _used(source: Source) -> Iterator[tuple[int, str]]:
    """Yields the names that a file imports from libraries, or looks up on other objects."""
    for node in source.nodes:
        names: list[str] = []
        match node:
            case ast.Attribute(ast.Name("self" | "cls") | ast.Call(ast.Name("super"))):
                pass
            case ast.Attribute(_, name):
                names = [name]
            case ast.Call(ast.Name("getattr" | "hasattr" | "setattr"), arguments):
                names = _texts(arguments[1:2])
            case ast.Call(ast.Attribute(ast.Call(ast.Name("vars"))), arguments):
                names = _texts(arguments[:1])
            case ast.Subscript(ast.Call(ast.Name("vars")), key):
                names = _texts([key])
            case ast.ImportFrom(str(module), aliases) if not module.startswith(PACKAGE):
                names = [*module.split(".")[1:], *(one.name for one in aliases)]
            case ast.Import(aliases):
                names = [part for one in aliases for part in one.name.split(".")[1:]]
        yield from ((node.lineno, name) for name in names)
