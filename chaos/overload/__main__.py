"""Measures nodes under CPU quotas, and prints a table.

  curve        offers multiples of the capacity, and half of the capacity after each
  situations   offers 80 % of the capacity while something happens; fails if a node refuses
  shards       compares the capacity of two and three shards with that of one cluster

Exits with 1 after a refusal in a situation or an election in the curve, and with 3 if the machine
has no CPU quotas or is too busy to offer the load.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import statistics
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import AsyncExitStack

import structlog

from chaos.overload.site import GOOD, Load, Site, slow_site
from chaos.running.hooks import hooks_of
from rendezvous_raft.devcluster.shards import running_gateway
from rendezvous_raft.devcluster.topology import RegionLatencies
from rendezvous_raft.errors import Overloaded
from rendezvous_raft.lab.local_cluster import NODE_REGIONS
from rendezvous_raft.lab.quotas import RTT_MS, NoQuota, check_quotas

SITUATIONS = {
    "steady": "nothing happens",
    "slow-member": "the member without callers gets a quarter of its CPU time",
    "distant-member": f"that member is {RTT_MS} ms away",
    "slow-disk": "each sync of that member takes 500 ms longer",
    "slow-disks": "each sync of every member takes 100 ms longer",
    "snapshot": "all members take a snapshot at once",
    "failover": "the leader is killed",
    "burst": "the requests of half a second at full capacity arrive at once, on top of the load",
    "big-caller": "the only caller registers 500 branches with each call",
    "gateway": "32 writers share a gateway",
}
SHARE = 0.8
"""The load in a situation, as a share of the capacity."""
PATIENCE_S = 60
"""The longest wait for a recovery."""
BEHIND_S_MAX = 1.0
"""A measurement is invalid if a request began this late."""


class TooBusy(Exception):
    """This process could not offer the load on time."""


def main(words: Sequence[str] | None = None) -> int:
    """Runs the measurement that the command line chooses, and returns the exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m chaos.overload",
        description=__doc__,
        epilog="situations:\n" + "\n".join(f"  {n:16}{text}" for n, text in SITUATIONS.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    measurements = {"curve": _curve, "situations": _situations, "shards": _shards}
    add = parser.add_argument
    add("measurement", choices=measurements)
    add("--cores", type=_positive, default=0.1, help="the quota of each node; default: 0.1")
    add("--seconds", type=_positive, default=16, help="the length of each load; default: 16")
    add("--capacity", type=_positive, help="requests per second; default: measured")
    add("--outstanding", type=int, help="for each shard; default: 64, and 256 for shards")
    add("--factors", type=_positive, nargs="+", default=[0.8, 2, 3, 5], help="for curve")
    add("--only", nargs="+", choices=SITUATIONS, default=SITUATIONS, metavar="SITUATION")
    add("--shards", type=int, nargs="+", default=[2, 3], help="default: 2 3")
    add("--runs", type=int, default=3, help="for shards; default: 3")
    options = parser.parse_args(words)
    if options.outstanding is None:  # 256 get more through, but take about a second each
        options.outstanding = 256 if options.measurement == "shards" else 64
    if min(options.outstanding, options.runs, *options.shards) < 1:
        parser.error("--outstanding, --runs and --shards must be at least 1")
    try:
        check_quotas()
        return 1 if asyncio.run(measurements[options.measurement](options)) else 0
    except (NoQuota, TooBusy) as error:
        print(f"invalid: {error}", file=sys.stderr)
        return 3


async def _curve(options: argparse.Namespace) -> int:
    """Prints a line for each overload, and returns the number of elections."""
    capacity, elections = await _capacity(options), 0
    _head("offered", "goodput", "failures", "shed", "elections", "recovery")
    for factor in options.factors:
        async with slow_site(options.cores) as site:
            load, term = await _warm_load(site), await site.term()
            await load.offer(factor * capacity, options.seconds)
            # The first half does not count, because the queues are still filling.
            half_s, now_s = options.seconds / 2, time.monotonic()
            outcomes = load.outcomes(now_s - half_s, now_s)
            recovery_s = await load.recovery_s(capacity / 2, PATIENCE_S)
            shed, terms = await site.shed(), await site.term() - term
        goodput = f"{outcomes[GOOD] / half_s / capacity:.0%}"
        _line(f"{factor:.0%}", goodput, _failures(outcomes), shed, terms, f"{recovery_s} s")
        _check_punctual(load)
        elections += terms
    return elections


async def _situations(options: argparse.Namespace) -> int:
    """Prints a line for each situation, and returns the number of refusals."""
    capacity, refusals = await _capacity(options), 0
    _head("situation", "good", "slowest", "failures", "shed", "elections")
    for name in options.only:
        distances = f"eu-ap={RTT_MS},us-ap={RTT_MS}" if name == "distant-member" else ""
        latencies = RegionLatencies.parse(distances, regions=NODE_REGIONS)
        async with slow_site(options.cores, latencies=latencies) as site:
            load = await _warm_load(site, gateway_callers=32 if name == "gateway" else 0)
            load.branches, term = 500 if name == "big-caller" else 1, await site.term()
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(load.offer(SHARE * capacity / load.branches, options.seconds))
                await asyncio.sleep(options.seconds / 4)
                await _cause(name, site, load, options.cores, capacity)
            await load.finish()
            site.limit(
                site.nodes.names[-1], 1
            )  # a slow member would not return its metrics in time
            shed, terms = await site.shed(), await site.term() - term
        outcomes = load.outcomes()
        good = f"{outcomes[GOOD]} of {outcomes.total()}"
        slowest_s = max(one.ended_s - one.began_s for one in load.ended)
        _line(name, good, f"{slowest_s:.1f} s", _failures(outcomes), shed, terms)
        _check_punctual(load)
        refusals += shed + outcomes[Overloaded.__name__]
    return refusals


async def _cause(situation: str, site: Site, load: Load, cores: float, capacity: float) -> None:
    """Causes a situation that begins under load."""
    nodes, directory = site.nodes, site.nodes.cluster.settings.data_dir
    leader, _, spare = nodes.names
    if situation == "slow-member":
        site.limit(spare, cores / 4)
    elif situation == "slow-disk":
        hooks_of(directory / spare / "node.toml").sync_delay_s = 0.5
    elif situation == "slow-disks":
        for name in nodes.names:
            hooks_of(directory / name / "node.toml").sync_delay_s = 0.1
    elif situation == "snapshot":
        await asyncio.gather(*(client.take_snapshot() for client in nodes.clients.values()))
    elif situation == "failover":
        await site.shed()
        await nodes.kill([leader])
    elif situation == "burst":
        for _ in range(round(capacity / 2)):
            load.begin(time.monotonic())


async def _shards(options: argparse.Namespace) -> int:
    """Prints the gain for each number of shards.

    A single cluster runs at the same time, because the speed of a virtual machine varies by more
    than the gain. If this process were the bottleneck, the gain would only mirror the load. The
    last column shows that the nodes are the bottleneck.
    """
    _head("shards", "requests/s", "of one cluster", "gain", "quota used by the busiest nodes")
    gains: dict[int, list[float]] = {count: [] for count in options.shards}
    for count in options.shards * options.runs:
        (rate, used), (single, single_used) = await _measure(options, count, 1)
        gains[count].append(rate / single)
        shares = ", ".join(f"{share:.0%}" for share in (*used, *single_used))
        _line(count, f"{rate:.0f}", f"{single:.0f}", f"{rate / single:.2f}", shares)
    for count, found in gains.items():
        print(f"{count} shards gain {statistics.median(found):.2f} (worst: {min(found):.2f})")
    return 0


async def _capacity(options: argparse.Namespace) -> float:
    capacity: float = options.capacity or (await _measure(options, 1))[0][0]
    print(f"capacity: {capacity:.0f} requests/s\n", flush=True)
    return capacity


async def _measure(options: argparse.Namespace, *counts: int) -> list[tuple[float, list[float]]]:
    """Loads new sites with these numbers of shards at the same time.

    Returns the capacity of each site, and the share of its quota that the busiest node of each
    shard has used.
    """

    async def measure(site: Site, load: Load, shards: int) -> tuple[float, list[float]]:
        before, began_s = site.cpu_seconds(), time.monotonic()
        if not (rate := await load.capacity(shards * options.outstanding, options.seconds)):
            raise TooBusy(f"no request succeeded ({_failures(load.outcomes())}); raise --cores")
        quota_s = options.cores * (time.monotonic() - began_s)
        used = [(cpu_s - before[name]) / quota_s for name, cpu_s in site.cpu_seconds().items()]
        return rate, [max(used[first : first + 3]) for first in range(0, len(used), 3)]

    async with AsyncExitStack() as stack:
        sites = [
            await stack.enter_async_context(slow_site(options.cores, shards=n)) for n in counts
        ]
        loads = await asyncio.gather(*map(_warm_load, sites))
        return await asyncio.gather(*map(measure, sites, loads, counts))


async def _warm_load(site: Site, *, gateway_callers: int = 0) -> Load:
    """Returns a load whose clients are connected, and know all shards."""
    writers = [await site.client("eu")]
    if gateway_callers:
        cluster = site.nodes.cluster
        starting = running_gateway(cluster.endpoints, cluster.settings.data_dir / "gateway.log")
        address, _ = await site.stack.enter_async_context(starting)
        writers = [await site.client("eu", address) for _ in range(gateway_callers)]
    load = Load(site, writers, await site.client("us"))
    await load.offer(16, 2)
    await load.finish()
    load.ended.clear()
    return load


def _check_punctual(load: Load) -> None:
    if load.behind_s > BEHIND_S_MAX:
        raise TooBusy(f"the load ran {load.behind_s:.1f} s late; use an idle machine")


def _failures(outcomes: Counter[str]) -> str:
    return ", ".join(f"{n} {name}" for name, n in outcomes.most_common() if name != GOOD) or "none"


def _head(*cells: str) -> None:
    _line(*cells)
    print("|---" * len(cells) + "|")


def _line(*cells: object) -> None:
    print("|", " | ".join(map(str, cells)), "|", flush=True)


def _positive(text: str) -> float:
    if not 0 < (number := float(text)) < float("inf"):
        raise argparse.ArgumentTypeError("must be above 0")
    return number


if __name__ == "__main__":
    logging.disable(logging.WARNING)  # the SDK would log what the table counts
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())  # and so would the monitors
    sys.exit(main())
