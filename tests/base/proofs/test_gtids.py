"""When a replica of MariaDB or MySQL has reached a primary's position, and when it never will."""

from __future__ import annotations

import pytest

from rendezvous_raft.base.proofs.gtids import MARIADB, MYSQL, Position

P, R, OTHER = (f"{one * 8}-1111-2222-3333-444444444444" for one in "abc")


@pytest.mark.parametrize(
    ("applied", "committed", "reaches", "is_behind"),
    [
        ("0-1-100", "0-1-100", True, True),
        ("0-1-105", "0-1-100", True, False),
        ("0-1-99", "0-1-100", False, True),
        ("0-2-105", "0-1-100", False, False),  # The replica follows a successor.
        ("0-2-100", "0-1-100", False, False),
        ("0-1-100,7-2-1", "0-1-100", False, False),  # The successor has its own domain.
        ("0-3-100", "0-3-100", True, True),  # The primary was promoted, and has not written yet.
        ("0-1-101", "0-3-100", True, False),
        ("0-3-90", "0-1-101", False, True),
        ("0-1-100", "0-1-100,5-1-9", False, False),  # The replica ignores a domain.
        ("", "0-1-100", False, False),
    ],
)
def test_mariadb(applied, committed, reaches, is_behind):
    pair = Position("9", applied), Position.parse(Position("1", committed).text)
    assert (MARIADB.reaches(*pair), MARIADB.is_behind(*pair)) == (reaches, is_behind)


@pytest.mark.parametrize(
    ("applied", "committed", "reaches", "is_behind"),
    [
        (f"{P}:1-100", f"{P}:1-100", True, True),
        (f"{P}:1-105", f"{P}:1-100", True, False),
        (f"{P}:1-99", f"{P}:1-100", False, True),
        (f"{P}:1-50:52-100", f"{P}:1-100", False, False),  # The replica has skipped one.
        (f"{P}:1-100,\n{R}:1", f"{P}:1-100", True, True),  # It has a transaction of its own.
        (f"{P}:1-100,\n{OTHER}:1", f"{P}:1-100", False, False),  # It follows a successor.
        (f"{P}:1-100,\n{OTHER}:1-8", f"{P}:1-100,\n{OTHER}:1-7", False, False),
        (f"{P}:1-100,\n{OTHER}:1-7", f"{P}:1-100,\n{OTHER}:1-7", True, True),
        (f"{P}:1-100:batch:1-2", f"{P}:1-100:batch:1-3", False, True),
        ("", f"{P}:1-100", False, False),
    ],
)
def test_mysql(applied, committed, reaches, is_behind):
    pair = Position(R, applied), Position.parse(Position(P, committed).text)
    assert (MYSQL.reaches(*pair), MYSQL.is_behind(*pair)) == (reaches, is_behind)


@pytest.mark.parametrize("gtids", [MARIADB, MYSQL])
def test_a_primary_without_a_binary_log_has_no_positions(gtids):
    assert not gtids.is_behind(Position(R, ""), Position(P, ""))
