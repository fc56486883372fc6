"""If SQLAlchemy renames a private name, the application works, and one warning names the loss."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from sql_applications import ORIGIN
from sql_rig import INSERT, using

pytestmark = [pytest.mark.slow, pytest.mark.timeout(240)]

FRESH, STALE = "1", "0"
"""The replica never gets the write, so a read is fresh only if it falls back to the primary."""
NO_ENGINES, NO_PROTECTION = "cannot log in through its engines", "rules protect no read"


def long(*case):
    return pytest.param(*case, marks=pytest.mark.long)


@using(["postgresql+asyncpg"])
@pytest.mark.parametrize(
    ("name", "rule", "result", "loss"),
    [
        ("_invoke_creator", "postgres", FRESH, NO_ENGINES),
        ("cparams", "postgres", FRESH, "only to that engine's own server"),
        long("cargs_tup", "postgres", FRESH, "only to that engine's own server"),
        long("_ConnectionRecord", "postgres", FRESH, NO_ENGINES),
        long("__connect", "postgres", FRESH, NO_ENGINES),
        long("__pool", "postgres", FRESH, NO_ENGINES),
        long("_creator", "postgres", FRESH, NO_ENGINES),
        long("_dialect", "postgres", FRESH, NO_ENGINES),
        long("_is_clean", "postgres", FRESH, "unflushed changes"),
        long("_prepared_statement_cache", "sqlalchemy", FRESH, "plans the query"),
        long("_prepared_statement_name_func", "sqlalchemy", FRESH, "ignore the engine's"),
        long("_is_server_side", "sqlalchemy", STALE, NO_PROTECTION),
        long("_allow_autobegin", "sqlalchemy", STALE, NO_PROTECTION),
        long("_handle_dbapi_exception", "sqlalchemy", STALE, NO_PROTECTION),
        long("_still_open_and_dbapi_connection_is_valid", "sqlalchemy", STALE, NO_PROTECTION),
    ],
)
def test_an_application_works_after_a_rename(rig, name, rule, result, loss):
    rig.sql(ORIGIN, INSERT)
    rig.servers.replicate()
    program = Path(__file__).with_name("changed_sqlalchemy.py")
    command = [sys.executable, program, name, rule, *rig.servers.urls.values()]

    done = subprocess.run(command, capture_output=True, text=True, check=False)

    assert (done.returncode, done.stdout.strip()) == (0, result), done.stderr
    (warning,) = [line for line in done.stderr.splitlines() if "private name" in line]
    assert name in warning
    assert loss in warning
