"""A process and `doctor` say which queues carry no context. Empty packages stand in for queues."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

from rendezvous_raft.instrument import tasks
from rendezvous_raft.instrument.warnings import unsupported_queues
from rendezvous_raft.operations.admin.standalone import read_rules

RULES = "standalone = true\n[[receive]]\nstart_requests = true\n"


def install(folder, name, module):
    (folder / f"{module}.py").touch()
    (description := folder / f"{name.replace('-', '_')}-1.0.dist-info").mkdir()
    (description / "METADATA").write_text(f"Name: {name}\nVersion: 1.0\n")


def warnings(folder, program, rules=RULES):
    (folder / "rendezvous-rules.toml").write_text(rules)
    environment = os.environ | {"RENDEZVOUS_AUTO": "true"}
    command = [sys.executable, "-c", f"import rendezvous_raft; {program}"]
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, check=True
    )
    return done.stderr.splitlines()


def findings(file, subject):
    return [one for one in read_rules(file)[0] if one.subject == subject]


@pytest.mark.parametrize(
    ("clients", "count"), [('["threads"]', 1), ('["huey"]', 0), ('"rq, huey"', 0)]
)
def test_a_queue_that_the_rules_lack_warns(clients, count, tmp_path):
    install(tmp_path, "huey", "huey")
    lines = warnings(tmp_path, "import huey", f"{RULES}[[propagate]]\nclients = {clients}\n")
    assert len(lines) == count
    assert all('Add "huey" to `clients`' in line for line in lines)


def test_doctor_names_installed_queues_without_a_context(tmp_path, monkeypatch):
    install(tmp_path, "huey", "huey")
    monkeypatch.syspath_prepend(tmp_path)
    others = [name for name in unsupported_queues.COVERED if name != "huey"]
    (file := tmp_path / "rules.toml").write_text(f"{RULES}[[propagate]]\nclients = {others}\n")
    details = [one.detail.partition(",")[0] for one in findings(file, "queues")]
    assert details == ["tasks of huey get no context"]


@pytest.mark.parametrize(("client", "count"), [("httpx", 1), ("grpcio", 0)])
def test_doctor_says_when_grpc_calls_get_no_context(client, count, tmp_path):
    file = tmp_path / "rules.toml"
    file.write_text(f'{RULES}[[propagate]]\nclients = ["{client}"]\nhosts = ["orders"]\n')
    assert ['add "grpcio"' in one.next for one in findings(file, "grpcio")] == [True] * count


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tables", "named"),
    [(["mysql"], {"cymysql"}), (["redis"], {"aredis"}), (["mysql", "sqlalchemy"], set())],
)
def test_doctor_names_installed_drivers_that_no_rule_covers(tables, named, tmp_path, monkeypatch):
    for name in ("cymysql", "aredis"):
        install(tmp_path, name, name)
    (tmp_path / "mariadb").mkdir()  # such as the settings of a container
    monkeypatch.syspath_prepend(tmp_path)
    file = tmp_path / "rules.toml"
    file.write_text(RULES + "".join(f'[[{one}]]\nservice = "{one}"\n' for one in tables))
    found = {one.detail.split()[0] for one in findings(file, "drivers")}
    assert found - {"asyncmy"} == named  # The tests of SQL need that driver.


def test_the_light_tables_match_the_hooks():
    assert unsupported_queues.COVERED.keys() == tasks.SENDERS.keys() == tasks.RECEIVERS.keys()
    hooked = {
        place.partition(":")[0]
        for table in (tasks.SENDERS, tasks.RECEIVERS)
        for name in table.keys() - {"celery"}
        for place in table[name]
    }
    # RQ imports `redis.client` before its own modules.
    assert hooked - {"redis.client"} == set(unsupported_queues.MODULES)


def test_other_drivers_warn_too(tmp_path):
    for name in ("valkey", "aiopg"):  # No table is for the last one.
        install(tmp_path, name, name)
    rules = f'{RULES}[[redis]]\nservice = "shop"\n'
    lines = warnings(tmp_path, "import valkey, aiopg, valkey", rules)
    expected = ["[[redis]] does not cover valkey"]
    assert [line.partition(",")[0] for line in lines] == expected


def test_another_driver_is_counted_once_and_observed_with_its_place(tmp_path, monkeypatch):
    install(tmp_path, "valkey", "valkey")
    (tmp_path / "shop.py").write_text("import valkey\nimport valkey\n")
    rules = f'{RULES}[[redis]]\nservice = "shop"\n'
    program = (
        "import shop, sys; from rendezvous_raft.client import evidence;"
        " print(evidence.reads_without_evidence(), file=sys.stderr)"
    )
    warning, counted = warnings(tmp_path, program, rules)
    assert "shop.py:1 in <module>" in warning
    assert counted == "{'unknown_driver': 1}"
    monkeypatch.setenv("RENDEZVOUS_OBSERVE", "true")
    *_, title, row = warnings(tmp_path, program, rules)
    assert title.startswith("Imports of drivers that are not covered")
    assert row.split()[:3] == ["1", "valkey", "shop.py:1"]
