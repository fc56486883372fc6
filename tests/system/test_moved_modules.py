"""The import paths of the releases work, although their modules have moved."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module
from pkgutil import resolve_name

import pytest


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("limits:StateLimits", "protocol.limits:StateLimits"),
        ("config:load_node_config", "settings.node:load_node_config"),
        ("config:describe_faults", "settings.loader:describe_faults"),
        ("config:matching", "settings.addresses:matching"),
        ("replicate.settings:ReplicaConfig", "interceptor.settings:ReplicaConfig"),
        ("scaling.ceilings:Ceilings", "admin.scaling.ceilings:Ceilings"),
        ("client.holdings:WeakSession", "client.queue_budget:WeakSession"),
        ("replication.raft.seat:Storage", "replication.raft.local_membership:Storage"),
        ("bench.load:Tally", "admin.load:Tally"),
        ("devcluster.stores.dev:DevStore", "devcluster.store:DevStore"),
        ("devcluster.stores.redis:RedisStore", "lab.stores.redis:RedisStore"),
        ("devcluster.store_process:find_program", "lab.stores.process:find_program"),
    ],
)
def test_an_old_path_gives_the_same_object_as_the_new_one(old, new):
    assert resolve_name(f"rendezvous_raft.{old}") is resolve_name(f"rendezvous_raft.{new}")


@pytest.mark.parametrize("name", ["nothing", "bench.nothing", "limits.nothing", "client.nothing"])
def test_a_module_that_never_existed_is_not_found(name):
    with pytest.raises(ModuleNotFoundError, match="nothing"):
        import_module(f"rendezvous_raft.{name}")


@pytest.mark.slow
def test_the_program_of_the_released_manifest_runs_by_its_old_name():
    command = [sys.executable, "-m", "rendezvous_raft.bench.log_app", "--help"]
    assert "A log of lines" in subprocess.check_output(command, text=True)
