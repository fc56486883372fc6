"""Judges whether a running cluster keeps up with a stated load."""

from __future__ import annotations

import contextlib
import secrets
import time
from collections.abc import Iterator

from rendezvous_raft.client import AsyncClient, CloseSpec
from rendezvous_raft.errors import (
    BranchNotFound,
    DeadlineExceeded,
    PermissionDenied,
    RendezvousError,
)
from rendezvous_raft.operations.admin.failures import Cause, OperationFailed
from rendezvous_raft.operations.admin.figures import cell
from rendezvous_raft.operations.admin.load import Tally, drive
from rendezvous_raft.operations.admin.target import Note, Target
from rendezvous_raft.protocol.limits import BRANCHES_PER_CALL_MAX

SERVICE = "rendezvous-check-perf"
RATE_SHARE_MIN = 0.9
TIMEOUT_S = 5.0
"""Of each call."""
LATE_REGISTRATION_S = 2.0
"""How long the clean-up waits for a registration whose outcome is unknown."""


async def check_perf(
    target: Target, *, rate: int, seconds: float, note: Note, warn: Note
) -> PerfCheck:
    """Sends `rate` requests per second. `warn` hears of branches that could not be closed.

    Raises:
        OperationFailed: No leader answers. Nothing was sent.
        RendezvousError: No node answers, or the certificate may not write. Nothing was sent.
    """
    async with target.connect(target.endpoints) as client:
        try:
            await client.list_requests(page_size=1, timeout=TIMEOUT_S)  # needs a leader
        except DeadlineExceeded as error:
            raise OperationFailed(
                f"the cluster has no leader, or its leader does not answer: {error.message}",
                next_step="see `rendezvous check health`",
                cause=Cause.UNREACHABLE,
            ) from None
        await _check_role(client)
        note(f"Sending {rate} requests per second for {seconds:g} s.")
        check = PerfCheck(client, warn)
        await check.run(rate, seconds)
        return check


async def _check_role(client: AsyncClient) -> None:
    """Raises `PermissionDenied` if the certificate may not write. Changes nothing."""
    try:
        await client.close_branches([CloseSpec(SERVICE)], timeout=TIMEOUT_S)
    except PermissionDenied:
        raise
    except RendezvousError:
        pass  # if the load meets it too, the verdict reports it


class PerfCheck:
    """The load, and what became of it."""

    def __init__(self, client: AsyncClient, warn: Note) -> None:
        self._client = client
        self._warn = warn
        self._unclosed: dict[str, None] = {}
        self._elections: int | None = None
        self.requests = Tally()
        self.calls = {"register": Tally(), "close": Tally(), "wait": Tally()}
        self.busy_share = 0.0

    async def run(self, rate: int, seconds: float) -> None:
        """Sends the load. Closes all its branches, also if it is cancelled."""
        term, cpu_s = (await self._client.cluster_status()).term, time.process_time()
        try:
            self.requests = await drive(self._request, rate=rate, seconds=seconds)
            self.busy_share = (time.process_time() - cpu_s) / self.requests.seconds
        finally:
            await self._close_the_rest()
        for tally in self.calls.values():
            tally.seconds = self.requests.seconds
        with contextlib.suppress(RendezvousError):  # then the verdict says that it is unknown
            self._elections = (await self._client.cluster_status(timeout=TIMEOUT_S)).term - term

    def verdicts(self, rate: int, latency_ms_max: float) -> Iterator[tuple[str, bool, str]]:
        """Yields the name of each criterion, whether it is met, and what was found."""
        yield "errors", not self.requests.errors, ", ".join(self.requests.problems) or "none"
        reached, least = self.requests.figures["per_s"], RATE_SHARE_MIN * rate
        yield "rate", reached >= least, f"{cell(reached)} requests/s, needs {least:g}"
        for name, tally in self.calls.items():
            p50, p99 = tally.figures["p50_ms"], tally.figures["p99_ms"]
            found = f"p50 {cell(p50)} ms, p99 {cell(p99)} ms, limit {latency_ms_max:g} ms"
            yield name, p99 <= latency_ms_max, found if tally.latencies_ms else "none succeeded"
        elections = "unknown" if self._elections is None else str(self._elections or "none")
        yield "elections", self._elections == 0, elections
        yield "left open", not self._unclosed, str(len(self._unclosed) or "none")

    async def _request(self) -> None:
        # A global branch and a wait that does not block leave the metrics of regions alone.
        client, name = self._client, f"{SERVICE}-{secrets.token_hex(12)}"
        self._unclosed[name] = None
        with self.calls["register"].timing():
            await client.register_branch(
                SERVICE, branch_id=name, request_id=name, monitored=False, timeout=TIMEOUT_S
            )
        with self.calls["close"].timing():
            closed = await client.close_branch(name, timeout=TIMEOUT_S)
        del self._unclosed[name]
        with self.calls["wait"].timing():
            await client.wait_request(
                name, min_revision=closed.revision, timeout=TIMEOUT_S, on_timeout="raise"
            )

    async def _close_the_rest(self) -> None:
        names = list(self._unclosed)
        with contextlib.suppress(RendezvousError):  # the warning below reports it
            for start in range(0, len(names), BRANCHES_PER_CALL_MAX):
                batch = names[start : start + BRANCHES_PER_CALL_MAX]
                closes = await self._client.close_branches(
                    [CloseSpec(name) for name in batch], await_registration=LATE_REGISTRATION_S
                )
                for name, result in zip(batch, closes.results, strict=True):
                    if result.failure is None or isinstance(result.failure, BranchNotFound):
                        del self._unclosed[name]
        if self._unclosed:
            self._warn(
                f"warning: up to {len(self._unclosed)} branches of {SERVICE} are still open. They"
                " block no other request, and expire after open_ttl_ms."
            )
