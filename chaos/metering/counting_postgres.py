"""Runs PostgreSQL so that the meter can read what an application asks of it."""

from __future__ import annotations

from pathlib import Path

from chaos.metering.process_usage import cpu_seconds, family
from rendezvous_raft.lab.stores.sql import PostgresStore
from rendezvous_raft.monitor.probes.sql import SqlServer

ROLE = "app"
"""The meter counts the statements and connections of this role of PostgreSQL."""
COUNTS = """
SELECT (SELECT coalesce(sum(calls), 0) FROM pg_stat_statements(false) WHERE userid = oid),
       (SELECT count(*) FROM pg_stat_activity WHERE usesysid = oid),
       pg_backend_pid()
FROM pg_roles WHERE rolname = $1
"""
BY_TEXT = """
SELECT left(regexp_replace(query, '[[:space:]]+', ' ', 'g'), 60), sum(calls)::bigint
FROM pg_stat_statements JOIN pg_roles ON userid = oid WHERE rolname = $1 GROUP BY 1
"""


class CountingPostgres(PostgresStore):
    """A primary and a standby that count statements. They have the role `ROLE`."""

    async def counts(self, region: str) -> tuple[int, int, float]:
        """Returns the role's statements and open connections, and the server's CPU seconds."""
        ((statements, connections, own_pid),) = await self._counters[region].run(COUNTS, ROLE)
        others = (pid for pid in family(self._processes[region].pid) if pid != own_pid)
        return int(statements), connections, sum(map(cpu_seconds, others))

    async def statements_by_text(self, region: str) -> dict[str, int]:
        """Returns how often the role has sent each statement, by the beginning of its text."""
        return dict(await self._counters[region].run(BY_TEXT, ROLE))

    async def _start(self) -> None:
        await super()._start()
        self._counters: dict[str, SqlServer] = {one: self.connect(one) for one in self.regions}
        for counter in self._counters.values():
            self._stack.push_async_callback(counter.close)
        for statement in (
            "CREATE EXTENSION pg_stat_statements",
            f"CREATE ROLE {ROLE} LOGIN CREATEDB",
            f"GRANT ALL ON posts, rendezvous_branches TO {ROLE}",
        ):
            await self._counters[self.writer_region].run(statement)
        await self.write("counting", b"", None)
        await self.wait_visible(self.regions[1], "counting")

    def _command(self, data: Path, port: int, *, link: int = 0) -> list[str]:
        # A full table would forget counts, and each of Django's savepoints takes a row.
        options = "--shared_preload_libraries=pg_stat_statements", "--pg_stat_statements.max=50000"
        return [*super()._command(data, port, link=link), *options]
