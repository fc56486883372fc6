"""PostgreSQL and MariaDB in two "regions": a primary, and a replica behind a delayed link.

The servers are real. They do not sync to the disk, and so survive a crash of the process but not of
the machine.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
from abc import abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import ClassVar

from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.stores.geo import GeoStoreError, VisibilityPoller
from rendezvous_raft.lab.stores.process import StoreProcess
from rendezvous_raft.lab.stores.replicated import ReplicatedStore
from rendezvous_raft.monitor.ports import Probe, ProbeError
from rendezvous_raft.monitor.probes.mysql import MysqlServer, mysql_probe
from rendezvous_raft.monitor.probes.postgres import PostgresServer, postgres_probe
from rendezvous_raft.monitor.probes.sql import SqlServer, create_marker_table
from rendezvous_raft.shims.sql import INSERT_INTO_MYSQL, INSERT_INTO_POSTGRES

ANSWER_TIMEOUT_S = 30.0
PORT_ATTEMPTS_MAX = 5
WRITERS = 8
REPLICATION_POLL_INTERVAL_S = 0.05
POSTGRES_DIRECTORIES = "/usr/lib/postgresql"
"""Debian has the programs of PostgreSQL in a directory for each version, not on the PATH."""


class SqlStore(ReplicatedStore):
    """A `LinkedStore` of two SQL servers whose files are in `directory`.

    Args:
        directory: An existing, empty directory. The caller removes it.
        one_way_s: Delay of the link between the servers in seconds, in each direction.
        jitter_s: Upper bound of a random extra delay per chunk.
        regions: The region of the primary, then that of the replica.
    """

    stop_signal: ClassVar[signal.Signals]
    """Makes the server stop without waiting for its clients."""
    create_posts: ClassVar[str]
    write_post: ClassVar[str]
    write_marker: ClassVar[str]
    find_posts: ClassVar[str]
    read_post: ClassVar[str]
    measure: ClassVar[str]
    """Returns the bytes of both tables with their indexes."""

    def __init__(
        self,
        directory: Path,
        *,
        one_way_s: float,
        jitter_s: float = 0.0,
        regions: tuple[str, str] = ("eu", "us"),
    ) -> None:
        super().__init__(one_way_s=one_way_s, jitter_s=jitter_s, regions=regions)
        self._directory = directory
        self._ports: dict[str, int] = {}
        self._processes: dict[str, StoreProcess] = {}
        self._readers: dict[str, SqlServer] = {}
        self._writer: SqlServer | None = None
        self._watcher: SqlServer | None = None
        self._poller = VisibilityPoller(self._find_posts, regions[1], self._truth)
        self._idle_writers: asyncio.Queue[SqlServer] = asyncio.Queue(WRITERS)
        """Connections to the primary, for concurrent writes."""

    def url(self, region: str) -> str:
        """Returns the URL of the server in a region, for clients."""
        return self._url(self._ports[region])

    def connect(self, region: str) -> SqlServer:
        """Returns a connection to the server in a region. The caller closes it."""
        return self._server(self.url(region))

    def probe_settings(self, region: str) -> Mapping[str, object]:
        """See `GeoStore.probe_settings`."""
        is_primary = region == self.writer_region
        return {"kind": self.name, "endpoints": [self.url(region)], "primary": is_primary}

    async def stored_bytes(self) -> int:
        """Returns the size of the tables and their indexes."""
        try:
            rows = await self._readers[self.writer_region].run(self.measure)
        except ProbeError as error:
            raise GeoStoreError(str(error)) from error
        return int(rows[0][0])

    async def read(self, region: str, post_id: str) -> bytes | None:
        """See `GeoStore.read`."""
        try:
            rows = await self._readers[region].run(self.read_post, post_id)
        except ProbeError as error:
            raise GeoStoreError(str(error)) from error
        return bytes(rows[0][0]) if rows else None

    async def wait_visible(self, region: str, post_id: str) -> float:
        """See `GeoStore.wait_visible`."""
        return await self._truth.wait_visible(region, post_id)

    async def restart(self, region: str) -> None:
        """Starts a server that was killed, with the same port and files."""
        await self._processes[region].start(lambda: self._answers(region))
        for _ in range(self._idle_writers.qsize()):
            writer = self._idle_writers.get_nowait()
            await writer.close()  # it connects again
            self._idle_writers.put_nowait(writer)

    async def kill(self, region: str) -> None:
        """See `LinkedStore.kill`."""
        await self._processes[region].kill()

    async def _write(self, post_id: str, body: bytes, branch_id: str | None) -> None:
        if self._writer is None:
            raise GeoStoreError("the store is not running")
        self._poller.ensure_room()
        writer = await self._idle_writers.get()
        try:
            await writer.run("BEGIN")
            await writer.run(self.write_post, post_id, body)
            if branch_id is not None:
                await writer.run(self.write_marker, branch_id)
            await writer.run("COMMIT")
        except ProbeError as error:
            raise GeoStoreError(f"the post may not have been written: {error}") from error
        finally:
            self._idle_writers.put_nowait(writer)
        self._poller.look_for(post_id)

    async def _start(self) -> None:
        primary, replica = self.regions
        await self._create_files(self._directory / primary, self._directory / replica)
        await self._start_server(primary, {})
        link = await self._link_to(self._ports[primary])
        link.one_way_s = link.jitter_s = 0.0  # a replica needs many round trips to connect
        self._writer = self.connect(primary)
        self._stack.push_async_callback(self._writer.close)
        await self._start_server(replica, {"link": link.port})
        self._watcher = self.connect(replica)
        self._stack.push_async_callback(self._watcher.close)
        await self._follow(self._readers[replica], link.port)
        try:
            await create_marker_table(self._writer)
            await self._writer.run(self.create_posts)
        except ProbeError as error:
            raise GeoStoreError(str(error)) from error
        try:
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                while not await self._has_posts(replica):  # noqa: ASYNC110 - only polling tells
                    await asyncio.sleep(REPLICATION_POLL_INTERVAL_S)
        except TimeoutError:
            log = self._processes[replica].log_tail()
            raise GeoStoreError(f"{replica!r} does not follow the primary:\n{log}") from None
        link.one_way_s, link.jitter_s = self._one_way_s, self._jitter_s
        for _ in range(WRITERS):
            writer = self.connect(primary)
            self._stack.push_async_callback(writer.close)
            self._idle_writers.put_nowait(writer)
        self._poller.start()
        self._stack.push_async_callback(self._poller.stop)

    async def _start_server(self, region: str, replication: Mapping[str, int]) -> None:
        directory = self._directory / region
        for attempt in range(1, PORT_ATTEMPTS_MAX + 1):
            self._ports[region] = port = free_ports(1)[0]
            self._readers[region] = reader = self.connect(region)
            self._stack.push_async_callback(reader.close)
            command = self._command(directory / "data", port, **replication)
            process = StoreProcess(command, directory, stop_signal=self.stop_signal)
            try:
                await process.start(lambda: self._answers(region))
            except GeoStoreError as error:
                if "in use" not in str(error) or attempt == PORT_ATTEMPTS_MAX:
                    raise
            else:
                self._processes[region] = process
                self._stack.push_async_callback(process.stop)
                return

    async def _answers(self, region: str) -> bool:
        try:
            await self._readers[region].run("SELECT 1")
        except ProbeError:
            return False
        return True

    async def _find_posts(self, post_ids: list[str]) -> list[str]:
        """Returns those of the posts that the replica has."""
        if self._watcher is None:
            return []
        try:
            rows = await self._watcher.run(self.find_posts, post_ids)
        except ProbeError as error:
            raise GeoStoreError(str(error)) from error
        return [row[0] for row in rows]

    async def _has_posts(self, region: str) -> bool:
        try:
            await self.read(region, "")
        except GeoStoreError:
            return False
        return True

    @abstractmethod
    def _url(self, port: int) -> str: ...

    @abstractmethod
    def _server(self, url: str) -> SqlServer: ...

    @abstractmethod
    async def _create_files(self, primary: Path, replica: Path) -> None:
        """Creates the files of both servers."""

    @abstractmethod
    def _command(self, data: Path, port: int, *, link: int = 0) -> list[str]:
        """Returns the command of a server. `link`: the port of the link, for the replica."""

    async def _follow(self, replica: SqlServer, link: int) -> None:
        """Starts the replication, if the replica has not done so."""


class PostgresStore(SqlStore):
    """PostgreSQL with a streaming standby. See `SqlStore`."""

    name = "postgres"
    stop_signal = signal.SIGINT
    create_posts = "CREATE TABLE posts (id text PRIMARY KEY, body bytea NOT NULL)"
    write_post = (
        "INSERT INTO posts VALUES ($1, $2) ON CONFLICT (id) DO UPDATE SET body = excluded.body"
    )
    write_marker = INSERT_INTO_POSTGRES.format("$1")
    find_posts = "SELECT id FROM posts WHERE id = ANY($1::text[])"
    read_post = "SELECT body FROM posts WHERE id = $1"
    measure = (
        "SELECT pg_total_relation_size('posts') + pg_total_relation_size('rendezvous_branches')"
    )

    def make_probe(self, region: str) -> Probe:
        """See `GeoStore.make_probe`."""
        return postgres_probe([self.url(region)], primary=region == self.writer_region)

    async def transactions(self) -> int:
        """Returns the number of transactions that the primary's connections have reported."""
        query = "SELECT sum(xact_commit + xact_rollback) FROM pg_stat_database"
        try:
            return int((await self._readers[self.writer_region].run(query))[0][0])
        except ProbeError as error:
            raise GeoStoreError(str(error)) from error

    async def fail_over(self) -> None:
        """Cuts the link, stops the primary and promotes the standby.

        Writes that the standby has not received are lost. It keeps all that it has shown.

        Raises:
            GeoStoreError: The standby was not promoted.
        """
        primary, standby = self.regions
        self.link.cut(reset=True)
        await self._processes[primary].stop()
        try:
            ((is_promoted,),) = await self._readers[standby].run("SELECT pg_promote(true, 25)")
        except ProbeError as error:
            raise GeoStoreError(f"the standby may not be promoted: {error}") from error
        if not is_promoted:
            raise GeoStoreError("the standby was not promoted within 25 s")

    async def fail_back(self) -> None:
        """Gives both servers their first roles again, with the data of the promoted one."""
        primary, standby = (self._directory / region / "data" for region in self.regions)
        await self._processes[self.regions[1]].stop()
        await asyncio.to_thread(shutil.rmtree, primary)
        await _run("cp", "-a", str(standby), str(primary))
        (standby / "standby.signal").touch()
        self.link.heal()
        for region in self.regions:
            await self.restart(region)

    def _url(self, port: int) -> str:
        return f"postgresql://postgres@{LOOPBACK}:{port}/postgres"

    def _server(self, url: str) -> SqlServer:
        return PostgresServer(url, timeout_s=ANSWER_TIMEOUT_S)

    async def _create_files(self, primary: Path, replica: Path) -> None:
        for directory in (primary, replica):
            directory.mkdir(mode=0o700)
            if os.geteuid() == 0:
                shutil.chown(directory, UNPRIVILEGED)
        initdb = [find_postgres("initdb"), "--auth=trust", "--no-sync", "--username=postgres"]
        options = ["--encoding=UTF8", "--locale=C", "-D", str(primary / "data")]
        await _run(*_without_root(), *initdb, *options)
        # A standby needs the same identity as its primary, so it starts with the same files.
        await _run("cp", "-a", str(primary / "data"), str(replica / "data"))
        (replica / "data" / "standby.signal").touch()

    def _command(self, data: Path, port: int, *, link: int = 0) -> list[str]:
        settings = {
            "listen_addresses": LOOPBACK,
            "port": port,
            "unix_socket_directories": "",
            "fsync": "off",
            "shared_buffers": "32MB",
            "wal_keep_size": "1GB",  # for a replica whose link was cut
            "wal_retrieve_retry_interval": "100ms",
            "primary_conninfo": f"host={LOOPBACK} port={link} user=postgres" if link else "",
        }
        options = [f"--{name}={value}" for name, value in settings.items()]
        return [*_without_root(), find_postgres("postgres"), "-D", str(data), *options]


class MysqlStore(SqlStore):
    """MariaDB with a replica that follows its GTIDs. See `SqlStore`."""

    name = "mysql"
    stop_signal = signal.SIGTERM
    create_posts = (
        "CREATE TABLE posts (id varchar(128) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY,"
        " body longblob NOT NULL)"
    )
    write_post = "INSERT INTO posts VALUES (%s, %s) ON DUPLICATE KEY UPDATE body = VALUES(body)"
    write_marker = INSERT_INTO_MYSQL.format("%s")
    find_posts = "SELECT id FROM posts WHERE id IN %s"
    read_post = "SELECT body FROM posts WHERE id = %s"
    measure = (
        "SELECT SUM(data_length + index_length) FROM information_schema.tables"
        " WHERE table_name IN ('posts', 'rendezvous_branches')"
    )

    def make_probe(self, region: str) -> Probe:
        """See `GeoStore.make_probe`."""
        return mysql_probe([self.url(region)], primary=region == self.writer_region)

    async def stored_bytes(self) -> int:
        """See `SqlStore.stored_bytes`."""
        # The server knows only estimates until it has analyzed the tables.
        await self._readers[self.writer_region].run(
            "ANALYZE NO_WRITE_TO_BINLOG TABLE posts, rendezvous_branches"
        )
        return await super().stored_bytes()

    def _url(self, port: int) -> str:
        return f"mysql://root@{LOOPBACK}:{port}/{DATABASE}"

    def _server(self, url: str) -> SqlServer:
        return MysqlServer(url, timeout_s=ANSWER_TIMEOUT_S)

    async def _create_files(self, primary: Path, replica: Path) -> None:
        for directory in (primary, replica):
            directory.mkdir(mode=0o700)
        await _run(
            _find("mariadb-install-db", "mariadb-server"),
            *("--no-defaults", f"--datadir={primary / 'data'}", f"--tmpdir={primary}", *_as_root()),
            *("--auth-root-authentication-method=normal", "--skip-test-db", REDO_LOG),
        )
        (primary / "data" / DATABASE).mkdir(mode=0o700)  # a database is a directory
        await _run("cp", "-a", str(primary / "data"), str(replica / "data"))

    def _command(self, data: Path, port: int, *, link: int = 0) -> list[str]:
        return [
            *(_find("mariadbd", "mariadb-server"), "--no-defaults", *_as_root()),
            # At its start, a server deletes the temporary tables of all others with this directory.
            *(f"--datadir={data}", f"--tmpdir={data.parent}"),
            *(f"--socket={port}.sock", f"--port={port}"),
            *(f"--bind-address={LOOPBACK}", "--skip-name-resolve", "--max-allowed-packet=64M"),
            *(f"--server-id={port}", "--log-bin=binlog", "--binlog-format=ROW"),
            *("--gtid-strict-mode=1", f"--read-only={int(bool(link))}", REDO_LOG),
            *("--innodb-flush-log-at-trx-commit=2", "--innodb-buffer-pool-size=64M"),
        ]

    async def _follow(self, replica: SqlServer, link: int) -> None:
        await replica.run(
            f"CHANGE MASTER TO MASTER_HOST='{LOOPBACK}', MASTER_PORT={link}, MASTER_USER='root',"
            " MASTER_USE_GTID=slave_pos, MASTER_CONNECT_RETRY=1"
        )
        await replica.run("START SLAVE")


DATABASE = "app"
REDO_LOG = "--innodb-log-file-size=8M"
UNPRIVILEGED = "nobody"


def find_postgres(program: str) -> str:
    """Returns the path of a program of PostgreSQL.

    Raises:
        GeoStoreError: It is not installed.
    """
    versions = sorted(Path(POSTGRES_DIRECTORIES).glob("*/bin"), key=lambda path: path.parent.name)
    return _find(program, "postgresql", os.pathsep.join(map(str, reversed(versions))))


def _find(program: str, package: str, more_directories: str = "") -> str:
    """Returns the path of a program."""
    path = os.pathsep.join((os.environ.get("PATH", os.defpath), "/usr/sbin", more_directories))
    found = shutil.which(program, path=path)
    if found is None:
        raise GeoStoreError(f"{program} is not installed; install the package {package}")
    return found


def _as_root() -> tuple[str, ...]:
    """Returns the option with which MariaDB accepts to run as root."""
    return ("--user=root",) if os.geteuid() == 0 else ()


def _without_root() -> tuple[str, ...]:
    """Returns the start of a command that PostgreSQL accepts, because it refuses to run as root.

    The user `nobody` keeps the right to enter directories that belong to root.
    """
    if os.geteuid() != 0:
        return ()
    rights = ("--inh-caps=+dac_override", "--ambient-caps=+dac_override", "--pdeathsig=KILL")
    user = ("--reuid", UNPRIVILEGED, "--regid", "nogroup", "--clear-groups")
    return (_find("setpriv", "util-linux"), *user, *rights, "--")


async def _run(*command: str) -> None:
    """Runs a command to its end. Kills it, with its own children, if the caller is cancelled."""
    starting = asyncio.ensure_future(
        asyncio.create_subprocess_exec(
            *command,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
    )
    try:
        process = await asyncio.shield(starting)
        output, _ = await process.communicate()
    except asyncio.CancelledError:
        process = await starting
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()
        raise
    if process.returncode:
        raise GeoStoreError(f"{command[0]} failed:\n{output.decode(errors='replace')[-2_048:]}")
