"""An application written against release 294f089. Every SDK must run it against every node.

Usage: released_application.py FUNCTION ENDPOINTS [ARGUMENT...]. Prints the result as JSON.
"""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import json
import os
import sqlite3
import sys
from contextlib import closing, contextmanager
from pathlib import Path

import rendezvous_raft as rv

TIMEOUT_S = 60


def tour(client, store):
    """Uses each kind of call, and lets a monitor close a branch."""
    with closing(client.subscribe("posts")) as events, client.request("tour") as request:
        assert next(events).kind is rv.SubscriptionEventKind.SYNCED
        client.register_request()
        specs = [
            rv.BranchSpec("posts", regions=["eu"], branch_id=name, tag="new", locator=b"\xff")
            for name in ("post-1", "post-2")
        ]
        client.register_branches(specs)
        assert client.wait_request(service="posts", timeout=0.1).timed_out
        assert client.check_request(service="posts").status is rv.Status.OPEN
        assert client.close_branch("post-1", "eu").closed
        make_visible(store, "post-2")
        assert not client.wait_request(service="posts", timeout=TIMEOUT_S).timed_out
        seen = list(itertools.islice(events, 4))
        assert client.check_request(service="posts").status is rv.Status.CLOSED
        assert (seen[0].request_id, seen[0].tag, seen[0].locator) == ("tour", "new", b"\xff")
        client.register_branch("posts", regions=["eu"], branch_id="never-visible")
        client.register_branch("mails", regions=["us"], parent_branch_id="post-1")
        assert client.fetch_dependencies(service="posts").direct == ("mails",)
        with closing(client.watch_request()) as changes:
            assert len(next(changes).branches) == 4
        with raises(rv.AlreadyExists):
            client.register_branch("mails", branch_id="post-1")
        context = request.context.encode()
    with raises(rv.RequestNotFound):
        client.wait_request("unknown", timeout=1)
    return {"events": [f"{one.kind.name} {one.branch_id}" for one in seen], "context": context}


def receive(client, context):
    """Returns the branches for which the receiver of a context waits."""
    with rv.use_context(rv.RendezvousContext.decode(context)):
        result = client.wait_request(service="posts", timeout=0.1)
    return [branch.branch_id for branch in result.open_branches]


def load(client, store, stop_file):
    """Writes and waits until a file exists. Prints the id of each finished request."""
    numbers = itertools.count()

    async def work(connection):
        while not Path(stop_file).exists():
            name = f"load-{os.getpid()}-{next(numbers)}"
            with connection.request(name):
                await connection.register_branch("posts", regions=["eu", "us"], branch_id=name)
                assert (await connection.check_request(service="posts")).status is rv.Status.OPEN
                make_visible(store, name)
                result = await connection.wait_request(service="posts", timeout=TIMEOUT_S)
                assert not result.timed_out
            sys.stdout.write(f"{name}\n")
            sys.stdout.flush()
            await asyncio.sleep(0.1)  # tidy: allow sleeping-tests: leaves time for the nodes

    async def work_concurrently():
        async with rv.AsyncClient(client.endpoints, region="eu", timeout=TIMEOUT_S) as connection:
            await asyncio.gather(*(work(connection) for _ in range(4)))

    asyncio.run(work_concurrently())


def fill(client):
    """Stores each kind of request twice: in a snapshot, and in the log after it."""
    for place in ("snapshot", "log"):
        client.register_request(f"{place}-empty")
        with client.request(f"{place}-settled"):
            client.close_branch(client.register_branch("posts", regions=["eu"]).branch_id, "eu")
        with client.request(f"{place}-open"):
            client.register_branch(
                "posts", regions=["eu", "us"], branch_id=place, tag="größe", locator=b"\0\xff"
            )
            client.close_branch(place, "eu")
            client.register_branch("mails", zone="later", parent_branch_id=place, monitored=False)
        if place == "snapshot":
            client.take_snapshot()


def fill_shards(client, *shards):
    """Stores a request with an open branch in each shard, and returns their contexts."""
    contexts = []
    for shard in shards:
        with client.request() as request:
            ulid = request.context.request_id[:26]
        with client.request(ulid if shard == "home" else f"{ulid}@shard.{shard}") as request:
            branch = client.register_branch(
                "posts", regions=["eu", "us"], tag="größe", locator=b"\0\xff"
            )
            client.close_branch(branch.branch_id, "eu")
            contexts.append(request.context.encode())
    return contexts


def contents(client):
    """Returns the branches of every request."""
    return {
        one.request_id: [
            dataclasses.asdict(branch)
            for branch in client.describe_request(one.request_id).branches
        ]
        for one in client.iter_requests()
    }


def make_visible(store, branch_id):
    with closing(sqlite3.connect(store, timeout=TIMEOUT_S)) as connection, connection:
        connection.execute("INSERT INTO rendezvous_branches VALUES (?)", (branch_id,))


@contextmanager
def raises(error):
    try:
        yield
    except error:
        return
    raise AssertionError(f"no {error.__name__}")


if __name__ == "__main__":
    assert Path(rv.__file__).parent.parent.samefile(Path.cwd()), "another SDK runs"
    function, endpoints, *arguments = sys.argv[1:]
    with rv.Client(endpoints.split(","), region="eu", timeout=TIMEOUT_S) as connected:
        json.dump(globals()[function](connected, *arguments), sys.stdout, default=str)
