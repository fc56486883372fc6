"""Reads the URLs of a primary and its replicas, as `init` and `doctor` get them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, field
from urllib.parse import parse_qsl, unquote, urlsplit

from rendezvous_raft.settings import inputs
from rendezvous_raft.settings.datastores import DATASTORES
from rendezvous_raft.settings.urls import normalize_url

DEFAULT_REGION = "local"
DEFAULT_PORTS = {"redis": 6379, "postgres": 5432, "mysql": 3306, "mongodb": 27017}
"""The kinds of datastores whose replicas apply changes in order."""
_FRAMEWORK_SCHEMES = {"postgis": "postgresql", "pgsql": "postgresql", "mysql2": "mysql"}
"""Schemes in the settings of frameworks, which no driver knows."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Server:
    """A primary or a replica, with one of its databases."""

    kind: str
    region: str
    url: str = field(repr=False)
    """With its password."""

    @property
    def has_named_databases(self) -> bool:
        """Whether the name of a database tells it from those of other applications."""
        return self.kind != "redis"

    @property
    def database(self) -> str:
        """The database that the URL names. Empty if it names none."""
        parts = urlsplit(self.url)
        path = unquote(parts.path.strip("/"))
        if self.kind == "redis":
            return dict(parse_qsl(parts.query)).get("db") or path or "0"
        return path.partition(".")[0] if self.kind == "mongodb" else path

    @property
    def name(self) -> str:
        """`host:port/database`, as rules name servers. Of several hosts, it has the first."""
        first = urlsplit("//" + urlsplit(self.url).netloc.rpartition("@")[2].split(",")[0])
        port = first.port or DEFAULT_PORTS[self.kind]
        return f"{first.hostname or 'localhost'}:{port}/{self.database}"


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
