"""Runs a short situation of `python -m chaos.overload`. The whole sweep takes minutes."""

from __future__ import annotations

import os
import shutil

import pytest

from chaos.overload import site
from chaos.overload.__main__ import main
from chaos.overload.callers import CALLERS


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.skipif(not os.access(site.CGROUPS / "tasks", os.W_OK), reason="needs cgroup v1")
async def test_each_request_gets_an_outcome_and_no_control_group_stays():
    async with site.slow_site(1) as nodes:
        load = site.Load(nodes, [await nodes.client("eu")], await nodes.client("us"))
        await load.offer(20, 0.5)
        await load.finish()
        assert len(list(site.CGROUPS.glob(f"*-{os.getpid()}/n?"))) == 3
        assert (load.outcomes().total(), await nodes.shed()) == (10, 0)
    assert not list(site.CGROUPS.glob(f"*-{os.getpid()}"))


@pytest.mark.slow
@pytest.mark.long(reason="starts a cluster for each kind of caller, and needs etcd")
@pytest.mark.timeout(300)
@pytest.mark.skipif(not os.access(site.CGROUPS / "tasks", os.W_OK), reason="needs cgroup v1")
@pytest.mark.parametrize("kind", CALLERS)
async def test_each_kind_of_caller_completes_a_request(kind):
    if kind == "etcd" and not shutil.which("etcd"):
        pytest.skip("etcd is not installed")
    async with CALLERS[kind](2) as callers:
        for name, pid in callers.pids.items():
            callers.quotas.limit(name, pid, 1)
        await callers.request()
        await callers.finish()
        assert len(callers.pids) == 3
    assert not list(site.CGROUPS.glob(f"*-{os.getpid()}"))


def test_a_machine_without_quotas_gets_an_error_and_no_figures(tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(site, "CGROUPS", tmp_path / "missing")
    assert main(["shards"]) == 3
    printed = capsys.readouterr()
    assert (printed.out, "Run this command as root" in printed.err) == ("", True)
