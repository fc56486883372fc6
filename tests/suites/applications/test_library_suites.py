"""The own tests of Django and SQLAlchemy have the same outcomes inside an instrumented request."""

from __future__ import annotations

import asyncio
import json
import re
import tomllib

import psycopg
import pytest
from installations import (
    HERE,
    INSTALLED,
    PATIENCE_S,
    PRIMARY,
    REPLICA,
    Installation,
    install_rendezvous,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(2 * PATIENCE_S),
    pytest.mark.xdist_group("libraries"),  # Both tests install into one environment.
]

SOURCES = INSTALLED / "sources"
SOME_MAY_FAIL = (0, 1)


def django(installation):
    program = SOURCES / "django" / "tests" / "runtests.py"
    options = ["--settings=django_suite", "--keepdb", "--noinput", "--parallel=1"]
    suites = ["transactions", "transaction_hooks", "multiple_database"]
    installation.run("python", program, *options, *suites, statuses=SOME_MAY_FAIL)


def sqlalchemy(installation):
    with psycopg.connect(installation.primary_url) as connection:
        connection.execute("CREATE SCHEMA test_schema; CREATE SCHEMA test_schema_2")
    installation.run(
        "python -s -m pytest -qq -p outcomes -p no:cacheprovider",  # -s: the installed SQLAlchemy
        SOURCES / "sqlalchemy" / "test" / "engine",
        f"--dburi={installation.primary_url.replace('://', '+psycopg://')}",
        *("-m", "not timing_intensive and not memory_intensive"),
        statuses=SOME_MAY_FAIL,
    )


@pytest.mark.long(reason="runs hundreds of tests twice, which takes a minute of CPU time")
@pytest.mark.parametrize(
    ("suite", "passed_min", "marked_min"),
    [(django, 180, 90), (sqlalchemy, 800, 120)],
    ids=["django", "sqlalchemy"],
)
async def test_each_difference_is_explained(suite, passed_min, marked_min, postgres, tmp_path):
    for server in (REPLICA, PRIMARY):  # for the tests of two-phase commits
        postgres.configure(server, max_prepared_transactions=10)
        await postgres.store.kill(server)
        await postgres.store.restart(server)
    await asyncio.to_thread(install_rendezvous, "libraries")
    plain = await asyncio.to_thread(outcomes, suite, postgres, tmp_path / "plain")
    protected = await asyncio.to_thread(outcomes, suite, postgres, tmp_path / "protected")

    assert {test: one["error"] for test, one in plain.items() if one["outcome"] == "failed"} == {}
    assert sum(one["outcome"] == "passed" for one in plain.values()) >= passed_min
    assert sum(one.get("has_marker", False) for one in protected.values()) >= marked_min
    assert protected.keys() == plain.keys()
    differences = {
        test: one["error"]
        for test, one in protected.items()
        if one["outcome"] != plain[test]["outcome"]
    }
    explained = tomllib.loads((HERE / "differences.toml").read_text(encoding="utf-8"))
    for entry in explained.get(suite.__name__, []):
        assert entry["reason"]
        for test in (entry["prefix"] + name for name in entry["tests"]):
            assert test in differences, "it does not differ; remove it from differences.toml"
            assert entry["error"] in differences.pop(test)
    assert not differences, "\n\n".join(f"{test}\n{error}" for test, error in differences.items())


def outcomes(suite, postgres, directory):
    """Runs a suite, and returns what additions/outcomes.py has noted of each test."""
    postgres.make_replica_healthy()
    installation = Installation("libraries", directory, postgres)
    file = directory / "outcomes.jsonl"
    installation.variables["OUTCOMES"] = str(file)
    if directory.name == "protected":
        installation.protect()
    postgres.make_replica_stuck()  # These tests read only the primary, so commits need not wait.
    suite(installation)
    assert file.exists(), installation.output()
    found = {}
    for facts in map(json.loads, file.read_text(encoding="utf-8").splitlines()):
        # SQLAlchemy adds the version of the server to the names of its classes.
        test = re.sub(r"^.*test/engine/|_postgresql\+\w+", "", facts["test"])
        found.setdefault(test, {}).update(facts)
    return found
