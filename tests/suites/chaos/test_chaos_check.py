"""Tests the verdict and the reports with one good history, and with bad ones made from it."""

from __future__ import annotations

import json
import os
from dataclasses import replace
from html.parser import HTMLParser

import pytest

from chaos.commands import check
from chaos.judging import verdict
from chaos.judging.ledger import Ledger
from chaos.judging.verdict import CHEAP, CLOSED, DURABLE, FRESH, GENTLE, LIVE, ONCE, SERVED
from chaos.judging.waits import Answers
from chaos.metering.costs import Cost, Costs
from chaos.metering.meter import Meter, Site
from chaos.reporting import timeline
from chaos.running import history as h
from chaos.running.history import History, Outcome, SeenBranch

OK = Outcome.ACKNOWLEDGED
SHUT, OPEN = SeenBranch("b", {"eu": True}), SeenBranch("b", {"eu": False})
POST = {"store": "posts", "key": "p"}
GOOD = {
    "start": h.Started(
        at_s=0, scenario="s", seed=1, nodes=3, workloads=("api", "social"), command="c", wall_s=0
    ),
    "register": h.Registering(at_s=1, branch_id="b", request_id="r", service="s", regions=("eu",)),
    "registered": h.Ended(at_s=1.5, branch_id="b", region=None, outcome=OK, revision=1),
    "committed": h.Committed(at_s=1.5, operation="b", revision=1),
    "repeated": h.Repeated(at_s=2, operation="b", known=True),
    "close": h.Closing(at_s=4, branch_id="b", region="eu"),
    "closed": h.Ended(at_s=4.25, branch_id="b", region="eu", outcome=OK, revision=2),
    "wait": h.Answer(
        at_s=5,
        request_id="r",
        nodes=("n1",),
        service="",
        region="eu",
        min_revision=None,
        called_s=3,
        ended_s=5,
        deadline_s=50,
        nothing_open=True,
    ),
    "write": h.Written(at_s=6, **POST, called_s=5, outcome=OK),
    "read": h.Read(at_s=7, **POST, region="us", called_s=6, granted=True, copies=1),
    "fault": h.FaultBegan(at_s=10, number=1, kind="kill-leader", target="n1"),
    "undone": h.FaultEnded(at_s=12, number=1, proof="exit status -9"),
    "healed": h.Healed(at_s=60),
    "stored": h.Stored(at_s=61, node="n1", request_id="r", seen=[SHUT]),
    "final": h.Read(at_s=62, **POST, region="us", called_s=61, granted=True, copies=1, final=True),
    "end": h.Finished(at_s=63),
}


def events(**changes):
    """Returns the good history. A change is an event, new values of one, or None to drop it."""
    found = GOOD | {
        name: replace(GOOD[name], **change) if isinstance(change, dict) else change
        for name, change in changes.items()
    }
    return sorted(filter(None, found.values()), key=lambda event: event.at_s)


def written(directory, **changes):
    with History(directory, "run") as history:
        for event in events(**changes):
            history.record(event)
    return directory / "history" / f"run.{os.getpid()}.jsonl"


def wait(**values):
    return replace(GOOD["wait"], at_s=values["ended_s"], **values)


MISSING = {"copies": 0, "granted": False}
SECOND_POST = {
    "write2": replace(GOOD["write"], key="q"),
    "final2": replace(GOOD["final"], key="q", **MISSING),
}
PASSING = {
    "as it is": {},
    "a wait that is not granted finds nothing": {"early": replace(GOOD["read"], **MISSING)},
    "a wait is granted for a write that never happened": {
        "write2": replace(GOOD["write"], key="q", outcome=Outcome.UNKNOWN),
        "final2": replace(GOOD["final"], key="q", copies=0),
    },
    "a failover loses a write, and its wait blocks": SECOND_POST | {"fault": {"loses_data": True}},
    "a fault delays a wait": {"slow": wait(ended_s=21)},
    "a stall of the harness delays a wait": {
        "slow": wait(ended_s=30),
        "stall": h.Stalled(at_s=25, began_s=15),
    },
    "a close with an unknown outcome did not happen": {
        "register2": replace(GOOD["register"], at_s=20, branch_id="c"),
        "registered2": replace(GOOD["registered"], at_s=21, branch_id="c"),
        "close2": replace(GOOD["close"], at_s=22, branch_id="c"),
        "stored": {"seen": [SHUT, SeenBranch("c", {"eu": False})]},
    },
}


@pytest.mark.parametrize("case", PASSING)
def test_a_good_history_passes(case):
    judged = verdict.judge(events(**PASSING[case]))
    assert (judged.verdict, judged.reasons) == ("pass", [])
    assert len(judged.checks) == 9


FAILING = {
    "data is missing after a granted wait": ({"read": {"copies": 0}}, "social", FRESH),
    "so it is although the writer died": (
        {"read": {"copies": 0}, "write": {"outcome": Outcome.UNKNOWN}},
        "social",
        FRESH,
    ),
    "a wait is granted for what a failover lost": (
        {"final": {"copies": 0}, "fault": {"loses_data": True}},
        "social",
        FRESH,
    ),
    "a wait ends before the close": ({"wait": wait(ended_s=3.5)}, "api", FRESH),
    "a post is lost": (SECOND_POST, "social", DURABLE),
    "a post is lost long before a failover": (
        SECOND_POST | {"fault": {"at_s": 50, "loses_data": True}, "undone": {"at_s": 51}},
        "social",
        DURABLE,
    ),
    "a branch is lost": ({"stored": {"seen": []}}, "api", DURABLE),
    "the nodes differ": (
        {"x": h.Violated(at_s=62, kind="diverged", description="")},
        "api",
        DURABLE,
    ),
    "a closed branch is open at the end": ({"stored": {"seen": [OPEN]}}, "api", CLOSED),
    "a closed branch is open for a while": (
        {"x": h.Sampled(at_s=9, node="n2", acknowledged={"b": ["eu"]}, seen=[OPEN])},
        "api",
        CLOSED,
    ),
    "a branch that a read showed closed is open": (
        {
            "closed": {"outcome": Outcome.UNKNOWN},
            "x": h.Sampled(at_s=9, node="n2", acknowledged={"b": []}, seen=[SHUT]),
            "stored": {"seen": [OPEN]},
        },
        "api",
        CLOSED,
    ),
    "a branch is there twice": ({"stored": {"seen": [SHUT, SHUT]}}, "api", ONCE),
    "two writes have one revision": ({"x": replace(GOOD["committed"], operation="c")}, "api", ONCE),
    "a post is there twice": ({"final": {"copies": 2}}, "social", ONCE),
    "a refused post is there": (
        {"write": {"outcome": Outcome.FAILED}, "read": None},
        "social",
        ONCE,
    ),
    "a wait for data that arrived blocks": ({"final": {"granted": False}}, "social", LIVE),
    "a wait blocks long after a fault": ({"slow": wait(ended_s=23)}, "api", LIVE),
    "a wait blocks until the next fault": (
        {"slow": wait(ended_s=23), "fault": {"at_s": 20}, "undone": {"at_s": 30}},
        "api",
        LIVE,
    ),
}


@pytest.mark.parametrize("case", FAILING)
def test_a_bad_history_fails_one_check(case, tmp_path):
    changes, workload, promise = FAILING[case]
    written(tmp_path, **changes)
    assert check.main(tmp_path) == 1
    found = json.loads((tmp_path / "report.json").read_text())
    broken = [(c["workload"], c["promise"]) for c in found["checks"] if c["violations"]]
    assert broken == [(workload, promise)]
    assert len(found["descriptions"]) == len(found["violated_s"]) == 1


@pytest.mark.parametrize(("began_s", "expected"), [(20, "invalid"), (61.9, "fail")])
@pytest.mark.parametrize("change", [{"end": {"broken": "x"}}, {"final": {"granted": False}}])
def test_a_time_limit_proves_nothing_if_the_harness_starved(change, began_s, expected):
    stall = h.Stalled(at_s=62, began_s=began_s)
    assert verdict.judge(events(stall=stall, **change)).verdict == expected


CALM = h.Metered(at_s=9, users=2, owed_statements=7, memory_mb={1: 50, 2: 90})
AT_THE_BOUNDS = replace(
    CALM,
    at_s=13,
    requests=10,
    own_statements=100,
    statements=157,
    connections=6,
    memory_mb={1: 82, 2: 90},
)


@pytest.mark.parametrize(
    ("change", "broken"),
    [
        ({}, []),
        ({"busy": replace(AT_THE_BOUNDS, statements=158)}, [CHEAP]),
        ({"peak": replace(CALM, at_s=11, connections=7)}, [CHEAP]),
        ({"peak": replace(CALM, at_s=11, memory_mb={1: 83, 2: 90})}, [CHEAP]),
        ({"later": replace(AT_THE_BOUNDS, at_s=20, statements=158)}, [CHEAP]),
        ({"page": replace(GOOD["read"], store=h.WEBSITE, copies=0)}, [FRESH]),
        ({"error": h.Failed(at_s=8, detail="GET /: 500")}, [SERVED]),
    ],
)
def test_the_website_has_checks_of_its_own(change, broken):
    visit = {f"{one}2": replace(GOOD[one], store=h.WEBSITE) for one in ("write", "read", "final")}
    start = {"workloads": ("api", "social", "website")}
    readings = {"calm": CALM, "busy": AT_THE_BOUNDS}
    judged = verdict.judge(events(start=start, **visit, **readings | change))
    assert judged.verdict == ("fail" if broken else "pass")
    failed = [(check.workload, check.promise) for check in judged.checks if check.violations]
    assert failed == [("website", promise) for promise in broken]


def test_too_many_statements_are_named_with_their_counts():
    calm = replace(CALM, statements_by_text={"BEGIN": 9, "SELECT marker": 1, "SET": 4})
    by_text = {"BEGIN": 19, "SELECT marker": 149, "SET": 4}
    busy = replace(AT_THE_BOUNDS, statements=158, statements_by_text=by_text)
    (description,) = Costs([calm, busy], [], 0).violations.descriptions
    assert description.endswith("their own are 100; 148 x SELECT marker; 10 x BEGIN")


class SlowPrimary:
    """A stand-in whose first count arrives only after 40 further requests."""

    regions = ("primary", "replica")

    def __init__(self, statements_each):
        self.site = Site(store=self, pids=[], users=1)
        self._statements_each = statements_each

    async def counts(self, region):
        statements = self._statements_each * self.site.requests
        if region == "primary" and not self.site.requests:
            self.site.requests, self.site.own_statements = 40, 40 * 3
        return statements, 0, 0.0


@pytest.mark.parametrize(("statements_each", "is_excessive"), [(3 + 5, False), (3 + 6, True)])
async def test_a_late_count_changes_no_verdict(statements_each, is_excessive):
    meter = Meter(site=SlowPrimary(statements_each).site)
    cost = Cost.of([await meter.read(), await meter.read()])
    assert any(cost.excesses()) == is_excessive


@pytest.mark.parametrize(("failed", "terms"), [(0, 0), (1, 0), (0, 1)])
def test_a_backlog_may_cost_no_call_and_no_term(failed, terms):
    recovered = h.Recovered(at_s=11, calls=9, failed=failed, terms=terms)
    judged = verdict.judge(events(start={"workloads": ("backlog",)}, recovered=recovered))
    assert judged.verdict == ("fail" if failed or terms else "pass")
    assert [(one.promise, one.violations) for one in judged.checks] == [(GENTLE, failed + terms)]


def test_the_report_plots_the_costs(tmp_path):
    written(tmp_path, calm=CALM, busy=replace(AT_THE_BOUNDS, calls=8, term=3))
    check.main(tmp_path)
    curves = json.loads((tmp_path / "report.json").read_text())["curves"]
    levels = [(one["value"], one["bound"]) for (one,) in curves.values()]
    assert levels == [(157 / 4, 150 / 4), (6, 6), (90, None), (2, None), (3, None)]
    page = (tmp_path / "report.html").read_text()
    assert all(f"<h3>{title}</h3><svg" in page for title in curves)
    assert "<td>during kill-leader</td>" in page


def test_a_stall_excuses_no_wrong_answer():
    stall = h.Stalled(at_s=62, began_s=0)
    assert verdict.judge(events(stall=stall, final={"copies": 0})).verdict == "fail"


def test_a_cluster_that_does_not_recover_fails():
    judged = verdict.judge(events(end={"broken": "no leader"}, healed=None, stored=None))
    assert (judged.verdict, judged.reasons[0]) == ("fail", "no leader")


INVALID = {
    "never started": {"start": None},
    "did not reach its end": {"end": None},
    "aborted: Ctrl-C": {"end": {"aborted": "Ctrl-C"}},
    "the load never": {"start": {"workloads": ()}},
    "no waits for an open branch": {"wait": {"called_s": 4.5}},
    "no reads after a granted wait": {"read": {"granted": False}},
    "no writes sent twice": {"repeated": None},
    "no closes compared": {"closed": {"outcome": Outcome.UNKNOWN}},
    "1 requests were not read": {"x": replace(GOOD["register"], branch_id="c", request_id="q")},
    "1 writes of the application were not read": {"x": SECOND_POST["write2"]},
    "lacks the write": {"write": None},
    "1 of 1 faults are void": {"undone": {"proof": ""}},
}


@pytest.mark.parametrize("reason", INVALID)
def test_a_history_that_proves_too_little_is_invalid(reason):
    judged = verdict.judge(events(**INVALID[reason]))
    assert judged.verdict == "invalid"
    assert reason in "; ".join(judged.reasons)


DAMAGES = {
    "last line gone": lambda lines: lines[:-1],
    "last line torn": lambda lines: [*lines[:-1], lines[-1][:9]],
    "a line in the middle gone": lambda lines: lines[:3] + lines[4:],
    "not JSON": lambda lines: [*lines[:6], b"\xff{\n", *lines[6:]],
    "not an object": lambda lines: [b"[]\n", *lines],
    "a wrong type": lambda lines: [b'{"event":"Healed","at_s":"x"}\n', *lines],
    "empty": lambda _lines: [],
}


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_file_is_no_pass(damage, tmp_path, capsys):
    path = written(tmp_path)
    assert check.main(tmp_path) == 0
    capsys.readouterr()
    path.write_bytes(b"".join(DAMAGES[damage](path.read_bytes().splitlines(keepends=True))))
    assert check.main(tmp_path) == 3
    assert capsys.readouterr().out.startswith(f"invalid: history/{path.name}")


def test_the_file_of_a_killed_process_must_end_where_it_was_killed(tmp_path):
    written(tmp_path)
    path = tmp_path / "history" / "writer.0.jsonl"
    path.write_text('{"event":"Errored","at_s":8,"code":"x"}\n{"event":"Err')
    assert h.read(tmp_path)[1] == ["history/writer.0.jsonl is truncated"]
    with History(tmp_path, "killer") as history:
        history.killed(0)
    assert h.read(tmp_path)[1] == []
    assert verdict.judge(*h.read(tmp_path)).errors == {"x": 1}
    path.write_text("")
    assert h.read(tmp_path)[1] == ["history/writer.0.jsonl is truncated"]
    path.unlink()
    assert h.read(tmp_path)[1] == ["history/writer.0.jsonl is missing"]


def test_a_directory_without_a_history_is_an_error(tmp_path, capsys):
    assert check.main(tmp_path) == 2
    assert "is not from a chaos run" in capsys.readouterr().err


def test_the_history_of_a_ledger_shows_the_same_violations(tmp_path):
    with History(tmp_path, "run") as history:
        ledger = Ledger(history.record)
        ledger.end(ledger.registration("b", "r", "s", ["eu"]).registration, OK, 1)
        Answers(ledger).judge(replace(GOOD["wait"], at_s=1e12, called_s=1e9, ended_s=1e9))
        ledger.end(ledger.registration("c", "q", "s", ["eu"]).registration, OK, 2)
        ledger.end(ledger.close("c", "eu"), OK, 3)
        ledger.answered("b", 1)
        ledger.answered("c", 1)
        ledger.repetition("b", known=False)
        ledger.judge_while_running("n1", {"c": ["eu"]}, [SeenBranch("c", {"eu": False})])
        ledger.judge("n1", "r", [SHUT])
        ledger.violation("diverged", "digests")
    assert len(ledger.violations.counts) == 6
    assert verdict.judge(*h.read(tmp_path)).violations == ledger.violations.counts


def test_throughput_latency_and_windows_without_service():
    served = [replace(GOOD["write"], at_s=s, called_s=s - 0.25) for s in (0.25, 0.5, 1.25, 4.5)]
    unknown = replace(GOOD["write"], outcome=Outcome.UNKNOWN)
    failed = [replace(unknown, called_s=1, at_s=3), replace(unknown, called_s=7, at_s=9)]
    (series,) = timeline.measure([*served, *failed, GOOD["final"]], 0, 10)
    assert [step.per_second for step in series.steps] == [2, 1, 0, 0, 1, 0, 0, 0, 0, 0]
    assert [step.p99_ms for step in series.steps[:3]] == [250, 250, None]
    assert series.outages == [(1.25, 4.5), (7, 9)]  # nobody called from 4.5 to 7


def test_text_of_the_run_stays_text_in_the_page(tmp_path):
    text = '</title></svg><script src="x">&amp;'
    written(
        tmp_path,
        start={"scenario": text, "command": text},
        fault={"kind": text, "target": text},
        undone={"proof": text},
        read={"copies": 0, "detail": text},
        end={"broken": text},
    )
    check.main(tmp_path)
    tags, texts = [], []
    parser = HTMLParser()
    parser.handle_starttag = lambda tag, _attributes: tags.append(tag)
    parser.handle_data = texts.append
    parser.feed((tmp_path / "report.html").read_text())
    assert "script" not in tags
    assert {"svg", "rect", "path", "table"} <= set(tags)
    assert texts.count(text) >= 4


@pytest.mark.parametrize(("nodes", "outages"), [(("n1",), []), (("n1", "n2"), [(1, 5)])])
def test_only_a_client_with_a_choice_of_nodes_shows_an_outage(nodes, outages):
    failed = replace(GOOD["wait"], nodes=nodes, called_s=1, deadline_s=None, nothing_open=None)
    assert [span for one in timeline.measure([failed], 0, 10) for span in one.outages] == outages


def test_an_election_is_charged_only_to_the_fault_during_which_it_happened():
    readings = [h.Metered(at_s=at, term=1 + (at > 12), calls=at) for at in range(0, 31, 2)]
    faults = [("kill-follower", 5, 7), ("kill-leader", 11, 15), ("kill-follower", 19, 21)]
    phases = Costs(readings, faults, 0).phases
    assert [one.name for one in phases if one.cost.terms] == ["during kill-leader"]
    assert sum(one.cost.calls for one in phases) == 30
