"""What monitors watch, in a form that needs only the SDK.

`doctor` runs in the environment of an application, which usually lacks the libraries with which a
monitor reads its settings and its datastore. There, `read_monitors` takes only the names and URLs
from the settings, and the application's own driver looks for markers in place of a probe.
"""
# ruff: noqa: PLC0415 - these imports need the extra `monitor`

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.datastores import DATASTORES
from rendezvous_raft.base.settings.urls import normalize_url
from rendezvous_raft.monitor.ports import EndpointReport, PendingBranch, Probe, ProbeResult
from rendezvous_raft.monitor.primaries import DATABASES
from rendezvous_raft.operations.admin.rules import entries_of
from rendezvous_raft.operations.admin.servers import (
    Server,
    is_multi_host,
    members_of,
    with_login_of,
)
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.operations.admin.trial import Trial
from rendezvous_raft.protocol.markers import DOCTOR_PREFIX
from rendezvous_raft.types import BranchId

if TYPE_CHECKING:
    from rendezvous_raft.monitor.settings import WatchConfig

_FIELDS = ("service", "region", "tags", "probe", "primary_url")


@dataclass(frozen=True, slots=True, kw_only=True)
class Watch:
    """The servers on which the monitors of one service and region look for markers."""

    service: str
    region: str
    kind: str
    tags: Sequence[str] = ()
    urls: Sequence[str] = field(default=(), repr=False)
    primary_url: str = field(default="", repr=False)
    settings: WatchConfig | None = None
    """None: a monitor's own probe is not available."""

    @classmethod
    def from_settings(cls, settings: WatchConfig) -> Watch:
        """Returns a watch that uses the probe of a monitor."""
        return cls(
            service=settings.service,
            region=settings.region,
            kind=settings.probe.kind,
            tags=settings.tags,
            urls=[one for one in getattr(settings.probe, "endpoints", ()) if "://" in one],
            primary_url=settings.primary_url,
            settings=settings,
        )

    @classmethod
    def from_table(cls, table: Mapping[str, Any]) -> Watch:
        """Returns a watch that uses the application's driver. Raises `ValueError`."""
        table = inputs.with_known_keys(table, _FIELDS)
        if not (isinstance(table.get("probe"), dict) and {"service", "region"} <= table.keys()):
            raise ValueError("each [[watch]] needs a service, a region and the table `probe`")
        probe = inputs.with_known_keys(table["probe"], ["kind", "endpoints"])
        kind = inputs.find_keyword(str(probe.get("kind", "")), DATASTORES)
        urls = [normalize_url(one) for one in _texts(probe, "endpoints")]
        if kind in DATABASES and not (urls and all("://" in one for one in urls)):
            raise ValueError("probe.endpoints: must be a list of URLs")
        return cls(
            service=str(table["service"]),
            region=str(table["region"]),
            kind=kind,
            tags=_texts(table, "tags"),
            urls=urls,
            primary_url=normalize_url(str(table.get("primary_url", ""))),
        )

    @property
    def servers(self) -> list[Server]:
        """The servers, with the user of the monitors."""
        return [Server(kind=self.kind, url=url) for url in self.urls]

    @property
    def has_probe(self) -> bool:
        """Whether `open_probe` works in this environment."""
        return self.settings is not None or self.kind in DATABASES

    def open_probe(self, rule: object = None) -> Probe:
        """Returns a probe, which connects on first use. `rule` says where the markers are."""
        if self.settings is None:
            return _DriverProbe(self, rule)
        from rendezvous_raft.monitor.runner import build_probe

        return build_probe(self.settings)


def read_monitors(file: Path, target: Target, flags: frozenset[str]) -> tuple[list[Watch], Target]:
    """Returns the watches in the monitors' settings, and the nodes to call.

    Args:
        file: The settings.
        target: The nodes that the application calls. A monitor's libraries, if they are installed,
            take from the file what neither a flag nor a variable sets.
        flags: The settings of `target` that flags have set.

    Raises:
        ValueError: The file is unreadable, or a setting is invalid.
    """
    try:
        return _read_as_monitor(file, target, flags)
    except ImportError:  # The application may also have an old version of a library.
        try:
            tables = entries_of(inputs.with_known_keys(inputs.read_toml(file), ["watch"]), "watch")
            watches = [Watch.from_table(one) for one in tables]
        except (OSError, ValueError) as error:
            raise ValueError(f"{file}: {error}") from None
    if not watches:
        raise ValueError(f"{file}: has no [[watch]]")
    return watches, target


def watches_for(service: str, servers: Sequence[Server]) -> list[dict[str, Any]]:
    """Returns a `watch` table for each region. Only a region without replicas asks the primary."""
    primary, *replicas = servers
    watches: list[dict[str, Any]] = []
    for region in dict.fromkeys(one.region for one in servers):
        local = [one for one in replicas if one.region == region]
        # A monitor must see a write on each host that a reader's driver can choose.
        members = [member for one in local or [primary] for member in members_of(one)]
        probe = {"kind": primary.kind, "endpoints": list(dict.fromkeys(one.url for one in members))}
        has_primary = not local or (region == primary.region and len(members) > len(local))
        checks_role = DATABASES[primary.kind].has_tables or primary.kind == "redis"
        more = {"primary": True} if has_primary and checks_role else {}
        watches.append({"service": service, "region": region, "probe": {**probe, **more}})
        # Among several hosts, only MongoDB's driver finds the primary without an option.
        finds_primary = primary.kind == "mongodb" or "target_session_attrs=" in primary.url
        if finds_primary or not is_multi_host(primary):
            # The monitor gets no second login, which might be the owner's.
            watches[-1]["checkpoint_url"] = with_login_of(primary.url, members[0].url)
    watches[0]["primary_url"] = primary.url
    return watches


def _read_as_monitor(
    file: Path, target: Target, flags: frozenset[str]
) -> tuple[list[Watch], Target]:
    """Does what `read_monitors` does. Raises `ImportError` if a monitor could not run here."""
    from rendezvous_raft.base.settings.loader import ConfigError
    from rendezvous_raft.monitor.runner import build_probe
    from rendezvous_raft.monitor.settings import load_monitor_config

    given = {**asdict(target.tls), "endpoints": target.endpoint_list}
    try:
        settings = load_monitor_config(file, {name: given[name] for name in flags & given.keys()})
        for watch in settings.watch:
            asyncio.run(build_probe(watch).close())
    except ConfigError as error:
        if isinstance(error.__cause__, ImportError):
            raise error.__cause__ from None
        raise ValueError("invalid settings: " + "; ".join(error.problems)) from None
    nodes = replace(target, endpoints=",".join(settings.endpoints), tls=settings.tls_files)
    return [Watch.from_settings(one) for one in settings.watch], nodes


def _texts(table: Mapping[str, Any], name: str) -> list[str]:
    values = inputs.convert(name, table.get(name, []), list[str])
    if not isinstance(values, list):
        raise ValueError(f"{name}: must be a list")  # noqa: TRY004 - the user's mistake
    return list(map(str, values))


class _DriverProbe:
    """A `Probe` that looks for markers with whichever driver is installed."""

    batch_max = 1

    def __init__(self, watch: Watch, rule: object) -> None:
        self._servers = watch.servers
        self.datastore = watch.kind
        self.endpoints = tuple(one.address for one in self._servers)
        self._stack = ExitStack()
        trial = Trial(watch.service, self._servers[0], rule=rule)
        self._trial = self._stack.enter_context(trial.reusing_connections())

    async def check(self) -> tuple[str, ...]:
        await self.find_many([PendingBranch(BranchId(DOCTOR_PREFIX))])
        return ()

    async def find_many(self, pending: Sequence[PendingBranch]) -> ProbeResult:
        (branch,) = pending
        reports = []
        for server in self._servers:
            began_s = time.monotonic()
            has = await asyncio.to_thread(self._trial.has_marker, server, branch.branch_id)
            reports.append(
                EndpointReport(server.address, time.monotonic() - began_s, has, not has, 0)
            )
        asked = frozenset([branch.branch_id])
        visible = asked if all(one.visible for one in reports) else frozenset()
        return ProbeResult(visible, asked - visible, reports=tuple(reports))

    async def close(self) -> None:
        await asyncio.to_thread(self._stack.close)
