"""Runs a rehearsal with each installed library, and turns the outcomes into findings.

In a rehearsal, a separate process (`steps.py`) writes and reads as an instrumented application
would. A *mapper* is Django or SQLAlchemy, which calls a driver such as psycopg.
"""

from __future__ import annotations

import dataclasses
import json
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec

from rendezvous_raft.base.settings.inputs import PREFIX
from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.instrument.automatic import INSTRUMENTORS
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.monitor.primaries import DATABASES
from rendezvous_raft.operations.admin.findings import Finding, explain, not_arrived
from rendezvous_raft.operations.admin.rehearsal import steps
from rendezvous_raft.operations.admin.rehearsal.steps import Outcome, Script, Step, Verdict
from rendezvous_raft.operations.admin.servers import display_name, is_multi_host
from rendezvous_raft.operations.admin.trial import creation_command

MAPPERS = ("django", "sqlalchemy")
UNTRIED = "no library could be tried"
SLACK_S = 30.0
"""The time that a rehearsal gets for each server, in addition to the timeouts of its steps. It
covers the start of the process and the logins."""
_WAITS_MAX = 5
"""How many steps for one replica can each use up the whole timeout."""
_DJANGO_DRIVERS = ("psycopg", "psycopg2", "MySQLdb", "pymysql")
"""The drivers that Django can use, in the order in which it prefers them."""
_SUCCESSES = {
    Step.WRITE: "wrote a marker on {}",
    Step.MARKER_CHECK: "the marker is on {}, and reads there wait for a missing one",
    Step.CHECKPOINT: "a read of {} gets its checkpoint",
    Step.FALLBACK: "if {} lags, a read falls back to the primary",
}
_PRICE = (
    "a request or task that reads a replica pays that once. A page view pays nothing if the primary"
    " is distant. To opt out, use suppress(), or set `fresh = false` in the rule;"
    " see docs/production.md#added-latency"
)


def rehearse(table: str, rule: Rule, servers: Sequence[Server], timeout_s: float) -> list[Finding]:
    """Returns findings that say how well a rule protects an application's reads.

    The rehearsal writes markers, so call `Trial.check_primary` first.

    Args:
        table: The table of the rule in its file, such as `postgres`.
        rule: The rule.
        servers: The primary, and then its replicas.
        timeout_s: Time for a marker to reach each replica.
    """
    if not rule.trust_connection:  # Its reads rely on the monitors alone.
        rule, servers = dataclasses.replace(rule, trust_connection=True), servers[:1]
    fields = {one.name: getattr(rule, one.name) for one in dataclasses.fields(rule) if one.init}
    urls = [one.url for one in servers]
    script = Script(INSTRUMENTORS[table][0], fields, servers[0].kind, urls, "", "", timeout_s)
    libraries: dict[Outcome, dict[str, float]] = {}
    for name, outcomes in _with_each_library(table, script):
        for outcome in outcomes:
            libraries.setdefault(outcome._replace(seconds=0.0), {})[name] = outcome.seconds
        if any(one.verdict is Verdict.LAGGING for one in outcomes):
            break  # Each further library would wait as long.
    findings = []
    for outcome in sorted(libraries, key=lambda one: (one.server, list(Step).index(one.step))):
        slowest = outcome._replace(seconds=max(libraries[outcome].values()))
        finding = _finding(slowest, rule, servers, timeout_s)
        detail = f"{finding.detail} [{', '.join(libraries[outcome])}]"
        findings.append(dataclasses.replace(finding, detail=detail))
    if all(one.step is Step.CONNECT for one in libraries):
        advice = "run the command in the environment of the application"
        findings.append(Finding("failed", rule.service, UNTRIED, advice))
    return findings


def _with_each_library(table: str, script: Script) -> Iterator[tuple[str, list[Outcome]]]:
    """Tries each driver through each mapper that can use it. If none connects, tries it alone."""
    database = DATABASES[script.kind]
    drivers = list(filter(_loads, database.drivers))
    mappers = list(filter(find_spec, MAPPERS)) if database.has_tables else []
    django_driver = next((one for one in _DJANGO_DRIVERS if one in drivers), None)
    hooks_drivers = table != "sqlalchemy"  # A `[[sqlalchemy]]` rule covers only SQLAlchemy.
    for driver in drivers:
        has_connected = False
        for mapper in mappers:
            if mapper == "sqlalchemy" or (hooks_drivers and driver == django_driver):
                outcomes = _run(script._replace(driver=driver, mapper=mapper))
                has_connected |= outcomes[0].step is not Step.CONNECT
                yield f"{mapper}+{database.drivers[driver]}", outcomes
        if hooks_drivers and not has_connected:
            yield database.drivers[driver], _run(script._replace(driver=driver))


def _loads(module: str) -> bool:
    try:
        return import_module(module).__name__ == module  # PyMySQL can pose as MySQLdb
    except ImportError:  # psycopg also raises it if libpq is missing.
        return False


def _run(script: Script) -> list[Outcome]:
    """Runs the steps in a new process. The URLs go to its input, because `ps` shows arguments."""
    limit_s = len(script.urls) * (SLACK_S + _WAITS_MAX * script.timeout_s)
    environ = {name: value for name, value in os.environ.items() if not name.startswith(PREFIX)}
    try:
        done = subprocess.run(  # noqa: S603 - our own module
            [sys.executable, "-P", "-u", "-m", steps.__name__],
            input=json.dumps(script).encode(),
            env=environ | {"PYTHONPATH": os.pathsep.join(sys.path)},
            capture_output=True,
            timeout=limit_s,
            check=False,
        )
        output, cause = done.stdout, f"its process has ended with status {done.returncode}"
        has_ended = done.returncode == 0
    except subprocess.TimeoutExpired as error:
        output, cause, has_ended = error.stdout or b"", f"no answer within {limit_s:g} s", False
    outcomes = []
    for line in output.splitlines():
        with suppress(ValueError, TypeError):  # A library may print something too.
            step, server, verdict, why, seconds = json.loads(line)
            outcomes.append(Outcome(Step(step), server, Verdict(verdict), why, seconds))
    if not (has_ended and outcomes):
        outcomes.append(Outcome(Step.FINISH, len(script.urls) - 1, Verdict.FAILS, cause))
    return outcomes


def _finding(outcome: Outcome, rule: Rule, servers: Sequence[Server], timeout_s: float) -> Finding:
    """Says what the outcome of one step means for an application, and what the user can do."""
    step, number, verdict, cause, _ = outcome
    server, service = servers[number], rule.service
    has_other_user = any(one.name == server.name and one.user != server.user for one in servers)
    name = display_name(server) + (f" as {server.user}" if has_other_user else "")
    ending = "may be stale, and increments rendezvous_reads_without_evidence_total"
    if rule.on_timeout == "raise":
        ending = "raises, unless [[receive]] lets it proceed"
    waits = f"waits for up to {rule.timeout:g} s, and then {ending}"
    if verdict is Verdict.WORKS:
        return _success(outcome, rule, name)
    if verdict is Verdict.WAITS:
        return _without_fallback(rule, name, waits)
    if verdict is Verdict.LAGGING:
        return not_arrived(service, name, timeout_s)
    if verdict is Verdict.SKIPPED:
        detail = f"a read of {name} takes no checkpoint, and may be stale: {cause}"
        advice = "make that server read-only, or list it in the rule's `pairs`"
        return Finding("warning", service, detail, advice)
    if verdict is Verdict.ONLY_WRITERS:
        detail = (
            f"if {name} lags, a read falls back to the primary only in a process whose earlier"
            " write has reached that replica; elsewhere, it"
        )
        pair = json.dumps([servers[0].address, server.address])
        advice = f"add `pairs = [{pair}]` to the rule, or extend its list"
        if is_multi_host(servers[0]) or is_multi_host(server):
            advice = "list the primary with each replica in the rule's `pairs`"
        return Finding("warning", service, f"{detail} {waits}", advice)
    if verdict is Verdict.ONLY_READ_COMMITTED:
        detail = (
            f"if {name} lags, a read falls back to the primary only at READ COMMITTED;"
            f" at {cause}, the default there, it"
        )
        advice = (
            "give the replica's connections or engine the level READ COMMITTED, unless they have it"
        )
        return Finding("warning", service, f"{detail} {waits}", advice)
    database, create = DATABASES[server.kind], creation_command(server.kind, for_cluster=False)
    rights = database.reader_rights if step is Step.MARKER_CHECK else database.writer_rights
    why = explain(service, cause, rights=rights, create=create)
    if step in {Step.CHECKPOINT, Step.FALLBACK}:  # These steps use the primary connections.
        page = "docs/fresh-reads.md" if step is Step.CHECKPOINT else "docs/datastores/sql.md"
        if step is Step.FALLBACK and server.kind == "redis":
            page = "docs/datastores/redis.md"
        why = Finding("failed", service, cause, f"see {page}")
    effect = {
        Step.CONNECT: "a library was not tried, which matters only if the application uses it",
        Step.WRITE: f"writes to {name} are not protected, so later reads can miss them",
        Step.MARKER_CHECK: f"reads of {name} are not protected",
        Step.CHECKPOINT: (
            f"a read of {name} that needs a checkpoint gets none;"
            f" without primary fallback, it {ending}"
        ),
        Step.FALLBACK: f"if {name} lags, a read cannot fall back to the primary, so it {waits}",
        Step.FINISH: "the remaining steps were not tried",
    }[step]
    is_optional = step in {Step.CONNECT, Step.FALLBACK} or (
        step is Step.CHECKPOINT and not rule.fresh
    )
    detail = f"{effect}: {why.detail}"
    return Finding("warning" if is_optional else "failed", service, detail, why.next)


def _success(outcome: Outcome, rule: Rule, name: str) -> Finding:
    """Says that a step works. For a checkpoint, it also says who pays for it, and how much."""
    detail = _SUCCESSES[outcome.step].format(name)
    if not outcome.seconds:
        return Finding("ok", rule.service, detail)
    detail += f", which takes {1000 * outcome.seconds:.1f} ms on the primary, plus the lag"
    is_default = rule.fresh is None and outcome.server == 1
    return Finding("ok", rule.service, detail, _PRICE if is_default else "")


def _without_fallback(rule: Rule, name: str, waits: str) -> Finding:
    """Says that reads wait. Warns if the rule asks for a fallback that the user could enable."""
    detail = f"if {name} lags, a read cannot fall back to the primary"
    if rule.when_late != "primary":
        return Finding("ok", rule.service, f'{detail} with when_late = "wait", so it {waits}')
    cause = "over a connection to one member"
    advice = "connect with the URL of the replica set, and choose secondaries with readPreference"
    return Finding("warning", rule.service, f"{detail} {cause}, so it {waits}", advice)
