"""The Raft rules keep their invariants in every quick model, and the checker finds planted bugs."""

from __future__ import annotations

import re

import pytest
from rule_traps import TRAPS, plant

from chaos.model_check.__main__ import main
from chaos.model_check.models import QUICK, First, Model
from chaos.model_check.search import Incomplete, check

pytestmark = pytest.mark.timeout(300)  # they only compute, and may share a processor


@pytest.mark.slow
@pytest.mark.parametrize("name", QUICK)
def test_the_rules_keep_all_invariants(name):
    result = check(QUICK[name])
    assert result.violation is None, "\n".join([*result.trace, str(result.violation)])
    expected = {may.event.split()[0] for may in QUICK[name].events} - {"lose", "reconnect"}
    if "read" in expected:
        expected.add("read_confirmed")
    if name.startswith("snapshot"):
        expected.add("install")
    assert expected <= result.happened


@pytest.mark.slow
@pytest.mark.parametrize("name", TRAPS)
def test_a_planted_bug_breaks_an_invariant(name, monkeypatch):
    model, *edits = TRAPS[name]
    plant(monkeypatch, edits)
    violation = check(QUICK[model]).violation
    assert violation is not None
    assert not re.search("(Name|Attribute|Type)Error", str(violation)), "the edit is no valid code"


def test_the_command_prints_the_bounds_and_the_states(capsys):
    assert main(["rival-changes"]) == 0
    output = capsys.readouterr().out
    assert "voters: a, b, c, d" in output
    assert "at most once: b times out and starts an election" in output
    assert re.search(r"all invariants hold in \d+,\d+ states", output)


def test_the_command_prints_a_shortest_trace_in_the_terms_of_the_paper(capsys, monkeypatch):
    model, *edits = TRAPS["a fourth voter counts only once committed"]
    plant(monkeypatch, edits)
    assert main([model]) == 1
    output = capsys.readouterr().out
    steps = re.findall(r"^ \d\. (.*)", output, re.MULTILINE)
    assert steps[0] == "a makes d a voter"
    assert "AppendEntries(term=1, prevLogIndex=2, prevLogTerm=1, entries=[3:voters(" in steps[1]
    assert len(steps) == 3
    assert "could win an election without the committed entry 3" in output


def test_the_command_names_an_unknown_model(capsys):
    with pytest.raises(SystemExit, match="2"):
        main(["figure-9"])
    assert "there is no model 'figure-9'" in capsys.readouterr().err


def test_an_incomplete_search_is_no_success():
    with pytest.raises(Incomplete, match="more than 100 states"):
        check(QUICK["steady"], states_max=100)
    with pytest.raises(Incomplete, match="`write` is impossible at b"):
        check(Model("abc", First("write", "b")))
