"""A program that runs three members, and prints each attempt to turn bytes into code.

    audited_cluster.py DIRECTORY [plant]

It needs a process of its own, because an audit hook cannot be removed. Python raises the event
`pickle.find_class` when a pickle names something to call. It raises `marshal.loads` also for each
import, and those events do not count. A pickle that names nothing raises no event, so the program
also wraps pickle's functions. `plant` makes one attempt of each kind, to show that all are seen.
"""

from __future__ import annotations

import sys

SEEN: list[str] = []
IMPORTING = "<frozen importlib._bootstrap_external>"
HAS_STARTED = False
"""Whether the members run. Before that, no bytes can have come from a socket."""


def audit(event: str, _arguments: tuple[object, ...]) -> None:
    if not HAS_STARTED or event not in {"pickle.find_class", "marshal.loads", "marshal.load"}:
        return
    caller = sys._getframe(1)
    if event == "pickle.find_class" or caller.f_code.co_filename != IMPORTING:
        SEEN.append(f"{event} in {caller.f_code.co_filename}")


sys.addaudithook(audit)

import _pickle  # noqa: E402
import asyncio  # noqa: E402
import json  # noqa: E402
import marshal  # noqa: E402
import pickle  # noqa: E402
from collections.abc import Callable  # noqa: E402
from pathlib import Path  # noqa: E402
from typing import Any  # noqa: E402


def watched(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    def watch(*arguments: Any, **named: Any) -> Any:
        if HAS_STARTED:
            SEEN.append(f"{name} is called")
        return function(*arguments, **named)

    return watch


for module in (pickle, _pickle):
    for name in ("load", "loads", "Unpickler", "_load", "_loads"):
        if hasattr(module, name):
            setattr(module, name, watched(f"{module.__name__}.{name}", getattr(module, name)))

# Whoever imports pickle from here on gets the watched functions.
from contract_cluster import CLOCK, RaftCluster, raft_cluster, soon_s  # noqa: E402

from rendezvous_raft.cluster.core.commands import NewBranch, RegisterBranches  # noqa: E402
from rendezvous_raft.cluster.node.ports import Replicator  # noqa: E402
from rendezvous_raft.cluster.node.system import RandomIds  # noqa: E402
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import SnapshotPolicy  # noqa: E402
from rendezvous_raft.types import BranchId, RequestId, Service  # noqa: E402

IDS = RandomIds()


async def fill(engine: Replicator, prefix: str, count: int = 200) -> None:
    """Registers `count` branches at once."""
    calls = []
    for number in range(count):
        new = NewBranch(BranchId(f"{prefix}{number}"), Service("post"))
        command = RegisterBranches(IDS.command_id(), RequestId("r1"), (new,), 1)
        calls.append(engine.propose(command, deadline_s=soon_s()))
    await asyncio.gather(*calls)


async def live(cluster: RaftCluster) -> dict[str, object]:
    """Writes on every member, sends a snapshot to one that lags, and restarts all members."""
    for engine in cluster.engines.values():
        await fill(engine, str(engine.status().name))
        await engine.read_barrier(deadline_s=soon_s())
    (lagging, _) = await cluster.followers()
    name = lagging.status().name
    await cluster.stop(name)
    leader = await cluster.leader()
    await fill(leader, "while-away")
    taken = await leader.take_snapshot()
    await fill(leader, "after")
    again = cluster.make(name)
    replaced: list[int] = []
    again.set_listener(lambda _batch: None, lambda: replaced.append(again.machine.revision))
    await again.open()
    await again.wait_applied(taken.revision, deadline_s=soon_s())
    await cluster.converged()
    await leader.transfer_leadership(name, deadline_s=soon_s())
    await cluster.leader()
    for member in cluster.members:
        await cluster.stop(member.name)
    for member in cluster.members:
        await cluster.start(member.name)
    await cluster.elect_first()
    await fill(await cluster.leader(), "again")
    await cluster.converged()
    engine = await cluster.leader()
    return {
        "branches": len(engine.machine.state.branches),
        "installed": replaced,
        "snapshot_bytes": taken.size_bytes,
    }


def plant() -> None:
    pickle.loads(pickle.dumps(CLOCK.__class__))  # noqa: S301 (the audit must see it)
    pickle.loads(pickle.dumps([1]))  # noqa: S301
    marshal.loads(marshal.dumps([1]))  # noqa: S302


async def main() -> None:
    global HAS_STARTED  # noqa: PLW0603 (the hook takes no arguments)
    policy = SnapshotPolicy(entries_kept=0, chunk_bytes=4_096)
    async with raft_cluster(Path(sys.argv[1]), tls=True, snapshots=policy) as cluster:
        HAS_STARTED = True
        found = await live(cluster)
        if "plant" in sys.argv:
            plant()
    sys.stdout.write(json.dumps({**found, "seen": SEEN}))


asyncio.run(main())
