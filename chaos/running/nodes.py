"""Controls the node processes under attack: kills, restarts and queries them."""

from __future__ import annotations

import asyncio
import math
import os
import signal
import time
from collections.abc import Mapping, Sequence

from chaos.judging.ledger import SeenBranch
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.client.descriptions import ClusterDescription, RequestDescription
from rendezvous_raft.devcluster.cluster import DevCluster
from rendezvous_raft.devcluster.delay_link import DelayLink
from rendezvous_raft.devcluster.node_process import describe_exit
from rendezvous_raft.errors import NotFound, RendezvousError
from rendezvous_raft.types import Consistency, Role, Standing, Status

READY_TIMEOUT_S = 120.0
ASK_TIMEOUT_S = 2.0
READ_TIMEOUT_S = 60.0
POLL_S = 0.05


class NotRecovered(Exception):
    """The cluster did not recover although a majority of its nodes was running."""


class Nodes:
    """The nodes of a running cluster, with one client for each.

    The load reaches a node through its link in `client_links`, if it has one. The queries of this
    class never do, so no fault of a link hides a node from them.
    """

    def __init__(
        self, cluster: DevCluster, client_links: Mapping[str, DelayLink] | None = None
    ) -> None:
        self.cluster = cluster
        self.client_links = client_links or {}
        self.names = tuple(node.name for node in cluster.nodes)
        self.addresses = {node.name: node.grpc_address for node in cluster.nodes}
        self.addresses |= {name: link.address for name, link in self.client_links.items()}
        self.regions = {node.name: node.region for node in cluster.nodes}
        self.clients = {
            node.name: AsyncClient(node.grpc_address, timeout=READ_TIMEOUT_S)
            for node in cluster.nodes
        }
        self._up_since_s = dict.fromkeys(self.names, time.monotonic())
        self.proved_kills = 0
        """Number of processes whose exit status confirms the SIGKILL."""

    async def close(self) -> None:
        """Closes the clients."""
        for client in self.clients.values():
            await client.close()

    def endpoints(self, region: str) -> list[str]:
        """Returns the addresses for a client in a region, the nearest first."""
        names = sorted(self.names, key=lambda name: self.regions[name] != region)
        return [self.addresses[name] for name in names]

    def others(self, *names: str) -> list[str]:
        """Returns the names of all nodes except these."""
        return [name for name in self.names if name not in names]

    # Faults

    def send(self, name: str, number: signal.Signals) -> None:
        """Sends a signal to a node, unless it has exited."""
        process = self.cluster.process(name)
        if process.running:
            os.kill(process.pid, number)

    async def kill(self, names: Sequence[str]) -> float:
        """Sends SIGKILL to several nodes at once and waits until they have exited.

        Returns the monotonic time of the last signal.
        """
        processes = [self.cluster.process(name) for name in names]
        self._up_since_s.update(dict.fromkeys(names, math.inf))
        for process in processes:
            process.kill()
        killed_s = time.monotonic()
        for process in processes:
            if await process.wait_exit() == -signal.SIGKILL:
                self.proved_kills += 1
        return killed_s

    async def start(self, names: Sequence[str]) -> None:
        """Starts nodes that are down and waits until they are ready. Raises `NodeFailed`."""
        for name in names:
            await self.cluster.process(name).start()
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        await asyncio.gather(*(self._ready(name, deadline_s) for name in names))

    async def _ready(self, name: str, deadline_s: float) -> None:
        await self.cluster.process(name).wait_until_ready(deadline_s)
        self._up_since_s[name] = time.monotonic()

    def up_since(self, names: Sequence[str]) -> float:
        """Returns the monotonic time since which one of these nodes has been up without a break.

        Returns infinity if all of them are down.
        """
        return min(self._up_since_s[name] for name in names)

    # Queries

    async def leader(self, among: Sequence[str] = ()) -> tuple[str, int]:
        """Returns the name and term of the leader. Blocks until a node reports that it leads.

        If several nodes do, the one with the highest term counts. `among` limits the nodes.

        Raises:
            NotRecovered: there was no leader within 120 s.
        """
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        while time.monotonic() < deadline_s:
            found = [(s.term, s.name) for s in await self.statuses(among) if s.role is Role.LEADER]
            if found:
                term, name = max(found)
                return name, term
            await asyncio.sleep(POLL_S)
        raise NotRecovered(f"there was no leader for {READY_TIMEOUT_S:g} s")

    async def caught_up(self) -> None:
        """Blocks until all nodes are ready voters and have applied what was committed at the call.

        Raises:
            NotRecovered: this took more than 120 s, or a node has exited.
        """
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        while time.monotonic() < deadline_s:
            for process in map(self.cluster.process, self.names):
                if process.returncode is not None:
                    ending = describe_exit(process.returncode)
                    raise NotRecovered(f"{process.name} ended ({ending})\n{process.log_tail()}")
            committed = max((s.commit_index for s in await self.statuses()), default=0)
            statuses = await self.statuses()
            leaders = {status.leader for status in statuses}
            all_answer = len(statuses) == len(self.names)
            name_one_leader = len(leaders) == 1 and "" not in leaders
            are_current = all(one.ready and one.applied_index >= committed for one in statuses)
            all_vote = all(_voters(one) == len(self.names) for one in statuses)
            if all_answer and name_one_leader and are_current and all_vote:
                return
            await asyncio.sleep(POLL_S)
        states = "; ".join(
            f"{s.name} has leader {s.leader or 'none'}, {_voters(s)} connected voters, index "
            f"{s.applied_index}, failed checks {list(s.failed_checks)}"
            for s in await self.statuses()
        )
        raise NotRecovered(f"the nodes did not catch up within {READY_TIMEOUT_S:g} s: {states}")

    async def statuses(self, among: Sequence[str] = ()) -> list[ClusterDescription]:
        """Returns the status of every node that answers within 2 s. `among` limits the nodes."""

        async def ask(name: str) -> ClusterDescription | None:
            try:
                return await self.clients[name].cluster_status(timeout=ASK_TIMEOUT_S)
            except RendezvousError:
                return None  # the node is down or busy; the caller polls again

        answers = await asyncio.gather(*map(ask, among or self.names))
        return [answer for answer in answers if answer is not None]

    async def branches(self, node: str, request_id: str, min_revision: int) -> list[SeenBranch]:
        """Returns the branches of a request as one node stores them.

        Blocks until the node has applied `min_revision`.
        """
        try:
            description = await self.clients[node].describe_request(
                request_id, min_revision=min_revision, consistency=Consistency.SESSION
            )
        except NotFound:
            return []
        return seen_branches(description)

    async def digests(self, min_revision: int) -> list[tuple[int, str]]:
        """Returns the revision and state digest of each node, all at the same revision.

        Raises:
            NotRecovered: the nodes did not answer at the same revision within 120 s.
        """
        deadline_s = time.monotonic() + READY_TIMEOUT_S
        while time.monotonic() < deadline_s:
            answers = await asyncio.gather(
                *(self.clients[name].digest(min_revision=min_revision) for name in self.names)
            )
            found = [(answer.revision, answer.digest) for answer in answers]
            if len({revision for revision, _ in found}) == 1:
                return found
            # A node applied another command between the answers.
            min_revision = max(revision for revision, _ in found)
        raise NotRecovered("the nodes never returned their digests at the same revision")


def _voters(status: ClusterDescription) -> int:
    """Returns the number of voters to which a node is connected, with itself."""
    return sum(one.connected and one.standing is Standing.VOTER for one in status.members)


def seen_branches(description: RequestDescription) -> list[SeenBranch]:
    """Converts the description of a request to the form that the ledger compares."""
    return [
        SeenBranch(
            branch.branch_id,
            {region.region: region.status is Status.CLOSED for region in branch.regions},
        )
        for branch in description.branches
    ]
