"""Gets one checkpoint from a monitor, whichever node that monitor is connected to.

A node has no login on any datastore, and monitors are clients. So a monitor *offers* checkpoints
with a stream, on which the node sends an id for each one that it needs. The monitor answers with a
report. A node without such an offer asks the other nodes of all shards, and remembers the one that
has helped. Those ask only their own monitors, so a request makes at most one hop.

Nothing here goes through the log, so it also works without a leader.
"""

from __future__ import annotations

import asyncio
import math
import secrets
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

from rendezvous_raft import errors
from rendezvous_raft._proto.rendezvous.v1 import admin_service_pb2 as admin
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.client.relay import OneRound, Relay, Router
from rendezvous_raft.cluster.server.api.fields import check_count, check_given_name, duration_s
from rendezvous_raft.cluster.server.api.forwarding import cancel_all
from rendezvous_raft.protocol.call_limits import EXPLANATION_CHARS_MAX, REPORTS_MAX
from rendezvous_raft.protocol.shard_map import HOME
from rendezvous_raft.types import NoCheckpoint

if TYPE_CHECKING:
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.api.drain import DrainSignal
    from rendezvous_raft.cluster.server.api.rpcs import Call
    from rendezvous_raft.tls.client_files import ClientTlsFiles

Watch: TypeAlias = tuple[str, str]
"""A service and a region."""

OFFERS_MAX = 10_000
"""Streams of monitors on one node."""
PENDING_MAX = 1_000
"""Checkpoints that one monitor has not reported yet."""
REPORT_S = 1.0
"""How much longer than its timeout the report of a checkpoint may take."""
SILENT_S = 0.25
"""If the remembered node gives no checkpoint for so long, it may hang, so all nodes are asked."""
ABSENT_S = 1.0
"""How long a node remembers that no other node has a monitor. A new one is used after that."""
NO_MONITOR = pb.CheckpointReport(
    reason=NoCheckpoint.NO_MONITOR, explanation="no monitor offers any; it may be down or too old"
)
_ABSENCES = {NoCheckpoint.NO_MONITOR, NoCheckpoint.UNSUPPORTED, NoCheckpoint.NOT_CONFIGURED}
"""The reasons after which a monitor at another node may still help."""


@dataclass(slots=True, eq=False)
class _Offer:
    """The stream of one monitor."""

    refusal: pb.CheckpointReport | None
    """The answer to every request, if the monitor takes no checkpoints."""
    unsent: asyncio.Queue[pb.OfferCheckpointsResponse | None] = field(
        default_factory=lambda: asyncio.Queue(PENDING_MAX + 1)
    )
    """None ends the stream."""
    pending: dict[str, asyncio.Future[pb.CheckpointReport | None]] = field(default_factory=dict)
    """By id. None says that the stream has ended."""
    misses: int = 0
    """The checkpoints since the last one that has arrived. The monitor with the fewest is asked."""


class CheckpointSources:
    """The monitors of one node, and its connections to other nodes. Use it on the event loop.

    Args:
        node: knows the other nodes.
        drain: ends the streams of the monitors.
        credentials: the TLS files with which this node calls others. None: plain text.
    """

    def __init__(
        self, node: Node, drain: DrainSignal, credentials: ClientTlsFiles | None = None
    ) -> None:
        self._node, self._drain, self._credentials = node, drain, credentials
        self._offers: dict[Watch, list[_Offer]] = {}
        self._relays: dict[str, Relay] = {}
        self._helpful: dict[Watch, tuple[str, float]] = {}
        """The address of the node whose monitor has given the last checkpoint, and when it was
        first asked after that."""
        self._absent: dict[Watch, tuple[float, pb.CheckpointReport]] = {}
        """Until when no other node is asked, and what they have answered."""

    async def take(self, watch: Watch, timeout_s: float) -> pb.CheckpointReport:
        """Returns the report of a checkpoint that begins after this call. Never raises."""
        report = await self._take_here(watch, timeout_s)
        if report.reason != NoCheckpoint.NO_MONITOR:
            return report
        now = asyncio.get_running_loop().time
        until_s, absence = self._absent.get(watch, (-math.inf, report))
        if now() < until_s:
            return absence
        report = await self._take_elsewhere(watch, timeout_s)
        if report.reason in _ABSENCES:
            self._absent[watch] = now() + ABSENT_S, report
        return report

    async def close(self) -> None:
        """Closes the connections to other nodes."""
        while self._relays:
            await self._relays.popitem()[1].close()

    # The methods of the API

    async def offer(self, request: pb.OfferCheckpointsRequest, call: Call) -> None:
        """Serves `OfferCheckpoints`, until the monitor leaves or the node shuts down."""
        watch, offer = _watch_of(request), _Offer(_refusal_of(request))
        if sum(map(len, self._offers.values())) >= OFFERS_MAX:
            raise errors.Overloaded(f"{OFFERS_MAX} monitors offer checkpoints to this node already")

        def end() -> None:
            offer.unsent.put_nowait(None)

        self._offers.setdefault(watch, []).append(offer)
        self._drain.add_listener(end)
        try:
            message: pb.OfferCheckpointsResponse | None = pb.OfferCheckpointsResponse()
            while message is not None and not self._drain.given:
                await call.write(message)
                message = await offer.unsent.get()
            raise errors.Draining("this node is shutting down; make the offer at another one")
        finally:
            self._drain.remove_listener(end)
            self._offers[watch].remove(offer)
            if not self._offers[watch]:
                del self._offers[watch]
            for reported in offer.pending.values():
                if not reported.done():
                    reported.set_result(None)

    async def report(
        self, request: pb.ReportCheckpointsRequest, _call: Call
    ) -> pb.ReportCheckpointsResponse:
        """Serves `ReportCheckpoints`."""
        check_count(len(request.reports), "reports", count_max=REPORTS_MAX)
        offers, response = self._offers.get(_watch_of(request), ()), pb.ReportCheckpointsResponse()
        for report in request.reports:
            offer = next((one for one in offers if report.checkpoint_id in one.pending), None)
            if offer is None:
                response.misdirected = True
            elif not (reported := offer.pending[report.checkpoint_id]).done():
                if not report.reason:
                    offer.misses = 0
                elif report.reason != NoCheckpoint.LAGGING:
                    report.reason = NoCheckpoint.FAILED  # It becomes the label of a metric.
                report.explanation = report.explanation[:EXPLANATION_CHARS_MAX]
                reported.set_result(report)
        return response

    async def take_for_node(
        self, request: admin.TakeCheckpointRequest, _call: Call
    ) -> admin.TakeCheckpointResponse:
        """Serves `TakeCheckpoint`."""
        timeout_max_s = self._node.limits.wait_timeout_ms_max / 1_000
        timeout_s = min(duration_s(request.timeout, "timeout") or timeout_max_s, timeout_max_s)
        report = await self._take_here(_watch_of(request), timeout_s)
        return admin.TakeCheckpointResponse(report=report)

    # The two sources

    async def _take_here(self, watch: Watch, timeout_s: float) -> pb.CheckpointReport:
        for _ in range(2):  # If a monitor leaves, another one may remain.
            if not (offers := self._offers.get(watch)):
                break
            offer = min(offers, key=lambda one: (one.refusal is not None, one.misses))
            if offer.refusal is not None:
                return offer.refusal
            if (report := await _ask_monitor(offer, timeout_s)) is not None:
                return report
        return NO_MONITOR

    async def _take_elsewhere(self, watch: Watch, timeout_s: float) -> pb.CheckpointReport:
        addresses = self._other_nodes()
        for address in self._relays.keys() - addresses:
            if relay := self._relays.pop(address, None):
                await relay.close()
        now_s = asyncio.get_running_loop().time()
        address, silent_s = self._helpful.get(watch, ("", math.inf))
        if address in addresses and now_s < silent_s + SILENT_S:
            self._helpful[watch] = address, min(silent_s, now_s)
            report = await self._ask_node(address, watch, timeout_s)
            if not report.reason:
                self._helpful[watch] = address, math.inf
            if report.reason != NoCheckpoint.NO_MONITOR:
                return report
        best = NO_MONITOR
        asked = {
            asyncio.create_task(self._ask_node(one, watch, timeout_s)): one for one in addresses
        }
        try:
            while asked and best.reason in _ABSENCES:
                done, _ = await asyncio.wait(asked, return_when=asyncio.FIRST_COMPLETED)
                address, report = asked.pop(first := done.pop()), first.result()
                if not report.reason:
                    self._helpful[watch] = address, math.inf
                if report.reason != NoCheckpoint.NO_MONITOR:
                    best = report
        finally:
            await cancel_all(list(asked))
        return best

    def _other_nodes(self) -> set[str]:
        members = self._node.status().members
        shards = self._node.shards.map.shards
        own = {one.grpc_address for one in members if one.name == self._node.name}
        found = {one.grpc_address for one in members}
        return found.union(*(shard.addresses for shard in shards)) - own - {""}

    async def _ask_node(self, address: str, watch: Watch, timeout_s: float) -> pb.CheckpointReport:
        request = admin.TakeCheckpointRequest(service=watch[0], region=watch[1])
        request.timeout.FromMilliseconds(math.ceil(timeout_s * 1_000))
        try:
            if address not in self._relays:
                router = Router((address,), "", OneRound)
                self._relays[address] = Relay(router, credentials=self._credentials, metadata=())
            answer: admin.TakeCheckpointResponse = await self._relays[address].send(
                "TakeCheckpoint", request, HOME, timeout_s=timeout_s + 2 * REPORT_S
            )
        except errors.RendezvousError as error:  # The node is down, or too old.
            return without(NoCheckpoint.NO_MONITOR, error.message)
        return answer.report if answer.HasField("report") else without(NoCheckpoint.FAILED, "")


def without(reason: NoCheckpoint, explanation: str) -> pb.CheckpointReport:
    """Returns the report of a checkpoint that has not arrived."""
    return pb.CheckpointReport(reason=reason, explanation=explanation)


def _refusal_of(offer: pb.OfferCheckpointsRequest) -> pb.CheckpointReport | None:
    if not offer.unsupported:
        return None
    if offer.not_configured:
        return without(NoCheckpoint.NOT_CONFIGURED, "the monitor has tags, or no checkpoint_url")
    return without(NoCheckpoint.UNSUPPORTED, "the datastore has none")


async def _ask_monitor(offer: _Offer, timeout_s: float) -> pb.CheckpointReport | None:
    """Returns None if the monitor's stream ends first."""
    if max(len(offer.pending), offer.unsent.qsize()) >= PENDING_MAX:
        return without(NoCheckpoint.LAGGING, f"the monitor has {PENDING_MAX} checkpoints to take")
    # Nobody can guess the id, so a report for it cannot be about an earlier checkpoint.
    message = pb.OfferCheckpointsResponse(checkpoint_id=secrets.token_hex(12))
    message.timeout.FromMilliseconds(math.ceil(timeout_s * 1_000))
    reported = offer.pending[message.checkpoint_id] = asyncio.get_running_loop().create_future()
    offer.misses += 1
    offer.unsent.put_nowait(message)
    # The id outlasts a cancelled caller, or the monitor would learn that it is misdirected.
    expiry = asyncio.get_running_loop().call_later(timeout_s + REPORT_S, _expire, reported)

    def forget(_: object) -> None:
        expiry.cancel()
        del offer.pending[message.checkpoint_id]

    reported.add_done_callback(forget)
    return await asyncio.shield(reported)


def _expire(reported: asyncio.Future[pb.CheckpointReport | None]) -> None:
    if not reported.done():
        reported.set_result(without(NoCheckpoint.LAGGING, "the monitor has not answered"))


def _watch_of(
    request: pb.OfferCheckpointsRequest | pb.ReportCheckpointsRequest | admin.TakeCheckpointRequest,
) -> Watch:
    return check_given_name(request.service, "service"), check_given_name(request.region, "region")
