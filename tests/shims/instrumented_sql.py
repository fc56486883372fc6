"""What the instrumentation of SQLAlchemy must do with every database.

A subclass has the fixture `store`, and says which drivers SQLAlchemy uses.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from dataclasses import replace

import pytest
import pytest_asyncio
from contract import find, probe_in
from sqlalchemy import Engine, ForeignKey, create_engine, insert, select, text, update
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship
from transactions import markers, run

from rendezvous_raft import DeadlineExceeded, Unavailable
from rendezvous_raft.instrument import Rule, suppress
from rendezvous_raft.instrument.sqlalchemy import SqlAlchemyInstrumentor
from rendezvous_raft.lab.stores.sql import SqlStore
from rendezvous_raft.shims.sql import SqlShim
from rendezvous_raft.shims.tracking import WRITTEN, confirm_writes
from rendezvous_raft.testing import TestServer

POSTS = Rule(service="posts", patterns=["posts"], regions=["eu", "us"], timeout=3)


class Base(DeclarativeBase):
    pass


class Post(Base):
    __tablename__ = "posts"
    id: Mapped[str] = mapped_column(primary_key=True)
    body: Mapped[bytes]


class Like(Base):
    __tablename__ = "likes"
    id: Mapped[int] = mapped_column(primary_key=True)
    post_id: Mapped[str] = mapped_column(ForeignKey("posts.id"))
    post: Mapped[Post] = relationship(lazy="joined")


def write_elsewhere(server: TestServer) -> None:
    """Adds a write that has not arrived. Reads of the primary do not wait for its own."""
    server.client().register_branch("posts", regions=["eu"])


class InstrumentationContract:
    """The tests that all databases share."""

    driver = ""
    async_driver = ""

    @pytest.fixture
    def instrumentor(self, rendezvous_server: TestServer) -> Iterator[SqlAlchemyInstrumentor]:
        instrumentor = SqlAlchemyInstrumentor(
            [POSTS],
            client=rendezvous_server.client("eu"),
            async_client=rendezvous_server.async_client("eu"),
        )
        yield instrumentor.instrument()
        instrumentor.uninstrument()

    @pytest_asyncio.fixture(loop_scope="module")
    async def engine(
        self, store: SqlStore, instrumentor: SqlAlchemyInstrumentor
    ) -> AsyncIterator[Engine]:
        await run(store, "CREATE TABLE IF NOT EXISTS likes (id int, post_id varchar(99))")
        await run(store, "DELETE FROM likes")
        url = store.url("eu").partition(":")[2]
        engine = create_engine(f"{self.driver}:{url}", isolation_level="READ COMMITTED")
        yield engine
        engine.dispose()

    async def test_a_commit_registers_what_the_transaction_has_written(
        self, store: SqlStore, engine: Engine, rendezvous_server: TestServer
    ) -> None:
        with rendezvous_server.client().request():
            with Session(engine) as session:
                session.add(Post(id="p1", body=b"data"))
                session.flush()
                session.execute(update(Post).values(body=b"new"))
                session.commit()
            (first,) = rendezvous_server.open_branches("posts", "us")
            with engine.begin() as connection, connection.begin_nested():
                connection.execute(insert(Post), [{"id": "p2", "body": b""}])
            (_, second) = rendezvous_server.open_branches("posts", "us")
            with engine.begin() as connection:
                connection.execute(insert(Like), [{"id": 1, "post_id": "p1"}])
            with Session(engine) as session:
                session.add(Post(id="p3", body=b"data"))
                session.flush()
                session.rollback()
                session.commit()
        assert rendezvous_server.open_branches() == [first, second]
        async with probe_in(store, "eu") as probe:
            assert await find(probe, [first, second]) == {first, second}

    async def test_a_read_waits_also_if_the_orm_has_added_the_table(
        self, engine: Engine, rendezvous_server: TestServer
    ) -> None:
        with engine.begin() as connection:
            connection.execute(insert(Post), [{"id": "p1", "body": b""}])
            connection.execute(insert(Like), [{"id": 1, "post_id": "p1"}])
        with rendezvous_server.client().request(), Session(engine) as session:
            session.execute(update(Post).values(body=b"new"))
            session.commit()
            write_elsewhere(rendezvous_server)
            assert session.scalars(select(Like.id)).one() == 1  # does not wait
            rendezvous_server.when_blocked(lambda: rendezvous_server.become_visible("posts", "eu"))
            assert session.scalars(select(Like)).one().post.body == b"new"

    async def test_the_first_statement_of_a_snapshot_waits(
        self, engine: Engine, rendezvous_server: TestServer, instrumentor: SqlAlchemyInstrumentor
    ) -> None:
        engine = engine.execution_options(isolation_level="REPEATABLE READ")
        with rendezvous_server.client().request():
            with engine.begin() as connection:
                connection.execute(insert(Post), [{"id": "p1", "body": b""}])
            write_elsewhere(rendezvous_server)
            instrumentor.rules = (replace(POSTS, timeout=0.01),)
            with engine.begin() as connection, pytest.raises(DeadlineExceeded):
                connection.execute(select(Like.id))
            with engine.begin() as connection:
                first = "SELECT 1"
                if engine.dialect.name == "mysql":  # there, only a table fixes the snapshot
                    connection.execute(text(first))
                    first += f" FROM {Like.__tablename__}"
                with pytest.raises(DeadlineExceeded):
                    connection.execute(text(first))
            instrumentor.rules = (POSTS,)
            with engine.begin() as connection:
                rendezvous_server.when_blocked(lambda: rendezvous_server.become_visible("posts"))
                connection.execute(select(Like))
                calls = len(rendezvous_server.calls)
                connection.execute(select(Like.id))
                assert len(rendezvous_server.calls) == calls

    async def test_a_write_that_could_not_be_registered_is_committed(
        self, store: SqlStore, engine: Engine, rendezvous_server: TestServer
    ) -> None:
        with rendezvous_server.client().request(), Session(engine) as session:
            rendezvous_server.fail_next(Unavailable("no node answers"), "register_branch")
            session.add(Post(id="p1", body=b"data"))
            with confirm_writes(), pytest.raises(Unavailable) as caught:
                session.commit()
            assert WRITTEN in caught.value.__notes__
            session.rollback()
            session.add(Post(id="p2", body=b"data"))
            session.commit()
        assert await store.read("eu", "p1") == await store.read("eu", "p2") == b"data"

    async def test_other_transactions_are_left_alone(
        self,
        store: SqlStore,
        engine: Engine,
        instrumentor: SqlAlchemyInstrumentor,
        rendezvous_server: TestServer,
    ) -> None:
        def write(post_id: str) -> None:
            with Session(engine) as session, session.begin():
                session.add(Post(id=post_id, body=b"data"))

        write("outside")
        sqlite = create_engine("sqlite://")  # has no markers
        Base.metadata.create_all(sqlite)
        client = rendezvous_server.client()
        with client.request():
            with suppress():
                write("suppressed")
            assert not rendezvous_server.calls
            shim = SqlShim(client, "posts", regions=["eu"])
            with Session(engine) as session, shim.tagged(session) as branch_id:
                session.add(Post(id="tagged", body=b"data"))
            with Session(sqlite) as session, session.begin():
                session.add(Post(id="elsewhere", body=b"data"))
            instrumentor.uninstrument()
            write("restored")
        assert rendezvous_server.open_branches() == [branch_id]
        assert await markers(store) == {branch_id}
        sqlite.dispose()

    async def test_asyncio_does_the_same(
        self, store: SqlStore, engine: Engine, rendezvous_server: TestServer
    ) -> None:
        url = store.url("eu").partition(":")[2]
        async_engine = create_async_engine(f"{self.async_driver}:{url}")
        async with (
            rendezvous_server.async_client().request(),
            AsyncSession(async_engine) as session,
        ):
            rendezvous_server.fail_next(Unavailable("no node answers"), "register_branch")
            with rendezvous_server.client().request(), confirm_writes():
                session.add(Post(id="p1", body=b"data"))
                with pytest.raises(Unavailable):
                    await session.commit()
            await session.rollback()
            session.add(Post(id="p2", body=b"data"))
            await session.commit()
            assert await markers(store) >= set(rendezvous_server.open_branches("posts", "us"))
            write_elsewhere(rendezvous_server)
            rendezvous_server.when_blocked(lambda: rendezvous_server.become_visible("posts", "eu"))
            found = await session.scalars(select(Post.id).where(Post.id.like("p_")))
            assert sorted(found) == ["p1", "p2"]
        assert len(rendezvous_server.open_branches("posts", "us")) == 1
        await async_engine.dispose()
