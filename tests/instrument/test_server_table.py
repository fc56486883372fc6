"""The manual lists the servers and agents that test_server_matrix.py runs."""

from __future__ import annotations

from pathlib import Path

from support.matrix import table


def test_the_manual_has_the_table_of_the_matrix():
    page = Path(__file__).parents[2] / "docs" / "servers-and-agents.md"
    assert f"\n\n{table()}\n\n" in page.read_text(), f"the table must be:\n{table()}"
