"""The demo: runs one workload without Rendezvous, and then with it while its leader is killed."""

from __future__ import annotations

from pathlib import Path

from rendezvous_raft.devcluster.cluster import NodeEvent
from rendezvous_raft.lab.demo_report import DemoReport, DemoSettings
from rendezvous_raft.lab.failover import run_with_failover
from rendezvous_raft.lab.stores.geo import POSTS_MAX
from rendezvous_raft.lab.trial import Mode, Progress, Trial
from rendezvous_raft.lab.workload import Load

WARM_UP_S = 2.5
WARM_UP_RATE_PER_S = 50.0


async def run_demo(settings: DemoSettings, *, directory: Path, progress: Progress) -> DemoReport:
    """Starts datastore and cluster, does both runs, and stops everything.

    Args:
        settings: What to demonstrate.
        directory: An empty directory for the files of datastore and cluster. The caller removes it.
        progress: Shows the progress.

    Raises:
        GeoStoreError, NodeFailed, RendezvousError: See `Trial`.
    """
    events: list[NodeEvent] = []
    load = Load(posts=settings.posts, rate_per_s=settings.rate_per_s, seed=settings.seed)
    async with Trial(settings, directory, progress=progress, report=events.append) as trial:
        progress.phase("without Rendezvous", settings.posts)
        first = await trial.run("without", Mode.BASELINE, load)
        second = warm_up = failover = None
        if settings.with_rendezvous:
            if (light := warm_up_load(load)).posts:
                progress.phase("warming up", light.posts)
                warm_up = await trial.run("warm", Mode.RENDEZVOUS, light)
            progress.phase("with Rendezvous", settings.posts)
            if settings.kills_leader:
                earlier = warm_up.traces if warm_up else ()
                second, failover = await run_with_failover(trial, "with", load, earlier=earlier)
            else:
                second = await trial.run("with", Mode.RENDEZVOUS, load)
    return DemoReport(
        settings, first, second, trial.leader_region, tuple(events), warm_up, failover
    )


def warm_up_load(load: Load) -> Load:
    """Returns the posts that bring a new cluster into the state in which it normally works.

    Until monitors have shown that their feeds work, they probe often, and the nodes commit each
    write on its own. Three nodes on two cores cannot do that at the full rate.
    """
    rate_per_s = min(load.rate_per_s, WARM_UP_RATE_PER_S)
    room = max(0, POSTS_MAX - 2 * load.posts - 1)
    posts = min(int(rate_per_s * WARM_UP_S), load.posts // 4, room)
    return Load(posts=posts, rate_per_s=rate_per_s, seed=load.seed)
