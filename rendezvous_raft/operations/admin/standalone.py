"""Sets up and checks an application that runs without a cluster.

This module needs only the base package, and the driver that the application has installed.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from textwrap import indent
from uuid import uuid4

from rendezvous_raft.base.settings.datastores import DATASTORES
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument.automatic import INSTRUMENTORS, RULES_FILE, load_rules
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.monitor.primaries import DATABASES
from rendezvous_raft.operations.admin.failures import Cause, OperationFailed
from rendezvous_raft.operations.admin.findings import Finding
from rendezvous_raft.operations.admin.libraries import (
    alembic_notes,
    check_adapters,
    check_drivers,
    check_grpc,
    check_queues,
)
from rendezvous_raft.operations.admin.rehearsal.report import rehearse
from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import Server, members_of, parse_servers
from rendezvous_raft.operations.admin.trial import Trial, behind_alias, covers
from rendezvous_raft.protocol.markers import DOCTOR_PREFIX


@dataclass(frozen=True, slots=True)
class SetUp:
    """What `init` has done."""

    changes: dict[str, str]
    """For each file: `created`, `extended` or `none`."""
    notes: tuple[str, ...]
    """Warnings, and then the next steps."""


def set_up(
    urls: Sequence[str],
    *,
    service: str | None,
    patterns: Sequence[str],
    apply_schema: bool,
    fresh: bool = False,
) -> SetUp:
    """Writes the rules into the current directory. `urls` are the primary's, then any replicas'.

    Raises:
        OperationFailed: The message names the cause.
    """
    file = Path(RULES_FILE)
    try:
        servers = parse_servers(urls)
        real = behind_alias(servers[0]) if apply_schema else None
        plan = plan_rules(
            file,
            servers,
            standalone=True,
            service=service,
            patterns=patterns,
            fresh=fresh,
            real=real,
        )
    except ValueError as error:
        raise OperationFailed(str(error), cause=Cause.USAGE) from None
    notes = alembic_notes(servers[0].kind)
    if apply_schema:
        trial = Trial(plan.service, servers[0], servers[1:])
        notes += trial.prepare()
        plan = plan.with_pairs(*trial.prove_pairs())
    change = add_to(file, plan.addition)
    if not apply_schema and (definition := DATABASES[servers[0].kind].definition):
        notes.append(
            "The markers need a place. Add --apply-schema, or run this on the primary:\n"
            + indent(definition, "  ")
        )
    steps = [
        "Next:",
        "  rendezvous doctor PRIMARY_URL REPLICA_URL",
        "  rendezvous run python app.py",
    ]
    return SetUp({RULES_FILE: change}, (*plan.notes, *notes, "\n".join(steps)))


def add_to(file: Path, text: str, *, mode: int = 0o666) -> str:
    """Appends text to a file, and returns `created`, `extended` or `none`.

    Raises:
        OperationFailed: The file cannot be written.
    """
    if not text:
        return "none"
    change = "extended" if file.exists() else "created"
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_APPEND | os.O_CREAT, mode)
        with os.fdopen(descriptor, "w", encoding="utf-8") as stream:
            stream.write(text)
    except OSError as error:
        effect = "a part of the work may be done"
        raise OperationFailed(f"{file}: {error.strerror}", effect=effect) from None
    return change


def diagnose(file: Path, servers: Sequence[Server], timeout_s: float) -> list[Finding]:
    """Checks the rules, and tries an instrumented application on the servers.

    Args:
        file: The rules.
        servers: The primary, and then its replicas. The rules name no URLs.
        timeout_s: Time for the marker to reach each replica.
    """
    findings, rules = read_rules(file)
    if not any(one.result == "failed" for one in findings):
        findings.insert(0, Finding("ok", "rules", f"{file} is valid, and needs no cluster"))
        findings += check_adapters(file)
        findings += try_servers(rules, servers, timeout_s)
    return findings


def try_servers(
    rules: Sequence[tuple[str | None, Rule]], servers: Sequence[Server], timeout_s: float
) -> Iterator[Finding]:
    """Tries what an application does on its servers, with or without a cluster. See `diagnose`."""
    if not servers:
        detail = "no marker was sent, because the rules name no URLs"
        advice = "run `rendezvous doctor PRIMARY_URL REPLICA_URL...`"
        yield Finding("failed", "servers", detail, advice)
        return
    primary = servers[0]
    if not (covering := rules_for(primary, rules)):
        detail = f"no rule for {primary.kind} covers {primary.name}, so writes are not tracked"
        advice = "correct `servers` in the rule, or add one with `rendezvous init --standalone`"
        yield Finding("failed", "rules", detail, advice)
    for kind, rule in covering:
        yield from _try_rule(kind or "sqlalchemy", rule, servers, timeout_s)


def rules_for(
    primary: Server, rules: Sequence[tuple[str | None, Rule]]
) -> list[tuple[str | None, Rule]]:
    """Returns those of `read_rules` that an application applies to a primary."""
    kinds = {primary.kind, None} if DATABASES[primary.kind].has_tables else {primary.kind}
    return [(kind, rule) for kind, rule in rules if kind in kinds and covers(rule, primary)]


def read_rules(file: Path) -> tuple[list[Finding], list[tuple[str | None, Rule]]]:
    """Returns what is wrong with a file, and its rules for datastores, each after its kind.

    The kind is None if the table, such as `[[sqlalchemy]]`, is not for one kind of datastore.
    """
    try:
        tables = load_rules(file)
    except InvalidArgument as error:
        return [Finding("failed", "rules", error.message)], []
    kinds = {one.instrumentor.partition(":")[2]: kind for kind, one in DATASTORES.items()}
    found = [
        (kinds.get(patcher.__name__), rule)
        for patcher, rules in tables
        for rule in rules
        if isinstance(rule, Rule)
    ]
    every = [rule for _, rules in tables for rule in rules]
    clients = {one for rule in every for one in getattr(rule, "clients", ())}
    findings = [*check_queues(clients), *check_grpc(clients)]
    names = {place.partition(":")[2]: name for name, (place, _) in INSTRUMENTORS.items()}
    findings += check_drivers([names.get(patcher.__name__, "") for patcher, one in tables if one])
    notes = {note for kind, _ in found for note in alembic_notes(kind)}
    findings += (Finding("warning", "alembic", note) for note in notes)
    if any(getattr(rule, "start_requests", False) for rule in every):
        return findings, found
    detail = "nothing starts a request, so only calls that bring a context are protected"
    advice = "if users call the application directly, set start_requests in [[receive]]"
    return [Finding("warning", "rules", detail, advice), *findings], found


def _try_rule(
    table: str, rule: Rule, servers: Sequence[Server], timeout_s: float
) -> Iterator[Finding]:
    service, (primary, *replicas) = rule.service, servers
    # The block ends before the rehearsal, which may need the last connection of a pooler.
    with Trial(
        service, primary, replicas, rule, timeout_s=timeout_s
    ).reusing_connections() as trial:
        yield from (checked := trial.check_primary())
        if any(one.result == "failed" for one in checked):
            return
        readable = [primary] if trial.splits_reads() else []
        of_deletion = trial.delete(DOCTOR_PREFIX + uuid4().hex)  # which only tries the rights
        of_replicas = [trial.check_replica(one) for one in replicas]
    if not (replicas or readable):
        detail = "no replica was checked"
        yield Finding("warning", service, detail, "add the URL of each replica to the command")
    for replica, checked in zip(replicas, of_replicas, strict=True):
        yield from checked
        if not covers(rule, replica):
            detail = f"its rule does not cover {replica.name}, so reads there are not protected"
            yield Finding("failed", service, detail, "add it to `servers` in the rule")
        elif all(one.result != "failed" for one in checked):
            readable.append(replica)
    others = {one.name: one for server in servers for one in members_of(server)[1:]}
    for name in (name for name, one in others.items() if not covers(rule, one)):
        detail = f"its rule does not cover {name}, which the driver can choose"
        yield Finding("failed", service, detail, "add it to `servers` in the rule")
    yield from rehearse(table, rule, [primary, *readable], timeout_s)
    yield from of_deletion
