"""Tests the checks of progress and truth with made-up histories, and the measure of starvation.

A *history* is the list of events that a chaos run records. `run()` makes one that passes, and each
case changes one aspect of it. A *signal* is a source of health, such as `/readyz`, and it *blames*
the nodes that it reports as unhealthy. A run is *starved* while its machine gives it no CPU, and
the checks count only the remaining *net* time.
"""

from __future__ import annotations

import asyncio
import os
import random
from dataclasses import replace

import pytest

from chaos.judging import starvation, verdict
from chaos.judging.starvation import Spans
from chaos.running import history as h

NODES = ("n1", "n2", "n3")
SIGNALS = ("/readyz", "check health", "the alerts")
LONG = h.FaultBegan(at_s=20, number=1, kind="k", target="n1", is_long=True, keeps_majority=True)
NO_QUORUM = replace(LONG, keeps_majority=False)
SHORT = replace(NO_QUORUM, is_long=False)
DURING, NOTICED = range(20, 50), range(25, 53)


def run(*more, fault=LONG, proof="seen", fails=None, blames=None, slow=()):
    """Returns a history in which n1 fails from 20 s to 50 s, and all signals say so after 5 s.

    `fails` replaces the seconds in which a node fails, and `blames` those in which a signal blames
    a node. The writes of the nodes in `slow` take 0.8 s during the fault.
    """
    fails = {"n1": DURING} | (fails or {})
    blames = {(signal, "n1"): NOTICED for signal in SIGNALS} | (blames or {})
    events = [
        h.Started(at_s=0, scenario="s", seed=1, nodes=3, workloads=("canary",), command="c"),
        served(1, 2),
        fault,
        h.FaultEnded(at_s=50, number=1, proof=proof),
        h.Recounted(at_s=81, writes=5, missing={}),
        h.Healed(at_s=82),
        h.Finished(at_s=83),
        *more,
    ]
    for now in range(80):
        for node in NODES:
            error = "no_leader" if now in fails.get(node, ()) else ""
            took_s = 0.8 if node in slow and now in DURING else 0.01
            events.append(h.Probed(at_s=now + took_s, node=node, called_s=now, error=error))
        for signal in SIGNALS:
            blamed = {node: "why" for node in NODES if now in blames.get((signal, node), ())}
            events.append(h.Signalled(at_s=now + 0.1, signal=signal, called_s=now, blamed=blamed))
    return sorted(events, key=lambda event: event.at_s)


def served(from_s, until_s):
    """Returns the event of a monitor's call that has lasted for this period."""
    return h.Served(at_s=until_s, task="monitor", node="n1", called_s=from_s)


def starved(share):
    """Returns events which say that the run has lost this share of every second."""
    return [h.Starved(at_s=now + share, began_s=now) for now in range(80)]


def timeouts(*, copies, times=DURING):
    """Returns a write, and reads of it whose waits time out at these seconds."""
    post = {"store": "posts", "key": "p", "region": "us", "granted": False, "copies": copies}
    write = h.Written(at_s=1, store="posts", key="p", called_s=0, outcome=h.Outcome.UNKNOWN)
    return [write, *(h.Read(at_s=now, called_s=now - 5, **post) for now in times)]


def early_readiness(*more):
    """Returns a history in which `/readyz` clears n1 at 49 s, and then one more write times out."""
    last = h.Probed(at_s=52.5, node="n1", called_s=49.5, error="disconnected")
    events = run(last, *more, blames={("/readyz", "n1"): range(25, 49)})
    return [e for e in events if not (isinstance(e, h.Probed) and 49.5 < e.called_s < 52.5)]


def with_hanging_writes(events):
    """Returns a history in which each failed write has waited 3 s for its timeout."""
    failed = [e for e in events if isinstance(e, h.Probed) and e.error]
    hanging = [replace(e, at_s=e.called_s + 3) for e in failed[::3]]
    return sorted([e for e in events if e not in failed] + hanging, key=lambda event: event.at_s)


HUNG = h.Hung(at_s=50, node="n1", began_s=20)
SILENT = {("/readyz", "n1"): ()}
PASSING = {
    "as it is": run(),
    "a failover within the limit": run(served(20, 29)),
    "nobody is served without a quorum": run(served(20, 59), fault=NO_QUORUM, slow=NODES),
    "short faults promise nothing": run(served(20, 59), fault=SHORT, blames=SILENT),
    "the machine takes most of the time": run(served(20, 50), *starved(0.7), blames=SILENT),
    "the machine slows all writes down": run(*starved(0.5), slow=NODES),
    "nobody calls in an idle period": run(h.Idled(at_s=42, began_s=25), blames=SILENT),
    "the next fault hits the first write of a recovered member": early_readiness(
        replace(SHORT, at_s=51, number=2), h.FaultEnded(at_s=53, number=2, proof="seen")
    ),
    "the machine starves that write": early_readiness(h.Starved(at_s=52, began_s=50)),
    "one member is slow": run(slow=("n2",)),
    "a member fails for a moment": run(fails={"n2": range(30, 38)}),
    "a signal errs for a moment": run(blames={("/readyz", "n2"): range(30, 38)}),
    "the target of the fault is blamed, but serves": run(HUNG, fails={"n1": ()}),
    "waits time out for data that is missing": run(*timeouts(copies=0)),
    "nobody waits between two timeouts": run(*timeouts(copies=1, times=(25, 45))),
}
# For each case: the history, and the kind of the one violation that the verdict must report.
FAILING = {
    "a monitor is served only after the fault": (run(served(21, 50)), "no progress"),
    "so it is on a busy machine": (run(served(21, 50), *starved(0.6)), "no progress"),
    "a call hangs without a fault": (run(served(2, 13)), "no progress"),
    "a call hangs on after an outage": (run(served(20, 61), fault=NO_QUORUM), "no progress"),
    "waits time out for data that is there": (run(*timeouts(copies=1)), "no progress"),
    "one disk slows all writes down": (run(slow=NODES), "slow majority"),
    **{
        f"{signal}: silent": (run(blames={(signal, "n1"): ()}), "false health")
        for signal in SIGNALS
    },
    "silent on a busy machine": (run(*starved(0.6), blames=SILENT), "false health"),
    "silent while writes time out on a busy machine": (
        with_hanging_writes(run(*starved(0.55), blames=SILENT)),
        "false health",
    ),
    "silent without a quorum": (run(fault=NO_QUORUM, blames=SILENT), "false health"),
    "a member serves, but stores nothing": (
        run(HUNG, fails={"n1": ()}, blames=SILENT),
        "false health",
    ),
    "a signal is late": (run(blames={("/readyz", "n1"): range(33, 50)}), "false health"),
    "a member is ready before it serves": (early_readiness(), "false health"),
    "a signal flaps": (run(blames={("/readyz", "n1"): NOTICED[::2]}), "false health"),
    "a sound member is blamed": (run(blames={("the alerts", "n2"): DURING}), "false alarm"),
    "the blame outlasts the fault": (run(blames={("/readyz", "n1"): range(25, 70)}), "false alarm"),
    "a registration is missing, however busy the machine": (
        run(h.Recounted(at_s=81, writes=5, missing={"r": 30}), *starved(0.9), fault=NO_QUORUM),
        "dropped",
    ),
}


@pytest.mark.parametrize("case", PASSING)
def test_an_available_cluster_passes(case):
    judged = verdict.judge(PASSING[case])
    assert (judged.verdict, judged.reasons, len(judged.checks)) == ("pass", [], 3)


@pytest.mark.parametrize("case", FAILING)
def test_a_stalled_or_untruthful_cluster_fails_one_check(case):
    events, kind = FAILING[case]
    judged = verdict.judge(events)
    assert (judged.verdict, judged.violations) == ("fail", {kind: 1})
    assert sum(check.violations for check in judged.checks) == len(judged.violated_s) == 1


def test_the_events_survive_their_file(tmp_path):
    events = run(*starved(0.5), h.Idled(at_s=2, began_s=1))
    with h.History(tmp_path, "run") as records:
        for event in events:
            records.record(event)
    found, defects = h.read(tmp_path)
    assert verdict.judge(found, defects).checks == verdict.judge(events).checks
    assert verdict.judge(found).starved_s == 40


@pytest.mark.parametrize("kind", [h.Served, h.Probed, h.Signalled, h.Recounted])
def test_a_run_without_observations_is_invalid(kind):
    assert verdict.judge([e for e in run() if not isinstance(e, kind)]).verdict == "invalid"


def test_short_faults_do_not_make_up_for_void_long_ones():
    short = replace(SHORT, at_s=60, number=2), h.FaultEnded(at_s=61, number=2, proof="seen")
    assert verdict.judge(run(*short, proof="")).reasons == ["1 of 1 long faults are void"]


def test_net_time_is_what_no_span_covers(seed):
    rng = random.Random(seed)
    for _ in range(300):
        whole, *spans = (sorted(rng.sample(range(40), 2)) for _ in range(rng.randint(1, 5)))
        free = set(range(*whole)).difference(*(range(*span) for span in spans))
        assert Spans(spans).net_s(*whole) == len(free)


@pytest.mark.parametrize(
    ("tick_s", "waited_s", "lost_s"),
    [(0.5, 0, 0), (0.5, 0.3, 0.3), (0.6, 0, 0.1), (0.5, 0.4, 0.5), (0.7, 0, 0.7), (0.5, 3, 3)],
)
def test_an_overloaded_tick_leaves_no_net_time(tick_s, waited_s, lost_s):
    assert starvation.lost_of(tick_s, waited_s) == pytest.approx(lost_s)


def test_the_kernel_counts_the_waits_of_a_process():
    assert starvation.cpu_waits([-1, os.getpid()])[str(os.getpid())] > 0


async def test_the_thread_that_waited_longest_decides(monkeypatch):
    monkeypatch.setattr(starvation, "TICK_S", 0)
    readings = [{"a": 0, "b": 9_000, "ended": 0}, {"a": 2_000, "b": 10_000, "new": 50_000}]
    events = asyncio.Queue()
    meter = asyncio.create_task(
        starvation.record_starvation(
            lambda: readings.pop(0) if readings else {}, Spans(), events.put_nowait
        )
    )
    event = await events.get()
    meter.cancel()
    await asyncio.wait([meter])
    assert event.at_s - event.began_s == pytest.approx(2_000)


@pytest.mark.slow  # needs PyYAML
def test_an_alert_blames_its_node_or_the_whole_cluster():
    signals = pytest.importorskip("chaos.workloads.canary.signals")
    alert = {"alertname": "A", "severity": "warning", "cluster": "c"}
    assert signals.blamed_by([alert | {"node": "n2"}], NODES) == {"n2": "A"}
    assert signals.blamed_by([alert], NODES) == dict.fromkeys(NODES, "A")
    assert signals.blamed_by([alert | {"region": "eu"}], NODES) == {}
    names = {rule["alert"] for rule in signals.present_rules()}
    assert names >= {"RendezvousMembersDown", "RendezvousNoLeader"}
    assert not names & {"RendezvousProposalsFailing", "RendezvousMonitorMissing"}
