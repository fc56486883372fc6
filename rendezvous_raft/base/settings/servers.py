"""Reads from the URL of a datastore which server, database and user it names."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import cycle
from urllib.parse import parse_qsl, unquote, urlsplit

from rendezvous_raft.base.settings.datastores import DEFAULT_PORTS
from rendezvous_raft.base.settings.urls import split_url


@dataclass(frozen=True, slots=True, kw_only=True)
class Server:
    """A primary or a replica, with one of its databases."""

    kind: str
    region: str = ""
    url: str = field(repr=False)
    """With its password."""

    @property
    def has_named_databases(self) -> bool:
        """Whether the name of a database tells it from those of other applications."""
        return self.kind != "redis"

    @property
    def database(self) -> str:
        """The database that the URL names. Empty if it names none."""
        parts = split_url(self.url)
        path = unquote(parts.path.strip("/"))
        if self.kind == "redis":
            return dict(parse_qsl(parts.query)).get("db") or path or "0"
        if self.kind == "postgres":
            return path or dict(parse_qsl(parts.query)).get("dbname", "")
        return path.partition(".")[0] if self.kind == "mongodb" else path

    @property
    def user(self) -> str:
        """The user that the URL names. Empty if it names none."""
        parts = split_url(self.url)
        return dict(parse_qsl(parts.query)).get("user") or unquote(parts.username or "")

    @property
    def addresses(self) -> list[tuple[str, int]]:
        """Each host or Unix socket, with its port. An empty host is the driver's default."""
        parts = split_url(self.url)
        listed = [urlsplit(f"//{one}") for one in parts.netloc.rpartition("@")[2].split(",")]
        hosts = [unquote(one.hostname or "") for one in listed]
        ports = [one.port or DEFAULT_PORTS[self.kind] for one in listed]
        options = dict(parse_qsl(parts.query))
        if self.kind == "mysql" and "unix_socket" in options:
            hosts = [options["unix_socket"]]
        elif self.kind == "postgres":
            hosts = options["host"].split(",") if "host" in options else hosts
            given = options.get("port", "").split(",")
            ports = list(map(int, given)) if all(map(str.isdecimal, given)) else ports
        return list(zip(hosts, cycle(ports)))

    @property
    def name(self) -> str:
        """`host:port/database`, as rules name servers. Of several hosts, it has the first."""
        return f"{self.address}/{self.database}"

    @property
    def address(self) -> str:
        """The `host:port` of `name`."""
        host, port = self.addresses[0]
        return f"{host or 'localhost'}:{port}"
