"""The arithmetic of `bench throughput --callers`, and the shape of its mixed load."""

from __future__ import annotations

import itertools
import math

from rendezvous_raft.lab.callers import KINDS, requests_of
from rendezvous_raft.lab.per_core import summarize
from rendezvous_raft.lab.report import Report


def summary_of(*runs: tuple[float, float]) -> Report:
    report = Report("", "", ())
    rows = [
        [{"system": "rendezvous", "per_core": ours}, {"system": "etcd", "per_core": theirs}]
        for ours, theirs in runs
    ]
    summarize(report, "fleet", rows)
    return report


def test_a_ratio_compares_the_systems_within_one_run() -> None:
    report = summary_of((100, 50), (200, 400), (900, 300))
    assert [(row["per_core"], row["worst"]) for row in report.rows] == [(200, 100), (300, 50)]
    assert list(report.ratios.values()) == [2, 0.5]


def test_a_run_without_a_figure_is_not_hidden_by_the_others() -> None:
    report = summary_of((100, 50), (math.nan, 400), (900, 300))
    assert list(report.fields()["ratios"].values()) == [None, None]


def test_the_mixed_load_has_every_shape_and_reads_no_lost_write() -> None:
    kind = KINDS["mixed"]
    requests = list(itertools.islice(requests_of(kind), 20_000))
    assert len({(one.branches[0].service, one.branches[0].tag) for one in requests[:15]}) == 15
    shapes = {(len(one.branches), one.is_background) for one in requests}
    assert shapes == {(1, False), (1, True), (2, False), (2, True)}
    lost = [one for one in requests if any(kind.is_lost(b.branch_id) for b in one.branches)]
    assert 0 < len(lost) < len(requests) / 100
    assert lost == [one for one in requests if not one.is_read]
