"""Compares a PostgreSQL standby with its primary, so that a checkpoint needs no row.

A standby *reaches* a primary's position if it has all that the primary had committed then. Either
of two signs shows that:

- The standby has replayed the log up to the primary's *insert* position. The flushed position would
  miss asynchronous commits. But the end of the log may wait many seconds for its flush, for example
  if an open transaction has written there.
- The standby has ended the same transactions as the primary. That covers such a quiet server.

A former primary has positions too, which the standbys of its successor have passed. So a position
counts only on a *feed*: the connection over which the standby receives that primary's log. The
replication proof establishes a feed, or else a row that arrives over it. Any change of the
replication's processes ends it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

LISTED_MAX = 256
"""The most transactions that a server is asked about. After more, only the log position counts."""
FEEDS_MAX = 64
"""Bounds the memory for the standbys behind one address, whose connections come and go."""

PROCESS = "extract(epoch FROM pg_postmaster_start_time())::text"
"""The column for `WalPosition.process`."""
_POSITION = f"SELECT {PROCESS}, txid_current_snapshot()::text"
# A snapshot lists no open subtransactions, and that of a standby lists nothing at all.
_RUNNING = """array_to_string(ARRAY(SELECT id FROM generate_series({xmin}, {xmax} - 1) id
  WHERE txid_status(id) = 'in progress'), ' ')"""
_XMIN, _XMAX = (f"txid_snapshot_{one}(txid_current_snapshot())" for one in ("xmin", "xmax"))
OF_STANDBY = f"""{_POSITION}, coalesce((pg_stat_get_wal_receiver()).pid::text, ''),
  coalesce(pg_last_wal_replay_lsn()::text, '0/0'), pg_backend_pid()::text"""
"""Returns the first four columns of a `WalPosition`, and the id of the connection."""
OF_PRIMARY = f"""{_POSITION}, ARRAY(SELECT (pg_stat_get_wal_senders()).pid)::text,
  pg_current_wal_insert_lsn()::text, CASE WHEN {_XMAX} - {_XMIN} BETWEEN 1 AND {LISTED_MAX}
  THEN {_RUNNING.format(xmin=_XMIN, xmax=_XMAX)} ELSE '' END
WHERE NOT pg_is_in_recovery() AND current_setting('synchronous_commit') <> 'off'"""
"""Returns the columns of a `WalPosition`. It returns no row on a standby, and where commits are
asynchronous. Those wait 0.2 s for their flush, which a row would bring at once."""


class WalPosition(NamedTuple):
    """What a server has said about its log and its transactions."""

    process: str
    """The time at which the server has started."""
    peers: str
    """The process ids of a primary's senders, or that of a standby's receiver."""
    lsn: int
    xmin: int
    """All transactions with a lower id have ended."""
    xmax: int
    """No transaction with this or a higher id has ended."""
    running: frozenset[str] | None = None
    """The open transactions in between. None: the server has not been asked."""

    @classmethod
    def of(
        cls, process: str, snapshot: str, peers: str, lsn: str, running: str | None = None
    ) -> WalPosition:
        """Reads a server's answer."""
        (xmin, xmax, _), (high, low) = snapshot.split(":"), lsn.split("/")
        listed = None if running is None else frozenset(running.split())
        number = int(high, 16) << 32 | int(low, 16)
        return cls(process, peers, number, int(xmin), int(xmax), listed)

    @classmethod
    def parse(cls, text: str) -> WalPosition:
        """Reads the position in the id of a checkpoint."""
        return cls.of(*text.split("|"))

    def reaches(self, primary: WalPosition) -> bool:
        """Returns whether this standby's later queries see all that a primary had committed."""
        is_excused = self.running is not None and self.running <= (primary.running or set())
        is_level = self.xmax == primary.xmax and (self.xmin == self.xmax or is_excused)
        return is_level or self.lsn >= primary.lsn

    def running_query(self, primary: WalPosition) -> str:
        """Returns the query for this standby's `running`, if that could decide `reaches`."""
        is_open = self.xmax == primary.xmax and primary.running and not self.reaches(primary)
        if not is_open or self.xmax - self.xmin > LISTED_MAX:
            return ""
        return "SELECT " + _RUNNING.format(xmin=self.xmin, xmax=self.xmax)


@dataclass(slots=True)
class Feeds:
    """The proven feeds from one primary to the standbys behind one address."""

    primary: str = ""
    """The `process` of that primary."""
    standbys: dict[tuple[str, str], WalPosition | None] = field(default_factory=dict)
    """By `process` and `peers`: the position that the standby has reported last."""
    _senders: str | None = None
    _last: tuple[str, str] = ("", "")
    """The primary's last snapshot, and its id."""
    _unproven: tuple[str, str] | None = None
    """The standby that the last search has met."""
    rows: tuple[tuple[str, str], ...] = ()
    """The first two rows since that standby was met, each with its primary's `process`."""

    def note_row(self, primary: str, branch_id: str) -> None:
        """Notes a checkpoint that is a row."""
        self.rows = tuple(dict.fromkeys((*self.rows, (primary, branch_id))))[:2]

    def decisive_row(self, standby: tuple[str, str]) -> tuple[str, str] | None:
        """Returns a primary and a row whose arrival would prove the feed of a standby.

        A standby that receives a busy log late never shows a common position. The first row proves
        nothing, because processes reuse rows, so it may be older than the standby's connection.
        """
        if standby != self._unproven:
            self._unproven, self.rows = standby, ()
        rows = self.rows
        return rows[1] if len(rows) > 1 and standby[1] and standby not in self.standbys else None

    def note_search(self, proven: tuple[str, tuple[str, str]] | None) -> None:
        """Notes a search for the primary, which may have proven the feed of a standby."""
        self._last = "", ""
        if proven is not None:
            primary, standby = proven
            if primary != self.primary or len(self.standbys) >= FEEDS_MAX:
                self.primary, self.standbys, self._senders = primary, {}, None
            self.standbys.setdefault(standby, None)
            self.rows = ()

    def checkpoint(self, columns: Sequence[str], as_id: Callable[[str], str] = str) -> str | None:
        """Returns the id for an answer to `OF_PRIMARY`. None: the server is not the proven one.

        `as_id` gets the text that `WalPosition.parse` reads. The id stays the same while nothing
        commits, which saves most reads their check.
        """
        (process, snapshot, senders, *_), last = columns, self._last
        if process != self.primary:
            return None
        if self._senders not in {None, senders}:  # A standby may have left.
            self.standbys, self.rows, last = {}, (), ("", "")
        self._senders = senders
        if snapshot != last[0]:
            last = self._last = snapshot, as_id("|".join(columns))
        return last[1]

    def has_reached(self, standby: WalPosition, wanted: WalPosition, *, is_snapshot: bool) -> bool:
        """Returns whether a standby has reached a position over a proven feed.

        `is_snapshot` says that the query for `standby` has taken the snapshot of the read. That
        snapshot is a moment older than the log position which the same query has returned.
        """
        key = standby.process, standby.peers
        if wanted.process != self.primary or key not in self.standbys:
            return False
        if not is_snapshot:
            self.standbys[key] = standby
            return standby.reaches(wanted)
        earlier = self.standbys.get(key)
        return standby.xmin >= wanted.xmax or (earlier is not None and earlier.reaches(wanted))
