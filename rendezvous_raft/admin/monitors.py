"""Writes the settings of the monitors that watch a primary and its replicas."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rendezvous_raft.admin.rules import as_toml, check_addition, entries_of
from rendezvous_raft.admin.servers import Server, parse_server
from rendezvous_raft.monitor.primaries import primary_types
from rendezvous_raft.monitor.runner import build_probe
from rendezvous_raft.monitor.settings import MonitorConfig
from rendezvous_raft.settings import inputs

_HEAD = """\
# What the monitors watch. This file has the passwords of its URLs: keep it out of version control.
# Only `rendezvous doctor` uses primary_url. Monitors need no more than the right to read markers.

"""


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
    watches = _watches(service, servers)
    config = MonitorConfig.model_validate({**connection, "watch": watches})
    text = "".join(f"\n[[watch]]\n{_lines(watch)}" for watch in watches)
    try:
        if not file.exists() or not inputs.read_text(file).strip():
            text = _HEAD + _lines(connection) + text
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


async def check_endpoints(config: MonitorConfig) -> None:
    """Lets the driver read each URL, without a connection. Raises the errors of `build_probe`."""
    for watch in config.watch:
        await build_probe(watch).close()


def _watches(service: str, servers: Sequence[Server]) -> list[dict[str, Any]]:
    """Returns a `watch` table for each region. Only a region without replicas asks the primary."""
    primary, *replicas = servers
    watches: list[dict[str, Any]] = []
    for region in dict.fromkeys(one.region for one in servers):
        urls = [one.url for one in replicas if one.region == region]
        probe = {"kind": primary.kind, "endpoints": urls or [primary.url]}
        more = {} if urls else getattr(primary_types()[primary.kind], "probe_settings", {})
        watches.append({"service": service, "region": region, "probe": {**probe, **more}})
    watches[0]["primary_url"] = primary.url
    return watches


def _watched(watches: Sequence[Mapping[str, Any]]) -> set[tuple[str, str]]:
    """Returns each server with its region. Users, passwords and options may differ."""
    return {
        (str(watch.get("region")), parse_server(str(url)).name)
        for watch in watches
        if isinstance(probe := watch.get("probe"), dict)
        for url in inputs.convert("endpoints", probe.get("endpoints", []), list[str])
    }


def _lines(table: Mapping[str, object]) -> str:
    return "".join(f"{name} = {as_toml(value)}\n" for name, value in table.items())
