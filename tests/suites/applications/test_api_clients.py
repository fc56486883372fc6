"""With the rules of `init`, the API of NetBox is correct for clients that keep no cookies."""

from __future__ import annotations

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import httpx
import psycopg
import pytest
from installations import (
    PATIENCE_S,
    PRIMARY,
    Installation,
    install_rendezvous,
    redis,
    wait_until_listening,
)
from support.manual_router import write_router
from support.waiting import until_sync
from visits import GUNICORN, accepted

from rendezvous_raft.devcluster.topology import free_ports

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long(reason="installs NetBox"),
    pytest.mark.timeout(2 * PATIENCE_S),
]

CLIENTS = 4
ADDRESS_LOCK = 100_200
"""The advisory lock under which NetBox finds a free IP address and takes it."""


async def test_clients_without_cookies_get_the_answers_of_the_primary(postgres, tmp_path):
    plain, protected, log = await asyncio.to_thread(run_twice, postgres, tmp_path)

    assert plain == {
        "create and fetch": [500, 404],
        "fields after two patches": ["", "second"],
        "call with a revoked token": 200,
        "addresses": ["10.0.0.1/24"] * CLIENTS,
    }
    assert protected == {
        "create and fetch": [201, 200],
        "fields after two patches": ["first", "second"],
        "call with a revoked token": 403,
        "addresses": [f"10.0.0.{n + 1}/24" for n in range(CLIENTS)],
    }
    assert "Traceback" not in log
    assert "data may be missing" not in log, log


def run_twice(postgres, directory):
    """Returns the results without and with Rendezvous, and the log of the second run."""
    install_rendezvous("netbox")

    @contextmanager
    def installed(name, **options):
        postgres.make_replica_healthy()
        installation = Installation("netbox", directory / name, postgres, **options)
        write_router(installation.directory)
        with redis(directory) as url:
            installation.variables |= {
                "DJANGO_SETTINGS_MODULE": "netbox.settings",
                "NETBOX_CONFIGURATION": "netbox_configuration",
                "NETBOX_ROOT": str(installation.directory),
                "REDIS_URL": url,
            }
            yield installation

    with installed("original") as installation:
        installation.run("python -m netbox_tables")
    with installed("plain", template="original") as installation:
        plain = run(installation, postgres)
    with installed("protected", template="original") as installation:
        installation.protect()
        return plain, run(installation, postgres), installation.output()


def run(installation, postgres):
    (port,) = free_ports(1)
    command = f"{GUNICORN} --threads {CLIENTS} netbox.wsgi".format(port=port)
    with installation.start(command) as server:
        wait_until_listening(server, port)
        api = Api(port, postgres, installation.directory.name)
        return {
            "addresses": api.allocate_in_parallel(),
            "create and fetch": api.create_and_fetch(),
            "fields after two patches": api.patch_twice(),
            "call with a revoked token": api.use_revoked_token(),
        }


class Api:
    """The jobs of API clients. Each job prepares its rows, and then stops the replica."""

    def __init__(self, port, postgres, database):
        self._url, self._postgres, self._database = f"http://127.0.0.1:{port}", postgres, database
        self._ask_primary = partial(postgres.ask, PRIMARY, database=database)

    def create_and_fetch(self):
        self._postgres.make_replica_stuck()
        created = self._call("POST", "dcim/sites", name="new", slug="new")
        (number,) = self._ask_primary("SELECT id FROM dcim_site WHERE slug = 'new'")
        return [created.status_code, self._call("GET", f"dcim/sites/{number}").status_code]

    def patch_twice(self):
        self._postgres.make_replica_healthy()
        site = self._create("dcim/sites", name="old", slug="old")
        self._postgres.make_replica_stuck()
        accepted(self._call("PATCH", site, description="first"))
        accepted(self._call("PATCH", site, comments="second"))
        query = "SELECT ARRAY[description::text, comments] FROM dcim_site WHERE slug = 'old'"
        return self._ask_primary(query)[0]

    def use_revoked_token(self):
        self._postgres.make_replica_stuck()
        (number,) = self._ask_primary("SELECT id FROM users_token WHERE description = 'lost'")
        accepted(self._call("DELETE", f"users/tokens/{number}"))
        return self._call("GET", "dcim/sites", token="lost").status_code  # noqa: S106

    def allocate_in_parallel(self):
        """The replica stops only when all requests have begun, and wait for the lock."""
        self._postgres.make_replica_healthy()
        free = self._create("ipam/prefixes", prefix="10.0.0.0/24") + "/available-ips"
        waiting = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted"
        url = self._postgres.store.url(PRIMARY)
        with ThreadPoolExecutor(CLIENTS) as clients:
            with psycopg.connect(url, dbname=self._database, autocommit=True) as holder:
                holder.execute("SELECT pg_advisory_lock(%s)", [ADDRESS_LOCK])
                calls = [clients.submit(self._call, "POST", free) for _ in range(CLIENTS)]
                until_sync(lambda: self._ask_primary(waiting) == [CLIENTS], "all clients wait")
                self._postgres.make_replica_stuck()
            return sorted(accepted(one.result()).json()["address"] for one in calls)

    def _create(self, path, **fields):
        return f"{path}/{accepted(self._call('POST', path, **fields)).json()['id']}"

    def _call(self, method, path, *, token="main", **fields):  # noqa: S107
        """Makes a call with a new client, which has no cookies."""
        return httpx.request(
            method,
            f"{self._url}/api/{path}/",
            json=None if method == "GET" else fields,
            headers={"Authorization": f"Token {token * 10}"},
            timeout=PATIENCE_S,
            trust_env=False,
        )
