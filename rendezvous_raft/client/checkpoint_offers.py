"""The calls with which a monitor gives checkpoints to the waits of one node.

Unlike other calls, they have no failover, because a report means something only to the node that
has asked. A monitor makes an offer at each of its endpoints instead.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from typing import TYPE_CHECKING

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.base.system import clock
from rendezvous_raft.client import _messages
from rendezvous_raft.client._calls import Call
from rendezvous_raft.client._policy import Attempt

if TYPE_CHECKING:
    from rendezvous_raft.client._async_client import AsyncClient

REPORT_TIMEOUT_S = 2.0

Report = tuple[str, str, str, float]
"""The id of a checkpoint, its reason, the explanation, and the seconds that the primary took."""


class CheckpointOffer:
    """The offer for one service and region at one endpoint, on the connections of a client."""

    def __init__(self, client: AsyncClient, endpoint: str, service: str, region: str) -> None:
        self._transport = client._transport  # noqa: SLF001 - a part of the client
        self.endpoint, self.service, self.region = endpoint, service, region

    @classmethod
    def at_each_endpoint(
        cls, client: AsyncClient, service: str, region: str
    ) -> list[CheckpointOffer]:
        """Returns an offer for each configured endpoint of a client."""
        endpoints = client._routes.home.endpoints.names  # noqa: SLF001 - a part of the client
        return [cls(client, endpoint, service, region) for endpoint in endpoints]

    async def requests(
        self, *, is_unsupported: bool, is_database: bool = False
    ) -> AsyncGenerator[tuple[str, float]]:
        """Yields the id and the timeout of each checkpoint that the node needs.

        The first id is empty, and only confirms the offer. `is_database` says that the datastore
        could have checkpoints. Raises `RendezvousError` at the end.
        """
        request = pb.OfferCheckpointsRequest(
            service=self.service,
            region=self.region,
            unsupported=is_unsupported,
            not_configured=is_unsupported and is_database,
        )
        messages = self._transport.stream(self.endpoint, _messages.OFFER_CHECKPOINTS, request)
        try:
            async for message in messages:
                yield message.checkpoint_id, _messages.seconds_of(message.timeout)
        finally:
            await messages.aclose()

    async def report(self, reports: Sequence[Report]) -> bool:
        """Returns whether the node that has asked got the reports. Raises `RendezvousError`."""
        request = pb.ReportCheckpointsRequest(service=self.service, region=self.region)
        for checkpoint_id, reason, explanation, write_s in reports:
            report = request.reports.add(
                checkpoint_id=checkpoint_id, reason=reason, explanation=explanation
            )
            _messages.set_duration(report, "write_time", write_s)
        call = Call(_messages.REPORT_CHECKPOINTS, request, REPORT_TIMEOUT_S)
        attempt = Attempt(self.endpoint, clock.monotonic() + REPORT_TIMEOUT_S, 0.0, 1)
        answer = await self._transport.send(call, attempt)
        return isinstance(answer, pb.ReportCheckpointsResponse) and not answer.misdirected
