"""The import paths and logger names of the releases work, although their modules have moved."""

from __future__ import annotations

import re
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pkgutil import resolve_name

import pytest
from support.released import CURRENT

from rendezvous_raft.system.moved import places_of

RELEASES = ["6c9b43bc", "2bd8a627", "d8b66183"]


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


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_each_released_module_of_the_instrumentation_is_found(released, release):
    names = [
        name
        for name in modules_of(released(release))
        if re.match(r"rendezvous_raft\.(instrument|tracking|propagation)\b", name)
    ]
    assert names
    assert [name for name in names if not find_spec(name)] == []


@pytest.mark.slow
@pytest.mark.parametrize("release", RELEASES)
def test_a_move_renames_no_logger(released, release):
    old, new = loggers_of(released(release)), loggers_of(CURRENT)
    old_names = set().union(*old.values())
    assert {"rendezvous_raft.instrument.work", "rendezvous_raft.shims.tracking"} <= old_names
    assert old_names - set().union(*new.values()) == set()
    # Several modules may share a name, so its presence alone proves too little.
    for module, names in old.items():
        for place in places_of(module) if names else ():
            assert new[place] <= old_names, f"{module} has moved, and must keep logging as {names}"


def modules_of(version):
    """Returns the file of each module, by its dotted name."""
    files = {}
    for file in version.tree.glob("rendezvous_raft/**/*.py"):
        name = ".".join(file.relative_to(version.tree).with_suffix("").parts)
        files[name.removesuffix(".__init__")] = file
    return files


def loggers_of(version):
    """Returns the names under which each module logs."""
    call = re.compile(r'[lL]ogger\(\s*(?:__name__|"(rendezvous[\w.]*)")')
    return {
        module: {name or module for name in call.findall(file.read_text(encoding="utf-8"))}
        for module, file in modules_of(version).items()
    }
