"""Sets up and checks an application that runs without a cluster.

This module needs only the base package, and the driver that the application has installed.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from textwrap import indent
from uuid import uuid4

from rendezvous_raft.admin.databases import (
    DATABASES,
    DatabaseError,
    connected,
    connected_to_primary,
)
from rendezvous_raft.admin.failures import AGAIN, Cause, OperationFailed
from rendezvous_raft.admin.findings import Finding, explain, not_arrived
from rendezvous_raft.admin.rules import plan_rules
from rendezvous_raft.admin.servers import Server, parse_servers
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument import queues
from rendezvous_raft.instrument.automatic import RULES_FILE, load_rules
from rendezvous_raft.instrument.instrumentor import Rule
from rendezvous_raft.protocol.markers import DOCTOR_PREFIX, MARKER_TABLE
from rendezvous_raft.settings.datastores import DATASTORES

POLL_INTERVAL_S = 0.05
CREATE = "rendezvous init --standalone --apply-schema PRIMARY_URL"
"""The command that creates the table of the markers."""


@dataclass(frozen=True, slots=True)
class SetUp:
    """What `init` has done."""

    changes: dict[str, str]
    """For each file: `created`, `extended` or `none`."""
    notes: tuple[str, ...]
    """Warnings, and then the next steps."""


def set_up(
    urls: Sequence[str], *, service: str | None, patterns: Sequence[str], apply_schema: bool
) -> SetUp:
    """Writes the rules into the current directory. `urls` are the primary's, then any replicas'.

    Raises:
        OperationFailed: The message names the cause.
    """
    file = Path(RULES_FILE)
    try:
        servers = parse_servers(urls)
        plan = plan_rules(file, servers, standalone=True, service=service, patterns=patterns)
    except ValueError as error:
        raise OperationFailed(str(error), cause=Cause.USAGE) from None
    notes = [*plan.notes, *(_prepare(servers[0]) if apply_schema else ())]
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
    return SetUp({RULES_FILE: change}, (*notes, "\n".join(steps)))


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


def _prepare(primary: Server) -> list[str]:
    """Creates what the markers need, and returns warnings."""
    effect = "nothing was changed"
    try:
        with connected_to_primary(primary) as database:
            effect = "the rules were not written; the table of the markers may exist"
            database.prepare()
            findings = list(_check_tables(primary.name, database.unsafe_tables()))
    except DatabaseError as error:
        rights = f"the right to create {MARKER_TABLE}, or leave out --apply-schema"
        findings = [explain(primary.name, str(error), rights=rights, create=CREATE)]
    for one in findings:
        if one.result == "failed":
            raise OperationFailed(one.detail, next_step=one.next or AGAIN, effect=effect)
    return [one.detail for one in findings]


def diagnose(file: Path, servers: Sequence[Server], timeout_s: float) -> list[Finding]:
    """Checks the rules, and sends a marker from the primary to each replica.

    Args:
        file: The rules.
        servers: The primary, and then its replicas. The rules name no URLs.
        timeout_s: Time for the marker to reach each replica.
    """
    findings, rules = read_rules(file)
    if not any(one.result == "failed" for one in findings):
        findings.insert(0, Finding("ok", "rules", f"{file} is valid, and needs no cluster"))
        if not servers:
            detail = "no marker was sent, because the rules name no URLs"
            advice = "run `rendezvous doctor PRIMARY_URL REPLICA_URL...`"
            return [*findings, Finding("failed", "servers", detail, advice)]
        primary = servers[0]
        own = [rule for kind, rule in rules if kind in {primary.kind, None}]
        covering = [rule for rule in own if rule.serves(primary.name)]
        if not covering:
            detail = f"no rule for {primary.kind} covers {primary.name}, so writes are not tracked"
            advice = "correct `servers` in the rule, or add one with `rendezvous init --standalone`"
            findings.append(Finding("failed", "rules", detail, advice))
        for rule in covering:
            findings += _send_marker(rule, servers, timeout_s)
    return findings


def read_rules(file: Path) -> tuple[list[Finding], list[tuple[str | None, Rule]]]:
    """Returns what is wrong with a file, and its rules for datastores, each after its kind.

    The kind is None if the table, such as `[[sqlalchemy]]`, is not for one kind of datastore.
    """
    try:
        tables = load_rules(file)
    except InvalidArgument as error:
        return [Finding("failed", "rules", error.message)], []
    kinds = {one.instrumentor: kind for kind, one in DATASTORES.items()}
    found = [
        (kinds.get(f"{patcher.__module__}:{patcher.__name__}"), rule)
        for patcher, rules in tables
        for rule in rules
        if isinstance(rule, Rule)
    ]
    every = [rule for _, rules in tables for rule in rules]
    findings = list(_check_queues({one for rule in every for one in getattr(rule, "clients", ())}))
    if any(getattr(rule, "start_requests", False) for rule in every):
        return findings, found
    detail = "nothing starts a request, so only calls that bring a context are protected"
    advice = "if users call the application directly, set start_requests in [[receive]]"
    return [Finding("warning", "rules", detail, advice), *findings], found


def _check_queues(clients: set[str]) -> Iterator[Finding]:
    if names := [one for one in queues.installed(queues.COVERED) if one not in clients]:
        detail = f"tasks of {', '.join(names)} get no context, so their reads do not wait"
        advice = "add each queue that the application uses to `clients` in [[propagate]]"
        yield Finding("warning", "queues", detail, advice)
    if names := queues.installed(queues.NOT_COVERED):
        detail = f"tasks of {', '.join(names)} are not covered, so their reads do not wait"
        yield Finding("warning", "queues", detail, "pass the context yourself; see docs/workers.md")


def without_horizon(subject: str, primary: Server, advice: str) -> Finding:
    """Returns the warning for a database in which writers may not delete old markers."""
    mark = "document" if primary.kind == "mongodb" else "comment"
    detail = f"{MARKER_TABLE} lacks the {mark} that lets writers delete old markers, so it grows"
    return Finding("warning", subject, detail, advice)


def _send_marker(rule: Rule, servers: Sequence[Server], timeout_s: float) -> Iterator[Finding]:
    primary, *replicas = servers
    service, kind = rule.service, DATABASES[primary.kind]
    branch_id = DOCTOR_PREFIX + uuid4().hex
    try:
        with connected_to_primary(primary, rule) as database:
            database.write_marker(branch_id)
            database.has_marker(branch_id)
            allows_horizon, unsafe = database.allows_horizon(), database.unsafe_tables()
    except DatabaseError as error:
        yield explain(service, str(error), rights=kind.writer_rights, create=CREATE)
        return
    yield Finding("ok", service, f"wrote a marker on {primary.name}")
    yield from _check_tables(service, unsafe)
    if not allows_horizon:
        yield without_horizon(service, primary, CREATE)
    if not replicas:
        detail = "no replica was checked"
        yield Finding("warning", service, detail, "add the URL of each replica to the command")
    for replica in replicas:
        if not rule.serves(replica.name):
            detail = f"its rule does not cover {replica.name}, so reads there are not protected"
            yield Finding("failed", service, detail, "add it to `servers` in the rule")
        yield _follow(rule, replica, branch_id, timeout_s)
    try:
        with connected(primary, rule) as database:
            database.delete_marker(branch_id)
    except DatabaseError as error:
        why = explain(service, str(error), rights=kind.cleaner_rights, create=CREATE)
        detail = f"writers cannot delete old markers: {why.detail}"
        yield Finding("warning", service, detail, why.next)


def _check_tables(subject: str, unsafe: Sequence[str]) -> Iterator[Finding]:
    if MARKER_TABLE in unsafe:
        detail = f"the table {MARKER_TABLE} is not replicated together with the data"
        yield Finding("failed", subject, detail, f"drop the table, and run `{CREATE}`")
    elif unsafe:
        detail = "writes to these tables are not protected, because they are not replicated as a"
        yield Finding(
            "warning", subject, f"{detail} part of their transaction: {', '.join(unsafe)}"
        )


def _follow(rule: Rule, replica: Server, branch_id: str, timeout_s: float) -> Finding:
    """Looks for a marker until a replica has it. The table itself may still be on its way."""
    deadline = time.monotonic() + timeout_s
    rights = DATABASES[replica.kind].reader_rights
    while True:
        try:
            with connected(replica, rule) as database:
                while not database.has_marker(branch_id):
                    if time.monotonic() >= deadline:
                        return not_arrived(rule.service, replica.name, timeout_s)
                    time.sleep(POLL_INTERVAL_S)
            return Finding("ok", rule.service, f"the marker is on {replica.name}")
        except DatabaseError as error:
            late = not_arrived(rule.service, replica.name, timeout_s).next
            finding = explain(rule.service, str(error), rights=rights, create=late)
            if finding.next != late or time.monotonic() >= deadline:
                return finding
            time.sleep(POLL_INTERVAL_S)
