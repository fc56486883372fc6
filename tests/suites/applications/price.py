"""Measures what lag and an outage of the cluster cost an application of the gate.

Each line compares the primary with that of the same application without a replica and without
Rendezvous. The CPU times need an idle machine. Over several runs, the median ratio of each line
for browsers must be at most 1.3 with the default rules, and at most 1.5 with those of
`init --fresh`. For API clients, it must be at most 1 at 50 ms of lag.

Browsers are measured with the default rules, with those of `init --fresh`, and in an outage. API
clients keep no cookies. They are measured as they are (api), when they return Rendezvous's token,
and with a primary that is 80 ms away (distant). Among 20 further browsers, 19 only read (readers).
"""

from __future__ import annotations

import argparse
import asyncio
import math
import statistics
from pathlib import Path

from crowds import LAG_S, Crowd
from installations import PRIMARY, ROOT, Postgres, install_rendezvous
from visits import APPLICATIONS, IHateMoneyApi

from chaos.metering.counting_postgres import CountingPostgres
from rendezvous_raft.devcluster.directories import temporary_directory
from rendezvous_raft.lab.interpreter import describe_interpreter

BROWSER_PARTS, API_PARTS = ("default", "fresh", "outage"), ("api", "token", "distant")
PARTS = (*BROWSER_PARTS, *API_PARTS, "readers")
READERS = 19
"""So many users only read for each one who writes."""
STUCK = math.inf
DISTANCE_S = 0.08
"""The round trip to a distant primary. The replica is near the application, and lags by half."""
PAUSE_S = 1.5
"""Users who never pause saturate the application. Its queue then hides the lag."""
PADDING_BYTES = 100_000
HEADINGS = (
    "         statements/request      primary's CPU      GET, ms   stale  rows/ connec-  growth",
    "requests  primary   replica  ms/request  ratio  median    p95  pages  1,000   tions      MB",
)


def parse_arguments():
    parser = argparse.ArgumentParser(prog="scripts/price", description=__doc__)
    names = [one.name for one in APPLICATIONS]
    parser.add_argument(
        "--application", choices=names, default="ihatemoney", help="of the browsers [ihatemoney]"
    )
    parser.add_argument("--users", type=positive, default=16, help="concurrent users [16]")
    parser.add_argument("--edits", type=positive, default=8, help="for each user and line [8]")
    parser.add_argument("--only", nargs="+", choices=PARTS, default=PARTS, help="[all]")
    parser.add_argument(
        "--checkout",
        type=lambda one: Path(one).resolve(),
        nargs="+",
        default=[ROOT],
        help="of Rendezvous; several are measured in turn [this one]",
    )
    return parser.parse_args()


def positive(text):
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


class Lines:
    """Measures one kind of user, and prints one line of costs for each situation."""

    def __init__(self, application, postgres, directory, options, *, readers=0):
        self.application, self.postgres, self._checkouts = application, postgres, options.checkout
        users = readers + 1 if readers else options.users
        self.crowd = Crowd(application, postgres, directory, users=users, counts_stale=True)
        self.load = {"edits": options.edits, "pause_s": PAUSE_S, "padding_bytes": PADDING_BYTES}
        self.load["readers"] = readers
        self._alone = None

    async def begin(self, title):
        """Prints the headings, and the line with which all others are compared."""
        self._alone = await self.crowd.without_replica(**self.load)
        print(f"\n{'':28}{HEADINGS[0]}\n{title:28}{HEADINGS[1]}  calls  terms")  # noqa: T201
        self.show("no replica", self._alone)

    async def versions(self):
        """Installs each checkout in turn."""
        for checkout in self._checkouts:
            await asyncio.to_thread(install_rendezvous, self.application.name, checkout)
            if len(self._checkouts) > 1:
                print(f"{checkout.name}:")  # noqa: T201
            yield

    async def with_lags(self, name, lags_s=(0, LAG_S, STUCK)):
        for lag_s in lags_s:
            if lag_s == STUCK:
                await asyncio.to_thread(self.postgres.make_replica_stuck)
            else:
                await asyncio.to_thread(self.postgres.make_replica_late, lag_s)
            lag = "stuck replica" if lag_s == STUCK else f"{1000 * lag_s:.0f} ms of lag"
            self.crowd.stale_pages.clear()
            before = await asyncio.to_thread(self.crowd.marker_rows)
            cost = await self.crowd.edit(**self.load)
            rows = await asyncio.to_thread(self.crowd.marker_rows) - before
            self.show(f"{name}, {lag}", cost, f"{1000 * rows / cost.requests:.0f}")

    async def far_from_primary(self):
        async with self.postgres.relay_to_primary() as link:
            for name, serving in (
                ("plain", self.crowd.unprotected()),
                ("default", self.crowd.standalone(fresh=False)),
            ):
                async with serving:
                    link.one_way_s = DISTANCE_S / 2
                    await asyncio.to_thread(self.postgres.make_replica_late, DISTANCE_S / 2)
                    await asyncio.to_thread(self.crowd.restart_workers)
                    # This opens the further connections, and lets each process see the distance.
                    await self.crowd.edit(edits=3, readers=self.load["readers"])
                    await self.with_lags(f"far, {name}", [DISTANCE_S / 2])
                    link.one_way_s = 0

    def show(self, name, cost, rows=""):
        primary = ""
        if count := cost.requests:
            ratio = cost.cpu_s / count / (self._alone.cpu_s / self._alone.requests)
            cuts_s = statistics.quantiles(self.crowd.latencies_s, n=20)
            primary = f"{cost.statements / count:9.1f}{cost.replica_statements / count:10.1f}"
            primary += f"{1000 * cost.cpu_s / count:12.2f}{ratio:7.2f}"
            primary += f"{1000 * cuts_s[9]:8.1f}{1000 * cuts_s[18]:7.1f}"
            primary += f"{len(self.crowd.stale_pages):7}{rows:>7}"
        others = f"{cost.connections:8}{cost.growth_mb:8.1f}{cost.calls:7}{cost.terms:7}"
        print(f"{name:28}{count:8}{primary:67}{others}", flush=True)  # noqa: T201


async def browsers(lines, parts):
    crowd = lines.crowd
    for rules in (one for one in ("default", "fresh") if one in parts):
        async with crowd.standalone(fresh=rules == "fresh"):
            await lines.with_lags(rules)
    if "outage" in parts:
        async with crowd.with_cluster(nodes=3):
            await asyncio.to_thread(lines.postgres.make_replica_late, 0)
            crowd.stale_pages.clear()
            lines.show("cluster up", await crowd.edit(**lines.load))
            during, recovery = await crowd.outage(**lines.load)
            lines.show("cluster down", during)
            lines.show("cluster returns", recovery)


async def api_clients(lines, parts):
    """Compare latencies with the lines `plain`, which use the replica without Rendezvous."""
    crowd = lines.crowd
    if "api" in parts:
        async with crowd.unprotected():
            await lines.with_lags("plain", [0])
        async with crowd.standalone(fresh=False):
            await lines.with_lags("default")
    if "token" in parts:
        lines.application.returns_token = True
        async with crowd.standalone(fresh=False):
            await lines.with_lags("token", [0, LAG_S])
        lines.application.returns_token = False
    if "distant" in parts:
        await lines.far_from_primary()


async def readers(lines, _parts):
    async with lines.crowd.unprotected():
        await lines.with_lags("plain", [0])
    async with lines.crowd.standalone(fresh=False):
        await lines.with_lags("default")
    await lines.far_from_primary()


async def main(options):
    (chosen,) = (one for one in APPLICATIONS if one.name == options.application)
    for title, application, measure, parts in (
        ("browsers", chosen, browsers, BROWSER_PARTS),
        ("API clients", IHateMoneyApi(), api_clients, API_PARTS),
        ("95 % readers", chosen, readers, ["readers"]),
    ):
        if not set(parts) & set(options.only):
            continue
        with temporary_directory("rendezvous-price-") as directory:
            async with CountingPostgres(directory, one_way_s=0) as store:
                postgres = Postgres(store, directory)
                postgres.configure(PRIMARY, autovacuum="off")  # It would disturb only some lines.
                count = READERS * (measure is readers)
                lines = Lines(application, postgres, directory, options, readers=count)
                await lines.begin(title)
                async for _ in lines.versions():
                    await measure(lines, options.only)
    print(f"\nMeasured on {describe_interpreter()}. The application runs on 3.11.")  # noqa: T201


if __name__ == "__main__":
    asyncio.run(main(parse_arguments()))
