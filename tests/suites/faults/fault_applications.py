"""One small application for each datastore. It writes to the primary, and reads the replica.

`read` has to wait for a lagging replica, and `read_or_fall_back` may use the primary instead.
With `pool_timeout_s`, all reads share one connection, and fail if it stays busy for that long.
"""

from __future__ import annotations

from contextlib import ExitStack

import psycopg
import pymongo
import pymysql
import redis
import sqlalchemy
from fault_proxy import name_of_bson, name_of_text

from rendezvous_raft.instrument.mongodb import MongoDbInstrumentor
from rendezvous_raft.instrument.redis import RedisInstrumentor
from rendezvous_raft.instrument.sql import MysqlInstrumentor, PostgresInstrumentor


class _Sql(ExitStack):
    name_of = staticmethod(name_of_text)
    drop_errors = (psycopg.OperationalError, pymysql.OperationalError, pymysql.InterfaceError)
    stall_errors = ()

    def __init__(self, *urls, pool_timeout_s=None):
        super().__init__()
        pool = {"pool_size": 1, "max_overflow": 0, "pool_timeout": pool_timeout_s}
        engines = [self.engine(url, **pool if pool_timeout_s else {}) for url in urls]
        self._primary, self._replica = engines
        for engine in engines:
            self.callback(engine.dispose)
            engine.connect().close()

    @classmethod
    def engine(cls, url, **pool):
        url = url.replace(":", f"+{cls.driver}:", 1)
        return sqlalchemy.create_engine(url, isolation_level="READ COMMITTED", **pool)

    def write(self, key):
        with self._primary.begin() as connection:
            connection.exec_driver_sql("INSERT INTO posts VALUES (%s, %s)", (key, key.encode()))

    def read(self, key):
        with self._replica.connect() as connection, connection.connection.cursor() as cursor:
            # A query that seems to inspect its own server cannot fall back.
            cursor.execute("SELECT body AS pg_locks FROM posts WHERE id = %s", (key,))
            return [body for (body,) in cursor.fetchall()]

    def read_or_fall_back(self, key):
        with self._replica.connect() as connection:
            query = sqlalchemy.text("SELECT body FROM posts WHERE id = :key")
            return connection.scalars(query, {"key": key}).all()


class Postgres(_Sql):
    instrumentor, driver = PostgresInstrumentor, "psycopg"


class MariaDb(_Sql):
    instrumentor, driver = MysqlInstrumentor, "pymysql"


class Redis(ExitStack):
    instrumentor, name_of = RedisInstrumentor, staticmethod(name_of_text)
    drop_errors = (redis.ConnectionError,)
    stall_errors = (redis.TimeoutError,)  # redis-py has a timeout by default

    def __init__(self, *urls, pool_timeout_s=None):
        super().__init__()
        kind, options = redis.ConnectionPool, {}
        if pool_timeout_s:
            kind = redis.BlockingConnectionPool
            options = {"max_connections": 1, "timeout": pool_timeout_s}
        clients = [redis.Redis.from_pool(kind.from_url(url, **options)) for url in urls]
        self._primary, self._replica = clients
        for client in clients:
            self.enter_context(client).ping()

    def write(self, key):
        self._primary.set(key, key)

    def read(self, key):
        return self._replica.scan(match=key, count=10**6)[1]  # A cursor stays on its server.

    def read_or_fall_back(self, key):
        return [] if (body := self._replica.get(key)) is None else [body]


class MongoDb(ExitStack):
    instrumentor, name_of = MongoDbInstrumentor, staticmethod(name_of_bson)
    drop_errors = stall_errors = ()  # pymongo retries once

    def __init__(self, _primary, replica, *, pool_timeout_s=None):
        super().__init__()
        direct = {"directConnection": True}
        if pool_timeout_s:
            direct |= {"maxPoolSize": 1, "waitQueueTimeoutMS": 1_000 * pool_timeout_s}
        self._of_set, self._direct = (
            self.enter_context(pymongo.MongoClient(replica, readPreference="secondary", **one)).blog
            for one in ({"replicaSet": "rendezvous"}, direct)
        )
        self._of_set.command("ping")
        self.read(""), self.read_or_fall_back("")

    def write(self, key):
        self._of_set.posts.insert_one({"_id": key, "body": key.encode()})

    def read(self, key):
        return [one["body"] for one in self._direct.posts.find({"_id": key})]

    def read_or_fall_back(self, key):
        return [one["body"] for one in self._of_set.posts.find({"_id": key})]


APPLICATIONS = {"postgres": Postgres, "mysql": MariaDb, "redis": Redis, "mongodb": MongoDb}
