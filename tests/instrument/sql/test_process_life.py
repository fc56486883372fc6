"""The contract of `system/process.py`: an application may fork or exit during any of our work.

`process_life_app.py` runs with real threads, gevent and eventlet, on a real node and PostgreSQL.
"""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
from sql_rig import Proxy, address_of, using

pytestmark = pytest.mark.slow

PATCHES = {
    "threads": "",
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}
SCENARIOS = ["fork", "exit", "silent cluster", "silent primary"]
IN_EVERY_RUN = [("threads", "exit"), ("threads", "silent primary"), ("gevent", "fork"),
                ("gevent", "silent cluster"), ("eventlet", "fork")]  # fmt: skip
CASES = [
    pytest.param(library, one, marks=() if (library, one) in IN_EVERY_RUN else pytest.mark.long)
    for library in PATCHES
    for one in SCENARIOS
]
APPLICATION = Path(__file__).with_name("process_life_app.py")
COMMITS = "SELECT id FROM posts WHERE id ~ '^(first|child|last)'"
UNMARKED_USER = "CREATE USER unmarked; GRANT INSERT ON posts TO unmarked"


def run_application(rig, library, scenario):
    """Returns the application's log. A server becomes silent when the application is ready."""
    cluster = rig.enter_context(Proxy(f"grpc://{rig.node.address}"))
    primary = rig.enter_context(Proxy(rig.servers.urls["eu"]))
    program = f"{PATCHES[library]}\nimport runpy; kept = runpy.run_path({str(APPLICATION)!r})"
    places = address_of(cluster.url), primary.url, rig.servers.urls["us"]
    command = [sys.executable, "-W", "ignore", "-c", program, scenario, *places]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    application = rig.enter_context(subprocess.Popen(command, text=True, **pipes))
    rig.callback(application.kill)
    if scenario.startswith("silent") and application.stdout.readline() == "ready\n":
        (cluster if scenario == "silent cluster" else primary).silent_from = b""
    output, log = application.communicate("\n")
    assert (application.returncode, output) == (0, "done\n"), log
    return log


@pytest.mark.parametrize(("library", "scenario"), CASES)
@using(["psycopg"])
def test_a_process_forks_and_exits_during_work(rig, library, scenario):
    rig.sql("DELETE FROM posts", UNMARKED_USER)
    rig.callback(rig.sql, "DROP OWNED BY unmarked; DROP USER unmarked")
    rig.servers.replicate()

    log = run_application(rig, library, scenario)

    assert "Traceback" not in log, log
    # Each process has retried its own markers, and has logged its own totals at its exit.
    processes = 2 if scenario == "fork" else 1
    assert log.count("the marker is retried") == processes, log
    assert len(set(re.findall(r"in process (\d+) so far", log))) == processes, log
    # The cluster has the branch of each commit. Those of rollbacks and jobs are closed again.
    lost = 1 if scenario == "silent cluster" else 0
    assert len(rig.node.open_branches()) == len(rig.sql(COMMITS)) - lost, log
    assert re.findall(r"The process exits, and (\d+)", log) == ["2"] * lost, log
