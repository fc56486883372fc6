"""A forked child neither uses nor closes its parent's connections to a primary.

The servers and the forks are real. The replica receives nothing, so each read falls back.
"""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from sql_rig import Proxy, long, using

pytestmark = pytest.mark.slow

PROGRAM = """
import math, os, signal, sys

import sqlalchemy
from support.process_state import fork_with

from rendezvous_raft import RendezvousContext, use_context
from rendezvous_raft.instrument.sql import MysqlInstrumentor, PostgresInstrumentor, SqlRule
from rendezvous_raft.instrument.sql.fallback import read
from rendezvous_raft.instrument.sql.pool import policy, primary_pool

primary, replica = (
    sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool, isolation_level="AUTOCOMMIT")
    for url in sys.argv[1:]
)
# Idle connections stay, and a busy machine does not look like an outage.
policy.IDLE_S = policy.LIFE_S = policy.CHECK_S = policy.QUICK_CHECK_S = math.inf
primary_pool.SWEEP_S = read.ATTEMPT_S_MIN = 120


def fall_back(n):
    with use_context(RendezvousContext(f"request-{n}")):
        with primary.connect() as writer, replica.connect() as reader:
            writer.exec_driver_sql(f"INSERT INTO items VALUES ({n}, {n})")
            assert reader.exec_driver_sql(f"SELECT n FROM items WHERE id = {n}").all() == [(n,)]


rule = SqlRule(service="shop", regions=["us"], when_late="primary", timeout=60)
kind = MysqlInstrumentor if primary.name == "mysql" else PostgresInstrumentor
kind([rule], standalone=True).instrument()
fall_back(0)
gevent = sys.modules.get("gevent")  # Its own hook for the child fails without the others.
for n, hooks in enumerate(["none", "none" if gevent else "child's", "all"], 1):
    if not (child := fork_with(hooks)):
        signal.alarm(120)  # ends a child that hangs
        if gevent:
            gevent.reinit()  # gevent requires this after a fork that it has not made
        fall_back(n)
        sys.exit()  # runs the destructors
    assert os.waitpid(child, 0)[1] == 0
    fall_back(-n)
"""
PATCHES = {"threads": "", "gevent": "import gevent.monkey; gevent.monkey.patch_all()"}


@pytest.mark.parametrize("library", ["threads", long("gevent")])
@using(["postgresql+psycopg", long("mysql+pymysql"), "mysql+mysqldb"])
def test_each_process_has_its_own_connection_to_the_primary(rig, library, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[2]), prepend=":")
    primary = rig.enter_context(Proxy(rig.servers.urls["eu"]))
    program = PATCHES[library] + PROGRAM
    urls = primary.url, rig.servers.urls["us"]
    arguments = [rig.driver + url[url.index(":") :] for url in urls]

    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", program, *arguments],
        capture_output=True,
        text=True,
        check=False,
    )

    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    # The application logs in for each of its seven writes, and Rendezvous once in each process.
    assert primary.connections == 7 + 4
