from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

import pytest
from fake_cluster import Invoke

from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.server import main as process
from rendezvous_raft.devcluster.cluster import ClusterSettings, DevCluster
from rendezvous_raft.devcluster.topology import DevNode
from rendezvous_raft.monitor.settings import MonitorConfig
from rendezvous_raft.operations.cli import dev as dev_command
from rendezvous_raft.operations.cli import monitor as monitor_command
from rendezvous_raft.operations.cli.session import ExitCode

PRETEND_NODE = Path(__file__).parents[2] / "devcluster" / "pretend_node.py"


@pytest.fixture
def nodes_run(monkeypatch: pytest.MonkeyPatch) -> list[NodeConfig]:
    run: list[NodeConfig] = []

    def run_node(config: NodeConfig, *, patience_s: float) -> int:
        run.append(config)
        return 7

    monkeypatch.setattr(process, "run_node", run_node)
    return run


def test_server_takes_the_file_and_flags_win(
    invoke: Invoke, nodes_run: list[NodeConfig], tmp_path: Path
) -> None:
    file = tmp_path / "node.toml"
    file.write_text('name = "n9"\nregion = "eu"\n')
    outcome = invoke("server run --region us --log-level debug --config", str(file))
    assert outcome.exit_code == 7  # the node's own exit status
    (config,) = nodes_run
    assert (config.name, config.region, config.log_level) == ("n9", "us", "debug")


def test_server_takes_the_ports_for_clients_of_the_originals(
    invoke: Invoke, nodes_run: list[NodeConfig]
) -> None:
    flags = "--compat-main-address 127.0.0.1:1 --compat-words23-address 127.0.0.1:2"
    invoke(f"server run {flags}")
    (config,) = nodes_run
    assert [str(bind) for bind in config.compat_binds.values()] == ["127.0.0.1:1", "127.0.0.1:2"]


@pytest.mark.parametrize(("flags", "waits"), [("", True), ("--die-with-parent 1", False)])
def test_only_a_server_without_a_supervisor_waits_for_its_ports(
    invoke: Invoke, monkeypatch: pytest.MonkeyPatch, flags: str, *, waits: bool
) -> None:
    """`rendezvous dev` chooses other ports, or says at once which one is taken."""
    patience: list[float] = []

    def run_node(_config: NodeConfig, *, patience_s: float) -> int:
        patience.append(patience_s)
        return 0

    monkeypatch.setattr(process, "run_node", run_node)
    monkeypatch.setattr("rendezvous_raft.operations.cli.server.die_with", lambda _pid: None)
    invoke(f"server run {flags}")
    assert [patience_s > 0 for patience_s in patience] == [waits]


def test_server_names_the_faulty_setting(invoke: Invoke, nodes_run: list[NodeConfig]) -> None:
    outcome = invoke("server run --grpc-address nowhere")
    assert outcome.exit_code == ExitCode.USAGE
    assert "grpc_address" in outcome.stderr
    assert nodes_run == []


@pytest.mark.parametrize("platform", [sys.platform, "another"])
def test_a_tied_process_dies_with_its_parent(platform: str) -> None:
    tied = (
        "import os, signal\nfrom rendezvous_raft.operations.cli.server import die_with\n"
        f"import sys\nsys.platform = {platform!r}\n"
        "die_with(os.getppid())\nprint('tied', flush=True)\nsignal.pause()"
    )
    parent = (
        "import signal, subprocess, sys\n"
        f"child = subprocess.Popen([sys.executable, '-c', {tied!r}])\n"
        "signal.pause()"
    )
    # The pipe is held open by both, so its end says that both are dead.
    with subprocess.Popen([sys.executable, "-c", parent], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"tied\n"
        process.kill()
        assert process.stdout.read() == b""


def test_a_process_whose_parent_is_another_ends_at_once() -> None:
    script = "from rendezvous_raft.operations.cli.server import die_with\ndie_with(1)\nprint('on')"
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=False
    )
    assert (done.returncode, done.stdout) == (1, "")


@pytest.fixture
def monitors_run(monkeypatch: pytest.MonkeyPatch) -> list[MonitorConfig]:
    run: list[MonitorConfig] = []

    def run_monitor(config: MonitorConfig) -> int:
        run.append(config)
        return 0

    monkeypatch.setattr(monitor_command, "run_monitor", run_monitor)
    return run


def test_monitor_of_one_entry(invoke: Invoke, monitors_run: list[MonitorConfig]) -> None:
    outcome = invoke(
        "monitor run --service post-storage --region us --tag write --datastore redis"
        " --endpoint redis://127.0.0.1:1 --endpoint redis://127.0.0.1:2 --set layout=compat-main"
        " --set strict=true"
        " --endpoints 127.0.0.1:7610,127.0.0.1:7600 --http-address 127.0.0.1:0"
    )
    assert outcome.exit_code == ExitCode.OK, outcome.output
    (config,) = monitors_run
    assert config.endpoints == ("127.0.0.1:7610", "127.0.0.1:7600")
    (watch,) = config.watch
    assert (watch.service, watch.region, watch.tags) == ("post-storage", "us", ("write",))
    assert watch.probe.kind == "redis"
    assert watch.probe.endpoints == ("redis://127.0.0.1:1", "redis://127.0.0.1:2")
    assert watch.probe.layout == "compat-main"
    assert watch.probe.strict
    mysql = "--service s --region eu --datastore mysql --endpoint mysql://127.0.0.1:1/shop"
    assert invoke(f"monitor run {mysql} --set primary=false").exit_code == ExitCode.OK
    (watch,) = monitors_run[1].watch
    assert watch.probe.kind == "mysql"
    assert watch.probe.primary is False


def test_monitor_of_a_file_keeps_its_endpoints(
    invoke: Invoke, monitors_run: list[MonitorConfig], tmp_path: Path
) -> None:
    file = tmp_path / "monitor.toml"
    file.write_text(
        'endpoints = ["127.0.0.1:1"]\n[[watch]]\nservice = "s"\nregion = "eu"\n'
        'probe = { kind = "embedded", path = "x.sqlite" }\n'
    )
    assert invoke("monitor run --config", str(file)).exit_code == ExitCode.OK
    assert invoke("--endpoints 127.0.0.1:2 monitor run --config", str(file)).exit_code == 0
    assert [config.endpoints for config in monitors_run] == [("127.0.0.1:1",), ("127.0.0.1:2",)]


def test_the_environment_wins_over_the_file_of_a_monitor_and_is_shown(
    invoke: Invoke, monitors_run: list[MonitorConfig], tmp_path: Path
) -> None:
    file = tmp_path / "monitor.toml"
    file.write_text(
        'endpoints = ["127.0.0.1:1"]\n[[watch]]\nservice = "s"\nregion = "eu"\n'
        'probe = { kind = "embedded", path = "x.sqlite" }\n'
    )
    # RENDEZVOUS_REGION is the region of clients, and no setting of a monitor.
    env = {"RENDEZVOUS_ENDPOINTS": "127.0.0.1:2", "RENDEZVOUS_REGION": "zz"}
    assert invoke(f"monitor run --config {file}", env=env).exit_code == ExitCode.OK
    assert invoke(f"--endpoints 127.0.0.1:3 monitor run --config {file}", env=env).exit_code == 0
    assert [config.endpoints for config in monitors_run] == [("127.0.0.1:2",), ("127.0.0.1:3",)]
    shown = invoke(f"monitor run --config {file} --show-config", env=env).stdout.splitlines()
    assert f'endpoints\tRENDEZVOUS_ENDPOINTS (not {file})\t["127.0.0.1:2"]' in shown
    assert f"watch[0].region\t{file}\teu" in shown
    assert len(monitors_run) == 2


def test_the_settings_of_a_node_are_shown_instead_of_running_it(
    invoke: Invoke, nodes_run: list[NodeConfig]
) -> None:
    env = {"RENDEZVOUS_REGION": "eu", "COLUMNS": "80"}
    outcome = invoke("server run --name n9 --show-config -o table", env=env)
    assert outcome.exit_code == ExitCode.OK
    words = [line.split() for line in outcome.stdout.splitlines()]
    assert ["name", "flag", "n9"] in words
    assert ["region", "RENDEZVOUS_REGION", "eu"] in words
    assert ["cluster_id", "default", "rendezvous"] in words
    assert nodes_run == []


def test_invalid_settings_name_the_variables_that_are_set(
    invoke: Invoke, nodes_run: list[NodeConfig]
) -> None:
    outcome = invoke("server run", env={"RENDEZVOUS_LOG_LEVEL": "loud"})
    assert outcome.exit_code == ExitCode.USAGE
    assert "log_level: " in outcome.stderr
    assert "or in the environment, which has RENDEZVOUS_LOG_LEVEL" in outcome.stderr


@pytest.mark.parametrize(
    "flags",
    [
        "",
        "--service s",
        "--service s --region eu --datastore redis",
        "--service s --region eu --datastore postgres --path x",
        "--service s --region eu --datastore embedded",
        "--service s --region eu --datastore embedded --path x --endpoint redis://127.0.0.1:1",
        "--service s --region eu --datastore embedded --path x --http-address nowhere",
        "--service s --region eu --datastore embedded --path x --set strict=true",
        "--service s --region eu --datastore redis --endpoint redis://127.0.0.1:1 --set strict",
    ],
)
def test_half_a_monitor_is_a_usage_error(
    invoke: Invoke, monitors_run: list[MonitorConfig], flags: str
) -> None:
    assert invoke(f"monitor run {flags}").exit_code == ExitCode.USAGE
    assert monitors_run == []


def test_the_table_of_markers_is_printed_or_created(invoke: Invoke) -> None:
    for datastore, column in (("postgres", "branch_id text"), ("mysql", "branch_id varchar(128)")):
        outcome = invoke(f"monitor schema --datastore {datastore}")
        assert outcome.exit_code == ExitCode.OK
        assert column in outcome.stdout
    for datastore, text in (("s3", "rendezvous/"), ("dynamodb", "rv_bid"), ("mongodb", "_rv.id")):
        assert text in invoke(f"monitor schema --datastore {datastore}").stdout
    original = invoke("monitor schema --datastore dynamodb --layout compat-words23")
    assert '"IndexName": "rdv_bid-index"' in original.stdout
    for line, reason in (
        ("schema --datastore mysql --apply", "--endpoint"),
        ("schema --datastore mysql --endpoint mysql://127.0.0.1:1/shop", "--apply"),
        ("schema --datastore mysql --layout compat-main", "--layout is only for dynamodb"),
        ("clean --datastore mysql --endpoint mysql://x --older-than 5m", "at least 1h"),
    ):
        outcome = invoke(f"monitor {line}")
        assert outcome.exit_code == ExitCode.USAGE
        assert reason in outcome.stderr


@pytest.mark.parametrize(
    ("datastore", "url", "reason"),
    [
        ("s3", "posts", "s3://NAME"),
        ("dynamodb", "s3://posts", "dynamodb://NAME"),
        ("mongodb", "mongodb://127.0.0.1:1", "DATABASE[.COLLECTION]"),
    ],
)
@pytest.mark.slow
def test_the_place_of_a_schema_is_checked(
    invoke: Invoke, datastore: str, url: str, reason: str
) -> None:
    outcome = invoke(f"monitor schema --apply --datastore {datastore} --endpoint {url}")
    assert outcome.exit_code == ExitCode.FAILED
    assert reason in outcome.stderr
    assert "nothing was changed" in outcome.stderr


@pytest.mark.parametrize(
    ("datastore", "url", "reason"),
    [
        ("postgres", "mysql://127.0.0.1:1/shop", "must look like postgresql://"),
        ("postgres", "postgresql://127.0.0.1:1,127.0.0.2:1/shop", "each replica its own URL"),
        ("postgres", "postgresql://127.0.0.1:1/shop?sslmode=no", "sslmode"),
        ("mysql", "mysql://127.0.0.1:1/shop?ca=x", "unknown option ca"),
        ("mysql", "mysql://127.0.0.1:1/shop?ssl_cert=x", "also give ssl_ca"),
        ("mysql", "mysql://127.0.0.1:port/shop", "not the URL"),
    ],
)
@pytest.mark.slow
def test_the_url_of_a_database_is_checked(
    invoke: Invoke, datastore: str, url: str, reason: str
) -> None:
    outcome = invoke(f"monitor clean --datastore {datastore} --endpoint '{url}'")
    assert outcome.exit_code == ExitCode.FAILED
    assert reason in outcome.stderr
    assert "nothing was changed" in outcome.stderr


def pretend(mode: str, node: DevNode) -> Sequence[str]:
    return (sys.executable, str(PRETEND_NODE), node.http_address, mode)


@pytest.fixture
def pretend_cluster(monkeypatch: pytest.MonkeyPatch) -> list[DevCluster]:
    """`dev` starts children that only pretend, and is told to stop as soon as they are ready."""
    made: list[DevCluster] = []

    class Pretended(DevCluster):
        def __init__(self, settings: ClusterSettings, **arguments: object) -> None:
            super().__init__(
                settings,
                command=lambda node, _: pretend("ready", node),
                **arguments,  # type: ignore[arg-type]
            )
            made.append(self)

        async def start(self) -> None:
            await super().start()
            os.kill(os.getpid(), signal.SIGTERM)

    monkeypatch.setattr(dev_command, "DevCluster", Pretended)
    return made


def test_dev_prints_one_line_of_json_and_ends_well_on_sigterm(
    invoke: Invoke, pretend_cluster: list[DevCluster], tmp_path: Path
) -> None:
    outcome = invoke("dev --no-store --base-port 0 --json --data-dir", str(tmp_path / "new"))
    assert outcome.exit_code == ExitCode.OK, outcome.output
    (line,) = outcome.stdout.splitlines()
    nodes = json.loads(line)["nodes"]
    assert [(node["name"], node["region"]) for node in nodes] == [
        ("n1", "eu"),
        ("n2", "us"),
        ("n3", "ap"),
    ]
    assert all(set(node) == {"name", "region", "grpc", "http", "pid"} for node in nodes)
    assert json.loads(line)["console"] == f"http://{nodes[0]['http']}/console/"
    (cluster,) = pretend_cluster
    assert not any(cluster.process(node["name"]).running for node in nodes)
    assert (tmp_path / "new" / "n3" / "node.toml").exists()


def test_dev_removes_a_directory_of_its_own(
    invoke: Invoke, pretend_cluster: list[DevCluster]
) -> None:
    outcome = invoke("dev --no-store --base-port 0")
    assert outcome.exit_code == ExitCode.OK, outcome.output
    (line,) = [line for line in outcome.stdout.splitlines() if line.startswith("Data and logs")]
    assert "deleted at the end" in line
    assert f"Console: http://{pretend_cluster[0].nodes[0].http_address}/console/" in outcome.stdout
    assert not Path(line.split()[3]).exists()


def test_dev_that_cannot_start_shows_the_last_words_of_the_node(
    invoke: Invoke, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Doomed(DevCluster):
        def __init__(self, settings: ClusterSettings, **arguments: object) -> None:
            super().__init__(
                settings,
                command=lambda node, _: pretend("dies", node),
                **arguments,  # type: ignore[arg-type]
            )

    monkeypatch.setattr(dev_command, "DevCluster", Doomed)
    outcome = invoke("dev --no-store --base-port 0")
    assert outcome.exit_code == ExitCode.FAILED
    assert "disk on fire" in outcome.stderr
    assert "effect: everything that was started has been stopped" in outcome.stderr


@pytest.mark.parametrize(
    "flags",
    [
        "--nodes 0",
        "--nodes 16",
        "--base-port 65510",
        "--nodes 1 --base-port 65510",
        "--rtt-ms eu-us=x",
        "--regions ,",
        "--services a,a",
        "--replication-delay-ms -1",
    ],
)
def test_impossible_clusters_are_usage_errors(invoke: Invoke, flags: str) -> None:
    assert invoke(f"dev {flags}").exit_code == ExitCode.USAGE


def test_dev_on_a_port_that_another_program_has_starts_nothing(
    invoke: Invoke, tmp_path: Path
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        outcome = invoke(
            f"dev --nodes 1 --regions eu --base-port {port - 6} --data-dir", str(tmp_path)
        )
    assert outcome.exit_code == ExitCode.FAILED
    # Other programs may use the ports next to it.
    assert "is in use by another program" in outcome.stderr
    assert "--base-port" in outcome.stderr
    assert list(tmp_path.iterdir()) == []


def test_without_a_datastore_the_banner_suggests_commands(
    invoke: Invoke, pretend_cluster: list[DevCluster]
) -> None:
    outcome = invoke("dev --no-store --base-port 0")
    (cluster,) = pretend_cluster
    for node in cluster.nodes:
        assert node.grpc_address in outcome.stdout
        assert f"http://{node.http_address}/" in outcome.stdout
    assert f"export RENDEZVOUS_ENDPOINTS={cluster.endpoints}" in outcome.stdout
    assert "rendezvous cluster status" in outcome.stdout
    assert "datastore" not in outcome.stdout


def test_with_tls_the_banner_names_the_files_for_clients(
    invoke: Invoke, pretend_cluster: list[DevCluster], tmp_path: Path
) -> None:
    outcome = invoke("dev --no-store --tls --base-port 0 --data-dir", str(tmp_path))
    assert f"export RENDEZVOUS_TLS_CA={tmp_path}/certs/ca.pem" in outcome.stdout
    assert f"RENDEZVOUS_TLS_KEY={tmp_path}/certs/dev-key.pem" in outcome.stdout
