"""Reads the URLs of datastores, and keeps their passwords out of all output.

People paste passwords with `@`, `/`, `?` or `#` into URLs. A driver then takes a piece of the
password for the host or the port, and prints it in its errors. So `normalize_url` escapes the
password before a driver sees it, and `hide_passwords` does not rely on a URL being well-formed.

`rendezvous run` needs only `hide_passwords`, so each pattern compiles at its first use.
"""
# ruff: noqa: PLC0415 - `urllib.parse` loads slowly

from __future__ import annotations

import os
import re
from collections.abc import Callable
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from urllib.parse import SplitResult

MASK = "********"

NEXT_URL = r"(?<![\s,;])[\s,;]+(?=(?:[\w-]+=)?[A-Za-z][\w+]*://)"
"""Matches what stands between two URLs of a list."""

_HIDDEN_NAME = (
    r"pass(?:word|wd|phrase)?|pwd|auth|secret|token|(?:access|api|secret)_?key|Properties"
)
_SECRET_OPTION = rf"(?i)(?:{_HIDDEN_NAME})\s*(?:=|%3D)\s*"
_NO_PORT = r"://[^\s/:?#\[]*:(?!(?:[0-9]{0,5}|PORT)(?:[/?,]|[^\w%]{0,16}(?:\s|$)))"
"""A colon that no port follows. So a password follows, whose `@` is missing or escaped."""
_SQL_DRIVER = r"^(postgres|postgresql|mysql|mariadb)\+\w+$"
_URL = r"(?s)([A-Za-z][\w+.-]*)://(.*)"
_HOST = r"(?:\[[\w:.%]+\]|[\w.%-]*)(?::[0-9]{0,5})?"
_OPTION_WITH_AT = (
    rf"(?i)[?&]\w*(?:{_HIDDEN_NAME}|user|name|host|url|options|role|file|certs?|key|ca)="
)
"""An option whose value may have an `@`, such as `?user=me@example`."""
_FILE_OPTIONS = (
    "sslrootcert(?!=system(?:&|$))|sslcert|sslkey|sslcrl|sslcrldir|passfile"  # PostgreSQL
    "|ssl_ca|ssl_cert|ssl_key"  # MySQL
    "|ssl_ca_certs|ssl_ca_path|ssl_certfile|ssl_keyfile"  # Redis
    "|tlsCAFile|tlsCertificateKeyFile|tlsCRLFile"  # MongoDB, which also separates options by ;
)
_ESCAPE_ADVICE = "in a password or a name, write @ as %40, / as %2F, ? as %3F, # as %23, & as %26"


def hide_passwords(text: str) -> str:
    """Returns a URL, a connection string or a message without anything that may be a password.

    In doubt, it hides too much: all before the last `@`, and all after `password=`.
    """
    at = text.rfind("@")
    found = re.search(_SECRET_OPTION, text), re.compile(_NO_PORT).search(text, at + 1)
    secrets = [one.end() for one in found if one]
    shown, end = (text[: min(secrets)], MASK) if secrets else (text, "")
    start = re.search("://|:", shown[: max(at, 0)])
    if start is None or (text.count("@") == 1 and "://USER:PASSWORD@" in text):
        return shown + end
    return shown[: start.end()] + MASK + (shown[at:] + end if at < len(shown) else "")


def redis_error_text(error: Exception) -> str:
    """Returns the text of an error without the arguments that Redis repeats in it.

    A server or proxy that does not know `AUTH` or `HELLO` repeats the password.
    """
    return str(error).partition(", with args beginning with")[0]


def hide_secrets(setting: object, name: str = "") -> object:
    """Returns a setting without its passwords, also within lists and tables."""
    match setting:
        case dict():
            return {key: hide_secrets(value, str(key)) for key, value in setting.items()}
        case list() | tuple():
            return [hide_secrets(value, name) for value in setting]
        case str() if setting:
            return MASK if re.search(_SECRET_OPTION, f"{name}=") else hide_passwords(setting)
        case _:
            return setting


def replace_files(url: str, replace: Callable[[str, str], str | None]) -> str:
    """Calls `replace` with each option that names a file, and its path. None keeps the path."""
    from urllib.parse import quote, unquote_plus

    def replaced(found: re.Match[str]) -> str:
        path = replace(found[1], unquote_plus(found[2]).strip())
        return found[0] if path is None else f"{found[1]}={quote(path)}"

    return re.sub(rf"(?i)(?<=[?&;])({_FILE_OPTIONS})=([^&;#]+)", replaced, url)


def replace_passwords(url: str, replace: Callable[[str], str]) -> str:
    """Returns a URL of `normalize_url` in which `replace` has replaced each escaped password."""
    # Redis also takes a password that stands alone.
    in_login = r"(?:^[^/?#]*//[^:/?#@]*:|^rediss?://(?![^/?#@]*:))(?=[^/?#@]+@)"
    pattern = rf"(?i)(?P<before>{in_login})[^@]+|(?P<name>[?&]\w*(?:{_HIDDEN_NAME})=)[^&]+"

    def replace_one(found: re.Match[str]) -> str:
        before = found["before"] or found["name"]
        return before + replace(found[0].removeprefix(before))

    return re.sub(pattern, replace_one, url)


def unreadable_files(url: str) -> str:
    """Returns an addition to an error that names the URL's unreadable files, if it has any.

    The errors of the `ssl` module, which drivers pass on, do not name the file.
    """
    faults = []

    def try_to_read(option: str, path: str) -> None:
        try:
            os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
        except (OSError, ValueError) as error:
            faults.append(f"; cannot read {option} {path}: {getattr(error, 'strerror', error)}")

    replace_files(url, try_to_read)
    return "".join(faults)


def split_url(url: str) -> SplitResult:
    """Splits a URL that may list several hosts.

    Recent versions of `urlsplit` refuse some lists with IPv6 addresses, such as `a:1,[::1]:2`.

    Raises:
        ValueError: A host is malformed.
    """
    from urllib.parse import urlsplit

    found = re.match(r"([^/?#]*//)([^/?#]*)", url)
    if found is None or "," not in found[2]:
        return urlsplit(url)
    for host in found[2].rpartition("@")[2].split(","):
        urlsplit(f"//{host}")
    return urlsplit(found[1] + url[found.end() :])._replace(netloc=found[2])


def normalize_url(text: str) -> str:
    """Returns a URL that every driver reads in the same way. Other text stays.

    The user and the password are escaped. The scheme is in lower case, and loses the name of a
    driver that SQLAlchemy adds: `postgresql+psycopg`.

    Raises:
        ValueError: It is unclear where the password ends, or the text has several URLs. The message
            has no part of the URL.
    """
    match = re.fullmatch(_URL, text.strip())
    if match is None:
        return text
    if re.search(NEXT_URL, match[2]):  # a driver would connect to one of them, and say nothing
        raise ValueError(f"give each URL as an entry of its own; {_ESCAPE_ADVICE}")
    scheme = re.sub(_SQL_DRIVER, r"\1", match[1].lower())
    credentials, place = _split_credentials(match[2], needs_user=not scheme.startswith("redis"))
    if not _begins_with_host(place):
        raise ValueError(f"the URL has no valid host and port; {_ESCAPE_ADVICE}")
    if option := re.search(_SECRET_OPTION, place):
        tail = place[option.end() :]
        if not all(re.match(r"\w+=|$", field) for field in tail.split("&")[1:]):
            raise ValueError(f"an option of the URL is not NAME=VALUE; {_ESCAPE_ADVICE}")
        place = place[: option.end()] + tail.replace("#", "%23")
    escaped = ":".join(map(_escape, credentials.split(":", 1)))
    return f"{scheme}://{escaped}{'@' if escaped else ''}{place}"


def _split_credentials(rest: str, *, needs_user: bool) -> tuple[str, str]:
    """Splits what follows the scheme into `user:password`, and the host with all after it.

    Without `needs_user`, a password may stand alone, as in the URLs of redis-cli.
    """
    authority = re.split(r"[/?#]", rest, maxsplit=1)[0]
    credentials = authority.rpartition("@")[0]
    place = rest[authority.rfind("@") + 1 :]
    if "@" not in place or (needs_user and ":" not in authority):
        return credentials, place
    if not _begins_with_host(place):  # so the / or ? is a part of the password
        credentials, _, place = rest.rpartition("@")
        if not re.search(_OPTION_WITH_AT, credentials):
            return credentials, place
    elif re.search(_OPTION_WITH_AT, place.partition("@")[0]):
        return credentials, place
    # A wrong guess would send the password to another host.
    raise ValueError(f"it is unclear where the host of the URL begins; {_ESCAPE_ADVICE}")


def _begins_with_host(place: str) -> bool:
    hosts = re.match(rf"{_HOST}(?:,{_HOST})*(?=[/?#]|$)", place)
    ports = re.findall(r":([0-9]+)(?:,|$)", hosts[0]) if hosts else ()
    return hosts is not None and all(int(port) < 65_536 for port in ports)


def _escape(text: str) -> str:
    """Escapes all special characters, except for the escapes that are there."""
    from urllib.parse import quote

    return quote(re.sub(r"%(?![0-9A-Fa-f]{2})", "%25", text), safe="%")
