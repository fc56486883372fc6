"""Writes the settings of the monitors that watch a primary and its replicas."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Coroutine, Generator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from pydantic import ValidationError

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.datastores import MONITOR_FILE
from rendezvous_raft.base.settings.loader import describe_faults
from rendezvous_raft.base.settings.toml import toml_lines
from rendezvous_raft.base.settings.urls import hide_passwords
from rendezvous_raft.instrument.automatic import RULES_FILE
from rendezvous_raft.monitor.ports import ProbeError, ProbeMisconfigured
from rendezvous_raft.monitor.primaries import DATABASES
from rendezvous_raft.monitor.runner import build_probe
from rendezvous_raft.monitor.settings import MonitorConfig
from rendezvous_raft.operations.admin.failures import Cause, OperationFailed
from rendezvous_raft.operations.admin.helm_values import (
    PASSWORDS_FILE,
    SECRET,
    VALUES_FILE,
    write_values,
)
from rendezvous_raft.operations.admin.libraries import alembic_notes
from rendezvous_raft.operations.admin.rules import check_addition, entries_of, plan_rules
from rendezvous_raft.operations.admin.servers import (
    Server,
    parse_server,
    parse_servers,
    with_login_of,
)
from rendezvous_raft.operations.admin.standalone import SetUp, add_to
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.operations.admin.trial import Trial, behind_alias
from rendezvous_raft.operations.admin.watches import watches_for

_T = TypeVar("_T")
_HEAD = """\
# What the monitors watch. This file has the passwords of its URLs: keep it out of version control.
# Only `rendezvous doctor` uses primary_url. Through checkpoint_url, monitors write checkpoints for
# fresh reads, and the markers of lost writes. Without that setting, monitors only read markers.
# checkpoint_url has the login of the region's replica, which needs the right to write markers.

"""
_LOCAL_STEPS = (
    f"  rendezvous dev --monitors {MONITOR_FILE}  # keep it running",
    "  rendezvous doctor",
    "  rendezvous run python app.py",
)
_HELM_STEPS = (
    f"  kubectl create secret generic {SECRET} --from-env-file {PASSWORDS_FILE}",
    f"  helm upgrade rendezvous deploy/helm/rendezvous --reuse-values --values {VALUES_FILE}",
    "  # docs/kubernetes.md has the application's Deployment",
)


def set_up_cluster(
    target: Target,
    urls: Sequence[str],
    service: str | None,
    patterns: Sequence[str],
    *,
    apply_schema: bool,
    fresh: bool = False,
    helm: bool = False,
) -> SetUp:
    """Writes the rules and the monitors' settings into the current directory.

    With `helm`, also writes those settings as values for the Helm chart.

    Raises:
        OperationFailed: The message names the cause.
        ConfigError: A driver is not installed, or refuses a URL.
    """
    rules, monitors = Path(RULES_FILE), Path(MONITOR_FILE)
    files = {name: file for name, file in dataclasses.asdict(target.tls).items() if file}
    connection = {"endpoints": list(target.endpoint_list), **files}
    try:
        servers = parse_servers(urls)
        real = behind_alias(servers[0]) if apply_schema else None
        plan = plan_rules(
            rules,
            servers,
            standalone=False,
            service=service,
            patterns=patterns,
            fresh=fresh,
            real=real,
        )
        config, watches = plan_monitors(monitors, plan.service, servers, connection)
    except ValueError as error:
        faults = describe_faults(error) if isinstance(error, ValidationError) else [str(error)]
        raise OperationFailed("; ".join(faults), cause=Cause.USAGE) from None
    finish(_check_endpoints(config))
    primary, *replicas = servers
    notes = alembic_notes(primary.kind)
    if apply_schema and DATABASES[primary.kind].definition:
        trial = Trial(plan.service, primary, replicas, for_cluster=True)
        notes += trial.prepare()
        plan = plan.with_pairs(*trial.prove_pairs())
    changes = {
        MONITOR_FILE: add_to(monitors, watches, mode=0o600),  # it has passwords
        RULES_FILE: add_to(rules, plan.addition),
    }
    if watches and monitors.stat().st_mode & 0o004:
        notes.append(f"everybody can read the passwords in {monitors}; run: chmod o-r {monitors}")
    if watches:
        notes += _login_notes(config, primary)
    private = f"{monitors} and {PASSWORDS_FILE}" if helm else monitors
    steps = [f"Keep {private} out of version control. Next:"]
    if DATABASES[primary.kind].definition and not apply_schema:
        steps.append("  # unless the markers have a place already, repeat this with --apply-schema")
    if helm:
        changes |= write_values(monitors)
    steps += _HELM_STEPS if helm else _LOCAL_STEPS
    return SetUp(changes, (*plan.notes, *notes, "\n".join(steps)))


def finish(work: Coroutine[Any, Any, _T]) -> _T:
    """Runs a coroutine that calls a datastore. Raises `OperationFailed` if that fails."""
    with failing_cleanly():
        return asyncio.run(work)


@contextmanager
def failing_cleanly() -> Generator[None]:
    """Turns the error of a datastore into an `OperationFailed`."""
    try:
        yield
    except ProbeError as error:
        is_unchanged = isinstance(error, ProbeMisconfigured)
        raise OperationFailed(
            hide_passwords(str(error)) if is_unchanged else str(error),
            next_step="correct the problem and run the command again",
            effect="nothing was changed" if is_unchanged else "a part of the work may be done",
        ) from None


def plan_monitors(
    file: Path, service: str, servers: Sequence[Server], connection: Mapping[str, object]
) -> tuple[MonitorConfig, str]:
    """Returns the settings for a service, and the text to append to a file so that it has them.

    Args:
        file: The settings of the monitors. It need not exist.
        service: The name of the service.
        servers: The primary, and then its replicas.
        connection: How monitors reach the cluster. Only a new file gets these settings.

    Raises:
        ValueError: The settings are invalid, or the file is unreadable or watches other servers.
    """
    watches = watches_for(service, servers)
    config = MonitorConfig.model_validate({**connection, "watch": watches})
    text = "".join(f"\n[[watch]]\n{toml_lines(watch)}" for watch in watches)
    try:
        if not file.exists() or not inputs.read_text(file).strip():
            text = _HEAD + toml_lines(connection) + text
        else:
            entries = entries_of(inputs.read_toml(file), "watch")
            if own := [one for one in entries if one.get("service") == service]:
                if _watched(watches) <= _watched(own):
                    return config, ""
                raise ValueError(
                    f"has other settings for the service {service!r}; edit or remove them, or give"
                    " another database its own --service"
                )
        check_addition(file, text, "watch")
    except (OSError, ValueError) as error:
        raise ValueError(f"{file}: {error}") from None
    return config, text


def _login_notes(config: MonitorConfig, primary: Server) -> list[str]:
    """Returns what the user must do so that each monitor has the rights it needs, and no more."""
    primarys_own = with_login_of(primary.url, primary.url)
    regions = [one.region for one in config.watch if one.checkpoint_url not in {"", primarys_own}]
    note = (
        f"for checkpoints and lost writes, the monitors in {', '.join(regions)} use their replica's"
        " login on the primary; give it a writer's privileges for markers, and no others. See"
        " docs/own-database.md#privileges"
    )
    return [note] if regions else []


async def _check_endpoints(config: MonitorConfig) -> None:
    """Lets the driver read each URL, without a connection. Raises the errors of `build_probe`."""
    for watch in config.watch:
        await build_probe(watch).close()


def _watched(watches: Sequence[Mapping[str, Any]]) -> set[tuple[str, str]]:
    """Returns each server with its region. Users, passwords and options may differ."""
    return {
        (str(watch.get("region")), parse_server(str(url)).name)
        for watch in watches
        if isinstance(probe := watch.get("probe"), dict)
        for url in inputs.convert("endpoints", probe.get("endpoints", []), list[str])
    }
