"""Oracle's MySQL in place of MariaDB. `scripts/install/mysql` installs it."""

from __future__ import annotations

import os
from pathlib import Path

from rendezvous_raft.devcluster.topology import LOOPBACK
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.sql import DATABASE, MysqlStore, _as_root, _run

SMALL = ("--innodb-redo-log-capacity=8M", "--innodb-buffer-pool-size=64M", "--mysqlx=OFF")


def find_server():
    installed = Path(__file__).parents[2] / "build" / "mysql" / "bin"
    for directory in (installed, *map(Path, os.get_exec_path())):
        program = (directory / "mysqld").resolve()
        if program.name == "mysqld" and program.exists():  # MariaDB has a link of this name
            return str(program)
    raise GeoStoreError("Oracle's mysqld is not installed; run scripts/install/mysql")


class OracleMysqlStore(MysqlStore):
    async def _create_files(self, primary, replica):
        for directory in (primary, replica):
            directory.mkdir(mode=0o700)
        (start := primary / "start.sql").write_text(
            f"CREATE DATABASE {DATABASE};\nCREATE USER root@'{LOOPBACK}';\n"
            f"GRANT ALL ON *.* TO root@'{LOOPBACK}' WITH GRANT OPTION;\n"
        )
        await _run(
            *(find_server(), "--no-defaults", "--initialize-insecure", *_as_root(), *SMALL[:2]),
            *(f"--datadir={primary / 'data'}", f"--tmpdir={primary}", f"--init-file={start}"),
        )
        (primary / "data" / "auto.cnf").unlink()  # each server needs its own UUID
        await _run("cp", "-a", str(primary / "data"), str(replica / "data"))

    def _command(self, data, port, *, link=0):
        return [
            *(find_server(), "--no-defaults", *_as_root(), *SMALL),
            *(f"--datadir={data}", f"--tmpdir={data.parent}"),
            *(f"--socket={port}.sock", f"--port={port}", f"--bind-address={LOOPBACK}"),
            *(f"--server-id={port}", "--gtid-mode=ON", "--enforce-gtid-consistency"),
            *(f"--read-only={int(bool(link))}", "--skip-name-resolve", "--relay-log=relay"),
            *("--innodb-flush-log-at-trx-commit=2", "--sync-binlog=0"),
        ]

    async def _follow(self, replica, link):
        await replica.run(
            f"CHANGE REPLICATION SOURCE TO SOURCE_HOST='{LOOPBACK}', SOURCE_PORT={link},"
            " SOURCE_USER='root', SOURCE_AUTO_POSITION=1, SOURCE_CONNECT_RETRY=1"
        )
        await replica.run("START REPLICA")
