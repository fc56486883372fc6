"""Writes the rules of an application, standalone or for a cluster.

The file belongs to the user. So `plan_rules` only ever adds text at its end, and returns advice
where a line has to change.
"""

from __future__ import annotations

import glob
import os
import re
import secrets
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.toml import as_toml
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument.automatic import INSTRUMENTORS
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.rule_types.context import GENERATED_HOSTS
from rendezvous_raft.instrument.rules_file import SWITCHES
from rendezvous_raft.operations.admin.servers import Server, is_multi_host
from rendezvous_raft.protocol.limits import NAME_BYTES_MAX

STANDALONE_VARIABLE = "RENDEZVOUS_STANDALONE"
_LOOPBACK_NAMES = ("localhost", "127.0.0.1")
_FIELDS = ("service", "regions", "servers", "when_late", "cookie", "fresh", "pairs")
"""The fields of existing rules that `plan_rules` reads."""
_HEAD = """\
# What `rendezvous run` protects. This file has no passwords. Its only secret signs headers.

# true: the application needs no node and no monitor. false: it also uses a cluster.
standalone = {standalone}
# With a cluster, a service or region that no monitor has ever watched is an error.
strict_names = true
# Scripts, commands and threads read their own writes too, and so does the work that they start.
outside_requests = true

[[receive]]
# Tracks an incoming call as a new request if it has no context (the header that lists a request's
# writes). Turn this and the cookie off if only your other services call this one.
start_requests = true
# Ignores contexts from public IP addresses, because a forged context can cost a fresh read.
# Set "anybody" if your services call each other from such addresses, or pass on X-Forwarded-For.
contexts_from = "private"
# With the cookie, a browser sees its writes on the next pages, such as after a redirect.
cookie = true
# Signs the cookie and the contexts of calls. Use the same one on all servers and in all services.
# It protects no data, but with it a stranger could cause waits and false alarms. If strangers can
# read this file, set RENDEZVOUS_COOKIE_SECRET, which overrides it.
cookie_fallback_secret = "{secret}"
# How many seconds the cookie remembers a write. This should exceed your longest replication lag.
cookie_max_age = 600
# Web requests fail open: a read that times out may return stale data, and increments
# rendezvous_reads_without_evidence_total. With "raise", the datastore's on_timeout applies.
on_timeout = "proceed"

[[propagate]]
# These libraries pass the context on, so that tasks, consumers and other services see the writes.
# "boto3" adds a message attribute in SQS and SNS, which all subscribers of a topic can see.
clients = [
  "celery", "rq", "dramatiq", "huey", "arq", "django-tasks",
  "confluent-kafka", "aiokafka", "aio-pika", "stomp.py", "boto3", "threads",
  "requests", "httpx", "aiohttp", "urllib", "urllib3", "grpcio",
]
# Over HTTP and gRPC, these hosts get the context. While the list keeps its generated entries, so
# do short names such as "orders" and private addresses, unless you set private_hosts = false.
# Add your other services, such as "*.corp.example.com", and no third party.
hosts = {hosts}
"""
_RULE = """
[[{kind}]]
service = {service}
# The regions of the primary and its replicas. Only a cluster needs them.
regions = {regions}
# The primary and all replicas, as the application addresses them.
servers = {servers}
# If the replica lags behind the request's writes, fall back to the primary. The replica's user
# must be able to log in there. With "wait", reads wait for the replica instead.
when_late = "primary"
# How many seconds to wait for the replica first. Raise it in a region far from the primary.
primary_after = 0
# How many seconds all reads of one request may wait together. Keep it below the timeouts of
# callers that run without Rendezvous: httpx gives up after 5 s.
timeout = 3
# After the timeout, fail open: read the primary if possible, and risk stale data. That increments
# rendezvous_reads_without_evidence_total. With "raise", a task or a message fails instead: choose
# that if your queue retries it. Web requests fail only if [[receive]] also says "raise".
on_timeout = "proceed"
"""
_FRESH = """\
# Requests see all that other users have committed before they began, at any price. During lag, all
# reads can then fall back to the primary. To pay only where it matters, add for example
# fresh_paths = ["/api/*"] and fresh_tasks = ["billing.*"].
fresh = true
"""
_PRIMARY = """\
# A read of a replica first gets a checkpoint from the primary, to see all earlier commits.
# Processes that only use a replica ask here.
primary = {primary}
"""
_PAIRS = """\
# Primaries and their verified replicas. Primary fallback uses this list if the servers hide
# their replication topology. Remove a pair when the replica stops following that primary.
pairs = {pairs}
"""
_FIRST_HOST = (
    "`primary` in the rule names only the first host of the URL; a process that uses neither Django"
    " nor SQLAlchemy must also connect to the primary's URL, or its reads get no checkpoint"
    " while another host is the primary"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """What `init` does with the file of rules."""

    service: str
    """The name of the database's service. A rule that exists may have chosen it."""
    addition: str
    """The text to append. Empty: the file has a rule for the database."""
    notes: tuple[str, ...]
    """What the user should know, or change by hand."""
    pairs: Sequence[object] = ()
    """Those of a rule that exists."""

    def with_pairs(self, pairs: Sequence[list[str]], notes: Sequence[str]) -> Plan:
        """Returns the plan with the result of `Trial.prove_pairs`."""
        addition = self.addition
        if new := [one for one in pairs if one not in self.pairs]:
            listed = as_toml([*self.pairs, *new])
            if addition:
                addition += _PAIRS.format(pairs=listed)
            else:
                advice = f"set `pairs = {listed}` in the rule of {self.service!r}"
                notes = [*notes, f"if the servers hide their replication, {advice}"]
        return replace(self, addition=addition, notes=(*self.notes, *notes))


def plan_rules(
    file: Path,
    servers: Sequence[Server],
    *,
    standalone: bool,
    service: str | None = None,
    patterns: Sequence[str] = (),
    fresh: bool = False,
    real: Server | None = None,
) -> Plan:
    """Returns what a file needs so that it protects a database. Changes nothing.

    Args:
        file: The rules. It need not exist.
        servers: The primary, and then its replicas.
        standalone: Whether the application runs without a cluster.
        service: The name of the service. None: that of a rule for the database, or the database's.
        patterns: `servers` of the rule. Empty: they follow from the servers.
        fresh: Whether all reads are fresh.
        real: The primary with the real name of its database, which covers all its aliases.

    Raises:
        ValueError: An argument is invalid, or the file is unreadable or contradicts the arguments.
    """
    primary = servers[0]
    name = service or (primary.database if primary.has_named_databases else primary.kind)
    fields: dict[str, Any] = {
        "service": name,
        "regions": list(dict.fromkeys(one.region for one in servers)),
        "servers": list(patterns) or _patterns([*servers, real] if real else servers),
    }
    _check_fields(fields)
    text = _RULE.format(kind=primary.kind, **{key: as_toml(one) for key, one in fields.items()})
    if fresh:
        text += _FRESH
    if primary.kind != "mongodb":  # its members name their primary
        text += _PRIMARY.format(primary=as_toml(primary.address))
    try:
        before = inputs.read_text(file) if file.exists() else ""
        tables = _tables(file) if before.strip() else {}
        notes = list(_advice_for_file(file, tables, standalone=standalone)) if tables else []
        if real and any(_covers(one, real) for one in entries_of(tables, real.kind)):
            servers = [primary := real, *servers[1:]]
        if rule := _existing_rule(tables, primary, name, patterns, is_named=bool(service)):
            advice = list(_advice_for_rule(rule, servers, standalone=standalone))
            if fresh and not _is_on(rule, "fresh"):
                advice.append("has no fresh reads; to turn them on, add `fresh = true`")
            notes += (f"{file}: the rule of {rule['service']!r} {one}" for one in advice)
            pairs = rule["pairs"] if isinstance(rule.get("pairs"), list) else []
            return Plan(service=rule["service"], addition="", notes=tuple(notes), pairs=pairs)
        if not tables:
            head = {"standalone": as_toml(standalone), "hosts": as_toml(list(GENERATED_HOSTS))}
            text = _HEAD.format(**head, secret=secrets.token_hex(16)) + text
            text = f"\n{text}" if before else text
        check_addition(file, text, primary.kind)
    except (OSError, ValueError) as error:
        raise ValueError(f"{file}: {error}") from None
    if not primary.has_named_databases and not patterns:
        notes.append(
            f"the rule covers {primary.name} and its replicas, and no cache or broker; if another"
            " environment has another primary, add that one to `servers`"
        )
    if is_multi_host(primary):
        notes.append(_FIRST_HOST)
    return Plan(service=name, addition=text, notes=tuple(notes))


def _check_fields(fields: Mapping[str, Any]) -> None:
    """Raises `ValueError` for a rule that an application, or its later cluster, would refuse."""
    for one in (fields["service"], *fields["regions"]):
        if not 0 < len(one.encode(errors="replace")) <= NAME_BYTES_MAX or not one.isprintable():
            raise ValueError(
                f"each service and region must be 1 to {NAME_BYTES_MAX} bytes without control"
                " characters"
            )
    try:
        Rule(**fields)
    except InvalidArgument as error:
        raise ValueError(error.message) from None


def is_standalone(file: Path, *, default: bool) -> bool:
    """Returns whether an application with these rules runs without a cluster in this environment.

    For a file that is missing or malformed, returns `default`.
    """
    if os.environ.get(STANDALONE_VARIABLE):
        return inputs.is_switched_on(STANDALONE_VARIABLE, os.environ)
    try:
        return _is_on(_tables(file), "standalone")
    except (OSError, ValueError):
        return default


def check_addition(file: Path, text: str, table: str) -> None:
    """Raises `ValueError` unless a file stays valid with more entries of a table at its end."""
    if file.exists():
        inputs.with_known_keys(tomllib.loads(inputs.read_text(file) + text), [table])


def entries_of(tables: Mapping[str, Any], name: str) -> list[dict[str, Any]]:
    """Returns the entries `[[name]]` of a file. Raises `ValueError` if it has another form."""
    found = tables.get(name, [])
    if not isinstance(found, list) or not all(isinstance(one, dict) for one in found):
        raise ValueError(f"{name}: must be written as [[{name}]]")
    return [inputs.with_known_keys(one, _FIELDS) for one in found]


def _patterns(servers: Sequence[Server]) -> list[str]:
    """Returns `servers` of the rule. Without hosts, it also covers poolers and later replicas.

    Redis needs hosts, because a cache or a broker has the same database numbers.
    """
    patterns = []
    for server in servers:
        host, _, rest = server.name.rpartition(":")
        if server.has_named_databases:
            patterns.append(f"*/{glob.escape(server.database)}")
        else:
            hosts = _LOOPBACK_NAMES if host in _LOOPBACK_NAMES else (host,)
            patterns += [glob.escape(f"{one}:{rest}") for one in hosts]
    return list(dict.fromkeys(patterns))


def _tables(file: Path) -> dict[str, Any]:
    return inputs.with_known_keys(inputs.read_toml(file), [*SWITCHES, *INSTRUMENTORS])


def _is_on(table: Mapping[str, Any], name: str) -> bool:
    try:
        return inputs.parse_bool(str(table.get(name, False)))
    except ValueError as error:
        raise ValueError(f"{name}: {error}") from None


def _names(rule: Mapping[str, Any], field: str, default: Sequence[str] = ()) -> list[str]:
    names = inputs.convert(field, rule.get(field, list(default)), list[str])
    if not isinstance(names, list):
        raise ValueError(f"{field}: must be a list of names")  # noqa: TRY004 - the user's mistake
    return list(map(str, names))


def _covers(rule: Mapping[str, Any], server: Server) -> bool:
    names = server.name, server.name.rpartition("/")[0]
    return any(fnmatchcase(name, one) for one in _names(rule, "servers", "*") for name in names)


def _existing_rule(
    tables: Mapping[str, Any],
    primary: Server,
    service: str,
    patterns: Sequence[str],
    *,
    is_named: bool,
) -> dict[str, Any] | None:
    """Returns the rule that is for this database already, however the user has tuned it."""
    kinds = (
        (primary.kind, "sqlalchemy") if primary.kind in {"postgres", "mysql"} else (primary.kind,)
    )
    rules = [one for kind in kinds for one in entries_of(tables, kind) if "service" in one]
    own = [one for one in rules if one["service"] == service]
    for rule in own:
        # The application may reach a named database through a pooler, which only its rule names.
        servers = _names(rule, "servers", "*")
        is_pooled = primary.has_named_databases and any(
            one.rpartition("/")[2] == glob.escape(primary.database) or "/" not in one
            for one in servers
        )
        if _covers(rule, primary) or (set(patterns) <= set(servers) if patterns else is_pooled):
            return rule
    for rule in (one for one in rules if _covers(one, primary)):
        if not is_named:
            return rule
        # With two rules for one server, one of them gets markers that its monitors never find.
        raise ValueError(
            f"the rule of {rule['service']!r} covers {primary.name} already. If that is another"
            " database, name hosts in its `servers`, and use --server here"
        )
    if own:
        raise ValueError(
            f"has other settings for the service {service!r}; edit or remove them, or give another"
            " database its own --service"
        )
    return None


def _advice_for_file(file: Path, tables: Mapping[str, Any], *, standalone: bool) -> Iterator[str]:
    if _is_on(tables, "standalone") != standalone:
        goal = "to run without a cluster" if standalone else "to use the cluster"
        line = f"`standalone = {as_toml(standalone)}`"
        text = inputs.read_text(file)
        if found := re.search(r"""(?im)^[ \t]*["']?standalone["']?[ \t]*=""", text):
            number = text.count("\n", 0, found.start()) + 1
            yield f"{file}: {goal}, change line {number} to {line}"
        else:
            yield f"{file}: {goal}, add {line} as the first line"
    if not any(_is_on(one, "cookie") for one in entries_of(tables, "receive")):
        yield (
            f"{file}: the page after a redirect can miss a write, unless [[receive]] has"
            " `cookie = true`; see docs/browsers.md"
        )


def _advice_for_rule(
    rule: Mapping[str, Any], servers: Sequence[Server], *, standalone: bool
) -> Iterator[str]:
    regions = list(dict.fromkeys(one.region for one in servers))
    if not standalone and not set(regions) <= set(_names(rule, "regions")):
        yield f"needs the regions of the monitors: set `regions = {as_toml(regions)}`"
    primary = servers[0]
    finds_replicas = primary.kind == "redis" and rule.get("related_servers", True) is True
    needed = [primary] if finds_replicas else servers
    if missing := [one.name for one in needed if not _covers(rule, one)]:
        yield f"does not cover {', '.join(missing)}; `servers` needs each address in use"
    is_broad = f"*/{primary.database}" in _names(rule, "servers")
    if not standalone and not primary.has_named_databases and is_broad:
        listed = as_toml(_patterns(servers))
        yield f"covers servers that no monitor watches: set `servers = {listed}`"
    if "when_late" not in rule:
        yield 'waits for a lagging replica; for primary fallback, add `when_late = "primary"`'
