"""The results of `rendezvous doctor`, and what the errors of drivers mean."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal

from rendezvous_raft.base.system.manual import locate
from rendezvous_raft.protocol.markers import MARKER_TABLE

_NO_TABLE = r"UndefinedTable|\(1146,"
_CAUSES = (
    (
        _NO_TABLE,
        f"the table {MARKER_TABLE} is missing",
        "{create}",
    ),
    (
        (
            r"InvalidPassword|InvalidAuthorization|\(1045,|username-password"
            r'|[Aa]uthenticat(?!ion plugin)|no password supplied|role ".*" does not exist'
        ),
        "the login is refused",
        "correct the user and the password in the URL",
    ),
    (
        r"InsufficientPrivilege|\((1044|1142|1143),|[Nn]o permissions|not authorized|AccessDenied",
        "a permission is missing",
        "grant the user of this URL {rights}",
    ),
    (
        r'InvalidCatalogName|\(1049,|database ".*" does not exist',
        "the database does not exist",
        "correct its name in the URL",
    ),
    (
        r"certificate verify failed",
        "the server's certificate is not accepted",
        "name the provider's CA file in the URL, and the host of the certificate",
    ),
    (
        r"is a replica|read.only|not primary|not master",
        "the server takes no writes",
        "give the URL of the primary",
    ),
    (
        (
            r"refused|[Tt]imeout|timed out|Connect call|connecting to|gaierror|\(200[235],"
            r"|no answer|(resolve|translate) host"
        ),
        "the server does not answer",
        "check the host and the port in the URL, and that the server runs",
    ),
)
"""What the errors of the drivers contain, what that means, and what to do."""


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one check."""

    result: Literal["ok", "warning", "failed"]
    subject: str
    detail: str
    next: str = ""
    """What to do about it."""

    def __post_init__(self) -> None:
        for field in ("detail", "next"):
            object.__setattr__(self, field, locate(getattr(self, field)))


def explain(subject: str, text: str, *, rights: str, create: str) -> Finding:
    """Names the cause of a driver's error.

    Args:
        subject: What was checked.
        text: The error.
        rights: What the user needs for the call that has failed.
        create: The command that creates the table of the markers.
    """
    for pattern, cause, advice in _CAUSES:
        if re.search(pattern, text):
            next_step = advice.format(create=create, rights=rights)
            return Finding("failed", subject, f"{cause}: {text}", next_step)
    return Finding("failed", subject, text)


def lacks_table(text: str) -> bool:
    """Returns whether the error of a driver says that a table does not exist."""
    return bool(re.search(_NO_TABLE, text))


def not_arrived(subject: str, servers: str, timeout_s: float) -> Finding:
    """Returns the finding for replicas that have not received a marker in time."""
    detail = f"the marker has not reached {servers} within {timeout_s:g} s"
    advice = (
        "if its replication has stopped, continue it. Otherwise check that the server replicates"
        " this database of this primary, with the markers. For a slow replica, raise --timeout"
    )
    return Finding("failed", subject, detail, advice)


def as_lines(findings: Iterable[Finding]) -> Iterator[str]:
    """Yields the findings as text for people."""
    for one in findings:
        yield f"{one.result:<9}{one.subject}: {one.detail}"
        if one.next:
            yield f"{'':<9}next: {one.next}"
