"""The commands of the README protect applications that others wrote, and change nothing else."""

from __future__ import annotations

import asyncio
import re
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

import pytest
from installations import (
    PATIENCE_S,
    PRIMARY,
    REPLICA,
    Installation,
    install_rendezvous,
    redis,
    wait_until_listening,
)
from redis import Redis
from visits import APPLICATIONS, Addresses, MLflow

from rendezvous_raft.devcluster.topology import free_ports

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * PATIENCE_S)]

WHILE_HEALTHY = ("quince", "apricot")
WHILE_STUCK = ("mandarin", "nectarine")


@dataclass
class Page:
    status: int
    is_fresh: bool
    lines: list[str]


@dataclass
class Run:
    healthy: list[Page]
    connections: Counter[str]
    """Those that the application has opened from its start until the replica got stuck."""
    stuck: list[Page]
    output: str


@pytest.mark.parametrize(
    "application",
    [
        pytest.param(one, marks=[pytest.mark.long] * (one.name != "ihatemoney"))
        for one in (*APPLICATIONS, MLflow())
    ],
    ids=lambda one: one.name,
)
async def test_only_the_stale_pages_change(application, postgres, tmp_path):
    plain, protected = await asyncio.to_thread(run_twice, application, postgres, tmp_path)

    assert [(page.status, page.is_fresh) for page in plain.healthy] == [(200, True)] * 6
    for page, expected in zip(protected.healthy, plain.healthy, strict=True):
        assert page.lines == expected.lines
        assert page.status == expected.status
    assert {"primary", "replica"} <= plain.connections.keys()
    assert protected.connections == plain.connections + Counter(primary=application.checkpoints)

    assert [page.is_fresh for page in plain.stuck] == [False] * 6
    assert [(page.status, page.is_fresh) for page in protected.stuck] == [(200, True)] * 6
    assert not re.search("Traceback|data may be missing", protected.output), protected.output


def run_twice(application, postgres, directory):
    """Runs the application plain and protected, on two copies of one database."""
    install_rendezvous(application.name)
    (port,) = free_ports(1)

    @contextmanager
    def installed(name, **options):
        postgres.make_replica_healthy()
        installation = Installation(application.name, directory / name, postgres, **options)
        with redis(directory) as cache, redis(directory) as broker:
            addresses = Addresses(port, cache, broker)
            installation.variables |= application.settings(installation, addresses)
            yield installation, addresses

    with installed("original") as (installation, _):
        for command in application.set_up:
            installation.run(command)
    with installed("plain", template="original") as (installation, addresses):
        plain = run(application, installation, postgres, addresses)
    with installed("protected", template="original") as (installation, addresses):
        installation.protect()
        return plain, run(application, installation, postgres, addresses)


def run(application, installation, postgres, addresses):
    """Starts the application, and visits it with a healthy replica and then with a stuck one."""

    def connections():
        return Counter(
            primary=postgres.connections(PRIMARY),
            replica=postgres.connections(REPLICA),
            cache=cache.info("stats")["total_connections_received"],
        )

    def pages(words):
        found = []
        for word in words:
            for response in application.visit(browser, word):
                text = re.sub("|".join(application.varying), "…", response.text)
                with (installation.directory / "pages.txt").open("a", encoding="utf-8") as file:
                    file.write(f"{text}\n")
                found.append(Page(response.status_code, word in text, text.splitlines()))
        return found

    browser = application.client(addresses.port)
    with browser, Redis.from_url(addresses.cache) as cache, ExitStack() as processes:
        before = connections()
        for command in application.commands:
            last = processes.enter_context(installation.start(command.format(port=addresses.port)))
        wait_until_listening(last, addresses.port)
        application.log_in(browser)
        healthy = pages(WHILE_HEALTHY)
        opened = connections() - before
        postgres.make_replica_stuck()
        return Run(healthy, opened, pages(WHILE_STUCK), installation.output())
