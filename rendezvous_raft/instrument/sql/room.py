"""Knows how many connections a primary has left, and how many of them our twins may take.

A process can close only its own connections, and processes do not know of each other. So each asks
the server, at a twin's login and then regularly. The fuller the server is, the fewer twins a
process keeps. `twins.py` applies these limits, and `logins.py` bridges the time until it does.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Collection
from dataclasses import dataclass

from rendezvous_raft.instrument.sql.link import Link
from rendezvous_raft.system import clock

FEW_TWINS = 8
"""So many twins may log in to a server at once. A process has more only if the server is roomy."""
# Each share counts all clients of the server, against the limit that is closest to being reached.
ROOMY_SHARE_MAX = 0.5
FEW_SHARE_MAX = 0.7
"""Up to here, a process may have `FEW_TWINS`. The gap above is for processes that have none."""
FALLBACK_SHARE_MAX = 0.8
"""Up to here, a process may have one twin for fallbacks."""
CHECKPOINT_SHARE_MAX = 0.9
"""The same for checkpoints. They go last, because waiting is no substitute for a checkpoint."""
CHECK_S = 1.5
"""How often a process that has twins asks the server again."""
PAUSE_S_MIN = 0.2
PAUSE_S_MAX = 5.0
"""The back-off of our logins after a server had no room."""
MULTIPLEXING_S = 60.0
"""How long a process relies on the mode of a pooler."""
SMALL_LIMIT = 50
"""One burst of requests can fill a server with no more connections than this."""
NO_ROOM = "few of its connections are left. Raise its limit, or use a pooler"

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


class NoRoom(Exception):
    """The server needs its remaining connections for the application."""


@dataclass(eq=False, slots=True)
class Room:
    """What a process knows about the limits for one user and one database of a server."""

    share: float = 0.0
    """The part of the connections that is in use."""
    limit: float = math.inf
    checked_s: float = -math.inf
    is_check_due: bool = False
    is_hidden: bool = False
    """Whether the server has refused to show its connections."""
    is_pooled: bool = False
    multiplexes_until_s: float = 0.0
    """Until when the pooler is known to share its server connections among clients."""
    login_s: float = 0.0
    """How long the last login took."""
    fastest_login_s: float = math.inf
    """It tells the distance. A single login may have waited in a queue."""
    paused_until_s: float = -math.inf
    """Until when the process opens no twin."""
    capped_until_s: float = -math.inf
    """Until when the process opens no twin beside those that it has."""
    _pause_s: float = PAUSE_S_MIN

    @property
    def may_queue(self) -> bool:
        """Whether a pooler may make the application wait for the connection of an idle twin."""
        return self.is_pooled and clock.monotonic() >= self.multiplexes_until_s

    @property
    def is_tight(self) -> bool:
        """Whether a free connection is worth more than a twin that is ready."""
        return self.may_queue if self.is_pooled else self.share > ROOMY_SHARE_MAX

    @property
    def spare_twins_max(self) -> float:
        """With so many twins to a server, a new one replaces an idle one of another database."""
        if self.is_tight or self.limit == math.inf:
            return min(max(self.limit / 10, 2), FEW_TWINS)
        return max(self.limit / 4, 2)

    def allows(self, *, is_for_checkpoints: bool, beside: Collection[bool]) -> bool:
        """Returns whether a twin fits. `beside` has the same flag of the server's other twins."""
        if is_for_checkpoints not in beside:
            share_max = CHECKPOINT_SHARE_MAX if is_for_checkpoints else FALLBACK_SHARE_MAX
        else:
            share_max = FEW_SHARE_MAX if len(beside) < FEW_TWINS else ROOMY_SHARE_MAX
        return self.share <= share_max

    async def check(self, link: Link, prepared: Callable[[str], str] = str) -> None:
        """Asks the server on a twin without a transaction. Raises the error of the driver.

        Regular checks pass `Twin.planned_once` as `prepared`.
        """
        usage = POSTGRES_USAGE
        if link.dialect.is_mysql:
            usage = mysql_usage(is_mariadb="MariaDB" in link.connection.get_server_info())
        ((answer,),) = await link.run(prepared(f"SELECT {usage} LIMIT 1"))
        if not link.has_autocommit():
            await link.end("ROLLBACK")
        self.note_usage(answer)

    def note_usage(self, usage: str) -> None:
        """Takes the server's answer. A limit of 0 or -1 means that there is none."""
        pairs = [tuple(map(int, one)) for one in re.findall(r"(\d+)/([1-9]\d*)", usage)]
        self.share = max((used / limit for used, limit in pairs), default=0.0)
        self.limit = min((limit for _, limit in pairs), default=math.inf)
        self.checked_s, self.is_check_due, self.is_hidden = clock.monotonic(), False, False

    def note_multiplexing(self) -> None:
        """Notes evidence that an idle twin holds none of the pooler's server connections."""
        self.multiplexes_until_s = clock.monotonic() + MULTIPLEXING_S

    def back_off(self) -> None:
        """Pauses our logins. The pause doubles for as long as the server stays full."""
        if (now_s := clock.monotonic()) >= self.paused_until_s:
            is_again = now_s < self.paused_until_s + self._pause_s + self.login_s
            self._pause_s = min(2 * self._pause_s, PAUSE_S_MAX) if is_again else PAUSE_S_MIN
            self.paused_until_s = now_s + self._pause_s


def mysql_usage(*, is_mariadb: bool) -> str:
    """Returns the expression for `Room.note_usage`."""
    return _MYSQL_USAGE.format(schema="information_schema" if is_mariadb else "performance_schema")


def is_full(error: BaseException) -> bool:
    """Returns whether a login has failed for lack of room. libpq gives no code for that error."""
    is_known = isinstance(error, NoRoom) or getattr(error, "sqlstate", None) == "53300"
    return is_known or bool(_FULL.search(str(error)))
