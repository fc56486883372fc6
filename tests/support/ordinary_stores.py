"""The datastores of the lab, whose applications and monitors have the rights that the manual names.

The user `app` changes data. `monitor` reads markers, and `writer` also writes and deletes them.
The stores themselves, and the tests that prepare or break them, remain administrators.
"""

from __future__ import annotations

from contextlib import suppress

from pymongo import AsyncMongoClient
from pymongo.errors import NotPrimaryError

from rendezvous_raft.lab.stores import mongodb, redis, sql
from rendezvous_raft.monitor.settings import WatchConfig
from support import mariadb_template, oracle_mysql
from support.redis_users import as_user, user_options
from support.waiting import until

CHANGE = "SELECT, INSERT, UPDATE, DELETE"
PASSWORD = "any"  # noqa: S105 - the one that `as_user` gives


class _Monitored:
    """Gives probes the user `monitor`. A subclass has `url(region, user="app")`."""

    def probe_settings(self, region):
        return {**super().probe_settings(region), "endpoints": [self.url(region, "monitor")]}

    def make_probe(self, region):
        watch = WatchConfig(service="any", region=region, probe=self.probe_settings(region))
        return watch.probe.build()


class RedisStore(_Monitored, redis.RedisStore):
    def url(self, region, user="app"):
        return as_user(user, self.server(region).url)

    async def _start_server(self, region, options):
        return await super()._start_server(region, (*options, *user_options()))


class _Sql(_Monitored):
    def url(self, region, user="app"):
        scheme, _, place = self.admin_url(region).partition("//")
        return f"{scheme}//{user}@{place.partition('@')[2]}"

    def admin_url(self, region):
        return self._url(self._ports[region])

    def connect(self, region):
        """Returns a connection of the administrator."""
        return self._server(self.admin_url(region))

    async def _start(self):
        await super()._start()
        for statement in (*self.create_users, *self.grants):
            await self._writer.run(statement)
        await self.write("users", b"", None)
        await self.wait_visible(self.regions[1], "users")


class PostgresStore(_Sql, sql.PostgresStore):
    create_users = (
        "CREATE USER app",
        "CREATE USER monitor",
        "CREATE USER writer",
        f"GRANT {CHANGE} ON posts TO app",
        f"ALTER DEFAULT PRIVILEGES GRANT {CHANGE} ON TABLES TO app",
    )
    grants = (
        "REVOKE ALL ON rendezvous_branches FROM app",
        "GRANT SELECT, INSERT, DELETE ON rendezvous_branches TO app, writer",
        "GRANT SELECT ON rendezvous_branches TO monitor",
    )
    """The rights on the table of markers. A test that drops the table must grant them again."""


class MysqlStore(_Sql, mariadb_template.MysqlStore):
    create_users = ("CREATE USER app, monitor, writer", f"GRANT {CHANGE}, TRIGGER ON app.* TO app")
    grants = (
        f"GRANT {CHANGE} ON app.rendezvous_branches TO writer",
        "GRANT SELECT ON app.rendezvous_branches TO monitor",
    )


class OracleMysqlStore(MysqlStore, oracle_mysql.OracleMysqlStore):
    _create_files = oracle_mysql.OracleMysqlStore._create_files  # not the template of MariaDB


class MongoDbStore(_Monitored, mongodb.MongoDbStore):
    """`monitor` has the role `read`, and the other users have `readWrite`."""

    def url(self, region, user="app"):
        return as_user(user, super().uri(region))

    uri = url

    def admin_url(self, region):
        return f"mongodb://root:any@{self.address(region)}/{mongodb.DATABASE}?authSource=admin"

    async def _start(self):
        (key := self._directory / "key").write_text("OnlyForTests")
        key.chmod(0o600)
        cheap_logins = "--setParameter=scramSHA256IterationCount=5000"
        self.server_options += ("--keyFile", str(key), cheap_logins)
        await super()._start()
        anonymous = self._clients[self.writer_region]  # It may create the first user.

        async def has_first_user():
            with suppress(NotPrimaryError):
                return await anonymous.admin.command(
                    "createUser", "root", pwd=PASSWORD, roles=["root"]
                )

        await until(has_first_user, timeout_s=60)
        for region in self.regions:
            options = {"directConnection": True, "readConcernLevel": "majority"}
            options["serverSelectionTimeoutMS"] = mongodb.ANSWER_TIMEOUT_MS
            self._clients[region] = AsyncMongoClient(self.admin_url(region), **options)
            self._stack.push_async_callback(self._clients[region].close)
        data = self._clients[self.writer_region][mongodb.DATABASE]
        for user, role in (("app", "readWrite"), ("writer", "readWrite"), ("monitor", "read")):
            await data.command(
                "createUser", user, pwd=PASSWORD, roles=[role], writeConcern={"w": 2}
            )
