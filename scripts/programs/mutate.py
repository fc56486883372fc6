"""Plants a seeded sample of small bugs, and prints those that no test finds.

Cosmic Ray makes the mutants. Its own runner gives each one the whole suite, so this script chooses
the tests instead: the quick ones that run the changed line. It works on a copy of the checkout,
and continues where it was interrupted. The exit status is 1 if a mutant has survived.
"""

from __future__ import annotations

import argparse
import ast
import difflib
import functools
import gc
import hashlib
import importlib
import importlib.util
import itertools
import json
import multiprocessing
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import astuple, dataclass
from pathlib import Path
from typing import Any

import pytest
from coverage import CoverageData

ROOT = Path(__file__).resolve().parents[2]
CODE = (
    *("cluster/core", "cluster/node", "tracking"),
    *("cluster/replication/raft/rules", "cluster/replication/raft/state_checks.py"),
)
TESTS = (
    *("cluster/core", "cluster/node", "cluster/replication", "tracking"),
    *("suites/shards", "suites/visibility"),
)
WITHOUT_CLOCK = re.compile(
    r"tests/(core/|node/test_node_|replication/test_(rules_|state_checks)|suites/shards/"
    r"|suites/visibility/test_visibility_"
    r"|tracking/test_(decision|demands|fresh_reads|origins|reads_standalone|reads_with_needs))"
)
"""These tests run in virtual time or in none, so a busy machine cannot make them fail."""
PLUGINS = ("_hypothesis_pytestplugin", "pytest_asyncio.plugin", "pytest_timeout", "time_machine")
PRELOADED = (
    *("aiohttp.web", "cryptography.x509", "grpc.aio", "grpc_reflection.v1alpha.reflection", "pdb"),
    *("hypothesis.stateful", "prometheus_client", "pydantic_settings", "pysyncobj", "structlog"),
)
"""Imported once, before the forks. None of them may import the product."""
OPERATORS = re.compile(
    r"core/(AddNot|NumberReplacer|ZeroIterationForLoop|Replace[A-Za-z]+With[A-Za-z]+"
    r"|ReplaceUnaryOperator_Delete_\w+"
    r"|ReplaceBinaryOperator_(Add_Sub|Sub_Add|Mul_Div|\w*Div_Mul|BitOr_BitAnd|BitAnd_BitOr)"
    r"|ReplaceComparisonOperator_(Eq_NotEq|NotEq_Eq|Is_IsNot|IsNot_Is|LtE?_LtE?|GtE?_GtE?))"
)
"""Mistakes that people make. Any test finds `<<` in place of `+`, which would flatter the score."""


def main() -> int:
    """Judges each mutant of the sample that has no verdict yet, and prints all survivors."""
    asked = _arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    gc.set_threshold(20_000)  # Parsing and importing leave little garbage.
    copy = Copy(asked.directory.resolve())
    mutants = copy.sample(asked.code, asked.seed, asked.mutants)
    for module in PLUGINS + PRELOADED:
        importlib.import_module(module)
    gc.freeze()
    suites = [copy.record(path, asked.code) for path in asked.tests]
    versions = [copy.renew(path) for path in asked.again]
    newer = [copy.record(" ".join(asked.again), asked.code, *versions)] if versions else []
    outcomes, seconds = Counter[str](), 0.0
    for number, mutant in enumerate(mutants, 1):
        outcome, detail, took_s = verdict(copy, mutant, suites, asked.seconds)
        if outcome != "found" and newer:
            later = verdict(copy, mutant, newer, asked.seconds)
            if later[0] == "found":
                outcome, detail, took_s = later
        outcomes[outcome] += 1
        seconds += took_s
        _say(f"{number}/{len(mutants)} {mutant.path}:{mutant.line} {outcome} {detail}")
        if outcome != "found":
            print(f"# {outcome} {detail}\n{mutant.diff}", flush=True)
    counts = ", ".join(f"{count} {outcome}" for outcome, count in sorted(outcomes.items()))
    print(f"# seed {asked.seed}: {counts}; {seconds / max(1, len(mutants)):.1f} s for each mutant")
    return int(outcomes["found"] < len(mutants))


@dataclass(frozen=True)
class Mutant:
    """A file with one planted bug."""

    path: str
    line: int
    original: str
    changed: str

    @property
    def diff(self) -> str:
        """The change, as `git apply` reads it."""
        old, new = (text.splitlines(keepends=True) for text in (self.original, self.changed))
        return "".join(difflib.unified_diff(old, new, f"a/{self.path}", f"b/{self.path}"))

    @functools.cached_property
    def statements(self) -> list[range]:
        """The lines of the statements around the change, from the inside out to its function.

        Empty if the import runs the change.
        """
        spans = {
            range(
                (function.body[0] if node is function else node).lineno, (node.end_lineno or 0) + 1
            )
            for function in ast.walk(ast.parse(self.original))
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
            for node in ast.walk(function)
            if isinstance(node, ast.stmt)
        }
        return sorted((span for span in spans if self.line in span), key=len)


def draw(root: Path, code: Sequence[str], seed: int) -> Iterator[Mutant]:
    """Yields all mutants in the order of the seed, so a larger sample includes a smaller one."""
    # Only scripts/mutate installs Cosmic Ray, so the type checker must not look for it.
    plugins, syntax, mutating = (
        importlib.import_module(f"cosmic_ray.{name}") for name in ("plugins", "ast", "mutating")
    )
    names = sorted(filter(OPERATORS.fullmatch, plugins.operator_names()))
    operators = [plugins.get_operator(name)() for name in names]
    files = {file for path in code for file in (root / path, *(root / path).rglob("*.py"))}
    places = []
    for file in sorted(filter(Path.is_file, files)):
        text = file.read_text(encoding="utf-8")
        nodes = list(syntax.ast_nodes(syntax.get_ast(text)))
        for operator in operators:
            spans = [span for node in nodes for span in operator.mutation_positions(node)]
            places += [(file, text, operator, n, span[0][0]) for n, span in enumerate(spans)]
    random.Random(seed).shuffle(places)  # noqa: S311 - no secret
    for file, text, operator, occurrence, line in places:
        changed = mutating.mutate_code(text, operator, occurrence)
        if _behaviour(changed) not in (None, _behaviour(text)):
            yield Mutant(file.relative_to(root).as_posix(), line, text, changed)


@functools.lru_cache
def _behaviour(text: str) -> str | None:
    """Returns a module without its types and decorators, or None if it is not valid Python."""
    try:
        module = ast.parse(text)
    except SyntaxError:
        return None
    for node in ast.walk(module):
        if isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test):
            node.test = ast.Constant(value=False)
        if isinstance(node, ast.AnnAssign) and ast.unparse(node.annotation) == "TypeAlias":
            node.value = None
        if isinstance(node, ast.arguments):  # Cosmic Ray takes a bare `*` for a multiplication.
            node.args = node.posonlyargs + node.args + node.kwonlyargs
            node.defaults += filter(None, node.kw_defaults)
            node.posonlyargs, node.kwonlyargs, node.kw_defaults = [], [], []
        for field in ("annotation", "returns", "decorator_list"):
            vars(node).pop(field, None)
    return ast.dump(module)


@dataclass(frozen=True)
class Suite:
    """The tests of one path that pass without a mutant, their durations, and their lines."""

    key: str
    tree: Path
    seconds: dict[str, float]
    coverage: CoverageData

    def tests_of(self, mutant: Mutant) -> dict[str, float]:
        """Returns the tests that run the mutant's line. For a constant, all that are near it."""
        by_line = self.coverage.contexts_by_lineno(str(self.tree / mutant.path))
        if not mutant.statements:
            contexts = list(itertools.chain(*by_line.values()))
            # Other files of its package use the constant too.
            near = re.sub(r"^\w+/((?:cluster/)?\w+/).*", r"tests/\1", mutant.path)
            contexts += (f"{name}|" for name in self.seconds if name.startswith(near))
        else:
            # Python reports not every line of a long statement. Version 3.11 also misses some
            # lines after an `await` that has raised. Tests that come close get their chance.
            contexts = by_line.get(mutant.line, [])
            for span in mutant.statements:
                contexts = contexts or [one for line in span for one in by_line.get(line, ())]
        names = {context.rpartition("|")[0] for context in contexts}
        return {name: self.seconds[name] for name in names & self.seconds.keys()}


class Copy:
    """A copy of the checkout, and what the runs in it have found."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.originals, self.tree = directory / "originals", directory / "tree"
        self.log = directory / "pytest.log"
        if self.originals.exists():
            _say(f"continuing with the copy in {directory}; delete it to test newer files")
        else:
            command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
            for path in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
                if (ROOT / path).is_file():
                    (self.tree / path).parent.mkdir(parents=True, exist_ok=True)
                    shutil.copy2(ROOT / path, self.tree / path)
            self.tree.rename(self.originals)
        # This also removes the mutant of a run that was killed.
        shutil.copytree(self.originals, self.tree, dirs_exist_ok=True)

    def file_for(self, kind: str, *inputs: str) -> Path:
        """Returns the file for a result that depends on these inputs."""
        return self.directory / f"{kind}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:16]}"

    def sample(self, code: Sequence[str], seed: int, size: int) -> list[Mutant]:
        """Draws the mutants, unless an earlier run has done so."""
        file = self.file_for("sample", str(seed), str(size), *code)
        if not file.exists():
            mutants = itertools.islice(draw(self.originals, code, seed), size)
            _store(file, [astuple(mutant) for mutant in mutants])
        return [Mutant(*fields) for fields in json.loads(file.read_text())]

    def renew(self, path: str) -> str:
        """Takes a file of tests from the checkout for this run, and returns its text."""
        shutil.copy2(ROOT / path, self.tree / path)
        return (self.tree / path).read_text(encoding="utf-8")

    def record(self, path: str, code: Sequence[str], *versions: str) -> Suite:
        """Runs the tests of some paths without a mutant, unless an earlier run has done so."""
        reports, lines = (
            self.file_for(kind, path, *code, *versions) for kind in ("reports", "lines")
        )
        if not reports.exists():
            _say(f"recording which lines the tests in {path} run")
            settings = self.directory / "coverage.ini"
            patterns = ",".join(one if one.endswith(".py") else f"{Path(one)}/*" for one in code)
            settings.write_text(
                f"[run]\ninclude = {patterns}\ndata_file = {lines}\ncore = ctrace\n"
                "disable_warnings = no-data-collected\n"
            )
            options = "--cov", f"--cov-config={settings}", "--cov-context=test", "--cov-report="
            if self._pytest(
                [*path.split(), "-m", "not slow", "-p", "pytest_cov.plugin", *options]
            ) not in (
                0,
                1,
            ):
                sys.exit(f"pytest could not run {path}; see {self.log}")
            (self.directory / "reports").rename(reports)
        seconds, unusable = defaultdict[str, float](float), set()
        for name, outcome, took_s in _read_reports(reports):
            seconds[name] += took_s
            if outcome in ("failed", "skipped"):
                unusable.add(name)
        _say(
            f"{path}: {len(seconds)} tests, of which {len(unusable)} fail or skip, and do not count"
        )
        coverage = CoverageData(lines)
        coverage.read()
        usable = {one: seconds[one] for one in seconds.keys() - unusable}
        return Suite(lines.name, self.tree, usable, coverage)

    @contextmanager
    def planted(self, mutant: Mutant) -> Iterator[None]:
        """Keeps the mutant in the copy until the end of the block."""
        file = self.tree / mutant.path
        # Python trusts its bytecode if the source has the same size, and is of the same second.
        bytecode = Path(importlib.util.cache_from_source(str(file)))
        bytecode.unlink(missing_ok=True)
        file.write_text(mutant.changed, encoding="utf-8")
        try:
            yield
        finally:
            shutil.copy2(self.originals / mutant.path, file)
            bytecode.unlink(missing_ok=True)

    def first_failure(self, *rounds: dict[str, float]) -> tuple[str, str] | None:
        """Returns the first test that fails, hangs or cannot start, and its last report."""
        runs = []
        for number, seconds in enumerate(rounds):
            chosen = self.directory / f"chosen-{number}"
            chosen.write_text(json.dumps(seconds))
            runs.append(["--tb=no", f"--chosen={chosen}", *sorted(set(map(_file, seconds)))])
        if self._pytest(*runs) == 0:
            return None
        reports = _read_reports(self.directory / "reports")
        if not reports:  # The mutant breaks an import of conftest.py.
            return next(iter(rounds[0])), "started"
        name, outcome, _ = reports[-1]
        return name, outcome

    def _pytest(self, *runs: list[str]) -> int | None:
        """Runs pytest with each list of arguments in one fork, and returns the first bad status."""
        (self.directory / "reports").write_text("")
        process = multiprocessing.get_context("fork").Process(target=self._in_fork, args=runs)
        process.start()
        assert process.pid is not None  # noqa: S101 - for the type checker
        try:
            process.join()
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)  # with the servers of its fixtures
        return process.exitcode

    def _in_fork(self, *runs: list[str]) -> None:
        os.setsid()
        os.chdir(self.tree)
        sys.path[0] = str(self.tree)
        os.environ.update(PYTHONPATH=str(self.tree), PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")
        with self.log.open("w") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        common = ["-q", "--seed=1", "-W", "ignore::pytest.PytestAssertRewriteWarning"]
        common += [f"--reports={self.directory}/reports", f"--basetemp={self.directory}/files"]
        ours = "rendezvous_raft.testing.pytest_plugin", "scripts.programs.mutate_plugin"
        plugins = list(map(importlib.import_module, PLUGINS + ours))
        status = next(filter(None, (pytest.main(common + one, plugins) for one in runs)), 0)
        sys.stdout.flush()
        os._exit(status)  # A mutant may have left a thread that never ends.


def verdict(copy: Copy, mutant: Mutant, suites: Sequence[Suite], limit_s: float) -> list[Any]:
    """Returns the outcome, its detail and the seconds taken, from an earlier run if possible."""
    file = copy.file_for("verdict", mutant.diff, str(limit_s), *(one.key for one in suites))
    if not file.exists():
        began_s = time.monotonic()
        tests = {name: s for suite in suites for name, s in suite.tests_of(mutant).items()}
        outcome, detail = judge(copy, mutant, chosen := _within(limit_s, tests))
        if outcome == "survived" and len(chosen) < len(tests):
            detail += f"; {len(tests) - len(chosen)} more did not fit into --seconds"
        _store(file, [outcome, detail, time.monotonic() - began_s])
    return list(json.loads(file.read_text()))


def judge(copy: Copy, mutant: Mutant, seconds: dict[str, float]) -> tuple[str, str]:
    """Returns what became of a mutant, and through which tests."""
    if not seconds:
        return "not run", "by any test"
    with copy.planted(mutant):
        failure = copy.first_failure(*_rounds(mutant, seconds))
    if failure is None:
        return "survived", f"{len(seconds)} tests"
    name, report = failure
    if report != "failed" or not WITHOUT_CLOCK.match(name):
        alone = {name: seconds[name]}
        if copy.first_failure(alone):
            return "undecided", f"because {name} also fails without it"
        with copy.planted(mutant):
            if not copy.first_failure(alone):
                return "undecided", f"because {name} failed only once"
    return "found", f"by {name}"


def _within(limit_s: float, seconds: dict[str, float]) -> dict[str, float]:
    """Returns the tests that fit into a time. Each file gets an equal share for its quickest."""
    used_s, ends_s = defaultdict[str, float](float), {}
    for name in sorted(seconds, key=lambda name: (seconds[name], name)):
        ends_s[name] = used_s[_file(name)] = used_s[_file(name)] + seconds[name]
    chosen = {}
    for name in sorted(ends_s, key=ends_s.__getitem__):
        chosen[name] = seconds[name]
        if (limit_s := limit_s - seconds[name]) <= 0:
            break
    return chosen


def _rounds(mutant: Mutant, seconds: dict[str, float]) -> list[dict[str, float]]:
    """Splits the tests by file, so that most mutants cost the import of only two files."""
    path, counts = Path(mutant.path), Counter(map(_file, seconds))
    files = sorted(
        counts, key=lambda one: (path.parts[1] not in one, path.stem not in one, -counts[one], one)
    )
    rounds: list[dict[str, float]] = [{}, {}, {}]
    for name in sorted(seconds, key=lambda name: (seconds[name], name)):
        is_late = seconds[name] > 0.2 or path.parts[1] not in _file(name)
        rounds[2 if is_late else int(_file(name) not in files[:2])][name] = seconds[name]
    return list(filter(None, rounds))


def _file(test: str) -> str:
    return test.partition("::")[0]


def _store(file: Path, value: object) -> None:
    file.with_suffix(".new").write_text(json.dumps(value))
    file.with_suffix(".new").replace(file)


def _read_reports(file: Path) -> list[Any]:
    return [json.loads(line) for line in file.read_text(encoding="utf-8").splitlines()]


def _say(text: str) -> None:
    print(f"== {text}", file=sys.stderr)


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        "scripts/mutate",
        description=__doc__,
        formatter_class=argparse.ArgumentDefaultsHelpFormatter,
    )
    code, tests = [f"rendezvous_raft/{one}" for one in CODE], [f"tests/{one}" for one in TESTS]
    parser.add_argument("--mutants", type=int, default=100, help="the size of the sample")
    parser.add_argument("--seed", type=int, default=1, help="chooses the sample")
    parser.add_argument("--seconds", type=float, default=30.0, help="of tests for one mutant")
    parser.add_argument("--code", nargs="+", default=code, help="where to plant the bugs")
    parser.add_argument("--tests", nargs="+", default=tests, help="the tests to choose from")
    parser.add_argument(
        "--directory", type=Path, default="build/mutation", help="for the copy and the results"
    )
    parser.add_argument(
        "--again", nargs="+", default=[], metavar="FILE", help="newer tests and their helpers"
    )
    asked = parser.parse_args()
    if asked.mutants < 1:
        parser.error("--mutants must be at least 1")
    for path in map(Path, asked.code + asked.tests + asked.again):
        if path.is_absolute() or ".." in path.parts or not (ROOT / path).exists():
            parser.error(f"{path} is not a path from the root of the checkout")
    return asked


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        _say("interrupted; the same command continues")
        sys.exit(130)
