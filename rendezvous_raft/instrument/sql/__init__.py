"""Instruments the drivers of PostgreSQL, MySQL and MariaDB. `DESIGN.md` describes the package."""

from __future__ import annotations

from rendezvous_raft.instrument.rule_types.sql import SqlRule
from rendezvous_raft.instrument.sql.instrumentors import MysqlInstrumentor, PostgresInstrumentor

__all__ = ["MysqlInstrumentor", "PostgresInstrumentor", "SqlRule"]
