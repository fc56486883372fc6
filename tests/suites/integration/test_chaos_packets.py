"""Runs the chaos harness over real packets. Each run is a process with its own namespaces."""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path
from random import Random

import pytest

from chaos import __main__ as command
from chaos.judging import verdict
from chaos.running import harness, history, network, packets, scenario


@pytest.mark.slow
@pytest.mark.timeout(400)
@pytest.mark.long(reason="a cluster runs under load for a minute")
@pytest.mark.parametrize("family", ["ipv4", "ipv6"])
def test_the_cluster_survives_each_fault_of_packets(tmp_path: Path, seed: int, family: str) -> None:
    if reason := network.problem():
        pytest.skip(reason)
    shipped = (scenario.FOLDER / "packets.toml").read_text().replace("ipv4", family)
    chosen = tmp_path / "once.toml"
    chosen.write_text(shipped + "repeat = false\nhold_s = [6, 9]\n")
    options = [f"--scenario={chosen}", f"--seed={seed}", f"--data-dir={tmp_path / 'run'}"]
    done = subprocess.run(
        [sys.executable, "-m", "chaos", "run", "--rtt-ms=eu-us=80,us-ap=140,eu-ap=160", *options],
        cwd=harness.ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
    faults = verdict.judge(*history.read(tmp_path / "run")).faults
    assert {one.kind for one in faults if one.proof} == {one.name for one in packets.FAULTS}


def test_a_run_without_root_says_what_it_needs(monkeypatch, capsys) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    with pytest.raises(SystemExit, match="2"):
        command.parse_arguments(["run", "--scenario", "packets"])
    assert "run the command as root" in capsys.readouterr().err


async def test_a_process_with_threads_gets_no_network(monkeypatch) -> None:
    """The other threads would stay in the machine's real network."""
    monkeypatch.setattr(network, "problem", lambda: "")
    monkeypatch.setattr(network.Network, "boot", lambda *_: None)
    done = threading.Event()
    thread = threading.Thread(target=done.wait)
    thread.start()
    try:
        with pytest.raises(OSError, match="before it starts a thread"):
            network.Network(["n1"], Random(1))
    finally:
        done.set()
        thread.join()


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('faults = ["small-mtu"]', 'small-mtu cannot happen with network = "proxies"'),
        ('network = "ipv6"\nfaults = ["flap-links"]', "flap-links cannot happen with network"),
        ('network = "ipv4"\nworkloads = ["backlog"]', "only the workload api"),
    ],
)
def test_a_scenario_must_fit_its_network(tmp_path: Path, text: str, message: str) -> None:
    (tmp_path / "mine.toml").write_text(text)
    with pytest.raises(ValueError, match=message):
        scenario.load(str(tmp_path / "mine.toml"))
