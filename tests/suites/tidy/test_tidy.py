"""The house rules of STYLE.md, as far as a program can see them.

Each rule is run over the repository, and is itself tested: a breach that is planted is found, and
the nearest innocent code is not. A line may be excepted from a rule, except from the rules of the
core, by a comment `tidy: allow RULE: REASON`.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator

import pytest

from tidy import (
    application_rules,
    code_rules,
    core_rules,
    module_rules,
    raft_rules,
    text_rules,
    word_rules,
)
from tidy.tree import Finding, Source, Tree

Rule = Callable[[Tree], Iterator[Finding]]

RULES: dict[str, Rule] = {
    "columns": text_rules.columns,
    "unfinished": text_rules.unfinished,
    "machine-paths": text_rules.machine_paths,
    "all-interfaces": text_rules.all_interfaces,
    "registries": text_rules.registries,
    "links": text_rules.links,
    "design-links": text_rules.design_links,
    "open-fences": text_rules.open_fences,
    "function-lines": code_rules.function_lines,
    "future-annotations": code_rules.future_annotations,
    "empty-names": code_rules.empty_names,
    "retired-words": word_rules.retired_words,
    "dated-text": word_rules.dated_text,
    "sleeping-tests": code_rules.sleeping_tests,
    "true-assertions": code_rules.true_assertions,
    "second-until": code_rules.second_until,
    "swallowing": code_rules.swallowing,
    "exits": code_rules.exits,
    "unbounded-queues": code_rules.unbounded_queues,
    "unsafe-loading": code_rules.unsafe_loading,
    "process-life": application_rules.process_life,
    "listed-threads": application_rules.listed_threads,
    "private-names": application_rules.private_names,
    "package-privacy": application_rules.package_privacy,
    "private-modules": application_rules.private_modules,
    "impurity": core_rules.impurity,
    "set-order": core_rules.set_order,
    "raft-state": raft_rules.raft_state,
    "design-documents": module_rules.design_documents,
    "dead-modules": module_rules.dead_modules,
    "import-circles": module_rules.import_circles,
    "test-modules": module_rules.test_modules,
    "test-places": module_rules.test_places,
}
WITHOUT_EXCEPTIONS = {"impurity", "set-order", "design-documents", "dead-modules", "import-circles"}


def breaches(rule: str, tree: Tree) -> list[Finding]:
    """What a rule finds, without what is excepted."""
    sources = {source.path: source for source in tree.sources}
    found = list(RULES[rule](tree))
    if rule in WITHOUT_EXCEPTIONS:
        return found
    return [
        finding
        for finding in found
        if finding.path not in sources or not sources[finding.path].allows(rule, finding.line)
    ]


@pytest.fixture(scope="module")
def repository():
    gc.disable()  # Each collection would visit the millions of syntax nodes, none of them garbage.
    yield Tree.read()
    gc.enable()


@pytest.mark.slow  # It parses every file. scripts/check runs it.
@pytest.mark.parametrize("rule", RULES)
def test_repository(rule: str, repository: Tree) -> None:
    found = breaches(rule, repository)
    if found:
        pytest.fail(f"{RULES[rule].__doc__}\n" + "\n".join(map(str, found)), pytrace=False)


def test_the_repository_is_looked_at(repository: Tree) -> None:
    paths = {source.path for source in repository.sources}
    assert {"pyproject.toml", "scripts/check", ".ci/run", "tests/suites/tidy/test_tidy.py"} <= paths
    assert len(list(repository.python("rendezvous_raft"))) >= 10
    assert not any("_proto/" in path or ".venv" in path for path in paths)


CORE = "rendezvous_raft/cluster/core/example.py"
NODE = "rendezvous_raft/cluster/node/example.py"
SERVER = "rendezvous_raft/cluster/server/example.py"
CLIENT = "rendezvous_raft/client/example.py"
UNIT_TEST = "tests/cluster/node/test_example.py"

# (rule, path, breach). One file each.
PLANTED = [
    ("columns", NODE, "x = '" + "y" * 100 + "'\n"),
    ("columns", "proto/a.proto", "// " + "y" * 100),
    ("unfinished", NODE, "# TODO: think\n"),
    ("unfinished", "README.md", "FIXME\n"),
    ("machine-paths", "README.md", "cd /tmp/checkout\n"),
    ("machine-paths", SERVER, "PATH = '/tmp/x'\n"),
    ("machine-paths", "deploy/x.service", "ExecStart=/root/bin/x\n"),
    ("all-interfaces", SERVER, "HOST = '0.0.0.0'\n"),
    ("all-interfaces", UNIT_TEST, "bind('0.0.0.0:0')\n"),
    ("registries", "Dockerfile", "FROM quay.io/x\n"),
    ("registries", "README.md", "pip install --index-url x\n"),
    ("links", "README.md", "[design](docs/none.md)\n"),
    ("links", "docs/a.md", "see [x](../README.md) there\n"),
    ("links", "README.md", "# One\n[x](#two)\n"),
    ("open-fences", "docs/a.md", "```sh\nls\n```\n```python\nimport json\n"),
    ("design-links", "docs/a.md", "[options](../rendezvous_raft/lab/DESIGN.md#options)\n"),
    ("function-lines", NODE, "def f():\n" + "    x = 1\n" * 70),
    ("function-lines", UNIT_TEST, "class A:\n  async def f():\n" + "    x = 1\n" * 70),
    ("future-annotations", NODE, '"""Text."""\nimport x\n'),
    ("future-annotations", NODE, "x = 1\n"),
    ("empty-names", "rendezvous_raft/cluster/node/utils.py", ""),
    ("empty-names", "rendezvous_raft/helpers/a.py", ""),
    ("empty-names", "tests/grpc_helpers.py", ""),
    ("empty-names", "rendezvous_raft/data.py", ""),
    ("empty-names", NODE, "class LeaseManager: pass\n"),
    ("empty-names", NODE, "class HTTPHandle: pass\n"),
    ("retired-words", NODE, "log(f'A late read of {server} waits')\n"),
    ("retired-words", NODE, "raise Refused('no greeting in time')\n"),
    ("retired-words", NODE, "class IdleTwinPool: pass\n"),
    ("retired-words", NODE, "GUESTS_MAX = 1\n"),
    ("retired-words", NODE, "witness = source.witness\n"),
    ("retired-words", NODE, "x = 1  # saves a look\n"),
    ("retired-words", UNIT_TEST, "def test_moved_reads_end(): pass\n"),
    ("retired-words", "tests/client/flavors.py", ""),
    ("retired-words", "docs/a.md", "Founding a cluster\n"),
    ("sleeping-tests", UNIT_TEST, "import time\ntime.sleep(1)\n"),
    ("sleeping-tests", UNIT_TEST, "from asyncio import sleep as nap\nawait nap(0.1)\n"),
    ("sleeping-tests", "tests/conftest.py", "import asyncio as a\na.sleep(delay)\n"),
    ("true-assertions", UNIT_TEST, "assert count == limit if limit < 4 else 4 * limit\n"),
    ("second-until", UNIT_TEST, "def f():\n    async def _until(condition): pass\n"),
    ("second-until", UNIT_TEST, "from rendezvous_raft.lab.local_cluster import until\n"),
    ("swallowing", NODE, "try: f()\nexcept: g()\n"),
    ("swallowing", NODE, "try: f()\nexcept Exception: pass\n"),
    ("swallowing", UNIT_TEST, "try: f()\nexcept (KeyError, BaseException): ...\n"),
    ("swallowing", NODE, "for x in y:\n try: f()\n except Exception:\n  'why'\n  continue\n"),
    ("swallowing", NODE, "import contextlib\nwith contextlib.suppress(Exception): f()\n"),
    ("exits", NODE, "exit(1)\n"),
    ("exits", SERVER, "import sys as s\ns.exit()\n"),
    ("exits", SERVER, "from os import _exit\n_exit(1)\n"),
    ("exits", SERVER, "raise SystemExit(3)\n"),
    ("exits", "rendezvous_raft/client/__init__.py", "quit()\n"),
    ("unbounded-queues", NODE, "import asyncio\nq = asyncio.Queue()\n"),
    ("unbounded-queues", NODE, "import asyncio\nq = asyncio.Queue[int](maxsize=0)\n"),
    ("unbounded-queues", NODE, "from queue import SimpleQueue\nq = SimpleQueue()\n"),
    ("unbounded-queues", NODE, "import queue\nq = queue.PriorityQueue(0)\n"),
    ("unsafe-loading", NODE, "import pickle\n"),
    ("unsafe-loading", NODE, "from pysyncobj.pickle import loads\n"),
    ("unsafe-loading", NODE, "from pysyncobj import pickle\n"),
    ("unsafe-loading", NODE, "eval('1')\n"),
    ("unsafe-loading", NODE, "import yaml\nyaml.load(f)\n"),
    ("impurity", CORE, "import time\n"),
    ("impurity", CORE, "from datetime import datetime\n"),
    ("impurity", CORE, "import os.path\n"),
    ("impurity", CORE, "def f():\n    import random\n"),
    ("impurity", CORE, "x = hash('a')\n"),
    ("impurity", CORE, "xs.sort(key=id)\n"),
    ("impurity", "rendezvous_raft/types.py", "from uuid import uuid4\n"),
    ("process-life", CLIENT, "import threading\nthreading.Thread(target=f).start()\n"),
    ("process-life", CLIENT, "from _thread import start_new_thread as go\ngo(f, ())\n"),
    ("process-life", CLIENT, "import atexit\n@atexit.register\ndef f(): ...\n"),
    ("process-life", CLIENT, "import os\nos.register_at_fork(before=f)\n"),
    ("listed-threads", CLIENT, 'process.start_thread("new", f)\n'),
    ("private-names", CLIENT, "connection._socket.close()\n"),
    ("private-names", CLIENT, "getattr(connection, '_socket', None)\n"),
    ("private-names", CLIENT, "vars(connection).get('_socket')\n"),
    ("private-names", CLIENT, "from grpc import _channel\n"),
    ("private-names", CLIENT, "import grpc\ngrpc._cython.cygrpc\n"),
    ("package-privacy", NODE, "from rendezvous_raft.cluster.core.machine import _step\n"),
    ("package-privacy", NODE, "import rendezvous_raft.client._calls\n"),
    (
        "package-privacy",
        NODE,
        "from rendezvous_raft.cluster.core import machine\nmachine._step()\n",
    ),
    ("private-modules", CLIENT, "import_module('grpc._cython.cygrpc')\n"),
    ("private-modules", SERVER, "sys.modules['grpc._cython']\n"),
    ("private-modules", NODE, "resolve_name('grpc._cython.cygrpc:Channel')\n"),
    ("raft-state", NODE, "engine._raft.commit_index = 1\n"),
    ("design-documents", CORE, ""),
    ("dead-modules", NODE, "x = 1\n"),
    ("test-places", "tests/test_loose.py", ""),
    ("test-places", "tests/security/test_example.py", ""),
]

# Each is a breach of set-order, as a statement in a function of the core.
PLANTED_ORDERS = [
    "for x in {1, 2}: pass",
    "for x in set(xs): pass",
    "[x for x in frozenset(xs)]",
    "{x: 1 for x in {y for y in xs}}",
    "min(x for x in names if x); list(names)",
    "sorted(names, key=len)",
    "tuple(names | others)",
    "','.join(names)",
    "dict.fromkeys(names)",
    "names.pop()",
    "first, second = names",
    "[*names]",
    "f(*names)",
    "f'{names}'",
    "next(iter(names))",
    "for x in (names or others): pass",
    "for x in a.keys() - b.keys(): pass",
    "for x in names.union(others): pass",
    "for x in self.regions: pass",
    "for x in state.regions_by_service['a']: pass",
    "for x in state.regions_by_service.get('a', ()): pass",
    "for found in state.regions_by_service.values():\n        list(found)",
    "return [x for k, found in state.regions_by_service.items() for x in found]",
    "for x in open_regions(): pass",
    "later = names\n    for x in later: pass",
    "yield from names",
]


@pytest.mark.parametrize(
    ("path", "text", "count"),
    [
        ("docs/a.md", "Since 0.9.0, reads wait.", 1),
        (NODE, "# An alias for d8b66183.", 1),
        (NODE, "# Upgrade from 0.9.0: its members send this.", 0),
        (NODE, "# A stored context of 0.9.0 lacks this field.", 0),
        ("docs/a.md", "Listen on 10.0.9.0, or on 0.9.0.1.", 0),
    ],
)
def test_only_stored_data_and_upgrades_name_a_release(path: str, text: str, count: int) -> None:
    tree = Tree.of(Source("CHANGELOG.md", "| 0.9.0 | `d8b66183` | new |"), Source(path, text))
    assert len(breaches("dated-text", tree)) == count


INNOCENT_ORDERS = [
    "for x in sorted(names): pass",
    "for x in ordered: pass",
    "return 'a' in names and len(names) > 1",
    "return any(x for x in names) or max(len(x) for x in names)",
    "return {x + 1 for x in names}",
    "return sorted(x for x in names | others)",
    "names.add('a'); names.discard('b'); names |= others",
    "for x in a.keys(): pass",
    "for k, found in state.regions_by_service.items(): print(k, len(found))",
    "mask = mask & ~bit",
    "(only,) = names",
    "return table.pop('a')",
]
SCOPE = """
class State:
    regions: set[str]
    regions_by_service: dict[str, set[str]]
    table: dict[str, int]
def open_regions() -> frozenset[str]: ...
def f(self, names: set[str], others: frozenset[int] | None, ordered: list[str], mask: int):
    {statement}
"""


@pytest.mark.parametrize(("rule", "path", "text"), PLANTED)
def test_planted_breach_is_found(rule: str, path: str, text: str) -> None:
    assert breaches(rule, Tree.of(Source(path, text)))


def test_every_rule_has_a_planted_breach() -> None:
    elsewhere = {"set-order", "test-modules", "import-circles", "dated-text"}
    assert {rule for rule, _, _ in PLANTED} | elsewhere == set(RULES)


@pytest.mark.parametrize("statement", PLANTED_ORDERS)
def test_planted_order_is_found(statement: str) -> None:
    source = Source(CORE, SCOPE.replace("{statement}", statement))
    assert len(breaches("set-order", Tree.of(source))) == 1


@pytest.mark.parametrize("statement", INNOCENT_ORDERS)
def test_innocent_order_is_left_alone(statement: str) -> None:
    source = Source(CORE, SCOPE.replace("{statement}", statement))
    assert not breaches("set-order", Tree.of(source))


def test_order_of_a_set_matters_at_the_top_level_and_in_classes_too() -> None:
    source = Source(CORE, "NAMES = {1, 2}\nclass A:\n    names = tuple(NAMES)\nx = [*NAMES]\n")
    assert [finding.line for finding in breaches("set-order", Tree.of(source))] == [3, 4]


def test_order_of_a_set_declared_in_another_file_is_found() -> None:
    declaration = Source(
        "rendezvous_raft/cluster/core/model.py", "class A:\n    regions: set[str]\n"
    )
    use = Source(CORE, "def f(a):\n    return list(a.regions)\n")
    assert [finding.path for finding in breaches("set-order", Tree.of(declaration, use))] == [CORE]


RAFT_SCOPE = """
from rendezvous_raft.cluster.replication.raft.rules.progress import Progress
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
def __init__(self, member: Raft):
    self._member = member
def f(self, raft, follower: Progress | None):
    """


@pytest.mark.parametrize("path", [NODE, "chaos/example.py"])
@pytest.mark.parametrize(
    "statement",
    [
        "raft.last_applied += 1",
        "x, self._member.installing = 1, True",
        "raft.progress['b'].match_index = 1",
        "del raft.join_requests['b']",
        "raft.join_requests.clear()",
        "raft.log.truncate_from(1)",
        "self._journal.store_commit_index(1)",
        "follower.rejected(1)",
        "lag, x = raft.lag, 1; lag.applying.is_late = True",
        "for _, one in sorted(raft.progress.items()): one.window.reset()",
        "if one := raft.progress.get('b'): one.pairs = True",
        "setattr(raft, 'commit_index', 1)",
        "vars(raft).update(commit_index=1)",
        "other = cast('Any', Raft()); other.commit_index = 1",
    ],
)
def test_a_change_of_the_raft_state_is_found(path: str, statement: str) -> None:
    assert len(breaches("raft-state", Tree.of(Source(path, RAFT_SCOPE + statement)))) == 1


@pytest.mark.parametrize(
    "statement",
    [
        "self._raft = raft; raft.store_commit_index()",
        "index = raft.commit_index; index += raft.log.durable_index()",
        "names = list(raft.peers); names.append('a')",
        "self.seen[raft.name] = follower.match_index",
    ],
)
def test_a_transition_or_a_read_of_the_raft_state_is_left_alone(statement: str) -> None:
    assert not breaches("raft-state", Tree.of(Source(NODE, RAFT_SCOPE + statement)))


# (rule, path, innocent text): what a rule must not complain about.
INNOCENT = [
    ("process-life", CLIENT, "import threading\nthreading.Lock(), threading.main_thread()\n"),
    ("process-life", SERVER, "import threading\nthreading.Thread(target=f)\n"),
    ("private-names", CLIENT, "def _own(): ...\nother._own(), self._any, row._replace(a=1)\n"),
    ("package-privacy", CLIENT, "from rendezvous_raft.client._calls import _retry\n"),
    ("package-privacy", NODE, "from rendezvous_raft._proto.rendezvous import v1\n"),
    ("private-modules", CLIENT, "import_module('rendezvous_raft.client._green')\n"),
    ("columns", "README.md", "y" * 101),
    ("columns", NODE, "x" * 100),
    ("machine-paths", "README.md", "https://example.org/work/x and network/tmp/y\n"),
    ("registries", NODE, "registry.register(metric)\n"),
    (
        "links",
        "README.md",
        "# The end\n[a](https://a.b) [b](#the-end) `[c](d)`\n```\n[e](f)\n```\n",
    ),
    ("function-lines", NODE, "def f():\n" + "    x = 1\n" * 69),
    ("future-annotations", NODE, '"""Text."""\n'),
    ("future-annotations", "examples/example.py", "x = 1\n"),
    ("future-annotations", NODE, '"""Text."""\nfrom __future__ import annotations\nx = 1\n'),
    ("empty-names", NODE, "class DatabaseProbe: pass\n"),
    ("retired-words", NODE, "moved_reads()\n"),
    ("retired-words", NODE, "FileNotFoundError  # twine looks for a look-up\n"),
    ("retired-words", "CHANGELOG.md", "A moved read\n"),
    ("true-assertions", UNIT_TEST, "assert a == (b if c else d)\nassert a == b if c else a < d\n"),
    ("sleeping-tests", UNIT_TEST, "import asyncio\nawait asyncio.sleep(0)\n"),
    ("sleeping-tests", "tests/suites/integration/test_x.py", "import time\ntime.sleep(1)\n"),
    ("second-until", UNIT_TEST, "from support.waiting import until\n"),
    ("swallowing", NODE, "try: f()\nexcept KeyError: pass\n"),
    ("swallowing", NODE, "try: f()\nexcept Exception as error:\n    report(error)\n"),
    ("exits", "rendezvous_raft/operations/cli/app.py", "import sys\nsys.exit(1)\n"),
    ("exits", NODE, "connection.exit()\n"),
    ("unbounded-queues", NODE, "import asyncio\nq = asyncio.Queue(limits.queue_len_max)\n"),
    ("unsafe-loading", NODE, "import re\nre.compile('a'); policy.eval(x)\n"),
    ("unsafe-loading", NODE, "import pickle  # tidy: allow unsafe-loading: refuses every load\n"),
    ("impurity", CORE, "import sys\nidentity = sys.intern('id')\nx.time = 1\n"),
    ("impurity", NODE, "import time\n"),
]


@pytest.mark.parametrize(("rule", "path", "text"), INNOCENT)
def test_innocent_code_is_left_alone(rule: str, path: str, text: str) -> None:
    assert not breaches(rule, Tree.of(Source(path, text)))


def test_a_retired_word_is_reported_with_the_term_to_use() -> None:
    (found,) = breaches("retired-words", Tree.of(Source(NODE, "x = 1\nlookout = 2\n")))
    assert str(found) == f"{NODE}:2: 'lookout': say 'marker check'"


def test_an_exception_needs_a_reason_and_the_rule_by_name() -> None:
    for comment in (
        "tidy: allow exits:",
        "tidy: allow exits: x",
        "tidy: allow columns: " + "a" * 9,
    ):
        source = Source(NODE, f"exit(1)  # {comment}\n")
        assert breaches("exits", Tree.of(source))


def test_the_core_has_no_exceptions() -> None:
    source = Source(CORE, "x = hash('a')  # tidy: allow impurity: it would be so convenient\n")
    assert breaches("impurity", Tree.of(source))


def test_modules_are_reached_directly_late_and_relatively() -> None:
    tree = Tree.of(
        Source("pyproject.toml", 'rendezvous = "rendezvous_raft.operations.cli.app:main"\n'),
        Source("rendezvous_raft/__init__.py", 'LATE = {"Client": ".client._sync"}\n'),
        Source("rendezvous_raft/client/__init__.py", "from ._errors import x\n"),
        Source("rendezvous_raft/client/_sync.py", "x = 1\n"),
        Source("rendezvous_raft/client/_errors.py", "x = 1\n"),
        Source(
            "rendezvous_raft/operations/cli/app.py",
            "def f():\n    from rendezvous_raft.cluster.node import wait\n",
        ),
        Source(
            "rendezvous_raft/cluster/node/wait.py", "import rendezvous_raft.cluster.core.machine\n"
        ),
        Source("rendezvous_raft/cluster/core/machine.py", "x = 1\n"),
        Source(
            "rendezvous_raft/cluster/core/forgotten.py",
            "import rendezvous_raft.cluster.core.lost\n",
        ),
        Source(
            "rendezvous_raft/cluster/core/lost.py",
            "import rendezvous_raft.cluster.core.forgotten\n",
        ),
    )
    dead = {finding.path for finding in breaches("dead-modules", tree)}
    assert dead == {
        "rendezvous_raft/cluster/core/forgotten.py",
        "rendezvous_raft/cluster/core/lost.py",
    }


def test_two_test_modules_of_one_name_are_found() -> None:
    names = ["tests/a/fakes.py", "tests/b/fakes.py", "tests/a/conftest.py", "tests/b/conftest.py"]
    names += ["tests/c/__init__.py", "tests/c/fakes.py", "rendezvous_raft/cluster/core/fakes.py"]
    found = breaches("test-modules", Tree.of(*(Source(name, "") for name in names)))
    assert [finding.path for finding in found] == ["tests/b/fakes.py"]


@pytest.mark.parametrize(
    ("text", "circles"),
    [
        ("import rendezvous_raft.cluster.node.a", 1),
        ("from rendezvous_raft.cluster.node import a", 1),
        ("from rendezvous_raft.cluster.node import A", 1),
        ("if TYPE_CHECKING:\n    from rendezvous_raft.cluster.node.a import A", 1),
        ("def f():\n    from .a import A", 1),
        ("from . import a  # tidy: allow import-circles: it would be so convenient", 1),
        ("from rendezvous_raft.cluster.node import lowest", 0),
    ],
)
def test_a_circle_is_found_whichever_import_closes_it(text: str, circles: int) -> None:
    files = {"__init__": "from .a import A", "a": "from . import b", "b": "from .c import C"}
    files |= {"c": text, "lowest": "import os"}
    tree = Tree.of(*(Source(f"rendezvous_raft/cluster/node/{one}.py", files[one]) for one in files))
    assert len(breaches("import-circles", tree)) == circles


@pytest.mark.parametrize(
    ("user", "count"), [(NODE, 1), ("rendezvous_raft/cluster/core/queries.py", 0)]
)
def test_a_private_attribute_stays_in_its_package(user, count):
    owner = Source(CORE, "class State:\n    def __init__(self):\n        self._rows = []\n")
    assert len(breaches("package-privacy", Tree.of(owner, Source(user, "x._rows\n")))) == count
