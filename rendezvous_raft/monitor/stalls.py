"""Asks a replica why it applies no changes, such as after an operator has paused it.

Each function returns the causes, as phrases that follow the server's name. A primary and a replica
that only lags have none. The questions need as few privileges as the datastore allows. If the user
lacks one, the function raises a `ProbeError` that names it.
"""
# ruff: noqa: S608 - the statements have only constants

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import pairwise
from typing import Any

from rendezvous_raft.monitor.ports import ProbeError
from rendezvous_raft.protocol.markers import MARKER_TABLE

Run = Callable[[str], Sequence[Sequence[Any]]]

_IDLE_SUBSCRIPTIONS = f"""
SELECT subname::text FROM pg_stat_subscription WHERE subid IN (
  SELECT srsubid FROM pg_subscription_rel WHERE srrelid = to_regclass('{MARKER_TABLE}')
) GROUP BY 1 HAVING count(pid) = 0"""
_HAS_NO_SOURCE = """
SELECT NOT EXISTS (SELECT FROM pg_stat_wal_receiver)
  AND coalesce(current_setting('restore_command', true), '') = ''"""
"""A standby that restores archived WAL needs no receiver."""
_CHANNELS = ("SHOW ALL SLAVES STATUS", "SHOW REPLICA STATUS", "SHOW SLAVE STATUS")
"""For MariaDB, for MySQL from 8.0.22, and for older ones."""
_THREAD_STATES = {"Yes", "No", "Connecting", "Preparing"}
_COUNTERS = """SHOW GLOBAL STATUS
WHERE variable_name IN ('Slaves_running', 'Slave_running', 'wsrep_ready')"""
_SQL_THREAD = (
    "its SQL thread is stopped; see Last_SQL_Error in SHOW REPLICA STATUS, and run START REPLICA"
)
_IO_THREAD = "its I/O thread is stopped or cannot connect; see Last_IO_Error in SHOW REPLICA STATUS"


def of_postgres(run: Run) -> list[str]:
    """Asks a standby, or a logical subscriber of the marker table. Needs no privilege."""
    if not run("SELECT pg_is_in_recovery()")[0][0]:
        return [
            f"its subscription {name} is disabled or keeps failing; see its log, and run"
            f" ALTER SUBSCRIPTION {name} ENABLE"
            for (name,) in run(_IDLE_SUBSCRIPTIONS)
        ]
    if run("SELECT pg_is_wal_replay_paused()")[0][0]:
        return ["its replay is paused; to continue it, run SELECT pg_wal_replay_resume() there"]
    if run(_HAS_NO_SOURCE)[0][0]:
        return ["it receives no WAL from a primary; see its log and its primary_conninfo"]
    return []


def of_mysql(run: Run) -> list[str]:
    """Asks a read-only server. A promoted replica still lists its stopped threads."""
    for statement in _CHANNELS:
        with suppress(Exception):  # tidy: allow swallowing: another dialect, or no privilege
            return list(dict.fromkeys(one for row in run(statement) for one in _stopped(row)))
    counters = {name.lower(): str(value) for name, value in run(_COUNTERS)}
    if "ON" in {counters.get("slave_running"), counters.get("wsrep_ready")}:
        return []
    if counters.get("slaves_running") == "0":  # MariaDB shows every user its SQL threads.
        return [_SQL_THREAD]
    raise ProbeError("its user needs REPLICATION CLIENT, or REPLICA MONITOR in MariaDB")


def of_redis(replication: Mapping[str, Any]) -> list[str]:
    """Reads the answer to `INFO replication`."""
    if replication["role"] == "master" or replication.get("master_link_status", "up") == "up":
        return []
    if replication.get("master_sync_in_progress"):
        return ["it is copying all data from its primary again"]
    primary = f"{replication.get('master_host')}:{replication.get('master_port')}"
    return [f"its link to the primary {primary} is down; see its log"]


def of_mongodb(command: Callable[..., Mapping[str, Any]]) -> list[str]:
    """Asks one member of a replica set. `command` runs in the database `admin`."""
    hello = command("hello")
    if hello["isWritablePrimary"]:
        return []
    if not hello.get("secondary"):
        return ["it is no secondary at present; see its state in rs.status()"]
    if "primary" not in hello:
        return ["it reaches no primary; see rs.status()"]
    with suppress(Exception):  # tidy: allow swallowing: the error below names the privilege
        is_locked = command("currentOp", opid=-1).get("fsyncLock")
        return ["it is locked; to continue, run db.fsyncUnlock() there"] if is_locked else []
    raise ProbeError("its user needs the role clusterMonitor")


def _stopped(channel: Sequence[Any]) -> list[str]:
    """Finds the two states by their values, because their columns differ between servers."""
    io, sql = next(pair for pair in pairwise(channel) if {*pair} <= _THREAD_STATES)
    return [_SQL_THREAD] * (sql != "Yes") + [_IO_THREAD] * (io != "Yes")
