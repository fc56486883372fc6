"""Asks every node of every shard for its view, so that any node can show the whole cluster.

A node calls the others on their gRPC ports, with its own certificate. It asks only while somebody
looks at its console, and all viewers share one survey.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as pb
from rendezvous_raft.client.relay import OneRound, Relay, Router
from rendezvous_raft.cluster.server.console import merging, request_list
from rendezvous_raft.cluster.server.console.advice import View
from rendezvous_raft.cluster.server.console.levels import with_levels
from rendezvous_raft.cluster.server.console.merging import Answer, ShardAnswers
from rendezvous_raft.cluster.server.console.pacing import FRESH_S, Turns
from rendezvous_raft.cluster.server.console.views import encode
from rendezvous_raft.protocol.shard_map import HOME, shard_of

if TYPE_CHECKING:
    from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2 import ListRequestsRequest
    from rendezvous_raft.cluster.server.console.views import OwnViews
    from rendezvous_raft.tls.client_files import ClientTlsFiles

ASK_TIMEOUT_S = 2.0
"""How long each node has to answer. The page waits 6 s for all rounds."""
ROUNDS = 2
"""The answers of the first round can name further shards and members."""


class Survey:
    """Collects the views of all nodes. Use it only on the event loop.

    Args:
        own: The views of this node.
        credentials: The TLS files with which this node calls others. None: plain text.
        monitor_file: The path of the monitors' settings file. Empty: it is not known.
    """

    def __init__(
        self, own: OwnViews, *, credentials: ClientTlsFiles | None, monitor_file: str = ""
    ) -> None:
        self._monitor_file = monitor_file
        self._own = own
        self._credentials = credentials
        self._relays: dict[str, Relay] = {}
        self._shards: list[ShardAnswers] = []
        """The last survey. It keeps the names of a shard's members while the shard is down."""
        self._latest: asyncio.Task[list[ShardAnswers]] | None = None
        self._fresh_until_s = 0.0
        self._pages: dict[bool, bytes] = {}
        self._turns = Turns()

    async def overview(self, *, with_requests: bool) -> bytes:
        """Returns the whole cluster as JSON. Only `with_requests` adds waits and request ids."""
        shards = await self._current()
        if with_requests not in self._pages:
            async with self._turns.take():
                if with_requests not in self._pages:
                    merged = merging.overview(
                        shards, with_requests=with_requests, monitor_file=self._monitor_file
                    )
                    self._pages[with_requests] = encode(with_levels(self._own.heading() | merged))
        return self._pages[with_requests]

    async def request(self, request_id: str, page_token: str) -> View:
        """Returns a request from its shard, with the waits and subscribers of all nodes there.

        Raises:
            RendezvousError: No node of the shard can describe the request.
        """
        by_name = {shard.name: shard for shard in await self._current()}
        shard = by_name.get(shard_of(request_id)) or by_name[HOME]
        question = pb.GetConsoleViewRequest(request_id=request_id, page_token=page_token)

        async def ask(node: Answer) -> Answer:
            if node.view is None:
                return node  # a second timeout would only delay the page
            if not node.is_own:
                return await self._ask(node, question)
            try:
                return replace(
                    node, view=json.loads(await self._own.request(request_id, page_token))
                )
            except errors.RendezvousError as error:
                return replace(node, view=None, error=error)

        answers = await asyncio.gather(*map(ask, shard.nodes))
        return merging.request(shard, answers, monitor_file=self._monitor_file)

    async def requests(self, listing: ListRequestsRequest, token: str) -> View:
        """Returns a page of the requests of all shards, and names the shards that it lacks.

        Raises:
            InvalidArgument: The token is not from an earlier page.
        """
        positions = request_list.positions_of(token)
        pages: dict[str, View] = {}
        problems: dict[str, str] = {}

        async def ask(shard: ShardAnswers) -> None:
            question = pb.GetConsoleViewRequest(listing=listing)
            question.listing.page_size = request_list.PAGE_SIZE
            question.listing.page_token = positions.get(shard.name, "")
            problems[shard.name] = "no node answers"
            # Every node has all requests of its shard, so one answer is enough.
            nodes = [node for node in shard.nodes if node.view]
            for node in sorted(nodes, key=lambda node: (not node.is_ready, not node.is_own)):
                answer = await self._ask_list(node, question)
                if answer.view is None:
                    problems[shard.name] = f"{node.name}: {answer.reason}"
                    continue
                pages[shard.name] = answer.view
                if node.is_ready:
                    del problems[shard.name]
                else:
                    problems[shard.name] = f"{node.name} is not ready, and may be behind"
                return

        shards = [shard for shard in await self._current() if shard.state != "retired"]
        await asyncio.gather(*map(ask, shards))
        in_order = dict(sorted(pages.items()))  # or requests of the same age would swap places
        return request_list.merged_page(in_order, problems, service=listing.service, token=token)

    async def close(self) -> None:
        """Ends a survey in progress, and closes the connections."""
        if self._latest is not None:
            self._latest.cancel()
            await asyncio.gather(self._latest, return_exceptions=True)
        while self._relays:
            await self._relays.popitem()[1].close()

    async def _current(self) -> list[ShardAnswers]:
        """Returns the last survey if it is fresh, and otherwise waits for the next one."""
        now_s = asyncio.get_running_loop().time()
        if self._latest is None or (self._latest.done() and now_s >= self._fresh_until_s):
            self._latest = asyncio.create_task(self._survey())
        return await asyncio.shield(self._latest)

    async def _survey(self) -> list[ShardAnswers]:
        own: View = json.loads(self._own.overview())
        (listed,) = [one for one in own["members"] if one["name"] == own["name"]] or [{}]
        first = Answer(own["name"], own["region"], listed.get("grpc_address", ""), own, is_own=True)
        answers = {(own["shard"], first.address): first}
        for _ in range(ROUNDS):
            due = {
                (shard.name, node.address): node
                for shard in self._arrange(own, answers)
                for node in shard.nodes
                if (shard.name, node.address) not in answers
            }
            asked = (self._ask_overview(name, node, own) for (name, _), node in due.items())
            answers |= zip(due, await asyncio.gather(*asked), strict=True)
        self._shards = self._arrange(own, answers)
        in_use = {node.address for shard in self._shards for node in shard.nodes}
        for address in self._relays.keys() - in_use:
            await self._relays.pop(address).close()
        self._pages = {}
        self._fresh_until_s = asyncio.get_running_loop().time() + FRESH_S
        return self._shards

    def _arrange(self, own: View, answers: Mapping[tuple[str, str], Answer]) -> list[ShardAnswers]:
        """Returns the shards of the newest map, each with the members that its nodes list."""
        views = [answer.view for answer in answers.values() if answer.view]
        mapped = {one["name"]: one for one in max(views, key=lambda v: v["map_version"])["map"]}
        if own["shard"] not in mapped:
            mapped[own["shard"]] = {"state": "retired" if mapped else "active", "endpoints": []}
        remembered = {(s.name, node.address): node.name for s in self._shards for node in s.nodes}
        shards = []
        for name, entry in mapped.items():
            known = {address: one for (shard, address), one in answers.items() if shard == name}
            if source := merging.best(known.values()):
                listed = [(m["name"], m["region"], m["grpc_address"]) for m in source["members"]]
            else:
                listed = [
                    (remembered.get((name, address), address), region, address)
                    for address, region in entry["endpoints"]
                ]
            # A member that has moved answers under its name, at another address than the list has.
            by_name = {one.name: one for one in known.values() if one.view}
            nodes = [by_name.get(one[0]) or known.get(one[2]) or Answer(*one) for one in listed]
            nodes = [replace(node, name=one[0]) for node, one in zip(nodes, listed, strict=True)]
            if name == own["shard"] and not any(node.is_own for node in nodes):
                nodes.append(by_name[own["name"]])
            shards.append(ShardAnswers(name, entry["state"], tuple(nodes), len(mapped) == 1))
        return shards

    async def _ask_overview(self, shard: str, node: Answer, own: View) -> Answer:
        answer = await self._ask(node, pb.GetConsoleViewRequest())
        if (view := answer.view) is None:
            return answer
        # Another cluster may have the address of a node that is gone.
        if shard == own["shard"]:
            identities = {view["identity"], own["identity"]} - {0}
            belongs = view["name"] == node.name and len(identities) < 2
        else:
            belongs = view["shard"] == shard and view["map_version"] > 0
        if belongs:
            return replace(answer, name=view["name"], region=view["region"])
        why = "; ".join([f"{view['name']} answers there, but is no part of it", *view["not_ready"]])
        return replace(node, error=errors.Unavailable(why))

    async def _ask_list(self, node: Answer, question: pb.GetConsoleViewRequest) -> Answer:
        try:
            if node.is_own:
                return replace(node, view=json.loads(await self._own.requests(question.listing)))
        except errors.InvalidArgument:
            raise
        except errors.RendezvousError as error:
            return replace(node, view=None, error=error)
        return await self._ask(node, question)

    async def _ask(self, node: Answer, question: pb.GetConsoleViewRequest) -> Answer:
        question.enforces_roles = self._own.enforces_roles
        try:
            if node.address not in self._relays:
                router = Router((node.address,), "", OneRound)
                self._relays[node.address] = Relay(
                    router, credentials=self._credentials, metadata=()
                )
            relay = self._relays[node.address]
            answer = await relay.send("GetConsoleView", question, HOME, timeout_s=ASK_TIMEOUT_S)
        except errors.RendezvousError as error:
            return replace(node, view=None, error=error)
        return replace(node, view=json.loads(answer.json))
