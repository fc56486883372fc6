"""Defines the settings of a node. `loader` reads them from flags, variables and a file."""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Mapping
from pathlib import Path
from types import MappingProxyType
from typing import Annotated, Literal, Self

from pydantic import (
    Field,
    model_validator,
)

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.addresses import (
    Address,
    BindAddress,
    DialAddress,
    Name,
    RegionName,
)
from rendezvous_raft.base.settings.loader import (
    SECRET_SUFFIXES,
    Settings,
    SettingsTable,
)
from rendezvous_raft.base.settings.urls import MASK
from rendezvous_raft.protocol.limits import (
    CALL_TIMEOUT_CEILING_MS,
    LIMIT_RANGES,
    NodeLimits,
    RaftTimers,
    check_limits,
)
from rendezvous_raft.protocol.membership import MEMBERS_MAX, MemberConfig
from rendezvous_raft.types import NodeName, Region, Standing

DEFAULT_GRPC_ADDRESS = "127.0.0.1:7600"
DEFAULT_HTTP_ADDRESS = "127.0.0.1:7601"
SOLE_RAFT_ADDRESS = "127.0.0.1:0"
"""For a node without peers. Any free port will do, because nobody connects to it."""
DEV_MONITOR_FILE_VARIABLE = "_RENDEZVOUS_DEV_MONITOR_FILE"
"""No setting: `rendezvous dev` tells its nodes which file the console's advice must name."""
COMPAT_SETTINGS = ("compat_main_address", "compat_words23_address")
COMPAT_NAME_LENGTH_MAX = 48
"""The compat ports generate ids such as `rv_<name>_<k>:rv_<name>_<n>`. An id contains the name of
the node twice and has at most 128 bytes."""


def revocation_list_beside(*authorities: Path | None) -> Path | None:
    """Returns the `ca.crl` in the directory of an authority's certificate, if there is one."""
    files = (one.parent / "ca.crl" for one in authorities if one is not None)
    return next(filter(os.path.isfile, files), None)


class MemberSettings(SettingsTable):
    """An entry of `members`. Other members and clients connect to these addresses."""

    name: Name
    region: RegionName
    raft_address: DialAddress
    grpc_address: DialAddress
    http_address: DialAddress
    non_voter: bool = False
    """Whether the member only receives the log. Like the list, it counts only at the bootstrap."""

    def to_member(self) -> MemberConfig:
        """Converts the entry to the type that the engine uses."""
        return MemberConfig(
            name=NodeName(self.name),
            region=Region(self.region),
            raft_address=self.raft_address,
            grpc_address=self.grpc_address,
            http_address=self.http_address,
            standing=Standing.NON_VOTER if self.non_voter else Standing.VOTER,
        )


class TimerSettings(SettingsTable):
    """Raft timers: a profile, and single values that override it."""

    profile: Literal["lan", "wan"] = "lan"
    rtt_max_ms: Annotated[float, Field(gt=0, le=5_000)] = 100.0
    """Longest round trip between two members. The profile `wan` derives its timers from it."""
    heartbeat_ms: Annotated[float, Field(gt=0, le=60_000)] | None = None
    election_min_ms: Annotated[float, Field(gt=0, le=600_000)] | None = None
    election_max_ms: Annotated[float, Field(gt=0, le=600_000)] | None = None

    @model_validator(mode="after")
    def _check_timers(self) -> Self:
        self.to_timers()
        return self

    def to_timers(self) -> RaftTimers:
        """Converts the settings to the type that the engine uses."""
        base = RaftTimers.lan() if self.profile == "lan" else RaftTimers.wan(self.rtt_max_ms / 1e3)
        overrides = {
            field.name: value / 1e3
            for field in dataclasses.fields(RaftTimers)
            if (value := getattr(self, field.name.removesuffix("_s") + "_ms")) is not None
        }
        return dataclasses.replace(base, **overrides)


class NodeConfig(Settings):
    """All settings of one node, validated and immutable."""

    keys_of_tables = MappingProxyType(
        {"limits": tuple(LIMIT_RANGES), "timers": tuple(TimerSettings.model_fields)}
    )

    name: Name = "node-1"
    region: RegionName = "local"
    """Region that this node serves. With `members`, this node's entry decides."""
    cluster_id: Name = "rendezvous"
    """Nodes with different cluster ids reject each other's connections."""
    data_dir: Path | None = None
    """Directory of the log and the snapshots. None keeps everything in memory, which only a node
    without peers can do."""
    grpc_address: BindAddress | None = None
    """Address to listen on for clients. By default that of this node's entry in `members`, or
    `DEFAULT_GRPC_ADDRESS`."""
    http_address: BindAddress | None = None
    """Address to listen on for health, metrics, status, the console and the JSON API."""
    http_tls: bool = False
    """Whether that port uses TLS with the `grpc_tls_*` files, so that callers can have roles."""
    compat_main_address: BindAddress | None = None
    """Address to listen on for clients that use the original's format `main`. None turns it off."""
    compat_words23_address: BindAddress | None = None
    """The same for the format `words23`."""
    raft_address: BindAddress | None = None
    """Address to listen on for peers. By default that of this node's entry in `members`."""
    members: Annotated[tuple[MemberSettings, ...], Field(max_length=MEMBERS_MAX)] = ()
    """All members of the cluster, including this node. Empty for a node without peers."""
    join: bool = False
    """Whether a node without data joins an existing cluster instead of bootstrapping a new one."""
    timers: TimerSettings = TimerSettings()
    preferred_leader_regions: tuple[RegionName, ...] = ()
    """Regions to which the leadership returns by itself, the best first. Empty turns that off."""
    preferred_leader_delay_s: Annotated[float, Field(ge=1, le=600)] = 10.0
    """How long a voter in such a region must be healthy before it takes over."""
    early_release: bool = True
    """Whether a close releases waits on this node before the close is committed (semantics R6)."""
    insecure: bool = False
    """Allows plain-text connections from clients on other machines."""
    insecure_compat: bool = False
    """Serves clients of the original Rendezvous in plain text, also on a node with TLS. They speak
    nothing else."""
    insecure_http: bool = False
    """With `insecure`, also lets other machines call the API on the HTTP port in plain text."""
    insecure_raft: bool = False
    """Allows plain-text connections between members on different machines. Then anyone who can
    reach the port can change the state."""
    raft_tls_cert: Path | None = None
    """PEM certificate chain of this member, with its identity. Set all three `raft_tls_*` settings
    or none."""
    raft_tls_key: Path | None = None
    raft_tls_ca: Path | None = None
    """PEM certificates of the authorities that sign for members."""
    grpc_tls_cert: Path | None = None
    """PEM certificate chain of this node. Set all three `grpc_tls_*` settings or none."""
    grpc_tls_key: Path | None = None
    grpc_tls_client_ca: Path | None = None
    """PEM certificates of the authorities that sign for clients."""
    grpc_tls_crl: Path | None = None
    """Revocation lists of the authorities of clients and members, for all ports. The node reloads
    the file when it changes. By default, a `ca.crl` that lies beside their certificates."""
    authorization: Literal["off", "audit", "enforce"] | None = None
    """What the node does with a call that the role of the client does not allow: serve it, serve
    and log it, or refuse it. None is like `off`, with a warning."""
    compat_roles: tuple[Literal["client", "monitor", "viewer", "operator"], ...] = ()
    """Roles of the callers on the compat ports who have none from a certificate."""
    compat_services: tuple[RegionName, ...] = ()
    """Services of the role `monitor` in `compat_roles`."""
    compat_regions: tuple[RegionName, ...] = ()
    """Regions of the role `monitor` in `compat_roles`."""
    audit_log: Path | None = None
    """File for administrative and refused calls. None: with `audit` and `enforce`, they appear in
    the log of the node."""
    audit_log_bytes_max: Annotated[int, Field(ge=65_536)] = 64 * 1024 * 1024
    """Size at which the audit log is renamed to `NAME.1`, which replaces the older file."""
    quota_calls_per_s: Annotated[int, Field(ge=0)] = 0
    """Calls of one identity on this node. Each item of a batch counts. 0 turns it off."""
    quota_waits_max: Annotated[int, Field(ge=0)] = 0
    """Waits in progress of one identity on this node. 0 turns it off."""
    quota_subscriptions_max: Annotated[int, Field(ge=0)] = 0
    """Subscriptions and watched requests of one identity on this node. 0 turns it off."""
    grpc_streams_per_connection_max: Annotated[int, Field(ge=16, le=1_000_000)] = 4_096
    """Concurrent calls on one connection. Every parked wait counts, so a low value would block the
    closes that release them."""
    grpc_server: Literal["auto", "aio"] = "auto"
    """`auto` uses the fast queue server if it works with the installed grpcio. `aio` always uses
    `grpc.aio`."""
    reflection: bool = False
    """Whether to serve gRPC reflection. Meant for development."""
    limits: dict[str, int] = Field(default_factory=dict)
    """Fields of `NodeLimits` to change from their defaults."""
    metrics_names_max: Annotated[int, Field(ge=0, le=10_000)] = 100
    """Number of services, and of regions, with their own metric label. The rest share `other`."""
    ready_lag_max: Annotated[int, Field(ge=1)] = 10_000
    """Committed entries that a node may still have to apply while it reports that it is ready."""
    drain_timeout_s: Annotated[float, Field(ge=0, le=600)] = 10.0
    """Time for calls in progress to finish when the node shuts down."""
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    log_format: Literal["json", "console"] = "json"
    paranoid: bool = False
    """Whether to check the invariants of the state while the node runs. Slow."""

    @model_validator(mode="after")
    def _check_limits(self) -> Self:
        for name in self.limits.keys() - LIMIT_RANGES.keys():
            raise ValueError(f"limits.{name}: no such limit{inputs.suggestion(name, LIMIT_RANGES)}")
        check_limits(self.limits)
        return self

    @model_validator(mode="after")
    def _check_members(self) -> Self:
        if not self.members:
            return self
        names = [member.name for member in self.members]
        for field in ("name", "raft_address", "grpc_address", "http_address"):
            values = [getattr(member, field) for member in self.members]
            if twice := [value for value in values if values.count(value) > 1]:
                raise ValueError(f"members: two entries have the same {field}, {twice[0]!r}")
        if all(member.non_voter for member in self.members):
            raise ValueError("members: every entry has non_voter = true, but one must vote")
        if self.name not in names:
            raise ValueError(f"name: {self.name!r} is not among the members ({', '.join(names)})")
        own = self.members[names.index(self.name)]
        if "region" in self.model_fields_set and self.region != own.region:
            raise ValueError(
                f"region: is {self.region!r}, but {own.region!r} in this node's entry of members"
            )
        if self.data_dir is None:
            raise ValueError("data_dir: set it; a node with peers must keep its log on disk")
        return self

    @model_validator(mode="after")
    def _check_ports(self) -> Self:
        settings: dict[Address, str] = {}
        for setting, bind in self.binds.items():
            if bind.port and settings.setdefault(bind, setting) != setting:
                raise ValueError(f"{setting}: {bind} is also the {settings[bind]}")
        return self

    @model_validator(mode="after")
    def _check_transport(self) -> Self:
        if self.compat_binds and len(self.name) > COMPAT_NAME_LENGTH_MAX:
            raise ValueError(
                f"name: must have at most {COMPAT_NAME_LENGTH_MAX} characters when"
                " compat_main_address or compat_words23_address is set"
            )
        tls = (self.grpc_tls_cert, self.grpc_tls_key, self.grpc_tls_client_ca)
        if any(tls) and not all(tls):
            raise ValueError("grpc_tls_cert, grpc_tls_key, grpc_tls_client_ca: set all or none")
        if self.http_tls and not self.has_tls:
            raise ValueError("http_tls: needs grpc_tls_cert, grpc_tls_key and grpc_tls_client_ca")
        if self.insecure_http and (self.has_tls or not self.insecure):
            raise ValueError("insecure_http: needs insecure=true, and no grpc_tls_cert")
        for setting, bind in {"grpc_address": self.grpc_bind, **self.compat_binds}.items():
            is_plain = self.insecure_compat and setting in self.compat_binds
            if not (self.has_tls or self.insecure or is_plain or bind.is_loopback):
                raise ValueError(
                    f"{setting}: other machines can reach {bind}; set grpc_tls_cert, grpc_tls_key"
                    " and grpc_tls_client_ca, or allow plain text with insecure=true"
                )
        raft_tls = (self.raft_tls_cert, self.raft_tls_key, self.raft_tls_ca)
        if any(raft_tls) and not all(raft_tls):
            raise ValueError("raft_tls_cert, raft_tls_key, raft_tls_ca: set all or none")
        if self.has_raft_tls or self.insecure_raft:
            return self
        raft = [*(member.raft_address for member in self.members), str(self.raft_bind)]
        exposed = [text for text in raft if not Address.parse(text).is_loopback]
        if exposed:
            raise ValueError(
                f"raft_address: other machines can reach {exposed[0]};"
                " set raft_tls_cert, raft_tls_key and raft_tls_ca, or, on a network that only"
                " members can reach, allow plain text with insecure_raft=true"
            )
        return self

    @model_validator(mode="after")
    def _check_file_names(self) -> Self:
        for name, value in self:
            # The error about a missing file would print the key.
            if isinstance(value, Path) and "-----BEGIN" in str(value):
                raise ValueError(f"{name}: must be the name of a file, not its content")
        return self

    @model_validator(mode="after")
    def _check_authorization(self) -> Self:
        advice = "set grpc_tls_cert, grpc_tls_key and grpc_tls_client_ca"
        if self.authorization in {"audit", "enforce"} and not self.has_tls:
            raise ValueError(
                f"authorization: {self.authorization} needs client certificates; {advice}"
            )
        if self.grpc_tls_crl is not None and not (self.has_tls or self.has_raft_tls):
            raise ValueError(f"grpc_tls_crl: needs client certificates; {advice}")
        return self

    @model_validator(mode="after")
    def _check_compat_roles(self) -> Self:
        for setting in ("compat_services", "compat_regions"):
            if bool(getattr(self, setting)) != ("monitor" in self.compat_roles):
                raise ValueError(f"{setting}: set it if, and only if, compat_roles has monitor")
        is_plain = self.insecure_compat and self.compat_binds
        if self.authorization == "enforce" and is_plain and not self.compat_roles:
            raise ValueError(
                "compat_roles: set it; with insecure_compat, callers have no certificate, so"
                " authorization=enforce would refuse them all"
            )
        return self

    @property
    def has_tls(self) -> bool:
        """Whether clients must use TLS and show a certificate."""
        return self.grpc_tls_cert is not None

    @property
    def has_raft_tls(self) -> bool:
        """Whether members must use TLS and show a certificate."""
        return self.raft_tls_cert is not None

    @property
    def own_member(self) -> MemberSettings | None:
        """This node's entry in `members`. None for a node without peers."""
        return next((member for member in self.members if member.name == self.name), None)

    @property
    def effective_region(self) -> str:
        """Region that this node serves."""
        return self.own_member.region if self.own_member else self.region

    @property
    def grpc_bind(self) -> Address:
        """Address to listen on for clients."""
        own = self.own_member.grpc_address if self.own_member else DEFAULT_GRPC_ADDRESS
        return Address.parse(self.grpc_address or own)

    @property
    def compat_binds(self) -> dict[str, Address]:
        """Addresses to listen on for clients of the original, by the setting that gives them."""
        given = {name: getattr(self, name) for name in COMPAT_SETTINGS}
        return {name: Address.parse(text) for name, text in given.items() if text is not None}

    @model_validator(mode="after")
    def _find_revocation_list(self) -> Self:
        found = self.grpc_tls_crl or revocation_list_beside(
            self.grpc_tls_client_ca, self.raft_tls_ca
        )
        object.__setattr__(self, "grpc_tls_crl", found)
        return self

    @property
    def http_bind(self) -> Address:
        """Address to listen on for HTTP."""
        own = self.own_member.http_address if self.own_member else DEFAULT_HTTP_ADDRESS
        return Address.parse(self.http_address or own)

    @property
    def raft_bind(self) -> Address:
        """Address to listen on for peers. A node in memory does not use it."""
        own = self.own_member.raft_address if self.own_member else SOLE_RAFT_ADDRESS
        return Address.parse(self.raft_address or own)

    @property
    def binds(self) -> dict[str, Address]:
        """All addresses to listen on, by the setting that gives them."""
        raft = {} if self.in_memory else {"raft_address": self.raft_bind}
        own = {"http_address": self.http_bind, "grpc_address": self.grpc_bind}
        return {**own, **raft, **self.compat_binds}

    @property
    def in_memory(self) -> bool:
        """Whether the node keeps its state in memory only and loses it when the process ends."""
        return not self.members and self.data_dir is None

    def node_limits(self) -> NodeLimits:
        """Returns the limits of this node: the defaults with the configured changes."""
        has_own_delay = "entry_delay_ms_max" in self.limits
        defaults = NodeLimits(entry_delay_factor_max=1) if has_own_delay else NodeLimits()
        limits = dataclasses.replace(defaults, **self.limits)
        timeout_ms = min(limits.call_timeout_ms_max, CALL_TIMEOUT_CEILING_MS)
        return dataclasses.replace(limits, call_timeout_ms_max=timeout_ms)

    def derived(self) -> dict[str, tuple[object, str]]:
        """Returns what the node takes from `members`, from the timers' profile, or by default."""
        found: dict[str, tuple[object, str]] = {
            "region": (self.effective_region, "members"),
            "authorization": (self.authorization or "off", "authorization"),
        }
        found |= {name: (str(bind), "members") for name, bind in self.binds.items()}
        timers = self.timers.to_timers()
        for name in ("heartbeat", "election_min", "election_max"):
            value_ms = round(getattr(timers, f"{name}_s") * 1e3, 3)
            found[f"timers.{name}_ms"] = (value_ms, "timers.profile")
        limits = self.node_limits()
        return found | {f"limits.{name}": (getattr(limits, name), "") for name in LIMIT_RANGES}

    def masked(self) -> dict[str, object]:
        """Returns every setting in a form that JSON can represent, with secrets masked."""
        return {
            name: MASK if value is not None and name.endswith(SECRET_SUFFIXES) else value
            for name, value in super().masked().items()
        }

    def __repr__(self) -> str:
        return f"NodeConfig({', '.join(f'{k}={v!r}' for k, v in self.masked().items())})"

    __str__ = __repr__


def load_node_config(
    file: Path | None = None, overrides: Mapping[str, object] | None = None
) -> NodeConfig:
    """Loads the settings of a node. See `Settings.load`.

    Example:
        >>> load_node_config(overrides={"name": "eu-1"}).name
        'eu-1'
    """
    return NodeConfig.load(file, overrides)
