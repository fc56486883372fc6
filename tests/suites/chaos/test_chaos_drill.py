"""The drill finds each kind of wrong signal, and tests the rules that users get."""

from __future__ import annotations

from dataclasses import replace

import pytest
import yaml

from chaos.__main__ import parse_arguments
from chaos.drill import page, prometheus
from chaos.drill.evidence import (
    ACCURATE,
    AGREED,
    ENDED,
    EXPLAINED,
    FLOOD,
    NOTICED,
    QUIET,
    SERVED,
    Alert,
    Call,
    Curve,
    Panel,
    Record,
)
from chaos.drill.incidents import INCIDENTS
from chaos.drill.run import Drill


def alert(name, severity="critical", **labels):
    labels |= {"alertname": f"Rendezvous{name}", "severity": severity}
    return Alert(labels, {"summary": "<script>"})


def failed_writes(share):
    return [Panel("Failed writes", "", "stat", "percentunit", 0.01, [Curve("", [0, share])])]


OUTAGE = Record(
    name="outage",
    summary="",
    hurts=True,
    faulty=["quorum", "n2"],
    ended_s=60,
    calls=[Call(at_s, "register", "eu", "no_leader") for at_s in range(60)],
    fired=[alert("NoLeader")],
    firing=[alert("NoLeader")],
    panels=failed_writes(1),
    console=["n2 is down"],
    health=["n2 is down"],
)
HEALTHY = Record(name="idle", summary="", panels=failed_writes(0), console=[])
SHED = replace(
    HEALTHY,
    faulty=["load of import"],
    is_repaired=True,
    expected=["LoadShed"],
    fired=[alert("LoadShed", service="import")],
    calls=[Call(1, FLOOD, "eu", "overloaded"), Call(1, "register", "eu", "")],
)


@pytest.mark.parametrize(
    ("record", "broken"),
    [
        (OUTAGE, set()),
        (HEALTHY, set()),
        (SHED, set()),
        (replace(SHED, fired=[]), {EXPLAINED}),
        (replace(SHED, fired=[alert("LoadShed", service="posts")]), {ACCURATE}),
        (replace(SHED, calls=[*SHED.calls, Call(2, "register", "eu", "overloaded")]), {SERVED}),
        (replace(OUTAGE, is_repaired=True), {ENDED}),
        (replace(OUTAGE, shows_at_nodes=False, console=[]), set()),
        (replace(OUTAGE, shows_at_nodes=False, panels=failed_writes(0)), {NOTICED}),
        (replace(OUTAGE, calls=OUTAGE.calls[1::20], slice_s=20, firing=[]), {NOTICED}),
        (replace(OUTAGE, firing=[alert("MembersDown", "warning")]), {NOTICED}),
        (replace(OUTAGE, panels=failed_writes(None)), {NOTICED, AGREED}),
        (replace(OUTAGE, panels=failed_writes(0.2)), {NOTICED}),
        (replace(OUTAGE, fired=[alert("MonitorMissing", region="eu")]), {ACCURATE}),
        (replace(OUTAGE, fired=[alert("WaitTimeoutsHigh", region="eu")]), {ACCURATE}),
        (replace(OUTAGE, fired=[alert("DiskReadOnly", node="n1")]), {ACCURATE}),
        (replace(OUTAGE, fired=[alert("DiskReadOnly", node="n2")]), set()),
        (replace(OUTAGE, console=[]), {AGREED}),
        (replace(OUTAGE, health=[]), {AGREED}),
        (replace(OUTAGE, expected=["InsufficientMembers"]), {EXPLAINED}),
        (replace(HEALTHY, fired=[alert("MembersDown", "warning")]), {QUIET}),
        (replace(HEALTHY, panels=failed_writes(1)), {QUIET, AGREED}),
    ],
)
def test_a_wrong_signal_fails_the_drill(record, broken):
    assert {promise for promise, _ in record.violations()} == broken
    assert page.headline([HEALTHY, record])[0] == ("fail" if broken else "pass")


@pytest.mark.parametrize(
    "change",
    [{"calls": []}, {"faulty": []}, {"aborted": "no start"}, {"stalled_s": 30, "firing": []}],
)
def test_an_incident_that_proves_nothing_does_not_pass(change):
    assert page.headline([HEALTHY, replace(OUTAGE, **change)])[0] == "invalid"


def test_the_report_shows_the_tiles_and_keeps_text_as_text():
    text = page.render([OUTAGE])
    assert "<b>100 %</b>Failed writes" in text
    assert "&lt;script&gt;" in text
    assert "<script>" not in text


def test_every_critical_alert_must_fire_in_some_incident():
    expected = {f"Rendezvous{name}" for one in INCIDENTS.values() for name in one.expected}
    assert set() < set(prometheus.critical_alerts()) <= expected


def test_the_drill_changes_only_the_durations_of_the_rules():
    def without_durations(groups):
        return [rule | {"for": None} for group in groups for rule in group["rules"]]

    supplied = yaml.safe_load((prometheus.DEPLOY / "prometheus/rules/rendezvous.yml").read_text())
    assert without_durations(prometheus.rule_groups()) == without_durations(supplied["groups"])


def test_only_a_hurried_alert_fires_before_its_range_has_passed():
    def durations(*hurried):
        groups = prometheus.rule_groups(hurried)
        return {(rule["alert"], rule.get("for")) for group in groups for rule in group["rules"]}

    assert durations("ReadsUnprotected") - durations() == {("RendezvousReadsUnprotected", "20s")}
    assert not INCIDENTS["stale-reads-standalone"].hurried


def test_the_drill_says_how_to_install_prometheus(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(FileNotFoundError, match="apt install prometheus"):
        Drill(["idle"], tmp_path, print)


def test_only_incidents_with_an_application_need_redis(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "prometheus").touch(0o755)
    Drill(["jobs", "growing-load"], tmp_path, print)
    with pytest.raises(FileNotFoundError, match="apt install redis-server"):
        Drill(["stale-reads"], tmp_path, print)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--scenario drill --only idle,fire", "no such incident: 'fire'"),
        ("--scenario api --only idle", "use it with --scenario drill"),
        ("--scenario drill --nodes 5", "--nodes does not apply"),
    ],
)
def test_a_wrong_flag_names_its_cause(arguments, message, capsys):
    with pytest.raises(SystemExit):
        parse_arguments(["run", *arguments.split()])
    assert message in capsys.readouterr().err
