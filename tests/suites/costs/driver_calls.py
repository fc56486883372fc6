"""Times ordinary calls of each driver and interface, with Rendezvous and without.

For each subject, two processes run `timed_calls.py`, one of them under `rendezvous run`. They take
turns, so that both meet the same changes of the machine's speed. Each figure is the best round.

The rules are those of `rendezvous init --standalone`, and the replicas are healthy. DynamoDB, S3,
the shims, the JSON API and the commands use a cluster of one node. moto stands in for AWS.
"""
# ruff: noqa: T201

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import tempfile
import time
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack
from pathlib import Path

from timed_calls import SUBJECTS

from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports

RENDEZVOUS = [sys.executable, "-m", "rendezvous_raft"]
AWS_RULES = """
[[receive]]
start_requests = true
[[dynamodb]]
service = "items"
patterns = ["*"]
regions = ["eu"]
[[s3]]
service = "files"
patterns = ["*"]
regions = ["eu"]
"""
LINE = "{:24}{:36}{:>10}{:>10}{:>7}{:>14}"


async def start_node(stack, directory):
    """Returns the variables that lead to a new node."""
    grpc, http = (f"{LOOPBACK}:{port}" for port in free_ports(2))
    flags = ["--grpc-address", grpc, "--http-address", http, f"--data-dir={directory}/node"]
    command = [*RENDEZVOUS, "server", "run", *flags]
    node = NodeProcess(name="node", command=command, http_address=http, log_path=directory / "log")
    await node.start()
    stack.push_async_callback(node.stop)
    await node.wait_until_ready(time.monotonic() + 60)
    return {"RENDEZVOUS_ENDPOINTS": grpc, "RENDEZVOUS_REGION": "eu", "NODE": f"http://{http}"}


async def start_store(stack, kind, directory):
    """Starts a datastore, and writes its rules. Returns the variables that lead to it."""
    from rendezvous_raft.lab.stores import dynamodb, mongodb, redis, sql

    store_class, url_of = {
        "postgres": (sql.PostgresStore, sql.PostgresStore.url),
        "mysql": (sql.MysqlStore, sql.MysqlStore.url),
        "redis": (redis.RedisStore, lambda store, region: store.server(region).url),
        "mongodb": (
            mongodb.MongoDbStore,
            lambda store, region: f"mongodb://{store.address(region)}/shop?directConnection=true",
        ),
        "aws": (dynamodb.DynamoDbStore, lambda store, region: store.address(region)),
    }[kind]
    options = {"can_fail": False} if kind in {"mongodb", "aws"} else {}
    store = await stack.enter_async_context(store_class(directory, one_way_s=0.0, **options))
    urls = [url_of(store, region) for region in store.regions]
    if kind == "aws":
        (directory / "rendezvous-rules.toml").write_text(AWS_RULES)
    else:
        command = [*RENDEZVOUS, "init", "--quiet", "--standalone", "--apply-schema", *urls]
        init = await asyncio.create_subprocess_exec(*command, cwd=directory, stdout=PIPE)
        await init.communicate()
        assert init.returncode == 0, "`rendezvous init` has failed"
    return {"PRIMARY": urls[0], "REPLICA": urls[1], "SPACE": getattr(store, "space", "")}


async def measure(subject, directory, variables, options):
    """Yields each call's name, and its best times without and with Rendezvous."""
    program = [sys.executable, str(Path(__file__).with_name("timed_calls.py")), subject]
    launcher = [*RENDEZVOUS, "run"] if SUBJECTS[subject].is_instrumented else []
    # The log gets warnings that the set-up causes, such as those about missing monitors.
    with (log := directory / "stderr").open("w") as stderr:
        streams = {"stdin": PIPE, "stdout": PIPE, "stderr": stderr}
        processes = [
            await asyncio.create_subprocess_exec(
                *command, cwd=directory, env=os.environ | variables, **streams
            )
            for command in ([*program, "without"], [*launcher, *program, "with"])
        ]

    async def ask(process, *words):
        process.stdin.write(json.dumps(words).encode() + b"\n")
        answer = await process.stdout.readline()
        assert answer, f"the process for {subject} has failed:\n{log.read_text()}"
        return json.loads(answer)

    try:
        names, _ = [await ask(process) for process in processes]
        for name in names:
            rounds = [
                [await ask(process, name, options.seconds) for process in processes]
                for _ in range(options.rounds)
            ]
            yield name, *map(min, zip(*rounds, strict=True))
    finally:
        for process in processes:
            process.stdin.close()
            await process.wait()


async def run(options, root):
    print(LINE.format("subject", "call", "µs without", "µs with", "ratio", "added CPU µs"))
    subjects = {name: SUBJECTS[name] for name in options.subjects or SUBJECTS}
    async with AsyncExitStack() as for_node:
        needs_node = any(one.needs_node for one in subjects.values())
        node = await start_node(for_node, root) if needs_node else {}
        for kind in dict.fromkeys(one.store for one in subjects.values()):
            (directory := root / kind).mkdir()
            async with AsyncExitStack() as stack:
                store = await start_store(stack, kind, directory)
                for subject in (name for name, one in subjects.items() if one.store == kind):
                    variables = store | (node if subjects[subject].needs_node else {})
                    async for name, plain, ours in measure(subject, directory, variables, options):
                        times = f"{plain[0]:.0f}", f"{ours[0]:.0f}", f"{ours[0] / plain[0]:.2f}"
                        cpu = f"{ours[1] - plain[1]:.0f}"
                        print(LINE.format(subject, name, *times, cpu), flush=True)


def main():
    parser = argparse.ArgumentParser(prog="scripts/driver_calls", description=__doc__)
    parser.add_argument("subjects", nargs="*", help=f"of {', '.join(SUBJECTS)}; default: all")
    parser.add_argument("--rounds", type=int, default=3, help="requests for each call and process")
    parser.add_argument("--seconds", type=float, default=0.08, help="the length of a round")
    options = parser.parse_args()
    if unknown := set(options.subjects) - set(SUBJECTS):
        parser.error(f"unknown subjects: {', '.join(unknown)}")
    with tempfile.TemporaryDirectory() as root:
        asyncio.run(run(options, Path(root)))


if __name__ == "__main__":
    main()
