"""Defines, loads and validates the settings of a monitor process.

A TOML file for one monitor:

    endpoints = ["127.0.0.1:7600"]

    [[watch]]
    service = "post-storage"
    region = "eu"
    probe = { kind = "redis", endpoints = ["redis://127.0.0.1:6379"] }

Errors name the setting that they are about.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import reduce
from operator import or_
from pathlib import Path
from pkgutil import resolve_name
from typing import Annotated, Any, ClassVar, Literal, Self
from urllib.parse import urlsplit

from pydantic import (
    AfterValidator,
    BeforeValidator,
    Field,
    IPvAnyNetwork,
    SerializeAsAny,
    field_validator,
    model_validator,
)

from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.base.settings.datastores import DATASTORES, installed_datastores
from rendezvous_raft.base.settings.inputs import parse_keyword, with_known_keys
from rendezvous_raft.base.settings.loader import Settings, SettingsTable
from rendezvous_raft.base.settings.node import DEFAULT_GRPC_ADDRESS
from rendezvous_raft.base.settings.urls import hide_secrets, normalize_url
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.monitor.monitor import PROBES_PER_SECOND
from rendezvous_raft.monitor.ports import Probe, Selection
from rendezvous_raft.monitor.primaries import DATABASES
from rendezvous_raft.monitor.probes.union import unite
from rendezvous_raft.protocol.limits import NAME_BYTES_MAX, SUBSCRIPTION_TAGS_MAX
from rendezvous_raft.protocol.markers import COMPAT_TABLE, MARKER_PREFIX, S3_MARKER_PREFIX, Layout
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.types import Region, Service, Tag

WATCHES_MAX = 256
"""Largest number of `watch` entries in one process. Each has its own subscription."""
DEFAULT_HTTP_ADDRESS = "127.0.0.1:7690"


def _check_address(text: str) -> str:
    Address.parse(text)
    return text.strip()


def _check_name(text: str) -> str:
    if not text or len(text.encode()) > NAME_BYTES_MAX or not text.isprintable():
        raise ValueError(f"must be 1 to {NAME_BYTES_MAX} bytes without control characters")
    return text


Name = Annotated[str, AfterValidator(_check_name)]
HostPort = Annotated[str, AfterValidator(_check_address)]
Urls = Annotated[
    tuple[Annotated[str, AfterValidator(normalize_url)], ...],
    Field(min_length=1, max_length=64, repr=False),
]


class ProbeSettings(SettingsTable):
    """Where a probe looks. Each kind of datastore has its own subclass."""

    compat_settings: ClassVar[frozenset[str] | None] = None
    """The settings that only the layouts of the original have. None: the datastore has no such
    layout."""
    needs_locator: ClassVar[bool] = False
    """Whether the probe cannot find a branch by its id alone."""

    kind: str = ""
    """The kind of datastore. For a probe of another package, the name of its entry point."""
    layout: Layout = Layout.DEFAULT
    """Which markers to look for. Only writers of the original Rendezvous need another layout."""

    @model_validator(mode="after")
    def _check_layout(self) -> Self:
        if not self.layout.is_compat:
            if unused := self.model_fields_set & (self.compat_settings or set()):
                raise ValueError(f'{min(unused)}: also set layout = "compat-main", or remove it')
        elif self.compat_settings is None:
            raise ValueError(
                f"layout: only redis, mysql, dynamodb and s3 have {self.layout}; remove the setting"
            )
        return self

    @property
    def extra(self) -> str:
        """The extra of this package that installs the driver. Empty if there is none."""
        return DATASTORES[self.kind].extra if self.kind in DATASTORES else ""

    def build(self) -> Probe:
        """Creates the probe, which connects on first use. Imports the driver.

        Raises:
            ModuleNotFoundError: The driver is not installed.
            ProbeMisconfigured: An endpoint is malformed.
        """
        raise NotImplementedError


class RedisProbeConfig(ProbeSettings):
    """Probes Redis for marker keys."""

    compat_settings = frozenset()

    kind: Literal["redis"] = "redis"
    endpoints: Urls
    """URLs with `redis://` or `rediss://`, one for each replica that serves reads in the region."""
    strict: bool = False
    """Whether to refuse a server that may evict markers. Otherwise the monitor only logs a
    warning."""
    prefix: Annotated[str, Field(max_length=NAME_BYTES_MAX)] = MARKER_PREFIX
    """What the keys of markers begin with."""
    primary: bool | None = None
    """Whether this region reads the primary. `false` refuses a primary as an endpoint, because it
    shows data before the replicas do. Without the setting, the monitor only logs a warning."""

    def build(self) -> Probe:
        """See `ProbeSettings.build`."""
        from rendezvous_raft.monitor.probes.redis import RedisProbe  # noqa: PLC0415 - an extra

        return RedisProbe(
            self.endpoints,
            strict=self.strict,
            layout=self.layout,
            prefix=self.prefix,
            primary=self.primary,
        )


class SqlProbeSettings(ProbeSettings):
    """What the probes of SQL databases have in common."""

    endpoints: Urls
    """URLs of all servers that serve reads in the region, for example
    `postgresql://monitor:secret@10.0.1.20/shop`."""
    primary: bool | None = None
    """Whether the primary is in this region. `false` refuses a primary as an endpoint, because it
    shows data before the replicas do. Without the setting, the monitor only logs a warning."""


class PostgresProbeConfig(SqlProbeSettings):
    """Probes PostgreSQL for rows in the table `rendezvous_branches`."""

    kind: Literal["postgres"] = "postgres"

    def build(self) -> Probe:
        """See `ProbeSettings.build`."""
        from rendezvous_raft.monitor.probes.postgres import postgres_probe  # noqa: PLC0415

        return postgres_probe(self.endpoints, primary=self.primary)


class MysqlProbeConfig(SqlProbeSettings):
    """Probes MySQL or MariaDB for rows in the table `rendezvous_branches`."""

    compat_settings = frozenset({"table"})

    kind: Literal["mysql"] = "mysql"
    table: Name = COMPAT_TABLE
    """With a layout of the original: the table of the data."""
    check_commit_order: bool = True
    """Whether to refuse a replica that commits in another order than its primary. Turn it off only
    if no tracked write uses autocommit, and nothing calls `checkpoint`."""

    def build(self) -> Probe:
        """See `ProbeSettings.build`."""
        from rendezvous_raft.monitor.probes.mysql import mysql_probe  # noqa: PLC0415

        return mysql_probe(
            self.endpoints,
            primary=self.primary,
            layout=self.layout,
            compat_table=self.table,
            check_commit_order=self.check_commit_order,
        )


class AwsProbeSettings(ProbeSettings):
    """What the probes of AWS have in common."""

    endpoints: Urls
    """The tables or buckets that the service writes, as the region reads them, for example
    `s3://posts-eu?region=eu-west-1`. Credentials come from the environment, a profile or a role, as
    for every program that uses boto3."""

    @field_validator("endpoints")
    @classmethod
    def _refuse_duplicates(cls, endpoints: tuple[str, ...]) -> tuple[str, ...]:
        names = [urlsplit(endpoint).netloc for endpoint in endpoints]
        if len(set(names)) != len(names):
            raise ValueError("give each table or bucket once, in the region that the readers use")
        return endpoints


class DynamoDbProbeConfig(AwsProbeSettings):
    """Probes DynamoDB for items that list a branch."""

    compat_settings = frozenset()
    needs_locator = True

    kind: Literal["dynamodb"] = "dynamodb"

    def build(self) -> Probe:
        """See `ProbeSettings.build`."""
        from rendezvous_raft.monitor.probes.aws import connect  # noqa: PLC0415 - an extra
        from rendezvous_raft.monitor.probes.dynamodb import DynamoDbProbe, table_of  # noqa: PLC0415

        tables = (connect("dynamodb", endpoint) for endpoint in self.endpoints)
        return unite(
            {table.name: DynamoDbProbe(table, layout=self.layout) for table in tables}, table_of
        )


class S3ProbeConfig(AwsProbeSettings):
    """Probes S3 for objects whose metadata lists a branch."""

    compat_settings = frozenset({"prefix"})

    kind: Literal["s3"] = "s3"
    prefix: Name = S3_MARKER_PREFIX
    """With a layout of the original: what the keys of markers begin with."""

    def build(self) -> Probe:
        """See `ProbeSettings.build`."""
        from rendezvous_raft.monitor.probes.aws import connect  # noqa: PLC0415 - an extra
        from rendezvous_raft.monitor.probes.s3 import S3Probe  # noqa: PLC0415 - an extra

        buckets = (connect("s3", endpoint) for endpoint in self.endpoints)
        return unite(
            {one.name: S3Probe(one, layout=self.layout, prefix=self.prefix) for one in buckets}
        )


class MongoDbProbeConfig(ProbeSettings):
    """Probes MongoDB for documents that list a branch."""

    kind: Literal["mongodb"] = "mongodb"
    endpoints: Urls
    """URIs of all members that serve reads in the region, one for each, with the collection:
    `mongodb://monitor:secret@10.0.1.20/blog.posts`."""

    def build(self) -> Probe:
        """See `ProbeSettings.build`."""
        from rendezvous_raft.monitor.probes.mongodb import MongoDbProbe  # noqa: PLC0415 - an extra

        return MongoDbProbe(self.endpoints)


class EmbeddedProbeConfig(ProbeSettings):
    """Probes the SQLite file of the demo's embedded datastore."""

    kind: Literal["embedded"] = "embedded"
    path: Path

    def build(self) -> Probe:
        """See `ProbeSettings.build`."""
        from rendezvous_raft.monitor.probes.embedded import EmbeddedProbe  # noqa: PLC0415

        return EmbeddedProbe(self.path)


def _settings_of_kind(table: object) -> object:
    """Validates a `probe` table with the class that its `kind` names."""
    if not isinstance(table, Mapping):
        return table
    fields = with_known_keys(table, ["kind"])
    kind = str(fields.get("kind", ""))
    known = DATASTORES if kind in DATASTORES else installed_datastores()
    try:
        kind = parse_keyword(kind, known)
        settings = resolve_name(known[kind].probe)
    except ValueError as error:
        raise ValueError(f"kind: {error}") from None
    except (AttributeError, ImportError) as error:
        raise ValueError(f"kind: {known[kind].probe} cannot be loaded: {error}") from None
    if isinstance(settings, type) and issubclass(settings, ProbeSettings):
        return settings.model_validate({**fields, "kind": kind})
    raise ValueError(f"kind: {known[kind].probe} is not a subclass of ProbeSettings")


_OWN_PROBES: Any = reduce(or_, (resolve_name(one.probe) for one in DATASTORES.values()))
_IN_JSON_SCHEMA: Any = Annotated[_OWN_PROBES, Field(discriminator="kind")]
ProbeConfig = Annotated[
    SerializeAsAny[ProbeSettings],
    BeforeValidator(_settings_of_kind, json_schema_input_type=_IN_JSON_SCHEMA),
]


class WatchConfig(SettingsTable):
    """One service in one region, and the probe for its branches."""

    service: Name
    region: Name
    tags: Annotated[tuple[Name, ...], Field(max_length=SUBSCRIPTION_TAGS_MAX)] = ()
    """Only branches with one of these tags. Empty selects all."""
    group: str = ""
    """Monitors with the same group share the branches, even if they connect to different nodes.
    Empty gives this monitor all of them."""
    partial: bool = False
    """Whether only the writes that list the region reach it. False: all writes do."""
    max_probes_per_second: Annotated[float, Field(gt=0, le=10_000_000)] = PROBES_PER_SECOND
    """Largest number of branches to probe for per second."""
    probe: ProbeConfig
    primary_url: Annotated[str, AfterValidator(normalize_url), Field(repr=False)] = ""
    """Where `rendezvous doctor` writes its marker. Monitors never connect to it."""
    checkpoint_url: Annotated[str, AfterValidator(normalize_url), Field(repr=False)] = ""
    """The primary, for checkpoints and lost writes. Empty: the monitor only reads."""

    @model_validator(mode="after")
    def _check_checkpoints(self) -> Self:
        probe = self.probe
        if not self.checkpoint_url:
            return self
        if probe.kind not in DATABASES:
            raise ValueError(f"checkpoint_url: only {', '.join(DATABASES)} replicate in order")
        if self.checkpoint_url.partition("://")[0] not in DATASTORES[probe.kind].schemes:
            raise ValueError(f"checkpoint_url: must be a URL of {probe.kind}")
        if probe.layout.is_compat or not getattr(probe, "check_commit_order", True):
            raise ValueError("checkpoint_url: remove probe.layout and probe.check_commit_order")
        return self

    def to_selection(self) -> Selection:
        """Converts the entry to the type that the monitor uses."""
        return Selection(
            service=Service(self.service),
            region=Region(self.region),
            tags=tuple(Tag(tag) for tag in self.tags),
            group=self.group,
            partial=self.partial,
        )


class MonitorConfig(Settings):
    """All settings of one monitor process, validated and immutable."""

    endpoints: Annotated[tuple[HostPort, ...], Field(min_length=1)] = (DEFAULT_GRPC_ADDRESS,)
    """Nodes of the metadata service, the nearest first. The monitor sends closes to the first node
    that works, and that node releases its waits before the others."""
    watch: Annotated[tuple[WatchConfig, ...], Field(min_length=1, max_length=WATCHES_MAX)]
    tls_ca: str = ""
    """PEM file with the authorities that sign for nodes. Without any `tls_*` setting, the monitor
    uses plain text."""
    tls_cert: str = ""
    """PEM file with the monitor's certificate, for nodes that require one."""
    tls_key: str = ""
    http_address: HostPort | None = DEFAULT_HTTP_ADDRESS
    """Address to listen on for health, status, metrics and /v1/fresh. None turns them off."""
    fresh_from: tuple[IPvAnyNetwork, ...] = ()
    """The addresses or networks of the proxies that may call /v1/fresh, besides loopback."""
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    log_format: Literal["json", "console"] = "json"

    @model_validator(mode="after")
    def _refuse_duplicates(self) -> Self:
        # Equal entries would do the same work twice. In one group, they would share it for no gain.
        selections = [replace(watch.to_selection(), partial=False) for watch in self.watch]
        if len(set(selections)) != len(selections):
            raise ValueError(
                "watch: two entries have the same service, region, tags and group; list all"
                " replicas in one entry, and give a separate database its own service name"
            )
        return self

    @model_validator(mode="after")
    def _check_tls(self) -> Self:
        try:
            self.tls_files.credentials()
        except InvalidArgument as error:
            raise ValueError(error.message) from error
        return self

    @property
    def tls_files(self) -> ClientTlsFiles:
        """The TLS files for the connections to nodes."""
        return ClientTlsFiles(self.tls_ca, self.tls_cert, self.tls_key)

    def masked(self) -> dict[str, object]:
        """Returns every setting in a form that JSON can represent, with passwords masked."""
        return {name: hide_secrets(value) for name, value in super().masked().items()}


def load_monitor_config(
    file: Path | None = None, overrides: Mapping[str, object] | None = None
) -> MonitorConfig:
    """Loads the settings of a monitor. See `rendezvous_raft.base.settings.node.Settings.load`."""
    return MonitorConfig.load(file, overrides)
