"""What a new user does first: starts `rendezvous dev`, and runs the first programs as printed."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import redis
from support.waiting import until_sync

from rendezvous_raft import Client, RendezvousContext
from rendezvous_raft.tls.client_files import ClientTlsFiles

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
EXAMPLE = ROOT / "examples" / "first_steps.py"
LATE = ("--replication-delay-ms", "3000")
"""So late that a reader who does not wait comes too early, even on a busy machine."""


def blocks_of(language: str) -> list[str]:
    """Returns the code blocks of the README in a language."""
    text = (ROOT / "README.md").read_text(encoding="utf-8")
    blocks = re.findall(rf"```{language}\n(.*?)```", text, re.DOTALL)
    assert blocks
    return blocks


@contextmanager
def dev(*flags: str) -> Iterator[subprocess.Popen[str]]:
    """Runs `rendezvous dev` on free ports until the end of the block."""
    command = [sys.executable, "-m", "rendezvous_raft", "dev", "--base-port", "0", *flags]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, bufsize=1
    ) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGINT)
            process.wait(60)
    assert process.returncode == 0


def output_of(*command: str, text: str | None = None) -> str:
    done = subprocess.run(command, input=text, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


@pytest.mark.parametrize("program", [EXAMPLE.read_text(), *blocks_of("python")], ids=len)
def test_the_first_programs_work(program: str) -> None:
    with dev("--json", *LATE) as process:
        assert process.stdout is not None
        started = json.loads(process.stdout.readline())
        addresses = {
            "127.0.0.1:7600": started["nodes"][0]["grpc"],
            "127.0.0.1:7610": started["nodes"][1]["grpc"],
            "port=7605": "port=" + started["store"]["eu"].rpartition(":")[2],
            "port=7615": "port=" + started["store"]["us"].rpartition(":")[2],
        }
        for printed, real in addresses.items():
            assert program.count(printed) == 1
            program = program.replace(printed, real)
        assert output_of(sys.executable, "-", text=program).splitlines() == [
            "without waiting: None",
            "after the wait:  b'Hello!'",
        ]


def test_every_node_knows_the_monitored_service_when_dev_is_ready() -> None:
    with dev("--json") as process:
        for node in json.loads(process.stdout.readline())["nodes"]:
            with Client(node["grpc"]) as client:
                client.register_request("r")
                right = client.wait_request("r", service="post-storage", region="us")
                wrong = client.wait_request("r", service="post-store", region="us")
            assert not right.unannounced
            assert [name.nearest for name in wrong.unannounced] == ["post-storage"]


def test_dev_starts_again_with_its_shards_and_its_monitor(tmp_path: Path) -> None:
    for is_restart in (False, True):
        with dev("--json", "--nodes", "1", "--shards", "2", "--data-dir", str(tmp_path)) as process:
            (node,) = json.loads(process.stdout.readline())["nodes"]
            with Client(node["grpc"]) as client:
                branch = client.register_branch("post-storage", request_id="r", branch_id="b")
            assert branch.already_existed == is_restart


def test_the_cluster_tutorial_prints_what_it_shows() -> None:
    page = (ROOT / "docs" / "cluster-tutorial.md").read_text(encoding="utf-8")
    (_, start), *blocks = re.findall(r"```(sh|text)\n(.*?)```", page, re.DOTALL)
    variables = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    variables["RENDEZVOUS_OUTPUT"] = "table"  # as on a terminal
    exports, output, statuses = "", "", []
    with dev("--json", *start.removeprefix("rendezvous dev").split()) as process:
        started = json.loads(process.stdout.readline())
        for language, block in blocks:
            if language == "text":
                assert re.search(re.escape(block.strip()).replace("…", ".*"), output), output
                continue
            commands = with_real_values(block, started)
            done = subprocess.run(
                ["bash", "-ec", exports + commands], env=variables, text=True, check=False,
                stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            )  # fmt: skip
            exports += "".join(re.findall(r"(?m)^export .*\n", commands))
            output = done.stdout
            statuses.append(done.returncode)
    assert statuses == [0, 0, 0, 5, 0, 0], "only the blocked wait times out"


@pytest.mark.skipif(shutil.which("grpcurl") is None, reason="grpcurl is not installed")
def test_the_grpc_page_prints_what_it_shows() -> None:
    page = (ROOT / "docs" / "grpc.md").read_text(encoding="utf-8")
    start, *calls, to_hex = re.findall(r"```sh\n(.*?)```", page, re.DOTALL)
    with dev("--json", *start.removeprefix("rendezvous dev").split()) as process:
        started = json.loads(process.stdout.readline())
        register, wait, close = (with_real_values(call, started) for call in calls)
        registered = output_of("bash", text=register)
        with (
            Client(started["nodes"][1]["grpc"]) as client,
            subprocess.Popen(["bash", "-c", f"exec {wait}"], stdout=subprocess.PIPE) as waiting,
        ):
            try:
                until_sync(lambda: client.describe_request("r1").waiters)
                output_of("bash", text=close)
                released = waiting.communicate()[0].decode()
            finally:
                waiting.kill()
            identity = client.wait_request("r1", region="us").cluster_identity
        (flags,) = re.findall(r"`(-import-path .*?)`", page)
        output_of("bash", text=f"cd '{ROOT}'; " + wait.replace("grpcurl", f"grpcurl {flags}"))
    outputs = registered, released, output_of("bash", text=to_hex)
    for shown, output in zip(
        re.findall(r"```text\n(.*?)```", page, re.DOTALL), outputs, strict=True
    ):
        assert re.fullmatch(re.escape(shown).replace("…", ".*"), output, re.DOTALL), output
    number = json.loads(registered)["cluster_identity"]
    digits = output_of("bash", text=re.sub(r"\d+$", number, to_hex)).strip()
    assert RendezvousContext.decode(f"1;r=r1;c={digits}").cluster_identity == identity


def with_real_values(commands: str, started: dict) -> str:
    """Replaces the default ports of `rendezvous dev`, and the placeholder for the leader."""
    nodes = started["nodes"]
    addresses = {f"76{number}0": node["grpc"] for number, node in enumerate(nodes)}
    addresses |= {"7605": started["store"]["eu"], "7615": started["store"]["us"]}
    commands = re.sub(r"\b76\d\d\b", lambda port: addresses[port[0]].rpartition(":")[2], commands)
    if "LEADER_PID" not in commands:
        return commands
    status = f"-m rendezvous_raft cluster status -o json --endpoints {nodes[0]['grpc']}"
    leader = json.loads(output_of(sys.executable, *status.split()))["leader"]
    (pid,) = (node["pid"] for node in nodes if node["name"] == leader)
    return commands.replace("LEADER_PID", str(pid))


def commands_of_the_readme() -> list[str]:
    """Except `scripts/test`, which runs these tests, and `rendezvous dev`, which others start."""
    commands = {
        line.split("#")[0].strip() for block in blocks_of("sh") for line in block.splitlines()
    }
    others = {"scripts/test", "rendezvous dev", ". .venv/bin/activate"}
    assert others | {"pip install ."} <= commands
    return sorted(commands - others)


@pytest.mark.parametrize("command", commands_of_the_readme())
def test_the_commands_of_the_readme_work(command: str, tmp_path: Path) -> None:
    variables = {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    if installs := command.startswith("pip"):
        variables["PIP_TARGET"] = str(tmp_path / "installed")
    done = subprocess.run(
        ["bash", "-c", command], cwd=ROOT, env={**os.environ, **variables},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, (done.stdout, done.stderr)
    assert (tmp_path / "installed" / "rendezvous_raft").is_dir() == installs


def test_the_program_that_dev_prints_works_when_pasted() -> None:
    with dev("--nodes", "1", "--regions", "north,south", "--services", "orders", *LATE) as process:
        assert process.stdout is not None
        lines = []
        while "END\n" not in lines:
            lines.append(process.stdout.readline())
        start = next(number for number, line in enumerate(lines) if line.endswith("<<'END'\n"))
        assert output_of("bash", text="".join(lines[start:])).splitlines() == [
            "without waiting: None",
            "after the wait:  b'hello'",
        ]


def test_a_monitor_that_dies_is_reported() -> None:
    with dev("--json", "--nodes", "1", "--regions", "eu", "--restart") as process:
        assert process.stdout is not None
        assert process.stderr is not None
        started = json.loads(process.stdout.readline())
        os.kill(started["monitor"]["pid"], signal.SIGKILL)
        events = [json.loads(process.stderr.readline()) for _ in range(2)]
        assert [event["event"] for event in events] == ["monitor_died", "monitor_restarted"]


def test_with_tls_the_monitor_closes_branches_too(tmp_path: Path) -> None:

    flags = ("--json", "--tls", "--nodes", "1", "--regions", "eu", "--data-dir", str(tmp_path))
    with dev(*flags) as process:
        assert process.stdout is not None
        started = json.loads(process.stdout.readline())
        tls = ClientTlsFiles(*(started["tls"][name] for name in ("ca", "cert", "key")))
        endpoint = started["nodes"][0]["grpc"]
        client = Client(endpoint, region="eu", credentials=tls.credentials())
        with client, client.request(), redis.Redis.from_url(started["store"]["eu"]) as store:
            branch = client.register_branch("post-storage", regions=["eu"])
            store.set(f"rendezvous:{branch.branch_id}", "")
            assert not client.wait_request(service="post-storage", timeout=60).timed_out
