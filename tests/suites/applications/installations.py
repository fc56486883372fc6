"""Runs an installed application on PostgreSQL, plain or with the commands of the README."""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import socket
import subprocess
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pytest
import trustme
from support.waiting import until_sync

from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.topology import free_ports

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
INSTALLED = (ROOT / "build" / "applications").resolve()  # Worktrees may share it by a link.
RUN_ID = os.environ.get("PYTEST_XDIST_TESTRUNUID") or os.urandom(8).hex()
PATIENCE_S = 900
PRIMARY, REPLICA = "eu", "us"
DATABASE_PASSWORD = "only-for-tests"  # noqa: S105


def install_rendezvous(name, tree=ROOT):
    """Installs a checkout beside an application, and changes none of the pinned versions.

    It first installs the application itself if that is one of `requirements/on_demand`.
    """
    if not (INSTALLED / ".installed").exists():
        pytest.skip("the applications are not installed; run scripts/install/applications")
    # Workers share the environment, and a second installation would break a running application.
    wanted = f"{RUN_ID} {tree}"
    with (INSTALLED / f".{name}.rendezvous").open("a+") as stamp:
        fcntl.flock(stamp, fcntl.LOCK_EX)
        stamp.seek(0)
        if stamp.read() != wanted:
            stamp.truncate(0)
            _install(name, tree)
            stamp.write(wanted)


def _install(name, tree):
    (pins,) = (HERE / "requirements").rglob(f"{name}.txt")
    target = "--python", INSTALLED / name, "--build-constraints", "constraints.txt"

    def uv(*arguments):
        program = INSTALLED / "tools" / "bin" / "uv"
        options = "--quiet", "--system-certs", "--no-python-downloads"
        subprocess.run([program, *arguments, *options], cwd=tree, check=True)

    if pins.parent.name == "on_demand":
        python = _python_of_image() if name == "netbox" else "3.11"  # NetBox needs a newer one.
        uv("venv", "--no-project", "--allow-existing", "--python", python, INSTALLED / name)
        uv("pip", "sync", *target, pins)
    uv("pip", "install", *target, "--reinstall-package=rendezvous-raft", "--constraints", pins, ".")


def _python_of_image():
    script = '. scripts/_environment.sh && use_python_of_image && echo "$PYTHON"'
    return subprocess.check_output(["bash", "-c", script], cwd=ROOT, text=True).strip()


class Postgres:
    """A primary and its streaming replica. Applications use the role `app`, which is no superuser.

    The event loop carries the replication, so call the methods in another thread.
    """

    def __init__(self, store, directory):
        self.store, self._directory = store, directory
        self._relays = {}
        """The addresses through which applications reach distant servers."""
        self.configure(PRIMARY, synchronous_commit="remote_apply", log_connections="on")
        self.configure(REPLICA, log_connections="on")

    def url(self, server, database):
        address = self.store.url(server).partition("@")[2].partition("/")[0]
        return f"postgresql://app@{self._relays.get(server, address)}/{database}"

    @asynccontextmanager
    async def relay_to_primary(self):
        """Yields a link that new installations use. Its `one_way_s` sets their distance."""
        port = urlsplit(self.store.url(PRIMARY)).port
        async with DelayLink(target_host="127.0.0.1", target_port=port, one_way_s=0) as link:
            self._relays[PRIMARY] = link.address
            yield link
            del self._relays[PRIMARY]

    def ask(self, server, statement, database="postgres"):
        with psycopg.connect(
            self.store.url(server), dbname=database, autocommit=True
        ) as connection:
            cursor = connection.execute(statement)
            return [row[0] for row in cursor] if cursor.description else []

    def configure(self, server, **settings):
        for name, value in settings.items():
            self.ask(server, f"ALTER SYSTEM SET {name} = '{value}'")
        self.ask(server, "SELECT pg_reload_conf()")

    def require_tls_and_password(self):
        """Makes logins to the primary take as many round trips as those to a managed database."""
        data = self._directory / PRIMARY / "data"
        key, rules = data / "server.pem", data / "pg_hba.conf"
        trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(key)
        key.chmod(0o600)
        shutil.chown(key, data.owner())
        rules.write_text("host all app all scram-sha-256\n" + rules.read_text())
        self.ask(PRIMARY, f"ALTER ROLE app PASSWORD '{DATABASE_PASSWORD}'")
        self.configure(PRIMARY, ssl_cert_file=key.name, ssl_key_file=key.name, ssl="on")
        self._wait_for(PRIMARY, "SELECT ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()", True)

    def make_replica_healthy(self):
        """Lets each commit wait until the replica shows it, so that no read is ever late."""
        self.store.link.one_way_s = 0
        self.ask(REPLICA, "SELECT pg_wal_replay_resume()")
        self.configure(PRIMARY, synchronous_standby_names="*")
        self._wait_for(PRIMARY, "SELECT sync_state FROM pg_stat_replication", "sync")

    def make_replica_late(self, lag_s):
        """Delays the replication. No commit waits for it."""
        self.configure(PRIMARY, synchronous_standby_names="")
        self.store.link.one_way_s = lag_s
        self._wait_for(PRIMARY, "SELECT sync_state FROM pg_stat_replication", "async")

    def make_replica_stuck(self):
        """Stops the replay. The replica stays connected, and answers queries."""
        self.configure(PRIMARY, synchronous_standby_names="")
        self.ask(REPLICA, "SELECT pg_wal_replay_pause()")
        self._wait_for(REPLICA, "SELECT pg_get_wal_replay_pause_state()", "paused")

    def connections(self, server):
        """Returns how many connections applications have opened so far."""
        log = (self._directory / server / "server.log").read_text()
        return log.count("connection authorized: user=app ")

    def _wait_for(self, server, query, state):
        until_sync(lambda: self.ask(server, query) == [state], f"the replica is {state}")


class Installation:
    """An application with its own directory, and a database that has the name of the directory."""

    def __init__(self, name, directory, postgres, *, template="template0"):
        directory.mkdir()
        postgres.ask(PRIMARY, f"CREATE DATABASE {directory.name} OWNER app TEMPLATE {template}")
        self.directory = directory
        self.primary_url = postgres.url(PRIMARY, directory.name)
        self.replica_url = postgres.url(REPLICA, directory.name)
        self.variables = {
            "PATH": f"{INSTALLED / name / 'bin'}{os.pathsep}{os.environ['PATH']}",
            "HOME": str(directory),
            "PYTHONPATH": str(HERE / "additions"),
            "PYTHONHASHSEED": "0",  # Pages may show sets.
            "PYTHONUNBUFFERED": "1",
            "RARE_GC": os.environ.get("RARE_GC", ""),
            "PGPASSWORD": DATABASE_PASSWORD,
            "PRIMARY_URL": self.primary_url,
            "REPLICA_URL": self.replica_url,
        }
        self._launcher = []
        self._log = directory / "output.log"

    def protect(self, *options):
        """Follows the README. Later commands start with `rendezvous run`."""
        urls = self.primary_url, self.replica_url
        self.run("rendezvous init --standalone --apply-schema", *options, *urls)
        self.run("rendezvous doctor", *urls)
        self._log.unlink()
        self._launcher = ["rendezvous", "run"]

    def output(self):
        return self._log.read_text(errors="replace")

    def run(self, line, *arguments, statuses=(0,)):
        with self.start(line, *arguments) as process:
            assert process.wait(PATIENCE_S) in statuses, f"`{line}` has failed"

    @contextmanager
    def start(self, line, *arguments):
        """Runs a command during the block. An error of the block gets the end of the output."""
        with self._log.open("a") as log:
            process = subprocess.Popen(
                [*self._launcher, *line.split(), *arguments],
                cwd=self.directory,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        try:
            yield process
        except Exception as error:
            if not hasattr(error, "__notes__"):
                error.add_note(f"The end of {self._log}:\n{self.output()[-4_000:]}")
            raise
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@contextmanager
def redis(directory):
    """Runs an empty Redis that no other test uses, and yields its URL."""
    if not shutil.which("redis-server"):
        pytest.skip("redis-server is not installed")
    (port,) = free_ports(1)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
    with subprocess.Popen(command, cwd=directory, stdout=subprocess.DEVNULL) as process:
        try:
            wait_until_listening(process, port)
            yield f"redis://127.0.0.1:{port}/0"
        finally:
            process.kill()


def wait_until_listening(process, port):
    def listens():
        assert process.poll() is None, f"{process.args} has ended"
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    until_sync(listens, f"{process.args} listens", timeout_s=PATIENCE_S)
