"""Defines the settings of a node, and loads those of nodes and monitors.

`Settings.load` merges three layers: flags win over environment variables (`RENDEZVOUS_*`), and
these win over the TOML file. It remembers where each value came from. In code, `NodeConfig(...)`
reads neither file nor environment. Errors name the setting that they are about.
"""

from __future__ import annotations

import dataclasses
import ipaddress
import json
import os
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal, Self

from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    PrivateAttr,
    ValidationError,
    model_validator,
)
from pydantic.fields import FieldInfo
from pydantic_settings import EnvSettingsSource, SettingsError

from rendezvous_raft import inputs
from rendezvous_raft.limits import (
    CALL_TIMEOUT_CEILING_MS,
    LIMIT_RANGES,
    NAME_BYTES_MAX,
    NODE_NAME_PATTERN,
    NodeLimits,
    RaftTimers,
    check_limits,
)
from rendezvous_raft.membership import MEMBERS_MAX, MemberConfig
from rendezvous_raft.types import NodeName, Region, Standing
from rendezvous_raft.urls import MASK, hide_passwords

ENVIRONMENT_PREFIX = "RENDEZVOUS_"
DEFAULT_GRPC_ADDRESS = "127.0.0.1:7600"
DEFAULT_HTTP_ADDRESS = "127.0.0.1:7601"
SOLE_RAFT_ADDRESS = "127.0.0.1:0"
"""For a node without peers. Any free port will do, because nobody connects to it."""
COMPAT_SETTINGS = ("compat_main_address", "compat_words23_address")
COMPAT_NAME_LENGTH_MAX = 48
"""The compat ports generate ids such as `rv_<name>_<k>:rv_<name>_<n>`. An id contains the name of
the node twice and has at most 128 bytes."""
SECRET_SUFFIXES = ("_key", "_secret", "_password", "_token")


class ConfigError(ValueError):
    """The settings are not valid. `problems` has one line per wrong setting."""

    def __init__(self, problems: tuple[str, ...]) -> None:
        super().__init__("; ".join(problems))
        self.problems = problems


@dataclass(frozen=True, slots=True)
class Address:
    """A TCP address. Port 0 means any free port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parses `host:port`. An IPv6 address must be in brackets: `[::1]:7600`.

        Raises:
            ValueError: The text is not an address.
        """
        match = re.fullmatch(r"(\[[0-9A-Fa-f:.%]+\]|[A-Za-z0-9._-]+):(\d{1,5})", text.strip())
        if match is None or int(match[2]) > 65_535:
            raise ValueError(f"must be host:port, not {hide_passwords(text)!r}")
        return cls(host=match[1].strip("[]"), port=int(match[2]))

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address.

        The only host name that counts as loopback is `localhost`.
        """
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    @property
    def is_wildcard(self) -> bool:
        """Whether the address means every interface. No client can connect to such an address."""
        try:
            return ipaddress.ip_address(self.host).is_unspecified
        except ValueError:
            return False

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


def check_dialable(text: str) -> str:
    """Returns the address if others can connect to it.

    Raises:
        ValueError: The text is not an address, or it means every interface or any free port.
    """
    address = Address.parse(text)
    if address.is_wildcard or address.port == 0:
        raise ValueError(f"must be an address that others can connect to, not {text!r}")
    return text.strip()


def _check_region(text: str) -> str:
    if len(text.encode()) > NAME_BYTES_MAX or not text.isprintable():
        raise ValueError(f"must be at most {NAME_BYTES_MAX} bytes without control characters")
    return text


def matching(pattern: str, in_words: str) -> AfterValidator:
    """Returns a check of a setting. Its error says "must be", and then `in_words`."""

    def check(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ValueError(f"must be {in_words}, not {hide_passwords(text)!r:.100}")
        return text

    return AfterValidator(check)


Name = Annotated[
    str,
    matching(
        NODE_NAME_PATTERN, "1 to 64 letters, digits, '_', '.' or '-', first a letter or digit"
    ),
]
RegionName = Annotated[str, Field(min_length=1), AfterValidator(_check_region)]
BindAddress = Annotated[str, AfterValidator(lambda text: str(Address.parse(text)))]
DialAddress = Annotated[str, AfterValidator(check_dialable)]


@dataclass(frozen=True, slots=True)
class SettingInForce:
    """A setting as a process uses it, with the place that its value came from."""

    name: str
    """For example `log_level`, `limits.waiters_max` or `members[0].name`."""
    value: object
    """A secret is masked."""
    origin: str
    """`flag`, the name of a variable, the name of the file, or `default`."""
    ignored: tuple[str, ...]
    """Other places that have the setting too."""


class SettingsTable(BaseModel):
    """Base class of all tables of settings. It accepts the spellings of `inputs`."""

    model_config = ConfigDict(frozen=True, extra="forbid", hide_input_in_errors=True)

    @model_validator(mode="before")
    @classmethod
    def _respell(cls, table: Any) -> Any:
        if not isinstance(table, Mapping):
            return table
        found = inputs.with_known_keys(table, cls.model_fields)
        for name, value in found.items():
            if name not in cls.model_fields:
                found[name] = _Unknown(inputs.suggestion(name, cls.model_fields))
                continue
            with suppress(ValueError):  # the field refuses it, so all mistakes are reported at once
                found[name] = inputs.convert(name, value, cls.model_fields[name].annotation)
        return found


@dataclass(frozen=True, slots=True)
class _Unknown:
    """Replaces the value of an unknown setting, to bring advice to `describe_faults`."""

    advice: str


class Settings(SettingsTable):
    """Base class of the settings of a process, which come from flags, environment and file."""

    _origins: dict[str, tuple[str, ...]] = PrivateAttr(default_factory=dict)
    """The places that have each setting. The first one wins."""

    @classmethod
    def load(cls, file: Path | None = None, overrides: Mapping[str, object] | None = None) -> Self:
        """Merges the settings from file, environment and flags, and validates the result.

        Args:
            file: TOML file. None reads no file.
            overrides: Flags by the name of their setting. They win over the environment and the
                file. Entries whose value is None are ignored.

        Raises:
            ConfigError: A setting is wrong or unknown, or the file cannot be read.
        """
        flags = {name: value for name, value in (overrides or {}).items() if value is not None}
        try:
            in_file = {} if file is None else inputs.read_toml(file)
            in_file = cls._with_known_keys(in_file)
        except (OSError, ValueError) as error:
            raise ConfigError((f"{file}: {error}",)) from error
        inputs.warn_of_unknown_variables(os.environ)
        variables = _Variables(cls)
        try:
            in_environment = variables()
        except SettingsError as error:
            raise ConfigError((str(error.__cause__),)) from error
        try:
            config = cls.model_validate(_merged(_merged(in_file, in_environment), flags))
        except ValidationError as error:
            raise ConfigError(describe_faults(error)) from None
        origins: dict[str, tuple[str, ...]] = {}
        for name, _ in _leaves(flags):
            origins[name] = ("flag",)
        for name, _ in _leaves(in_environment):
            origins[name] = (*origins.get(name, ()), variables.name_of(name))
        for name, _ in _leaves(in_file):
            origins[name] = (*origins.get(name, ()), str(file))
        config._origins = origins  # noqa: SLF001 - its own class
        return config

    @classmethod
    def _with_known_keys(cls, in_file: Mapping[str, Any]) -> dict[str, Any]:
        """Respells the keys of a file and of its tables, so that other layers can replace them."""
        found = inputs.with_known_keys(in_file, cls.model_fields)
        for name, keys in _KEYS_OF_TABLES.items():
            if name in cls.model_fields and isinstance(found.get(name), Mapping):
                found[name] = inputs.with_known_keys(found[name], keys)
                # In TOML, a line that is added to the end of a file belongs to the last table.
                for key in found[name]:
                    if inputs.find_keyword(key, cls.model_fields) in cls.model_fields:
                        raise ValueError(f"{name}.{key}: must stand before the first table")
        return found

    @property
    def overriding_variables(self) -> tuple[str, ...]:
        """The environment variables that replaced a value of the file."""
        return tuple(
            first
            for first, *others in self._origins.values()
            if others and first.startswith(ENVIRONMENT_PREFIX)
        )

    def masked(self) -> dict[str, object]:
        """Returns every setting in a form that JSON can represent, with secrets masked."""
        return self.model_dump(mode="json")

    def derived(self) -> dict[str, tuple[object, str]]:
        """Returns the values that follow from other settings, each with the name of its source."""
        return {}

    def in_force(self) -> list[SettingInForce]:
        """Returns the value in use of every setting, with the place that it came from."""
        found = []
        derived = self.derived()
        values = dict(_leaves(self.masked()))
        values |= {name: value for name, (value, _) in derived.items()}
        for name, table in values.items():
            if table == {} and any(other.startswith(f"{name}.") for other in derived):
                continue
            source = derived[name][1] if name in derived and name not in self._origins else name
            origin, *others = self._origins.get(source, ("default",))
            for place, value in _entries(table):
                found.append(SettingInForce(f"{name}{place}", value, origin, tuple(others)))
        return found


class _Variables(EnvSettingsSource):
    """Reads settings from variables such as `RENDEZVOUS_LIMITS__WAITERS_MAX`."""

    def __init__(self, model: type[Settings]) -> None:
        super().__init__(
            model,  # type: ignore[arg-type]  # it only needs the fields of the model
            env_prefix=ENVIRONMENT_PREFIX,
            env_nested_delimiter="__",
            env_ignore_empty=True,
        )

    def decode_complex_value(self, field_name: str, field: FieldInfo, value: Any) -> Any:
        """Parses a table or a list in JSON. A list of plain values can also be `a,b,c`."""
        del field
        try:
            return json.loads(value)
        except ValueError as error:
            if "{" not in value:
                return inputs.parse_list(value)
            variable = ENVIRONMENT_PREFIX + field_name.upper()
            raise ValueError(f"{field_name}: {variable} is not valid JSON: {error}") from error

    def name_of(self, setting: str) -> str:
        """Returns the variable that has a setting, or the table that the setting is in."""
        whole, *_ = setting.split(".")
        name = ENVIRONMENT_PREFIX + setting.replace(".", "__").upper()
        return name if name.lower() in self.env_vars else ENVIRONMENT_PREFIX + whole.upper()


def _merged(below: Mapping[str, Any], above: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the settings of two layers. Tables are merged, anything else is replaced."""
    both = {
        name: _merged(below[name], value)
        for name, value in above.items()
        if isinstance(value, Mapping) and isinstance(below.get(name), Mapping)
    }
    return {**below, **above, **both}


def _leaves(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields the settings in a table and in the tables below it: `limits.waiters_max`."""
    for name, value in table.items():
        if isinstance(value, Mapping) and value:
            yield from _leaves(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _entries(value: object) -> Iterator[tuple[str, object]]:
    """Yields the values in a list of tables, with their places: `[0].name`."""
    if not isinstance(value, list) or not any(isinstance(item, dict) for item in value):
        yield "", value
        return
    for index, item in enumerate(value):
        yield from ((f"[{index}].{name}", inner) for name, inner in _leaves(item))


class MemberSettings(SettingsTable):
    """An entry of `members`. Other members and clients connect to these addresses."""

    name: Name
    region: RegionName
    raft_address: DialAddress
    grpc_address: DialAddress
    http_address: DialAddress
    non_voter: bool = False
    """Whether the member only receives the log. Like the list, it counts only at the founding."""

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


_KEYS_OF_TABLES = {"limits": tuple(LIMIT_RANGES), "timers": tuple(TimerSettings.model_fields)}


class NodeConfig(Settings):
    """All settings of one node, validated and immutable."""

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
    """Whether a node without data joins an existing cluster instead of founding a new one."""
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
    the file when it changes."""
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
        limits = dataclasses.replace(NodeLimits(), **self.limits)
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


def describe_faults(error: ValidationError) -> tuple[str, ...]:
    """Returns one line per error. Each line begins with the name of the setting."""
    lines: list[str] = []
    for fault in error.errors(include_url=False):
        steps = (f"[{step}]" if isinstance(step, int) else f".{step}" for step in fault["loc"])
        field = hide_passwords("".join(steps).removeprefix("."))
        cause = fault.get("ctx", {}).get("error")
        message = str(cause) if cause is not None else fault["msg"]
        if isinstance(fault["input"], _Unknown):
            message = f"no such setting{fault['input'].advice}"
        elif fault["type"] == "too_short" and any(line.startswith(f"{field}[") for line in lines):
            continue  # the list only seems short, because its entries are wrong
        elif fault["type"] == "tuple_type":
            is_table = isinstance(fault["input"], Mapping)
            message = f"must be written as [[{field}]]" if is_table else "must be a list"
        elif fault["type"] in {"model_type", "dict_type"}:
            message = "must be a table"
        elif fault["type"].endswith("_parsing") and inputs.time_unit(str(fault["loc"][-1])):
            message = "must be a number, or a duration such as 500ms, 5s or 1m30s"
        lines.append(f"{field}: {message}" if field else message)
    return tuple(lines)
