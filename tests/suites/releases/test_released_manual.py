"""Each name that the last release's manual and examples show can be imported from its path."""

from __future__ import annotations

from pkgutil import resolve_name

import pytest

from scripts.checks.check_releases import PREVIOUS, check_out, unaccepted
from scripts.checks.public_names import code_in, paths_in

pytestmark = pytest.mark.slow


def exists(path):
    try:
        resolve_name(path)
    except (ImportError, AttributeError):
        return False
    return True


def test_the_names_in_the_manual_and_the_examples_exist(released, tmp_path):
    released(PREVIOUS)  # skips the test in a clone without the history
    check_out(PREVIOUS, tmp_path, ["README.md", "docs", "deploy", "examples", "rendezvous_raft"])
    paths = {path for code in code_in(tmp_path).values() for path in paths_in(code)}
    assert {"rendezvous_raft.Client", "rendezvous_raft.shims.redis.RedisShim"} <= paths
    lost = [f"{PREVIOUS} manual {path}: removed" for path in sorted(paths) if not exists(path)]
    assert unaccepted(lost) == []
