"""An application keeps working if a library renames a private name, and one warning says so."""

from __future__ import annotations

import inspect
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from pkgutil import resolve_name

import psycopg
import pytest
from sql_rig import importable_mysqlclient, using

from rendezvous_raft.instrument.patching import private_names
from rendezvous_raft.instrument.patching.private_names import PRIVATE_NAMES

pytestmark = pytest.mark.slow


def remove(patch, place, name, directory):
    """Stands in for a release without a name, both in the classes and in their sources."""
    owner = resolve_name(place)
    for number, kind in enumerate(getattr(owner, "__mro__", [owner])):
        if name in vars(kind):
            try:
                patch.delattr(kind, name)
            except TypeError:  # A compiled class cannot change, so another class takes its place.
                patch.setattr(place.replace(":", "."), type(kind.__name__, (), {}))
        module = inspect.getmodule(kind)
        if (path := getattr(module, "__file__", "")).endswith(".py"):
            changed = Path(directory, f"{number}.py")
            changed.write_text(re.sub(rf"\b{name}\b", "_renamed", Path(path).read_text()))
            patch.setattr(module, "__file__", str(changed))


@pytest.mark.parametrize("module", PRIVATE_NAMES)
def test_the_removal_of_each_name_is_noticed(module, tmp_path, request):
    if module == "MySQLdb":
        request.getfixturevalue("mysqlclient")
    private_names.require(module)
    for place, names in PRIVATE_NAMES[module].items():
        for name in names.split():
            with pytest.MonkeyPatch.context() as patch:
                remove(patch, place, name, tmp_path)
                with pytest.raises(RuntimeError, match=f"has no {name}\\. Install"):
                    private_names.require(module)


@pytest.fixture
def mysqlclient():
    with importable_mysqlclient():
        yield


def test_an_application_without_sources_stays_protected(monkeypatch):
    monkeypatch.setattr("pymysql.connections.__file__", "pymysql/connections.pyc")
    private_names.require("pymysql")


RULES = """
standalone = true
outside_requests = true
receive = [{}]
propagate = [{clients = ["aiohttp", "celery", "rq"], hosts = ["shop"]}]
postgres = [{service = "a"}]
mysql = [{service = "b"}]
redis = [{service = "c"}]
mongodb = [{service = "d"}]
"""
EACH_IN_A_CHILD = """
import os, sys, pytest
from pathlib import Path
from test_private_names import PRIVATE_NAMES, RULES, remove
from rendezvous_raft.instrument import automatic
rules = Path("rendezvous-rules.toml")
rules.write_text(RULES)
automatic.check_adapters(rules)  # imports the libraries once for all children
for module in sys.argv[1:]:
    if not os.fork():
        if module:
            place, names = next(iter(PRIVATE_NAMES[module].items()))
            remove(pytest.MonkeyPatch(), place, names.split()[0], ".")
        automatic.instrument_process()
        print("imported", module, file=sys.stderr)
        os._exit(0)
    assert os.wait()[1] == 0
"""


def test_each_adapter_stays_off_with_one_warning(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(sys.path))
    modules = [one for one in PRIVATE_NAMES if one not in {"MySQLdb", "psycopg_pool"}]
    command = [sys.executable, "-c", EACH_IN_A_CHILD, "", *modules]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    intact, *logs, _ = re.split(r"imported .*\n", done.stderr)
    assert "does not instrument" not in intact
    for module, log in zip(modules, logs, strict=True):
        warned = re.findall(r"does not instrument (\w+): \S+ has no _\w+.*may be stale", log)
        assert warned == [module.partition(".")[0]], log


QUERY = """
import sys, psycopg
from rendezvous_raft import RendezvousContext, use_context
from rendezvous_raft.instrument.sql import PostgresInstrumentor, SqlRule
PostgresInstrumentor([SqlRule(service="shop")], standalone=True).instrument()
with use_context(RendezvousContext("r")), psycopg.connect(sys.argv[1]) as connection:
    connection.execute("INSERT INTO items VALUES (1, 0)")
"""


@using(["psycopg"])
def test_an_application_commits_with_a_driver_that_has_renamed_an_attribute(rig, tmp_path):
    copy = shutil.copytree(Path(psycopg.__file__).parent, tmp_path / "psycopg")
    for path in copy.glob("*.py"):
        path.write_text(path.read_text().replace("_num_transactions", "_depth"))
    command = [sys.executable, "-c", QUERY, rig.servers.urls["eu"]]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
    assert done.stderr.count("does not instrument psycopg") == 1
    assert rig.sql("SELECT id FROM items") == [(1,)]
