"""Real groups of servers on loopback: Sentinel, Patroni, Galera and Group Replication.

`hold` stops a group's replicas from applying writes, and `release` lets them continue.
"""
# ruff: noqa: S608 - only ports and positions

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from uuid import uuid4

import httpx
import psycopg
import pymysql
import pytest
import redis
from support import oracle_mysql
from support.waiting import until_sync

from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.sql import UNPRIVILEGED, _without_root, find_postgres

PATRONI = Path(sys.prefix, "patroni")
GALERA = Path("/usr/lib/galera/libgalera_smm.so")
ORDERS = "CREATE TABLE orders (id int PRIMARY KEY)"


def require(is_installed, name):
    if not is_installed:
        pytest.skip(f"{name} is not installed; run scripts/test --slow -m long")


def program(name):
    require(found := shutil.which(name) or shutil.which(name, path="/usr/sbin"), name)
    return found


def hand_over(directory):
    """Gives a directory to the user of `_without_root`."""
    if os.geteuid() == 0:
        shutil.chown(directory, UNPRIVILEGED)


def when_up(condition, what):
    """Like `until_sync`, for a condition that fails while a server is away."""

    def attempt():
        with suppress(redis.RedisError, psycopg.Error, pymysql.Error, httpx.HTTPError):
            if result := condition():
                return result
        time.sleep(0.2)  # tidy: allow sleeping-tests: a login every 10 ms starves the servers
        return None

    return until_sync(attempt, what, timeout_s=240)


class Processes(ExitStack):
    """Starts programs in a directory, which gets their logs, and kills them at the end."""

    def __init__(self, directory):
        super().__init__()
        self.directory = directory

    def start(self, name, *command, **options):
        guard = ["setpriv", "--pdeathsig", "KILL", "--"] if shutil.which("setpriv") else []
        with (self.directory / f"{name}.log").open("a") as log:
            options = {"stdout": log, "stderr": log, "cwd": self.directory} | options
            process = self.enter_context(subprocess.Popen([*guard, *map(str, command)], **options))
        self.callback(process.kill)
        return process

    def write(self, name, *lines):
        (path := self.directory / name).write_text("".join(f"{line}\n" for line in lines))
        return path


class SentinelGroup:
    """Three Redis servers under three Sentinels."""

    def __init__(self, processes):
        ports, self._running, self._clients = list(free_ports(6)), {}, {}
        self.primary, self.replicas, self.sentinels = ports[0], ports[1:3], ports[3:]
        self.urls = [f"redis://{LOOPBACK}:{port}/0" for port in ports[:3]]
        for port in ports:
            lines, mode = ['save ""', f"dbfilename {port}.rdb", "repl-diskless-sync-delay 0"], []
            if port in self.replicas:
                lines.append(f"replicaof {LOOPBACK} {self.primary}")
            elif port in self.sentinels:
                when_up(self._replicate, "replication")
                lines, mode = [f"sentinel monitor shop {LOOPBACK} {self.primary} 2"], ["--sentinel"]
                lines.append("sentinel failover-timeout shop 10000")
            file = processes.write(f"{port}.conf", f"bind {LOOPBACK}", f"port {port}", *lines)
            self._running[port] = processes.start(port, program("redis-server"), file, *mode)
            client = redis.Redis(LOOPBACK, port, protocol=2, socket_timeout=60)
            self._clients[port] = processes.enter_context(client)
        when_up(self._agree, "the Sentinels know the group")

    def hold(self):
        for port in self.replicas:
            self._clients[port].client_pause(600_000, all=False)

    def release(self):
        for port in self.replicas:
            self._clients[port].client_unpause()

    def switch_over(self):
        sentinel = self._clients[self.sentinels[0]]
        when_up(lambda: sentinel.sentinel_failover("shop"), "Sentinel begins the failover")
        self._await_promotion([self.primary, *self.replicas])

    def kill_primary(self):
        self._running[self.primary].kill()  # The Sentinels notice that after their default of 30 s.
        self._await_promotion(self.replicas)

    def _await_promotion(self, survivors):
        def promoted():
            port = self._clients[self.sentinels[0]].sentinel_master("shop")["port"]
            return port != self.primary and port

        self.primary = when_up(promoted, "a new primary")
        self.replicas = [port for port in survivors if port != self.primary]
        when_up(lambda: self._replicate() and self._agree(), "all follow the new primary")

    def _replicate(self):
        facts = [self._clients[port].info("replication") for port in self.replicas]
        links = {(one.get("master_port"), one.get("master_link_status")) for one in facts}
        return links == {(self.primary, "up")}

    def _agree(self):
        for sentinel in map(self._clients.get, self.sentinels):
            group, listed = sentinel.sentinel_master("shop"), sentinel.sentinel_slaves("shop")
            knows_all = {one["port"] for one in listed} >= set(self.replicas)
            if not knows_all or (group["port"], group["num-other-sentinels"]) != (self.primary, 2):
                return False
        return True


class PatroniGroup:
    """Three PostgreSQL members. HAProxy has a port for the leader, and one for the standbys."""

    def __init__(self, processes):
        require(PATRONI.exists(), "Patroni")
        etcd, peers, writes, reads, *ports = free_ports(10)
        self._apis, self._processes = dict(zip(ports[:3], ports[3:], strict=True)), processes
        self._http = processes.enter_context(httpx.Client(trust_env=False, timeout=120))
        url = f"http://{LOOPBACK}:{etcd}"
        processes.start(
            *("etcd", program("etcd"), f"--listen-peer-urls=http://{LOOPBACK}:{peers}"),
            *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
        )
        self._running = {port: self._start_member(port, etcd) for port in self._apis}
        self._start_haproxy({"primary": writes, "replica": reads})
        self.urls = [f"postgresql://app@{LOOPBACK}:{port}/shop" for port in (writes, reads)]
        hosts = ",".join(f"{LOOPBACK}:{port}" for port in self._apis)
        self.multi_host_urls = [
            f"postgresql://app@{hosts}/shop?target_session_attrs={role}"
            for role in ("primary", "prefer-standby")
        ]
        self._balancers, self.primary = (writes, reads), None
        self._await_promotion()
        self._locks = processes.enter_context(ExitStack())
        self._run(self.primary, "CREATE TABLE gate ()")
        self._run(self.primary, "CREATE ROLE app LOGIN")
        self._run(self.primary, "CREATE DATABASE shop OWNER app")
        self._run(self.primary, ORDERS, user="app", dbname="shop")
        self.release()

    def hold(self):
        """Makes replay wait for a lock. Patroni would undo `pg_wal_replay_pause`."""
        self.release()
        for port in self.replicas:
            reader = psycopg.connect(host=LOOPBACK, port=port, user="postgres")
            self._locks.enter_context(reader).execute("TABLE gate")
        self._run(self.primary, "TRUNCATE gate")

    def release(self):
        self._locks.close()
        position = self._run(self.primary, "SELECT pg_current_wal_flush_lsn()::text")
        self._on_standbys(f"SELECT pg_last_wal_replay_lsn() >= '{position}'")

    def switch_over(self):
        url = f"http://{LOOPBACK}:{self._apis[self.primary]}/switchover"
        self._http.post(url, json={"leader": f"m{self.primary}"})
        self._await_promotion()

    def kill_primary(self):
        self._running.pop(self.primary).kill()
        self._kill_postgres(self.primary)
        self._await_promotion()

    def _start_member(self, port, etcd):
        try:
            programs = Path(find_postgres("pg_controldata")).resolve().parent
        except GeoStoreError as error:
            pytest.skip(str(error))
        (home := self._processes.directory / str(port)).mkdir()
        hand_over(home)
        addresses = "listen", "connect_address"
        users = {"superuser": {"username": "postgres"}, "replication": {"username": "standby"}}
        settings = {
            "scope": "shop",
            "name": f"m{port}",
            "etcd3": {"host": f"{LOOPBACK}:{etcd}"},
            "restapi": dict.fromkeys(addresses, f"{LOOPBACK}:{self._apis[port]}"),
            "watchdog": {"mode": "off"},
            "bootstrap": {"dcs": {"loop_wait": 2}, "initdb": ["no-sync", {"encoding": "UTF8"}]},
            "postgresql": {
                **dict.fromkeys(addresses, f"{LOOPBACK}:{port}"),
                "data_dir": str(home / "data"),
                "bin_dir": str(programs),
                "authentication": users,
                "use_pg_rewind": True,
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "parameters": {
                    "unix_socket_directories": "",
                    "fsync": "off",
                    "max_standby_streaming_delay": -1,
                },
            },
        }
        file = self._processes.write(f"{port}.yml", json.dumps(settings))
        self._processes.callback(self._kill_postgres, port)
        environment = {"PATH": os.defpath, "HOME": str(home), "PYTHONPATH": str(PATRONI)}
        command = (*_without_root(), sys.executable, "-B", "-m", "patroni", file)
        return self._processes.start(port, *command, env=environment)

    def _kill_postgres(self, port):
        """Patroni detaches its server, which therefore outlives it."""
        file = self._processes.directory / str(port) / "data" / "postmaster.pid"
        with suppress(FileNotFoundError, ProcessLookupError):
            os.kill(abs(int(file.read_text().split()[0])), signal.SIGQUIT)

    def _start_haproxy(self, ports):
        lines = ["global", "maxconn 200", "defaults", "mode tcp", "balance roundrobin"]
        lines += (f"timeout {one} 10m" for one in ("connect", "client", "server", "check"))
        lines.append("default-server inter 1s rise 1 fall 2 on-marked-down shutdown-sessions")
        for role, port in ports.items():
            lines += (f"listen {role}", f"bind {LOOPBACK}:{port}", f"option httpchk GET /{role}")
            for member, api in self._apis.items():
                lines.append(f"server m{member} {LOOPBACK}:{member} check port {api}")
        file = self._processes.write("haproxy.cfg", *lines)
        self._processes.start("haproxy", program("haproxy"), "-db", "-f", file)

    def _await_promotion(self):
        def reached(balancer):
            return {self._run(balancer, "SELECT inet_server_port()") for _ in self._apis}

        def promoted():
            writable = "SELECT inet_server_port() WHERE NOT pg_is_in_recovery()"
            return (port := self._run(self._balancers[0], writable)) != self.primary and port

        self.primary = when_up(promoted, "a new leader")
        self.replicas = set(self._running) - {self.primary}
        self._on_standbys(f"SELECT sender_port = {self.primary:d} FROM pg_stat_wal_receiver")
        roles = [{self.primary}, self.replicas]
        when_up(lambda: list(map(reached, self._balancers)) == roles, "HAProxy knows the roles")

    def _on_standbys(self, query):
        when_up(lambda: all(self._run(port, query) for port in self.replicas), query)

    def _run(self, port, statement, *, user="postgres", dbname="postgres"):
        login = {"host": LOOPBACK, "port": port, "user": user, "dbname": dbname}
        with psycopg.connect(**login, autocommit=True) as connection:
            cursor = connection.execute(statement)
            return next(iter(cursor), [None])[0] if cursor.description else None


class _MysqlGroup:
    def __init__(self, processes):
        self._processes, self._admins, self.urls = processes, [], []
        # Galera's rsync does not write as root, and no other user may enter pytest's directory.
        self._directory = Path(processes.enter_context(TemporaryDirectory()))
        hand_over(self._directory)

    def run(self, node, *statements):
        with self._admins[node].cursor() as cursor:
            for statement in statements:
                cursor.execute(statement)
            return cursor.fetchall()

    def _files(self, port):
        for directory in (home := self._directory / str(port), home / "data"):
            directory.mkdir(exist_ok=True)
            hand_over(directory)
        return "--no-defaults", f"--datadir={home / 'data'}", f"--tmpdir={home}"

    def _launch(self, server, port, *options):
        command = *_without_root(), server, *self._files(port), *options
        return self._processes.start(port, *command, cwd=self._directory)

    def _start(self, server, port, *options):
        place = f"--bind-address={LOOPBACK}", f"--port={port}", "--socket=server.sock"
        self._launch(server, port, *place, *options)
        login = {"host": LOOPBACK, "port": port, "user": "root", "ssl_disabled": True}
        admin = when_up(lambda: pymysql.connect(**login, autocommit=True), "a login")
        self._admins.append(self._processes.enter_context(admin))
        self.urls.append(f"mysql://app@{LOOPBACK}:{port}/shop")

    def _create_shop(self):
        self.run(0, "CREATE DATABASE shop", "USE shop", ORDERS)
        self.run(0, "CREATE USER app", "GRANT ALL ON shop.* TO app")


class GaleraGroup(_MysqlGroup):
    """Two MariaDB nodes. Both take writes, and the second counts as the replica."""

    def __init__(self, processes):
        super().__init__(processes)
        require(GALERA.exists() and program("rsync"), "Galera")
        ports, seed, small = list(free_ports(8)), "", "--innodb-log-file-size=8M"
        for port, group, transfer, rsync in (ports[:4], ports[4:]):
            install = program("mariadb-install-db"), port, small, "--skip-test-db"
            login = "--auth-root-authentication-method=normal"
            if not seed:  # The second node copies the first.
                assert self._launch(*install, login).wait() == 0
            listeners = f"tcp://{LOOPBACK}:{group};ist.recv_addr={LOOPBACK}:{transfer}"
            self._start(
                *(program("mariadbd"), port, small, "--binlog-format=ROW", "--wsrep-on=ON"),
                *(f"--wsrep-provider={GALERA}", f"--wsrep-cluster-address=gcomm://{seed}"),
                *(f"--wsrep-node-address={LOOPBACK}:{group}", f"--wsrep-node-name=n{port}"),
                f"--wsrep-provider-options=gcache.size=8M;gmcast.listen_addr={listeners}",
                f"--wsrep-sst-receive-address={LOOPBACK}:{rsync}",
            )
            state = "SHOW STATUS LIKE 'wsrep_local_state_comment'"
            when_up(lambda state=state: self.run(-1, state)[0][1] == "Synced", "a synced node")
            seed = f"{LOOPBACK}:{group}"
        self._create_shop()
        self.release()

    def hold(self):
        self.release()
        self.run(1, "FLUSH TABLES WITH READ LOCK")

    def release(self):
        self.run(1, "UNLOCK TABLES", "SET wsrep_sync_wait = 1", "SELECT 1 FROM shop.orders")


class MultiPrimaryGroup(_MysqlGroup):
    """One MySQL server with the settings of multi-primary Group Replication.

    It stands in for a group, and never starts one: the plugin would listen on all interfaces.
    """

    def __init__(self, processes):
        super().__init__(processes)
        try:
            server, (port,) = oracle_mysql.find_server(), free_ports(1)
        except GeoStoreError as error:
            pytest.skip(str(error))
        install = server, port, *oracle_mysql.SMALL[:2], "--initialize-insecure"
        assert self._launch(*install).wait() == 0
        self._start(
            *(server, port, *oracle_mysql.SMALL, "--plugin-load-add=group_replication.so"),
            *(f"--group-replication-group-name={uuid4()}", "--group-replication-start-on-boot=OFF"),
            "--group-replication-single-primary-mode=OFF",
        )
        self._create_shop()
