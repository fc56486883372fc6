"""The list in docs/public.md follows the manual and the examples, and its names can be imported."""

from __future__ import annotations

import shutil
from pkgutil import resolve_name

import pytest

from scripts.checks.public_names import PAGE, ROOT, load, problems, public_names

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def modules():
    return load(ROOT)


def test_each_name_can_be_imported_from_its_module():
    paths = [name.path for name in public_names()]
    assert "rendezvous_raft.lab.stores.redis.RedisStore" in paths
    for path in paths:
        module, _, name = path.rpartition(".")
        assert resolve_name(f"{module}:{name}") is not None


def test_the_list_is_in_step(modules):
    assert list(problems(ROOT, modules)) == []


def test_the_package_exports_only_public_names():
    listed = {name.path for name in public_names()}
    assert {f"rendezvous_raft.{one}" for one in resolve_name("rendezvous_raft").__all__} <= listed


MISTAKES = [
    ("docs/sdk.md", "import Client", "import Client, Klient", "Klient, which does not exist"),
    ("docs/sdk.md", "import confirm_writes", "import WriteTracker", "which the list lacks"),
    ("examples/blog/servers.py", "lab.stores", "devcluster.stores", "which does not exist"),
    ("examples/celery_worker.py", "    Overloaded,", "    Overlooked,", "Overlooked, which"),
    (PAGE, "`WaitOutcome`, ", "", "uses the type rendezvous_raft.types.WaitOutcome"),
    (PAGE, "`BranchId`, ", "`BranchId`, `LeaseId`, ", "no page or example shows"),
    (PAGE, "`BranchId`, ", "`BranchId`, `MemberId`, ", "MemberId does not exist"),
    (PAGE, "`advance`", "`rewind`", "ServerClock has no member rewind"),
]


@pytest.mark.parametrize(
    ("file", "old", "new", "problem"),
    [MISTAKES[0], *(pytest.param(*one, marks=pytest.mark.long) for one in MISTAKES[1:])],
)
def test_the_check_finds_a_list_that_is_out_of_step(modules, tmp_path, file, old, new, problem):
    for directory in ("docs", "examples"):
        ignored = shutil.ignore_patterns("node_modules", "*.png")
        shutil.copytree(ROOT / directory, tmp_path / directory, ignore=ignored)
    text = (tmp_path / file).read_text()
    assert old in text
    (tmp_path / file).write_text(text.replace(old, new))
    assert problem in "\n".join(problems(tmp_path, modules))
