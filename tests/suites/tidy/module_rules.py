"""Rules on modules as a whole: none is dead or in a circle, and hard packages are explained."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter

from tidy.tree import GROUPS, PACKAGE, Finding, Source, Tree

EXPLAINED = (
    *("cluster/core", "cluster/node", "cluster/replication", "cluster/interceptor"),
    *("monitor", "shims", "instrument"),
)
BESIDE_THE_MIRROR = frozenset({"conftest.py", "suites", "support"})
SCRIPT = re.compile(rf'^\w+ = "({PACKAGE}[\w.]*):\w+"', re.MULTILINE)
LATE_IMPORT = re.compile(r"\.?[a-z_][\w.]*(:\w+)?")
# What users, tests and programs of others start from.
PUBLIC = tuple(
    f"{PACKAGE}{name}"
    for name in (
        *("", ".__main__", ".errors", ".testing", ".cluster.core.invariants", ".serverless"),
        ".operations.admin.readiness",  # install.sh and the image run it
        ".operations.admin.rollout",  # the Helm chart runs it
    )
)


def design_documents(tree: Tree) -> Iterator[Finding]:
    """Packages with a hard part have a DESIGN.md."""
    for name in EXPLAINED:
        path = f"{PACKAGE}/{name}/DESIGN.md"
        if path not in tree.paths:
            yield Finding(path, 0, "is missing")


def dead_modules(tree: Tree) -> Iterator[Finding]:
    """Every module is reached by imports from the command line or the public face."""
    modules = {module_name(source.path): source for source in tree.python(PACKAGE)}
    reached: set[str] = set()
    pending = [name for name in entry_points(tree) if name in modules]
    while pending:
        name = pending.pop()
        if name not in reached:
            reached.add(name)
            pending += [found for found in references(modules[name], name) if found in modules]
    for name, source in modules.items():
        if name not in reached and not _is_empty(source):
            yield Finding(source.path, 0, "is reached from nowhere")


def import_circles(tree: Tree) -> Iterator[Finding]:
    """No modules import each other in a circle, not even for types or inside functions."""
    modules = {module_name(one.path): one for one in tree.python(PACKAGE, "chaos", "deploy")}
    imports = {name: dict(_imports(name, modules)) for name in modules}
    while True:
        try:
            TopologicalSorter(imports).prepare()
        except CycleError as error:
            circle = error.args[1][::-1]
            line = imports[circle[0]].pop(circle[1])
            yield Finding(modules[circle[0]].path, line, " -> ".join(circle))
        else:
            return


def test_modules(tree: Tree) -> Iterator[Finding]:
    """Files of tests have names of their own: two of one name would be one module for pytest."""
    first: dict[str, str] = {}
    for source in tree.python("tests"):
        directory, _, name = source.path.rpartition("/")
        if name == "conftest.py" or f"{directory}/__init__.py" in tree.paths:
            continue
        if name in first:
            yield Finding(source.path, 0, f"has the name of {first[name]}")
        first.setdefault(name, source.path)


def test_places(tree: Tree) -> Iterator[Finding]:
    """Each directory of tests/ has the name of a package or module; see tests/README.md."""
    for path in sorted(tree.paths):
        top, _, name = path.partition("/")
        if (
            top != "tests"
            or not name
            or name.rpartition("/")[0] not in ("", *GROUPS)
            or name in BESIDE_THE_MIRROR
        ):
            continue
        holds_tests = any(tree.python(path))
        if holds_tests and not {f"{PACKAGE}/{name}", f"{PACKAGE}/{name}.py"} & tree.paths:
            yield Finding(path, 0, f"{PACKAGE} has no package or module {name!r}")


def module_name(path: str) -> str:
    """The dotted name of a Python file."""
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def entry_points(tree: Tree) -> Iterator[str]:
    """Modules that are used from outside: the public ones, programs, middleware, the test kit."""
    yield from PUBLIC
    for source in tree.sources:
        if source.path == "pyproject.toml":
            yield from SCRIPT.findall(source.text)
        elif source.within(f"{PACKAGE}/testing", f"{PACKAGE}/propagation"):
            yield module_name(source.path)


def references(source: Source, name: str) -> Iterator[str]:
    """Modules that a module imports, at any depth, or names in a string to import them late."""
    package = name if source.path.endswith("/__init__.py") else name.rpartition(".")[0]
    # Whoever imports a module imports the packages above it.
    yield from _with_parents(name)
    for node in source.nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                yield from _with_parents(alias.name)
        elif isinstance(node, ast.ImportFrom):
            base = _resolve("." * node.level + (node.module or ""), package)
            yield from _with_parents(base)
            yield from (f"{base}.{alias.name}" for alias in node.names)
        elif isinstance(node, ast.Constant) and LATE_IMPORT.fullmatch(str(node.value)):
            yield _resolve(str(node.value).partition(":")[0], package)


def _imports(name: str, modules: dict[str, Source]) -> Iterator[tuple[str, int]]:
    """Yields the module that each import statement takes a name from, and the line."""
    source = modules[name]
    package = name if source.path.endswith("/__init__.py") else name.rpartition(".")[0]
    for node in source.nodes:
        if isinstance(node, ast.Import):
            yield from ((alias.name, node.lineno) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = _resolve("." * node.level + (node.module or ""), package)
            for alias in node.names:
                inner = f"{base}.{alias.name}"
                yield inner if inner in modules else base, node.lineno


def _resolve(target: str, package: str) -> str:
    if not target.startswith("."):
        return target
    dots = len(target) - len(target.lstrip("."))
    above = package.split(".")[: len(package.split(".")) - dots + 1]
    return ".".join([*above, target.lstrip(".")]).rstrip(".")


def _with_parents(name: str) -> Iterator[str]:
    parts = name.split(".")
    yield from (".".join(parts[:count]) for count in range(1, len(parts) + 1))


def _is_empty(source: Source) -> bool:
    return all(isinstance(node, ast.Expr) for node in source.syntax.body)
