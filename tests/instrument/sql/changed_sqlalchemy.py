"""An application that writes and reads with a SQLAlchemy in which one private name has changed.

Usage: changed_sqlalchemy.py NAME RULE PRIMARY_URL REPLICA_URL

RULE is `postgres` or `sqlalchemy`. The program prints the number that it has read from the replica.
"""
# ruff: noqa: T201

from __future__ import annotations

import asyncio
import re
import sys
from importlib.machinery import SourceFileLoader
from pathlib import Path


def rename_in_sqlalchemy(name):
    """Makes later imports load SQLAlchemy as if its authors had renamed `name` everywhere."""
    get_code = SourceFileLoader.get_code

    def get_changed_code(loader, module):
        if module.partition(".")[0] == "sqlalchemy" and name in (
            text := Path(loader.path).read_text()
        ):
            return compile(re.sub(rf"\b{name}\b", f"{name}_new", text), loader.path, "exec")
        return get_code(loader, module)

    SourceFileLoader.get_code = get_changed_code


def instrument(kind):
    from rendezvous_raft.instrument.sql import PostgresInstrumentor, SqlRule
    from rendezvous_raft.instrument.sql.fallback import read
    from rendezvous_raft.instrument.sqlalchemy import SqlAlchemyInstrumentor

    read.ATTEMPT_S_MIN = 60.0  # A busy machine must not end the fallback.
    rule = SqlRule(service="shop", when_late="primary", on_timeout="proceed", timeout=0.05)
    instrumentor = SqlAlchemyInstrumentor if kind == "sqlalchemy" else PostgresInstrumentor
    try:
        instrumentor([rule], standalone=True).instrument()
    except RuntimeError as error:  # `rendezvous run` logs it in the same way.
        print(error, file=sys.stderr)


async def write_and_read(*urls):
    from sqlalchemy import text
    from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

    from rendezvous_raft.context import use_session
    from rendezvous_raft.instrument.request.incoming import new_request

    primary, replica = (create_async_engine(url.replace(":", "+asyncpg:", 1)) for url in urls)
    with use_session(new_request()):
        async with AsyncSession(primary) as session, session.begin():
            await session.execute(text("UPDATE items SET n = n + 1"))
        async with replica.connect() as connection:
            print(await connection.scalar(text("SELECT n FROM items")))
    await primary.dispose()
    await replica.dispose()


if __name__ == "__main__":
    rename_in_sqlalchemy(sys.argv[1])
    instrument(sys.argv[2])
    asyncio.run(write_and_read(*sys.argv[3:]))
