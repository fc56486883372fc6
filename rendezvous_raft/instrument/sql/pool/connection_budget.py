"""Describes how full a primary is: the query for its usage, the answer, and its refusal of a login.

Rendezvous opens its own connections to primaries, and must leave enough for the application. So
those connections ask for the server's *usage*, the connections in use under each limit, after their
login and then periodically. `policy.py` decides from the answers how many connections Rendezvous
may have there.
"""

from __future__ import annotations

import math
import re
from dataclasses import dataclass, field

from rendezvous_raft.tracking.backoff import Backoff

# Each expression returns `USED/LIMIT` for every limit that applies to the connection.
POSTGRES_USAGE = """(SELECT concat_ws(' ',
  count(*) || '/' || current_setting('max_connections')::int
    - current_setting('superuser_reserved_connections')::int
    - coalesce(current_setting('reserved_connections', true)::int, 0),
  count(*) FILTER (WHERE usename = session_user) || '/'
    || (SELECT rolconnlimit FROM pg_catalog.pg_roles WHERE rolname = session_user),
  count(*) FILTER (WHERE datname = current_database()) || '/'
    || (SELECT datconnlimit FROM pg_catalog.pg_database WHERE datname = current_database()))
FROM pg_catalog.pg_stat_activity WHERE datname IS NOT NULL)"""
_MYSQL_USAGE = """CONCAT_WS(' ',
  CONCAT((SELECT variable_value + 0 FROM {schema}.global_status
    WHERE variable_name = 'Threads_connected'), '/', @@max_connections),
  IF(@@max_user_connections > 0, CONCAT((SELECT COUNT(*) FROM information_schema.processlist
    WHERE user = SUBSTRING_INDEX(USER(), '@', 1)), '/', @@max_user_connections), NULL))"""
_FULL = re.compile(r"(?i)too many (conn|clients)|connection slots|max_(user|client|db)_conn")


class BudgetExhausted(Exception):
    """The server needs its remaining connections for the application."""

    def __str__(self) -> str:
        return "few of its connections are left. Raise its limit, or use a pooler"


@dataclass(eq=False, slots=True)
class ConnectionBudget:
    """What a process knows about the limits for one user and one database of a server."""

    account: str = ""
    """The database user. Empty: not known."""
    share: float = 0.0
    """The fraction of the allowed connections that is in use, for the limit that is closest to
    full."""
    limit: float = math.inf
    """The lowest of the limits of the server, the database and the user."""
    checked_s: float = -math.inf
    """When the process has last asked for the usage."""
    full_s: float = -math.inf
    """When the process has last found no connection left, by the usage or by a refusal."""
    is_hidden: bool = False
    """Whether the server has refused to show its connections."""
    is_pooled: bool = False
    """Whether the address belongs to a pooler or a proxy, such as PgBouncer."""
    multiplexed_s: float = -math.inf
    """When the pooler was last seen to share its server connections among clients."""
    login_s: float = 0.0
    """The duration of the fastest login, which indicates how distant the server is. Slower logins
    may have waited in a queue. 0: no login has succeeded yet."""
    refusals: dict[bool, Backoff] = field(default_factory=dict)
    """The back-off after a failed login. The key says whether the process already had a connection
    of the same kind, because a server that is too full for a further one may still admit a
    first."""

    @property
    def is_visible(self) -> bool:
        """Whether the server's usage tells if the application can still get a connection."""
        return not (self.is_pooled or self.is_hidden)

    def note_usage(self, usage: str, now_s: float) -> None:
        """Stores an answer such as `12/97 3/-1`. A limit of 0 or -1 means that there is none."""
        pairs = [tuple(map(int, one)) for one in re.findall(r"(\d+)/([1-9]\d*)", usage)]
        self.share = max((used / limit for used, limit in pairs), default=0.0)
        self.limit = min((limit for _, limit in pairs), default=math.inf)
        self.checked_s, self.is_hidden = now_s, False
        if self.share >= 1:
            self.full_s = now_s


def mysql_usage(*, is_mariadb: bool) -> str:
    """Returns the expression for `ConnectionBudget.note_usage`."""
    return _MYSQL_USAGE.format(schema="information_schema" if is_mariadb else "performance_schema")


def is_full(error: BaseException) -> bool:
    """Returns whether a connection limit has refused a login. libpq gives no code for that."""
    # 53300 is PostgreSQL's `too_many_connections`.
    is_known = isinstance(error, BudgetExhausted) or getattr(error, "sqlstate", None) == "53300"
    return is_known or bool(_FULL.search(str(error)))
