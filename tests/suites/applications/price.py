"""Measures what lag and an outage of the cluster cost an application of the gate.

Each line compares the primary with that of the same application without a replica and without
Rendezvous. The CPU times need an idle machine. Over several runs, the median ratio of each line
must be at most 1.3 with the default rules, and at most 1.5 with those of `init --fresh`.
"""

from __future__ import annotations

import argparse
import asyncio

from crowds import LAG_S, Crowd
from installations import PRIMARY, Postgres
from visits import APPLICATIONS

from chaos.metering.counting_postgres import CountingPostgres
from rendezvous_raft.devcluster.directories import temporary_directory
from rendezvous_raft.lab.interpreter import describe_interpreter

PARTS = ("default", "fresh", "outage")
PAUSE_S = 1.5
"""Users who never pause saturate the application. Its queue then hides the lag."""
PADDING_BYTES = 100_000
HEADINGS = (
    "         statements/request      primary's CPU connec-  growth",
    "requests  primary   replica  ms/request  ratio   tions      MB  calls  terms",
)


def parse_arguments():
    parser = argparse.ArgumentParser(prog="scripts/price", description=__doc__)
    names = [one.name for one in APPLICATIONS]
    parser.add_argument("--application", choices=names, default="ihatemoney", help="[ihatemoney]")
    parser.add_argument("--users", type=positive, default=16, help="concurrent users [16]")
    parser.add_argument("--edits", type=positive, default=8, help="for each user and line [8]")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="[all]")
    return parser.parse_args()


def positive(text):
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


async def measure(crowd, postgres, options):
    """Runs the selected parts, and prints one line of costs for each situation."""
    load = {"edits": options.edits, "pause_s": PAUSE_S, "padding_bytes": PADDING_BYTES}
    alone = await crowd.without_replica(**load)

    def show(name, cost):
        primary = ""
        if count := cost.requests:
            ratio = cost.cpu_s / count / (alone.cpu_s / alone.requests)
            primary = f"{cost.statements / count:9.1f}{cost.replica_statements / count:10.1f}"
            primary += f"{1000 * cost.cpu_s / count:12.2f}{ratio:7.2f}"
        others = f"{cost.connections:8}{cost.growth_mb:8.1f}{cost.calls:7}{cost.terms:7}"
        print(f"{name:24}{count:8}{primary:38}{others}", flush=True)  # noqa: T201

    print(*(" " * 24 + line for line in HEADINGS), sep="\n")  # noqa: T201
    show("no replica", alone)
    for rules in (one for one in PARTS[:2] if one in options.only):
        async with crowd.standalone(fresh=rules == "fresh"):
            for lag_s in (0, LAG_S):
                await asyncio.to_thread(postgres.make_replica_late, lag_s)
                show(f"{rules}, {1000 * lag_s:.0f} ms of lag", await crowd.edit(**load))
            await asyncio.to_thread(postgres.make_replica_stuck)
            show(f"{rules}, stuck replica", await crowd.edit(**load))
    if "outage" in options.only:
        async with crowd.with_cluster(nodes=3):
            await asyncio.to_thread(postgres.make_replica_late, 0)
            show("cluster up", await crowd.edit(**load))
            during, recovery = await crowd.outage(**load)
            show("cluster down", during)
            show("cluster returns", recovery)


async def main(options):
    (application,) = (one for one in APPLICATIONS if one.name == options.application)
    with temporary_directory("rendezvous-price-") as directory:
        async with CountingPostgres(directory, one_way_s=0) as store:
            postgres = Postgres(store, directory)
            postgres.configure(PRIMARY, autovacuum="off")  # It would run during only some lines.
            crowd = Crowd(application, postgres, directory, users=options.users)
            await measure(crowd, postgres, options)
    print(f"Measured on {describe_interpreter()}. The application runs on 3.11.")  # noqa: T201


if __name__ == "__main__":
    asyncio.run(main(parse_arguments()))
