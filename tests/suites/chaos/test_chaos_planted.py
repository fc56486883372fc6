"""Tests that each planted bug still fits the product. `python -m chaos.planted` runs them."""

from __future__ import annotations

import ast
import builtins
from dataclasses import replace

import pytest

from chaos import planted
from chaos.judging import verdict
from chaos.running import scenario

pytestmark = pytest.mark.slow  # the workload `social` needs drivers


def names(tree, use):
    return {n.id for n in ast.walk(tree) if isinstance(n, ast.Name) and isinstance(n.ctx, use)}


@pytest.mark.parametrize("name", planted.BUGS)
def test_a_bug_changes_the_code_and_names_what_exists(name, tmp_path):
    bug = planted.BUGS[name]
    right = ast.parse((planted.ROOT / planted.PACKAGE / bug.file).read_text())
    wrong = ast.parse(bug.patched())
    assert ast.dump(wrong) != ast.dump(right)
    # With a name that is gone, the bug would be a crash.
    assert names(wrong, ast.Load) <= names(right, ast.Load) | names(wrong, ast.Store) | {
        *vars(builtins)
    }
    assert set(bug.shows_as) <= {kind for kinds in verdict.KINDS.values() for kind in kinds}
    path = tmp_path / "scenario.toml"
    path.write_text(bug.scenario())
    assert scenario.load(str(path)).faults == bug.faults


def test_a_bug_that_does_not_fit_is_refused():
    with pytest.raises(ValueError, match="exactly once"):
        replace(planted.BUGS["node-reopens"], right="return").patched()
