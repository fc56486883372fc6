"""The benchmarks of the cluster with real processes and tiny loads. Asserts counts, never times."""

from __future__ import annotations

import asyncio
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.command_line import Invoke

from rendezvous_raft.lab import capacity, ceilings, path, per_core, quotas
from rendezvous_raft.operations.admin.load import Tally
from rendezvous_raft.operations.admin.scaling.ceilings import Ceilings
from rendezvous_raft.operations.cli.session import ExitCode

Bench = Callable[[str], dict[str, Any]]
HAS_ETCD = bool(shutil.which("etcd"))


@pytest.fixture
def bench(invoke: Invoke, tmp_path: Path) -> Bench:
    def run(line: str) -> dict[str, Any]:
        outcome = invoke(f"bench {line} -o json --output-dir {tmp_path}")
        assert outcome.exit_code == ExitCode.OK, outcome.output
        assert "profile-guided optimisation" in outcome.stderr
        name, answer = line.split(maxsplit=1)[0], json.loads(outcome.stdout)
        assert json.loads((tmp_path / name / "1/results.json").read_text()) == answer
        assert (tmp_path / name / f"1/{name}.png").read_bytes().startswith(b"\x89PNG")
        return answer

    return run


@pytest.fixture
def short_phases(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(per_core, "IDLE_S", 0.1)
    monkeypatch.setattr(per_core, "WARM_UP_S", 0.01)


@pytest.mark.slow
@pytest.mark.usefixtures("short_phases")
def test_mixed_callers_complete_their_requests_on_both_systems(bench):
    line = "throughput --callers mixed --runs 1 --duration 0.3s"
    answer = bench(line + " --compare etcd" * HAS_ETCD)
    assert [row["system"] for row in answer["rows"]] == ["rendezvous", *["etcd"] * HAS_ETCD]
    (count,) = {row["count"] for row in answer["rows"]}
    assert count > 30
    assert all(row["entries"] > 0 and row["cores"] > 0 for row in answer["rows"])
    assert len(answer["ratios"]) == 2 * HAS_ETCD


@pytest.mark.slow
@pytest.mark.long(reason="each kind of callers runs until old data leaves, also on etcd")
@pytest.mark.timeout(600)
def test_each_kind_of_callers_makes_its_calls_while_old_data_leaves(bench):
    answer = bench("throughput --callers all --runs 1 --duration 5s" + " --compare etcd" * HAS_ETCD)
    ours = [row for row in answer["rows"] if row["system"] == "rendezvous"]
    unary_reads = {row["callers"]: row["unary_reads"] for row in ours}
    assert unary_reads == {"stream": 0, "instrumented": 1, "fleet": 1, "mixed": 0}
    assert len(answer["rows"]) == 4 * (1 + HAS_ETCD)
    assert all(row["dropped"] > 0 for row in answer["rows"])


@pytest.mark.slow
@pytest.mark.long(reason="starts two clusters twice, and slows them down")
@pytest.mark.skipif(not os.access(quotas.CGROUPS / "tasks", os.W_OK), reason="needs cgroup v1")
@pytest.mark.usefixtures("short_phases")
@pytest.mark.timeout(300)
def test_runs_under_a_quota_leave_no_control_group(bench):
    line = "throughput --callers stream --cores 0.5 --runs 2 --duration 0.1s"
    rows = bench(line + " --compare etcd" * HAS_ETCD)["rows"]
    assert [len(row["per_core_by_run"]) for row in rows] == [2] * (1 + HAS_ETCD)
    assert not list(quotas.CGROUPS.glob(f"*-{os.getpid()}"))


def test_a_machine_without_quotas_is_told_to_leave_them_out(invoke, tmp_path, monkeypatch):
    monkeypatch.setattr(quotas, "CGROUPS", tmp_path / "missing")
    outcome = invoke("bench throughput --callers stream --cores 0.1")
    assert outcome.exit_code == ExitCode.USAGE
    assert "leave out --cores" in " ".join(outcome.stderr.split())


@pytest.mark.slow
@pytest.mark.long(reason="measures four systems, one of them with nine processes")
def test_path(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(path.WARM_UP, "seconds", 0.1)
    answer = bench("path --rate 50 --duration 0.2s" + " --compare etcd" * HAS_ETCD)
    ours, *others, standalone, unprotected = answer["rows"]
    assert (standalone["system"], standalone["count"], standalone["stale"]) == ("standalone", 10, 0)
    assert (len(standalone["cpu_ms_by_process"]), standalone["entries"]) == (4, 0)
    assert (unprotected["system"], unprotected["count"]) == ("unprotected", 10)
    assert (ours["count"], len(ours["cpu_ms_by_process"])) == (10, 9)
    assert ours["entries"] > 0
    assert len(others) == HAS_ETCD
    assert len(answer["ratios"]) == 2 + 2 * HAS_ETCD
    for etcd in others:
        assert etcd["count"] == 10
        assert etcd["unary_calls"] > 2  # a put, a read, and batches of deletes


@pytest.mark.slow
@pytest.mark.long(reason="a run of the benchmark with nine processes and TLS")
def test_path_with_enforced_roles(bench, monkeypatch):
    monkeypatch.setitem(path.WARM_UP, "seconds", 0.1)
    answer = bench("path --tls --rate 50 --duration 0.2s")
    assert [(row["system"], row["count"]) for row in answer["rows"]] == [("rendezvous", 10)]
    assert "authorization = enforce" in answer["setup"]


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.long(reason="drives a shard, a gateway and a monitor to their limits")
@pytest.mark.usefixtures("short_phases")
def test_ceilings_writes_the_file_of_the_scaler(bench, monkeypatch, tmp_path):
    monkeypatch.setattr(ceilings, "BACKLOG", 200)
    monkeypatch.setattr(ceilings, "WARM_UP_S", 0.01)
    answer = bench(f"ceilings --duration 0.3s --file {tmp_path}/c.toml")
    assert [row["kind"] for row in answer["rows"]] == ["shard", "gateway", "monitor"]
    measured = {row["kind"]: row["ceiling"] for row in answer["rows"]}
    loads = answer["shard_loads"]
    assert [row["load"] for row in loads if row["cores"] > 0] == ["stream", "instrumented", "fleet"]
    assert measured["shard"] == min(row["per_core"] for row in loads)
    assert Ceilings.read(tmp_path / "c.toml").by_kind == pytest.approx(measured, abs=1)


@pytest.mark.slow
def test_gateway_measures_both_calls_on_both_routes(bench, monkeypatch):
    monkeypatch.setattr(ceilings, "WARM_UP_S", 0.01)
    answer = bench("gateway --outstanding 8 --duration 0.3s")
    assert [(row["route"], row["call"]) for row in answer["rows"] if row["per_s"]] == [
        (route, call) for route in ("direct", "gateway") for call in ("register", "wait")
    ]
    assert len(answer["ratios"]) == 2


@pytest.mark.slow
def test_markers_in_redis_do_not_grow_with_the_writes(bench):
    rows = bench("markers --case pool,connections-cluster --writes 200")["rows"]
    assert [row["writes"] for row in rows] == [40, 80, 120, 160, 200] * 2
    assert all(0 < row["markers"] < 40 for row in rows)
    assert rows[4]["connections"] < 40 < rows[9]["connections"]


@pytest.mark.slow
def test_markers_in_postgres_fail_if_the_run_is_too_short(invoke, tmp_path, monkeypatch):
    monkeypatch.setattr("rendezvous_raft.lab.markers.ROW_AGE_S_MAX", 3_600)
    outcome = invoke(f"bench markers --case postgres --writes 10 -o json --output-dir {tmp_path}")
    answer = json.loads(outcome.stdout)
    assert outcome.exit_code == ExitCode.FAILED
    assert answer["problems"] == ["postgres: the run was too short to show a limit; raise --writes"]
    assert all(0 < row["markers"] <= row["writes"] for row in answer["rows"])


@pytest.mark.slow
@pytest.mark.long(reason="waits for the statistics of PostgreSQL after each row")
@pytest.mark.timeout(600)
def test_hooks_calls_each_hook(bench):
    assert [row["count"] for row in bench("hooks --calls 2")["rows"]] == [2] * 6 + [128] * 2


@pytest.mark.slow
@pytest.mark.long(reason="measures three nodes under load, and with open requests")
def test_sizing_reports_each_node(bench, monkeypatch):
    monkeypatch.setattr("rendezvous_raft.lab.sizing.MINUTE_S", 0.25)
    answer = bench("sizing --rate 20 --duration 0.5s --requests 50")
    assert sorted(row["role"] for row in answer["rows"]) == ["follower", "follower", "leader"]
    assert all(row["kB_between_nodes"] > 0 for row in answer["rows"])
    assert [row["requests"] for row in answer["open_requests"]] == [50] * 3
    assert all(row["MB_on_disk"] > 0 for row in answer["open_requests"])
    assert [(row["minute"], row["failed"]) for row in answer["minutes"]] == [(1, 0), (2, 0)]
    assert not any(row["refused"] for row in answer["minutes"])
    assert all(row["wait_p99_ms"] > 0 for row in answer["minutes"])
    assert all(row["resident_MB"] > row["state_MB"] >= 0 for row in answer["minutes"])


@pytest.mark.slow
@pytest.mark.long(reason="measures a distant cluster once for each leading region")
def test_placement_lets_each_region_with_a_voter_lead(bench):
    rows = bench("placement --layout main-region --count 1")["rows"]
    assert [(row["leader"], row["client"]) for row in rows] == [
        (leader, client) for leader in ("eu", "us") for client in ("eu", "us", "ap")
    ]
    assert all(row["release_ms"] is not None for row in rows)


async def test_path_counts_a_stale_read() -> None:
    class Forgetful(path._Application):
        def _prepare(self) -> None:
            pass

        async def _write(self, key: str) -> dict[str, str]:
            return {}

        async def _read(self, key: str, headers: object) -> None:
            return None

    both = Forgetful(endpoint="", region="", redis_port=0, batching=False)
    tally: Tally = await both.post(await both.listen(), {"count": 3, "seconds": 60})
    both._server.close()
    await asyncio.gather(*both._tasks)
    assert tally.problems == ["3 failed with StaleRead in the reader"]


@pytest.mark.slow
def test_unary_throughput(bench: Bench) -> None:
    answer = bench("throughput --unary --outstanding 4 --open-requests 250 --duration 0.1s")
    assert [row["system"] for row in answer["rows"]] == ["rendezvous", "empty handler"]
    assert len(answer["ratios"]) == 1


@pytest.mark.slow
@pytest.mark.long(reason="a run at full load for each single call, also on etcd")
@pytest.mark.timeout(300)
def test_each_single_call(bench, monkeypatch):
    monkeypatch.setitem(capacity.LOADS, "workers", capacity.Load("blocking", 2, "varied"))
    has_h2load = bool(shutil.which("h2load"))
    names = [name for name in capacity.LOADS if has_h2load or "unary" not in name]
    compares = has_h2load and HAS_ETCD
    line = f"throughput --load {','.join(names)} --duration 0.1s" + " --compare etcd" * compares
    answer = bench(line)
    assert [row["load"] for row in answer["rows"]] == names * (1 + compares)
    # h2load stops on time, even if a slow machine has not answered yet.
    assert all(row["count"] for row in answer["rows"][: len(names)] if "unary" not in row["load"])
    assert len(answer["ratios"]) == len(names) * compares


@pytest.mark.slow
def test_evaluation(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    points = [capacity.Point(2, regions=100), capacity.Point(2, datastores=100)]
    monkeypatch.setattr(capacity, "EVALUATION", (points,))
    answer = bench("throughput --evaluation --duration 0.1s")
    assert [row.get("published") for row in answer["rows"]] == [None] * 2 + [True] * 7
    assert "not replicated" in answer["setup"]


@pytest.mark.slow
def test_wait(bench: Bench) -> None:
    answer = bench("wait --outstanding 4 --duration 0.1s --parked 20 --closes 5")
    free, released = answer["rows"]
    assert (free["messages_to_leader"], released["count"]) == (0, 5)


@pytest.mark.slow
def test_memory(bench: Bench) -> None:
    rows = bench("memory --requests 50")["rows"]
    assert [(row["requests"], row["count"]) for row in rows] == [("open", 50), ("settled", 50)]
    assert all(row["estimated"] > 0 for row in rows)


@pytest.mark.slow
@pytest.mark.long(reason="a run of the benchmark that waits for a real election")
def test_failover(bench: Bench) -> None:
    (row,) = bench("failover --kills 1")["rows"]
    assert len(row["all_ms"]) == 1


@pytest.mark.slow
@pytest.mark.long(reason="two failovers of a distant cluster, and two of etcd")
@pytest.mark.timeout(300)
@pytest.mark.parametrize("options", ["--rate 10", "--freeze"])
def test_failover_between_regions(bench, options):
    answer = bench(f"failover --kills 2 --rtt-ms eu-us=80 {options}" + " --compare etcd" * HAS_ETCD)
    assert [len(row["all_ms"]) for row in answer["rows"]] == [2] * (1 + HAS_ETCD)
    assert ("SIGSTOP" in answer["setup"]) == (options == "--freeze")
    assert len(answer["ratios"]) == 2 * HAS_ETCD


@pytest.mark.slow
@pytest.mark.long(reason="six loads on a distant cluster, and six on etcd")
@pytest.mark.timeout(300)
def test_no_call_between_regions_avoids_the_distance(bench):
    line = "throughput --rtt-ms eu-us=80 --outstanding 1 --duration 0.05s"
    answer = bench(line + " --compare etcd" * HAS_ETCD)
    assert [row["region"] for row in answer["rows"]] == ["eu", "us", "ap"] * 2 * (1 + HAS_ETCD)
    # The load is shorter than any round trip, so only a local answer leaves time for a second call.
    assert max(row["count"] for row in answer["rows"]) == 1
    assert len(answer["ratios"]) == 6 * HAS_ETCD


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("failover --rtt-ms 80", "the pairs are eu-us, eu-ap, us-ap"),
        ("failover --rtt-ms eu-us=far", "not a number of milliseconds"),
        ("failover --rtt-ms eu-us=2000", "at most 1000 ms"),
        ("failover --rate 0", "--rate"),
        ("throughput --rtt-ms eu-us=301 --compare etcd", "eu-us may be at most 300 ms"),
        ("throughput --rtt-ms eu-us=80 --load one", "goes only with"),
        ("throughput --rtt-ms eu-us=80 --regions 3", "goes only with"),
    ],
)
def test_wrong_options_between_regions_are_explained(invoke, line, said):
    outcome = invoke(f"bench {line}")
    assert outcome.exit_code == ExitCode.USAGE
    assert said in outcome.stderr


@pytest.mark.parametrize(
    "line",
    [
        "path --duration 0",
        "path --authorization enforce",
        "path --tls --compare etcd",
        "throughput --outstanding 1,000",
        "throughput --evaluation --regions 3",
        "throughput --regions 100 --datastores 1000",
        "throughput --unary --datastores 2",
        "throughput --load one --outstanding 2",
        "throughput --load many",
        "throughput --callers many",
        "throughput --callers fleet --load one",
        "throughput --callers fleet --outstanding 2",
        "throughput --callers fleet --rate 9 --cores 0.1",
        "throughput --callers fleet --cores nan",
        "throughput --runs 2",
    ],
)
def test_impossible_loads_are_refused(invoke: Invoke, line: str) -> None:
    assert invoke(f"bench {line}").exit_code == ExitCode.USAGE


def test_a_missing_program_is_named_first(invoke: Invoke, tmp_path: Path) -> None:
    line = f"bench throughput --compare etcd --output-dir {tmp_path}"
    outcome = invoke(line, env={"PATH": str(tmp_path)})
    assert outcome.exit_code == ExitCode.FAILED
    assert "install the package etcd-server" in outcome.stderr


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.long(reason="three runs of a social network with RabbitMQ and a cluster")
def test_social(bench):
    if not (shutil.which("rabbitmq-server") or Path("/usr/lib/rabbitmq/bin").exists()):
        pytest.skip("rabbitmq-server is not installed")
    answer = bench("social --rate 10 --duration 1s --lag-median-ms 500 --wait-for all")
    baseline, *guarded = answer["rows"]
    assert baseline["stale"] > 0
    assert [(row["line"], row["stale"]) for row in guarded] == [
        ("rendezvous", 0),
        ("node killed", 0),
    ]
    assert guarded[0]["prevented"] > 0
    assert all(row["bytes_with"] >= row["bytes_without"] > 0 for row in answer["storage_per_post"])
    assert all(row["p90_ms"] > 0 for row in answer["cost_of_each_call"])


@pytest.mark.parametrize("options", ["--rate 1 --duration 0.1s", "--rate 2000 --duration 1h"])
def test_social_refuses_too_few_or_too_many_requests(invoke, options):
    assert "must be 1 to 1000000 requests" in invoke(f"bench social {options}").output
