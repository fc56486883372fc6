"""Runs a short situation of `python -m chaos.overload`. The whole sweep takes minutes."""

from __future__ import annotations

import os

import pytest

from chaos.overload import site
from chaos.overload.__main__ import main
from rendezvous_raft.lab import quotas


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(not os.access(quotas.CGROUPS / "tasks", os.W_OK), reason="needs cgroup v1")
async def test_each_request_gets_an_outcome_and_no_control_group_stays():
    async with site.slow_site(1) as nodes:
        load = site.Load(nodes, [await nodes.client("eu")], await nodes.client("us"))
        await load.offer(20, 0.5)
        await load.finish()
        assert len(list(quotas.CGROUPS.glob(f"*-{os.getpid()}/n?"))) == 3
        assert (load.outcomes().total(), await nodes.shed()) == (10, 0)
    assert not list(quotas.CGROUPS.glob(f"*-{os.getpid()}"))


def test_a_machine_without_quotas_gets_an_error_and_no_figures(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(quotas, "CGROUPS", tmp_path / "missing")
    assert main(["shards"]) == 3
    printed = capsys.readouterr()
    assert (printed.out, "Run this command as root" in printed.err) == ("", True)
