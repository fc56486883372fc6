"""Sends one marker along the path of a write through a cluster, and says where it stops.

The path is: register a branch, write its marker on the primary, see the marker on each replica, and
have a monitor close the branch. A step that does not depend on a failed one still runs, so that one
run names all that is missing. If only the monitors' URLs are known, `rehearsal/` then tries
what the application does itself, on the servers that the marker has reached.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace

from rendezvous_raft import AsyncClient, BranchNotFound, PermissionDenied, ReadLevel, Status
from rendezvous_raft.base.settings.inputs import suggestion
from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.monitor.ports import PendingBranch, Probe, ProbeError
from rendezvous_raft.monitor.primaries import DATABASES
from rendezvous_raft.operations.admin.findings import Finding, explain, not_arrived
from rendezvous_raft.operations.admin.rehearsal.report import UNTRIED, rehearse
from rendezvous_raft.operations.admin.servers import is_multi_host
from rendezvous_raft.operations.admin.trial import (
    POLL_INTERVAL_S,
    Trial,
    covers,
    creation_command,
    is_read_only,
)
from rendezvous_raft.operations.admin.watches import Watch
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.markers import DOCTOR_PREFIX
from rendezvous_raft.types import BranchId, NoCheckpoint

ANSWER_TIMEOUT_S = 10.0
AS_APPLICATION = (
    "this was the user of a monitor; to try the application's, run"
    " `rendezvous doctor PRIMARY_URL REPLICA_URL...`"
)
START_MONITOR = (
    "start one with `rendezvous dev --monitors FILE` or `rendezvous monitor run -c FILE`"
)
UPGRADE = "upgrade the nodes and monitors to this release"
_WITHOUT_CHECKPOINT: dict[str, str] = {
    NoCheckpoint.NOT_CONFIGURED: "set checkpoint_url to the primary in a [[watch]] without tags",
    NoCheckpoint.FAILED: "check checkpoint_url; its user needs a writer's privileges for markers",
    NoCheckpoint.LAGGING: "check that checkpoint_url leads to the primary of these replicas",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Route:
    """The way of the writes of one service, as far as the settings tell."""

    service: str
    tag: str
    regions: Sequence[str]
    watches: Sequence[Watch]
    """Monitors with other settings may serve further regions."""
    kind: str
    primary: Server | None
    """None: no marker can be sent."""
    rule: object
    """What says where markers go: the rule of the application, or else the probe's settings."""
    table: str = ""
    """The table of that rule in its file, for a rehearsal. Empty: the route needs none."""
    readers: Sequence[Server] = ()
    """The replicas with the users of the application. Empty: only `replicas` are known."""

    @property
    def replicas(self) -> list[Server]:
        """The servers that the monitors read, with the user of the monitors."""
        return [server for one in self.watches for server in one.servers]


class Diagnosis:
    """Checks one route, once.

    Args:
        route: What to check.
        client: A client of the cluster.
        announced: The result of `list_services`. None if the cluster does not answer.
        timeout_s: Time for the marker to reach a replica, and again for its monitor to react.
    """

    def __init__(
        self,
        route: Route,
        client: AsyncClient,
        announced: Mapping[str, Sequence[str]] | None,
        timeout_s: float,
    ) -> None:
        self._route = route
        self._client = client
        self._announced = announced
        self._timeout_s = timeout_s
        self._request_id = self._branch_id = DOCTOR_PREFIX + IdFactory().request_id()
        self._reached: list[Watch] = []
        """The monitors whose servers have shown the marker."""
        self._monitored = [
            one for one in route.regions if one in (announced or {}).get(route.service, ())
        ]

    async def run(self) -> list[Finding]:
        """Returns the findings in the order of the path. It leaves no branch open.

        Raises:
            RendezvousError: The cluster has stopped answering, or refuses a call.
        """
        route = self._route
        trial = route.primary and Trial(
            route.service,
            route.primary,
            route.replicas or route.readers,
            route.rule,
            for_cluster=any(one.settings for one in route.watches),
            timeout_s=self._timeout_s,
        )
        registers = route.primary is not None and self._monitored
        try:
            if registers:
                await self._client.register_branch(
                    route.service,
                    regions=self._monitored,
                    tag=route.tag,
                    request_id=self._request_id,
                    branch_id=self._branch_id,
                )
            findings = await asyncio.to_thread(trial.write, self._branch_id) if trial else []
            is_sent = any(one.result == "ok" for one in findings)
            for region in route.regions:
                findings += await self._check_region(region, is_sent=is_sent)
            if is_sent and route.table:  # The application's own write replaces the first line.
                findings = [*await asyncio.to_thread(self._rehearse), *findings[1:]]
            if trial and is_sent:
                findings += await asyncio.to_thread(trial.delete, self._branch_id)
            return findings
        finally:
            if registers:
                with suppress(BranchNotFound):  # the registration has failed
                    await self._client.close_branch(self._branch_id, all_regions=True)

    def _rehearse(self) -> list[Finding]:
        """Runs the steps of an instrumented application. It blocks."""
        route, rule, primary = self._route, self._route.rule, self._route.primary
        assert primary and isinstance(rule, Rule)  # noqa: S101, PT018 - see `Route.table`
        reached = [server for one in self._reached for server in one.servers]
        watched = [one for one in reached if one.name != primary.name]
        if is_multi_host(primary):  # Any of its hosts may be the primary.
            watched = list(filter(is_read_only, reached))
        readers = [one for one in watched if covers(rule, one)]
        if Trial(route.service, primary).splits_reads():
            readers.append(primary)
        findings = rehearse(route.table, rule, [primary, *readers], self._timeout_s)
        # The user of a monitor may have fewer rights than that of the application.
        unsure = [one.name for one in readers if one.user != primary.user]
        for place, one in enumerate(findings):
            if one.detail == UNTRIED:  # This may be the environment of the servers.
                findings[place] = replace(one, result="warning")
            elif one.result == "failed" and any(name in one.detail for name in unsure):
                findings[place] = replace(one, result="warning", next=AS_APPLICATION)
        return findings

    async def _check_region(self, region: str, *, is_sent: bool) -> list[Finding]:
        subject = f"{self._route.service} in {region}"
        findings: list[Finding] = []
        for watch in (one for one in self._route.watches if one.region == region and one.has_probe):
            findings += (access := await check_access(watch, self._route.rule))
            if any(one.result == "failed" for one in access):
                continue
            if is_sent:
                findings.append(followed := await self._follow(watch, subject))
                self._reached += [watch] * (followed.result == "ok")
            elif watch.settings:
                findings.append(Finding("ok", subject, "a monitor can read the datastore"))
        if self._announced is not None and region not in self._monitored:
            regions = self._announced.get(self._route.service)
            hint = (
                f", only {', '.join(regions)}"
                if regions
                else suggestion(self._route.service, self._announced)
            )
            detail = f"no monitor has subscribed to this {'region' if regions else 'service'}{hint}"
            findings.append(Finding("failed", subject, detail, f"check the name; {START_MONITOR}"))
        elif is_sent and self._monitored and all(one.result != "failed" for one in findings):
            findings.append(closed := await self._wait(region, subject))
            if closed.result == "ok":
                findings.append(await self._try_fresh_read(region, subject))
        return findings

    async def _follow(self, watch: Watch, subject: str) -> Finding:
        """Looks for the marker until all servers of a watch have it."""
        probe = watch.open_probe(self._route.rule)
        try:
            return await self._poll(watch, probe, subject)
        except (ProbeError, TimeoutError) as error:
            return _explain(subject, error, watch)
        finally:
            await probe.close()

    async def _poll(self, watch: Watch, probe: Probe, subject: str) -> Finding:
        now, region = asyncio.get_running_loop().time, watch.region
        deadline = now() + self._timeout_s
        while True:
            # In this order, a closed branch without its marker proves that the close was too early.
            is_closed = region in self._monitored and await self._is_closed(region, 0)
            async with asyncio.timeout(ANSWER_TIMEOUT_S):
                found = await probe.find_many([PendingBranch(BranchId(self._branch_id))])
            if self._branch_id in found.visible:
                return Finding("ok", subject, f"the marker is on {', '.join(probe.endpoints)}")
            for error in found.failed.values():
                raise error
            behind = ", ".join(one.endpoint for one in found.reports if not one.visible)
            if is_closed:
                detail = f"a monitor closed the branch before the marker was on {behind}"
                advice = (
                    "a running monitor watches other servers; restart it with these in its settings"
                )
                return Finding("failed", subject, detail, advice)
            if now() >= deadline:
                return await asyncio.to_thread(self._not_arrived, watch, subject, behind)
            await asyncio.sleep(POLL_INTERVAL_S)

    def _not_arrived(self, watch: Watch, subject: str, behind: str) -> Finding:
        """Names the cause too, if a replica tells it. It blocks."""
        finding = not_arrived(subject, behind, self._timeout_s)
        if watch.kind not in DATABASES:
            return finding
        trial = Trial(subject, watch.servers[0], for_cluster=watch.settings is not None)
        causes = [cause for one in watch.servers for cause in trial.stalls(one)]
        return replace(finding, next="; ".join(causes) or finding.next)

    async def _wait(self, region: str, subject: str) -> Finding:
        if await self._is_closed(region, self._timeout_s):
            return Finding("ok", subject, "a monitor closed the branch")
        detail = f"no monitor has closed the branch within {self._timeout_s:g} s"
        return Finding(
            "failed", subject, detail, f"read its /readyz if one runs, or {START_MONITOR}"
        )

    async def _try_fresh_read(self, region: str, subject: str) -> Finding:
        """Makes the call of a service in another language. Instrumented reads do without it."""
        try:
            found = await self._client.wait_request(
                service=self._route.service, region=region, timeout=self._timeout_s, fresh=True
            )
        except PermissionDenied as error:  # Upgrade from 0.11.0: it lets no monitor wait.
            cause, advice = error.message, UPGRADE
        else:
            if found.level is ReadLevel.FRESH:
                return Finding("ok", subject, "a node gave a fresh read")
            cause = found.explanation or "the node is too old"
            advice = _WITHOUT_CHECKPOINT.get(found.checkpoint_reason, UPGRADE)
        return Finding("warning", subject, f"a node gives no fresh reads: {cause}", advice)

    async def _is_closed(self, region: str, within_s: float) -> bool:
        """Asks with checks, because waits would count as timed out or as prevented stale reads."""
        now = asyncio.get_running_loop().time
        deadline = now() + within_s
        while True:
            found = await self._client.check_request(self._request_id, region=region)
            if found.status is Status.CLOSED or now() >= deadline:
                return found.status is Status.CLOSED
            await asyncio.sleep(POLL_INTERVAL_S)


async def announced_names(
    client: AsyncClient, routes: Sequence[Route], timeout_s: float
) -> Mapping[str, Sequence[str]]:
    """Returns the regions of each service. Gives monitors that are starting time to announce."""
    now = asyncio.get_running_loop().time
    deadline = now() + timeout_s
    expected = {(route.service, region) for route in routes for region in route.regions}
    while True:
        announced = await client.list_services(timeout=timeout_s)
        if now() >= deadline or all(one in announced.get(name, ()) for name, one in expected):
            return announced
        await asyncio.sleep(POLL_INTERVAL_S)


async def check_access(watch: Watch, rule: object = None) -> list[Finding]:
    """Returns the warnings or the failure with which a monitor would start.

    Raises:
        ConfigError: See `build_probe`.
    """
    subject = f"{watch.service} in {watch.region}"
    probe = watch.open_probe(rule)
    try:
        async with asyncio.timeout(ANSWER_TIMEOUT_S):
            return [Finding("warning", subject, text) for text in await probe.check()]
    except (ProbeError, TimeoutError) as error:
        return [_explain(subject, error, watch)]
    finally:
        await probe.close()


def _explain(subject: str, error: Exception, watch: Watch) -> Finding:
    """Names the cause of a probe's error."""
    text = str(error) or f"no answer within {ANSWER_TIMEOUT_S:g} s"
    kind, listed = watch.kind, "the privileges that the guide in docs/datastores lists"
    rights = DATABASES[kind].reader_rights if kind in DATABASES else listed
    create = creation_command(kind, for_cluster=watch.settings is not None)
    return explain(subject, text, rights=rights, create=create)
