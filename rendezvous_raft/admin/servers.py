"""Reads the URLs of a primary and its replicas, as `init` and `doctor` get them."""

from __future__ import annotations

import re
from collections.abc import Sequence

from rendezvous_raft.settings import inputs
from rendezvous_raft.settings.datastores import DATASTORES, DEFAULT_PORTS, Server
from rendezvous_raft.settings.urls import normalize_url

__all__ = ["DEFAULT_REGION", "Server", "parse_server", "parse_servers"]

DEFAULT_REGION = "local"
_FRAMEWORK_SCHEMES = {"postgis": "postgresql", "pgsql": "postgresql", "mysql2": "mysql"}
"""Schemes in the settings of frameworks, which no driver knows."""


def parse_servers(texts: Sequence[str]) -> list[Server]:
    """Returns the primary, and then its replicas. Each text is `[REGION=]URL`, or a list of them.

    Raises:
        ValueError: A URL is malformed, or the servers do not fit. The message has no password.
    """
    first = parse_server(texts[0])
    replicas = (text for listed in texts[1:] for text in inputs.parse_list(listed) or [""])
    servers = [first, *(parse_server(text, first.region) for text in replicas)]
    for number, one in enumerate(servers[1:], 1):
        if one.kind != first.kind:
            raise ValueError(f"the primary is {first.kind}, but replica {number} is {one.kind}")
        if one.name in (earlier.name for earlier in servers[:number]):
            raise ValueError(f"{one.name} is there twice; give each server once")
        if not one.has_named_databases and one.database != first.database:
            raise ValueError(f"{one.name} is another database than {first.name}")
    return servers


def parse_server(text: str, region: str = DEFAULT_REGION) -> Server:
    """Returns the server of `[REGION=]URL`. Raises the errors of `parse_servers`."""
    if named := re.match(r"([^=:]+)=", text):
        region, text = named[1].strip(), text[named.end() :]
    scheme, separator, rest = normalize_url(text).partition("://")
    scheme = _FRAMEWORK_SCHEMES.get(scheme, scheme)
    for kind in DEFAULT_PORTS:
        if separator and scheme in DATASTORES[kind].schemes:
            server = Server(kind=kind, region=region, url=f"{scheme}://{rest}")
            if not server.database:
                raise ValueError(f"add the name of the database to the URL: {server.name}DATABASE")
            return server
    schemes = ", ".join(f"{DATASTORES[kind].schemes[0]}://" for kind in DEFAULT_PORTS)
    raise ValueError(f"each URL must begin with one of {schemes}; for others, see docs/datastores")
