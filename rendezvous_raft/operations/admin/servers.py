"""Reads the URLs of a primary and its replicas, as `init` and `doctor` get them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import replace
from urllib.parse import parse_qsl, quote, unquote

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.datastores import DATASTORES, DEFAULT_PORTS
from rendezvous_raft.base.settings.servers import Server
from rendezvous_raft.base.settings.urls import normalize_url, split_url

__all__ = [
    "DEFAULT_REGION",
    "Server",
    "display_name",
    "is_multi_host",
    "members_of",
    "parse_server",
    "parse_servers",
    "with_login_of",
]

DEFAULT_REGION = "local"
_OTHER_SCHEMES = {
    **dict.fromkeys(("postgis", "pgsql", "psql"), "postgresql"),
    **dict.fromkeys(("mysql2", "mysqlgis"), "mysql"),
    "valkey": "redis",
    "valkeys": "rediss",
}
"""Schemes of frameworks and providers, which our drivers do not know."""
_HOST_OPTIONS = ("host", "hostaddr", "port", "target_session_attrs", "load_balance_hosts")
"""The options with which a PostgreSQL URL chooses a host."""
_LOGIN_OPTION = re.compile(
    r"(?i)(user(name)?|pass(word|wd|file)|ssl_?(cert|key)(file)?|ssl_?(key_)?password"
    r"|authSource|authMechanism\w*|tlsCertificateKeyFile\w*)="
)
"""Matches the options with which a URL says who logs in."""


def parse_servers(texts: Sequence[str], region: str = DEFAULT_REGION) -> list[Server]:
    """Returns the primary, and then its replicas. Each text is `[REGION=]URL`, or a list of them.

    Raises:
        ValueError: A URL is malformed, or the servers do not fit. The message has no password.
    """
    first = parse_server(texts[0], region)
    replicas = (text for listed in texts[1:] for text in inputs.parse_list(listed) or [""])
    servers = [first, *(parse_server(text, first.region) for text in replicas)]
    for number, one in enumerate(servers[1:], 1):
        if one.kind != first.kind:
            raise ValueError(f"the primary is {first.kind}, but replica {number} is {one.kind}")
        if _route(one) in map(_route, servers[:number]):
            raise ValueError(f"{display_name(one)} is there twice; give each server once")
        if not one.has_named_databases and one.database != first.database:
            raise ValueError(f"{one.name} is another database than {first.name}")
    return servers


def parse_server(text: str, region: str = DEFAULT_REGION) -> Server:
    """Returns the server of `[REGION=]URL`. Raises the errors of `parse_servers`."""
    if named := re.match(r"([^=:]+)=", text):
        region, text = named[1].strip(), text[named.end() :]
    scheme, separator, rest = normalize_url(text.removeprefix("jdbc:")).partition("://")
    scheme = _OTHER_SCHEMES.get(scheme, scheme)
    for kind in DEFAULT_PORTS:
        if separator and scheme in DATASTORES[kind].schemes:
            server = Server(kind=kind, region=region, url=f"{scheme}://{_respelled(kind, rest)}")
            if not server.database:
                raise ValueError(f"add the name of the database to the URL: {server.name}DATABASE")
            return server
    schemes = ", ".join(f"{DATASTORES[kind].schemes[0]}://" for kind in DEFAULT_PORTS)
    raise ValueError(f"each URL must begin with one of {schemes}; for others, see docs/datastores")


def members_of(server: Server) -> list[Server]:
    """Returns a server for each host of a multi-host PostgreSQL URL, or else the server itself."""
    if not is_multi_host(server):
        return [server]
    parts = split_url(server.url)
    login = "".join(parts.netloc.rpartition("@")[:2])
    options = (one for one in parts.query.split("&") if one.partition("=")[0] not in _HOST_OPTIONS)
    parts, members = parts._replace(query="&".join(options)), []
    for host, port in server.addresses:
        name = f"[{host}]" if ":" in host and "/" not in host else quote(host, safe="")
        members.append(replace(server, url=parts._replace(netloc=f"{login}{name}:{port}").geturl()))
    return members


def with_login_of(url: str, other: str) -> str:
    """Returns a URL with the user, password and client certificate of another."""
    parts, login = split_url(url), split_url(other)
    options = [one for one in parts.query.split("&") if one and not _LOGIN_OPTION.match(one)]
    options += filter(_LOGIN_OPTION.match, login.query.split("&"))
    credentials, hosts = "".join(login.netloc.rpartition("@")[:2]), parts.netloc.rpartition("@")[2]
    query = f"?{'&'.join(options)}" if options else ""
    return f"{parts.scheme}://{credentials}{hosts}{parts.path}{query}"


def is_multi_host(server: Server) -> bool:
    """Returns whether a PostgreSQL driver chooses among several hosts at each login."""
    return server.kind == "postgres" and len(server.addresses) > 1


def display_name(server: Server) -> str:
    """Returns the name of a server for messages. It has all hosts, and the role to choose."""
    if not is_multi_host(server):
        return server.name
    hosts = ",".join(one.address for one in members_of(server))
    return f"{hosts}/{server.database} ({_option(server, 'target_session_attrs') or 'any'})"


def _route(server: Server) -> tuple[str, ...]:
    """Returns what chooses a server. A pooler may go by the user, or by `options`."""
    if server.kind not in {"postgres", "mysql"}:
        return (server.name,)
    # One host name can also resolve to all members.
    role = _option(server, "target_session_attrs")
    return display_name(server), server.user, _option(server, "options"), role


def _option(server: Server, name: str) -> str:
    return dict(parse_qsl(split_url(server.url).query)).get(name, "")


def _respelled(kind: str, rest: str) -> str:
    """Returns what follows the scheme of a URL, with its socket as our drivers expect it."""
    if kind == "redis":  # Celery's spelling
        return re.sub(r"(?<=[?&]ssl_cert_reqs=)CERT_(\w+)", lambda one: one[1].lower(), rest)
    if kind == "mongodb":
        return rest
    name = "host" if kind == "postgres" else "unix_socket"
    # django-environ has the socket before the database, and dj-database-url has it as the host.
    if found := re.fullmatch(r"(?i)([^/?]*@)?(?:/(/[^?]+)|(%2F[^/:,?]+))/([^/?]+)\??(.*)", rest):
        login, path, host, database, query = found.groups("")
        rest = f"{login}/{database}?{name}={quote(unquote(path or host))}&{query}".removesuffix("&")
    # pg8000 names the file of the socket, and libpq names its directory.
    rest = re.sub(r"(?i)([?&](?:unix_sock|host)=[^&]+)(?:/|%2F)\.s\.PGSQL\.", r"\1&port=", rest)
    rest = re.sub(r"(?<=[?&])(unix_sock|socket)=", f"{name}=", rest)
    return _with_host_lists(rest) if kind == "postgres" else rest


def _with_host_lists(rest: str) -> str:
    """Turns SQLAlchemy's `host=a:1&host=b:2` into libpq's `host=a,b&port=1,2`."""
    start, _, query = rest.partition("?")
    given = [value for name, value in parse_qsl(query) if name == "host"]
    found = [re.fullmatch(r"([\w.-]+):(\d+)", one) for one in given]
    if len(given) < 2 and not any(found):
        return rest
    if "port" in dict(parse_qsl(query)):
        raise ValueError("write either host=A:PORT&host=B:PORT or host=A,B&port=PORT,PORT")
    hosts = (quote(one[1] if one else text) for one, text in zip(found, given, strict=True))
    ports = (one[2] if one else str(DEFAULT_PORTS["postgres"]) for one in found)
    others = "".join(f"&{one}" for one in query.split("&") if not one.startswith("host="))
    return f"{start}?host={','.join(hosts)}&port={','.join(ports)}{others}"
