"""The command line covers all shards, and names what is wrong with the flags of `scale`."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import subprocess
import sys
import tarfile
from contextlib import contextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner

from rendezvous_raft import Client
from rendezvous_raft.devcluster.topology import free_ports
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.testing import TestServer


@contextmanager
def dev(directory, *flags):
    """Runs `rendezvous dev` with one node for each shard, and yields the nodes by their shards."""
    command = [sys.executable, "-m", "rendezvous_raft", "dev", "--nodes", "1", "--base-port", "0"]
    command += ["--data-dir", str(directory), "--json", "--no-store", *flags]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            yield {
                name: one
                for name, (one,) in json.loads(process.stdout.readline())["shards"].items()
            }
        finally:
            process.terminate()


def ask(node, *words):
    """Runs a command against a node, and returns its exit status and its JSON output."""
    result = CliRunner().invoke(app, [*words, "--endpoints", node["grpc"], "-o", "json"])
    return result.exit_code, json.loads(result.stdout)


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_status_lists_and_backups_cover_all_shards(tmp_path):
    with dev(tmp_path / "data", "--shards", "2") as nodes, Client(nodes["home"]["grpc"]) as client:
        ids = []
        for _ in range(40):
            with client.request():
                ids.append(client.register_branch("post-storage", regions=["eu"]).request_id)
    assert {"@shard.s2" in one for one in ids} == {False, True}
    with dev(tmp_path / "data") as nodes:  # the same shards, at other ports
        home, other = nodes.values()
        assert {one["request_id"] for one in ask(home, "request", "list")[1]["requests"]} == {*ids}
        for node in (home, other):
            status, found = ask(node, "cluster", "status")
            members = [(one["shard"], one["name"]) for one in found["members"]]
            assert (status, found["leader"]) == (0, "n1")
            assert members == [("home", "n1"), ("s2", "s2-n1")]
        # The longest id is one that names the second shard.
        shown = ask(home, "request", "show", max(ids, key=len))[1]
        assert [one["name"] for one in shown["nodes"]] == ["s2-n1"]
        status, found = ask(other, "snapshot", "save", str(tmp_path / "b"))
        files = {one["shard"]: Path(one["file"]) for one in found["shards"]}
        assert (status, files) == (0, {"home": tmp_path / "b", "s2": tmp_path / "b.s2"})
        assert len({one["identity"] for one in found["shards"]}) == 2
        for one in found["shards"]:
            assert hashlib.sha256(Path(one["file"]).read_bytes()).hexdigest() == one["sha256"]

        status, found = ask(other, "debug", "bundle", str(tmp_path / "d"))
        assert (status, found["complete"]) == (0, True)
        with tarfile.open(tmp_path / "d") as archive:
            assert {one for one in archive.getnames() if "metrics" in one} == {
                "rendezvous-debug/shards/home/members/n1/metrics.txt",
                "rendezvous-debug/shards/s2/members/s2-n1/metrics.txt",
            }

        # With one shard down, each command does what it can, and then fails.
        os.kill(other["pid"], signal.SIGKILL)
        status, found = ask(home, "debug", "bundle", str(tmp_path / "e"), "--timeout", "8s")
        lacking = [one["shard"] for one in found["members"] if one["missing"]]
        assert (status, found["complete"], lacking) == (1, False, ["s2"])
        status, found = ask(home, "check", "health")
        assert (status, [one["healthy"] for one in found["members"]]) == (1, [True, False])
        status, found = ask(home, "snapshot", "save", str(tmp_path / "c"))
        assert (status, found["complete"]) == (1, False)
        assert [path.name for path in tmp_path.glob("c*")] == ["c"]


@pytest.mark.parametrize(
    ("words", "status", "problem"),
    [
        ("plan", 1, "no metrics from http://127.0.0.1"),
        ("plan --prometheus localhost", 2, "must begin with http://"),
        ("plan --target nan", 2, "--target"),
        ("plan --target 60%", 1, "no metrics from"),
        ("plan --target 60", 2, "from 1% to 100%"),
        ("run --hysteresis 95%", 2, "from 1% to 90%"),
        ("run", 2, "either --provider or --local"),
        ("run --provider no-such-program", 2, "does not begin with a program"),
        ("run --local x --min-shards 5", 2, "above --max-shards"),
        ("run --local x --shrink-after 1m", 2, "longer than --window"),
        ("run --local x --interval 0", 2, "--interval"),
    ],
)
def test_scale_names_what_is_wrong(tmp_path, words, status, problem):
    (file := tmp_path / "ceilings.toml").write_text("shard = 1", "utf-8")
    command, *flags = words.split()
    with TestServer() as server:
        usual = ["--endpoints", server.address, "--ceilings", str(file)]
        usual += ["--prometheus", f"http://127.0.0.1:{free_ports(1)[0]}"]
        result = CliRunner().invoke(app, ["scale", command, *usual, *flags])
    assert (result.exit_code, problem in result.stderr) == (status, True), result.output
