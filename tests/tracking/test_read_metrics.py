"""The metrics of docs/dashboard.md count each read once, and are right with several workers."""

from __future__ import annotations

import os
import subprocess
import sys
from collections import Counter
from math import inf

import pytest
from prometheus_client import REGISTRY, CollectorRegistry
from prometheus_client.multiprocess import MultiProcessCollector
from support.process_state import forget
from tracking_bench import FALLBACK, LENIENT, STRICT, answering, begin_write, request

from rendezvous_raft.base.system import read_metrics, tracing
from rendezvous_raft.context import Session


@pytest.fixture
def counted(monkeypatch):
    """Returns a function that gives the new counts of a metric, by the values of its labels."""
    monkeypatch.delitem(sys.modules, "opentelemetry.trace", raising=False)

    def samples():
        found = (one for family in REGISTRY.collect() for one in family.samples)
        return Counter({(one.name, " ".join(one.labels.values())): one.value for one in found})

    before = samples()
    return lambda name: {
        labels.strip(): pytest.approx(value, abs=0.1)
        for (own, labels), value in (samples() - before).items()
        if own == f"rendezvous_{name}"
    }


@pytest.mark.parametrize(
    ("rule", "lag_s", "labels", "delay_s"),
    [
        (STRICT, 0, "shop fresh", 0),
        (STRICT, 0.5, "shop visible lag", 0.5),
        (LENIENT, inf, "shop unproven lag", 1),
        (STRICT, inf, "shop error lag", 1),
    ],
)
@pytest.mark.parametrize("trusts", [False, True])
def test_a_read_counts_once(server, counted, rule, lag_s, labels, delay_s, trusts):
    server.seen.is_pooled = not trusts
    server.read(request(server.write(lag_s)), rule)
    assert counted("reads_total") == {labels: 1}
    assert counted("delay_seconds_sum") == ({"shop read": delay_s} if delay_s else {})


def test_a_read_that_needs_no_write_is_not_counted(server, counted):
    server.read(Session.private("page"))
    assert counted("reads_total") == {}


def test_fallbacks_show_when_lag_becomes_a_stuck_replica(server, counted):
    for _ in range(4):
        session = request(server.write(inf))
        assert server.read(session, FALLBACK, fall_back=answering(True))[0] == "fallback"
        server.world.sleep(1.1)
    assert counted("reads_total") == {"shop fallback lag": 2, "shop fallback stuck_replica": 2}
    assert counted("stuck_replica_lag_seconds_sum") == {"shop db:2": 2.2 + 3.3}


def test_the_work_on_the_primary_is_counted(server, counted):
    begin_write(Session.private("writer"))[0].committed()
    begin_write(Session.private("writer"))[0].rolled_back()
    server.read(request().fresh_from_now())
    server.read(request(server.write(inf)), FALLBACK, fall_back=answering(False))
    kinds = {f"shop {kind}": 1 for kind in ("marker", "checkpoint", "question", "failed_fallback")}
    assert counted("primary_calls_total") == kinds


def test_the_labels_are_bounded(server, counted):
    for number in range(3 * read_metrics.NAMES_MAX):
        tracing.count_fresh_read(f"service{number}")
    found = counted("reads_total")
    forget(read_metrics, set)
    assert "other fresh" in found
    assert len(found) <= read_metrics.NAMES_MAX + 1


WORKERS = """
import os, signal, sys
from rendezvous_raft.base.system import tracing
tracing.count_fresh_read("shop")
assert "prometheus_client" not in sys.modules
import prometheus_client
tracing.count_fresh_read("shop")
for _ in range(3):
    if not os.fork():
        tracing.count_fresh_read("shop")
        os.kill(os.getpid(), signal.SIGKILL)
    os.wait()
os.environ["PROMETHEUS_MULTIPROC_DIR"] += "/deleted"
if not os.fork():
    tracing.count_fresh_read("shop")
    os._exit(0)
sys.exit(os.wait()[1] != 0)
"""


@pytest.mark.slow
def test_killed_workers_keep_their_counts_and_a_lost_directory_fails_no_read(tmp_path):
    variables = os.environ | {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    subprocess.run([sys.executable, "-c", WORKERS], env=variables, check=True)
    MultiProcessCollector(registry := CollectorRegistry(), str(tmp_path))
    labels = {"service": "shop", "outcome": "fresh", "cause": ""}
    assert registry.get_sample_value("rendezvous_reads_total", labels) == 4
