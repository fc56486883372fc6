"""Generates sequences of calls, and runs them with and without the instrumentation."""
# ruff: noqa: S608

from __future__ import annotations

import asyncio
import time
from unittest.mock import ANY

from hypothesis import strategies as st
from sql_rig import BUMP, READ

from rendezvous_raft import DeadlineExceeded

COMMON = [
    READ,
    BUMP,
    "INSERT INTO items VALUES (1, 0)",
    "INSERT INTO items VALUES (2, 0)",
    "/* SELECT */ insert into items values (3, 0) RETURNING id",
    "DELETE FROM items WHERE id < 3",
    "SELECT bump()",
    "CALL settle()",
    "SELECT * FROM missing",
    "nonsense",
    "BEGIN",
    "COMMIT",
    "ROLLBACK",
    "COMMIT AND CHAIN",
    "SAVEPOINT a",
    "ROLLBACK TO SAVEPOINT a",
    "SET TRANSACTION READ ONLY",
    "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ",
    "DROP TABLE IF EXISTS missing",
    "DROP TABLE missing",
    f"{BUMP}; COMMIT; BEGIN; {BUMP}",
    f"{BUMP}; SELECT * FROM missing; COMMIT",
]
POSTGRES = [f"WITH changed AS ({BUMP} RETURNING 1) SELECT 1", "SET LOCAL work_mem = '5MB'"]
MYSQL = ["SET autocommit = 1", "SET autocommit = 0", "INSERT IGNORE INTO items VALUES (1, 5)"]

# What a session keeps from one statement to the next: the statements that set it, and those that
# show it. docs/datastores/sql-sessions.md lists what internal statements do change.
POSTGRES_STATE = {
    "settings and the role": (
        ["SET work_mem = '7MB'; BEGIN", "SET LOCAL work_mem = '6MB'", "SET ROLE staff; BEGIN"],
        ["SELECT current_setting('work_mem'), current_user::text", "RESET ALL; RESET ROLE"],
    ),
    "the characteristics of a transaction": (
        [
            "BEGIN ISOLATION LEVEL SERIALIZABLE, READ ONLY, DEFERRABLE",
            "SET CONSTRAINTS ALL DEFERRED",
        ],
        [
            "SELECT current_setting('transaction_isolation')",
            "SELECT current_setting('transaction_read_only')",
            "SELECT current_setting('transaction_deferrable')",
        ],
    ),
    "the id of a transaction": ([], ["SELECT txid_current_if_assigned() IS NULL"]),
    "sequences": (
        ["CREATE TEMPORARY SEQUENCE s", "SELECT nextval('s')"],
        ["SELECT lastval(), currval('s')"],
    ),
    "the random seed": (["SELECT setseed(0.5)::text"], ["SELECT random()"]),
    "prepared statements": (
        ["PREPARE p AS SELECT 1", "EXECUTE p"],
        ["SELECT name FROM pg_prepared_statements WHERE from_sql OR statement ~ '^SHOW'"],
    ),
    "cursors": ([f"DECLARE c CURSOR WITH HOLD FOR {READ}", "MOVE c"], ["FETCH c"]),
    "temporary tables": (
        ["CREATE TEMPORARY TABLE t ON COMMIT DELETE ROWS AS SELECT 1", "INSERT INTO t VALUES (2)"],
        ["SELECT * FROM t"],
    ),
    "advisory locks": (
        ["SELECT pg_try_advisory_xact_lock_shared(1)", "SELECT pg_try_advisory_lock_shared(2)"],
        ["SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()"],
    ),
    "channels": (["LISTEN news", "LISTEN more; BEGIN"], ["SELECT pg_listening_channels()"]),
    "savepoints": (["SAVEPOINT b"], ["RELEASE b", "RELEASE rendezvous"]),
}
MYSQL_STATE = {
    "the row count": (
        [BUMP, f"{BUMP}; SELECT ROW_COUNT()"],
        [
            "SELECT ROW_COUNT()",
            "SELECT ELT(ROW_COUNT() + 2, 'none', 'zero', 'one')",
            "SET @n = ROW_COUNT()",
            "GET DIAGNOSTICS @n = ROW_COUNT, @m = NUMBER",
        ],
    ),
    "found rows": (
        [
            "SELECT SQL_CALC_FOUND_ROWS id FROM items LIMIT 0",
            "SELECT * FROM (SELECT 1 UNION SELECT 2 UNION SELECT 3) three LIMIT 1, 5",
            READ,
        ],
        ["SELECT FOUND_ROWS()", "SELECT SIGN(FOUND_ROWS()), FOUND_ROWS() FROM items"],
    ),
    "warnings and errors": (
        ["INSERT IGNORE INTO items VALUES (9, 0), (9, 1)", "DO 1 / 0", "SELECT * FROM missing"],
        [
            "SHOW WARNINGS",
            "SHOW ERRORS",
            "SHOW COUNT(*) WARNINGS",
            "SELECT @@warning_count, @@error_count",
            "GET DIAGNOSTICS @m = NUMBER",
        ],
    ),
    "the last insert id": (
        ["UPDATE items SET n = LAST_INSERT_ID(n + 7)", "SET insert_id = 5"],
        ["SELECT LAST_INSERT_ID(), @@insert_id"],
    ),
    "variables": (["SET @n = 1", "SET time_zone = '+02:00'"], ["SELECT @n, @m, @@time_zone"]),
    "the characteristics of the next transaction": (["SET TRANSACTION READ ONLY"], [BUMP]),
    "prepared statements": ([f"PREPARE p FROM '{BUMP}'"], ["EXECUTE p"]),
    "temporary tables": (["CREATE TEMPORARY TABLE t SELECT 1"], ["SELECT * FROM t"]),
    "savepoints": (["SAVEPOINT b"], ["RELEASE SAVEPOINT b"]),
    "named locks": (["DO GET_LOCK(CONNECTION_ID(), 0)"], ["SELECT RELEASE_LOCK(CONNECTION_ID())"]),
}


def states(driver):
    if "mysql" not in driver:
        return POSTGRES_STATE
    return {} if "asyncmy" in driver else MYSQL_STATE  # asyncmy has no adapter to save diagnostics


def tour(driver):
    """Sets each part of the state and shows it, with and without a write in between."""
    texts = [
        text
        for setters, questions in states(driver).values()
        for setter in setters or [READ]
        for between in ([], [BUMP], [BUMP, "COMMIT"])
        for text in (
            setter,
            *between,
            *questions,
            "SELECT @n, @m" * ("mysql" in driver),
            "ROLLBACK",
        )
    ]
    return [("execute", text) for text in texts if text]


MIXED = [
    ("execute", "BEGIN"),
    ("end", "commit"),
    ("execute", BUMP),
    ("end", "rollback"),
    ("execute", "SET TRANSACTION READ ONLY"),
    ("execute", f"{BUMP}; COMMIT; BEGIN; {BUMP}"),
]
"""Mixes the driver's transactions with those of the text, and lets a marker fail."""


def programs(driver):
    texts = st.sampled_from(COMMON + (MYSQL if "mysql" in driver else POSTGRES))
    # The manual defines FOUND_ROWS() only after a SELECT, so only `tour` asks for it.
    all_texts = (one for parts in states(driver).values() for part in parts for one in part)
    if of_state := [one for one in all_texts if "FOUND_ROWS()" not in one]:
        texts |= st.sampled_from(of_state)
    others = st.sampled_from(
        [("end", "commit"), ("end", "rollback"), ("insert_many", (4, 1)), ("execute", BUMP)]
    )
    if driver in {"psycopg", "psycopg_async"}:
        inner = st.sampled_from([BUMP, READ, "commit", "rollback"])
        others |= st.tuples(st.just("pipeline"), st.lists(inner, max_size=4))
    return st.lists(st.tuples(st.just("execute"), texts) | others, min_size=6, max_size=16)


def run(rig, program, *, autocommit, is_instrumented, forgets=False):
    """Returns the result or the error of each call, with the committed data after it."""
    owner = rig.instrument() if is_instrumented else None
    writer, reader = rig.connect(autocommit=autocommit), rig.connect("us")
    start = [("execute", "INSERT INTO items VALUES (9, 0)"), ("end", "commit")]
    # In a new session, FOUND_ROWS() and random() are arbitrary.
    start.insert(0, ("execute", "SELECT 1" if rig.servers.is_mysql else "SELECT setseed(0)::text"))
    seen, before = [], []
    with rig.client.request():
        for method, argument in [*start, *program, ("end", "rollback"), ("execute", "ROLLBACK")]:
            if method == "pipeline":  # after an error, what it executes depends on timing
                writer.end("rollback")
            if owner and forgets:  # as after a minute, so that any call may query the catalog
                owner._catalogs.clear()
            try:
                result = getattr(writer, method)(argument)
            except Exception as error:  # noqa: BLE001
                result = type(error), str(error)
                is_aborted = type(getattr(error, "orig", error)).__name__ == "PipelineAborted"
                if method == "insert_many" and is_aborted:
                    result = ANY, ANY  # by chance, psycopg raises this in place of the first error
            data = rig.sql(READ)
            seen.append((argument, result, data))
            if is_instrumented and data != before:
                check_read(reader, data)
                rig.catch_up()
            before = data
        writer.close()
        if is_instrumented:
            rig.catch_up()
            end_s = time.monotonic() + 20
            while rig.node.open_branches() and time.monotonic() < end_s:
                rig.done(asyncio.sleep(0))  # a marker that READ ONLY has refused is retried
                rig.catch_up()
            assert not rig.node.open_branches()
            assert reader.execute(READ) == before
    return seen


def check_read(reader, data):
    try:
        found = reader.execute(READ)
    except DeadlineExceeded:
        return
    assert found == data, "a stale read"
