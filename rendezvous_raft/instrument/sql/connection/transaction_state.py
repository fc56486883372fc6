"""Tracks the transaction of one connection from the application's calls. It has no I/O.

`call.py` needs to know whether a transaction is open, whether it has taken its snapshot, and how it
has ended. Most PostgreSQL drivers report whether a transaction is open. For MySQL, and within a
psycopg pipeline, the status is only `READY` or `BUSY`. `TransactionState` then infers the state
from the statements and their errors.

The invariant: the outcome is `ROLLED_BACK` only if no part of the writes can have committed,
because readers stop waiting for such writes. Any doubt gives `UNCLEAR`, which only costs a marker.
For example, MySQL gets an INSERT, a DROP TABLE that fails, and a ROLLBACK. The DROP may have
committed the INSERT before it failed, so the outcome is `UNCLEAR`.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import Protocol

from rendezvous_raft.base.sql_drivers import ROLLED_BACK_BY_MYSQL, UNKNOWN_TO_POSTGRES, error_code
from rendezvous_raft.base.system import clock
from rendezvous_raft.instrument.sql.connection.driver_interface import Status
from rendezvous_raft.instrument.sql.language.statements import DATA_KINDS, Kind, Statement
from rendezvous_raft.tracking.read_source import Snapshot

MYSQL_CLIENT_ERRORS = range(2000, 3000)
"""Errors that the driver raises itself. The server may still have run the statement."""
MYSQL_UNCLEAR_ERRORS = {0, 1020, 1053, 1180, 1205, 1206, 1317, 1927}
"""Errors that may end more than their statement, such as a timeout of a lock or a shutdown."""
MYSQL_EARLY_ERRORS = {1064, 1142, 1146, 1792}
"""Errors that come before a statement begins its transaction."""
_CHARACTERISTICS = {
    "uncommitted": ("level", "ISOLATION LEVEL READ UNCOMMITTED"),
    "committed": ("level", "ISOLATION LEVEL READ COMMITTED"),
    "repeatable": ("level", "ISOLATION LEVEL REPEATABLE READ"),
    "serializable": ("level", "ISOLATION LEVEL SERIALIZABLE"),
    "only": ("access", "READ ONLY"),
    "write": ("access", "READ WRITE"),
}
"""For each keyword of SET TRANSACTION: the key in `for_next`, and the clause that repeats it."""
MAY_BE_IDLE = {Status.IDLE, Status.READY}
_UNDECIDED = {Status.BUSY, Status.READY}
"""The statuses that do not say whether a transaction is open."""
_IN_TRANSACTION = {Status.OPEN, Status.FAILED}
_WITHIN_TRANSACTION = {Kind.QUERY, Kind.CHANGE, Kind.SETTING}
_ENDS = {Kind.COMMIT, Kind.ROLLBACK, Kind.PREPARE, Kind.COMMIT_PREPARED, Kind.ROLLBACK_PREPARED}
_ENDS_IN_MYSQL = _ENDS | {Kind.BEGIN, Kind.DEFINITION, Kind.LOCK_TABLES}
_CHANGES_TABLE_LOCKS = {Kind.BEGIN, Kind.LOCK_TABLES, Kind.UNLOCK_TABLES}


class WriteOutcome(Enum):
    """What a call has done to the writes of the transaction."""

    PENDING = auto()
    COMMITTED = auto()
    ROLLED_BACK = auto()
    UNCLEAR = auto()
    """Some writes may be committed. A marker that is inserted afterwards is safe in any case."""


class Fallback(Protocol):
    """The snapshot that a transaction has on the primary. See `fallback/transaction.py`."""

    def end(self) -> None:
        """Gives the snapshot up. Never blocks, so the garbage collector may call it."""


class TransactionState:
    """What is known about the transaction of one connection.

    Args:
        is_mysql: Whether the server is MySQL or MariaDB.
        was_used: Whether a transaction may have begun before the hooks first saw the connection.
    """

    def __init__(self, *, is_mysql: bool, was_used: bool) -> None:
        self.is_open = was_used
        self.is_unsure = False
        """Whether only the server can tell if a transaction is open."""
        self.is_locked = False
        """Whether MySQL's LOCK TABLES keeps the connection from using the marker table."""
        self.session_isolation: str | None = ""
        """The isolation level that a statement has set for the connection. It is empty for the
        server's default, and None if it is unknown."""
        self.for_next: dict[str, str] = {}
        """What MySQL's SET TRANSACTION has chosen for the next transaction. If Rendezvous runs a
        transaction first, such as a marker check, it has to set these characteristics again."""
        self.fallback: Fallback | None = None
        """Set while the primary answers the queries of the transaction."""
        self._is_mysql = is_mysql
        self._reset()
        if was_used:
            # The snapshot's age is unknown, so it counts as older than every write.
            self.snapshot.taken_s = float("-inf")

    def _reset(self) -> None:
        self.snapshot = Snapshot()
        """Records when the transaction took its snapshot. Each transaction gets a new object, so
        the object also identifies the transaction."""
        self.is_pristine = False
        """Whether BEGIN is all that the transaction has seen."""
        self.is_xa = False
        """Whether XA START has begun the transaction."""
        self.isolation = ""
        """The isolation level that a statement has set for this transaction."""
        self.is_read_committed = False
        """Whether each statement of this transaction is known to take a new snapshot."""
        self.settled_for: object = None
        """`SeenMarkers.settled_for` as it was before the snapshot, which has those writes."""
        self.may_have_committed = False
        """Whether a part of the writes may be committed, so that a rollback proves nothing."""
        self.has_commit_probe = False
        """Whether a savepoint was set before a MySQL procedure, to reveal a commit within it."""
        self._has_failed = False

    def observe(self, status: Status) -> WriteOutcome:
        """Updates the state from a status between calls. Returns what became of the writes."""
        if status in _UNDECIDED:
            return WriteOutcome.PENDING
        was_open, self.is_unsure = self.is_open, False
        self.is_open = status in _IN_TRANSACTION
        self._has_failed = status is Status.FAILED
        if self.is_open or not was_open:
            return WriteOutcome.PENDING
        is_undone = status is Status.LOST
        return self._end(WriteOutcome.ROLLED_BACK if is_undone else WriteOutcome.UNCLEAR)

    def commits(self, statement: Statement) -> bool:
        """Returns whether a call commits or prepares the transaction, and uses no data itself."""
        first = statement.kinds[0]
        if not self.is_open or self._has_failed or not DATA_KINDS.isdisjoint(statement.kinds):
            return False
        return first in {Kind.COMMIT, Kind.PREPARE}

    def prepares(self, statement: Statement) -> bool:
        """Returns whether a call leaves a prepared transaction behind."""
        ends = [kind for kind in statement.kinds if kind in _ENDS]
        return ends[-1:] == [Kind.PREPARE]

    def takes_snapshot(self, statement: Statement) -> bool:
        """Returns whether a statement would take the transaction's snapshot at REPEATABLE READ."""
        if self._is_mysql and statement.only_kind in {Kind.CHANGE, Kind.DEFINITION}:
            return statement.reads or "select" in statement.words
        return not (DATA_KINDS.isdisjoint(statement.kinds) or self._has_no_table(statement))

    def is_at_rest(self) -> bool:
        """Returns whether no transaction is open, and the end of one would reset nothing."""
        is_in_use = self.is_open or self.may_have_committed or self.is_locked or self.fallback
        return not (is_in_use or self.isolation or self.for_next or self.snapshot.is_taken)

    def is_kept_by(self, statement: Statement) -> bool:
        """Returns whether a successful query or change leaves an open transaction's state alone."""
        is_in_doubt = self.is_unsure or self.may_have_committed or self.has_commit_probe
        if is_in_doubt or self.is_pristine or self.fallback or statement.sets_isolation:
            return False
        return self.snapshot.is_taken or not self.takes_snapshot(statement)

    def note_snapshot(self) -> None:
        """Notes that the transaction has read."""
        self.is_pristine = False
        if not self.snapshot.is_taken:
            self.snapshot.taken_s = clock.monotonic()

    def end_fallback(self) -> None:
        """Notes that the primary answers no further query in the snapshot that it has."""
        if (fallback := self.fallback) is not None:
            self.fallback = None
            fallback.end()

    def advance(
        self,
        statement: Statement,
        error: BaseException | None,
        status: Status,
        *,
        had_autocommit: bool,
        has_autocommit: bool,
    ) -> WriteOutcome:
        """Updates the state after a call has returned or raised. Returns what became of the writes.

        `status` and `has_autocommit` describe the connection after the call, and `had_autocommit`
        before it.
        """
        was_open, kinds = self.is_open, statement.kinds
        # COMMIT AND CHAIN has the kinds (COMMIT, BEGIN). Other scripts get the kind None.
        is_chain = kinds[1:] == (Kind.BEGIN,) and kinds[0] in _ENDS
        kind = kinds[0] if is_chain else statement.only_kind
        in_transaction = was_open or not had_autocommit
        if self.fallback is not None and _may_have_written(statement, error):
            self.end_fallback()  # Only this connection shows the transaction's writes.
        if status is Status.LOST:
            # The server rolls back a lost connection's transaction, but some calls may commit it.
            is_undone = in_transaction and set(kinds) <= {*_WITHIN_TRANSACTION, Kind.ROLLBACK}
            self.is_open = False
            return self._end(WriteOutcome.ROLLED_BACK if is_undone else WriteOutcome.UNCLEAR)
        if status in _UNDECIDED:
            ends = self._infer(statement, kind, error, has_autocommit=has_autocommit)
            # Turning autocommit on commits the open transaction.
            ends |= has_autocommit and not had_autocommit
            # In a pipeline, a statement may fail later, and any synchronization commits.
            if status is Status.BUSY and not self._is_mysql:
                self.may_have_committed |= ends or had_autocommit
                self.is_open, ends = True, False
            has_begun = error is None and kinds[-1] is Kind.BEGIN
            self.is_open = has_begun or (self.is_open and not ends)
        else:
            self.is_open = status is not Status.IDLE
            ends = not self.is_open or (error is None and not _ENDS.isdisjoint(kinds))
            self.may_have_committed |= kind is None and Kind.COMMIT in kinds
        outcome = WriteOutcome.PENDING
        if ends:
            outcome = self._outcome_of(kind, error)
            # In MySQL, SET TRANSACTION comes before BEGIN, so its level must survive the reset.
            isolation = self.isolation if kinds[-1] is Kind.BEGIN else ""
            outcome, self.isolation = self._end(outcome), isolation
        self._note_details(statement, error, is_new=ends or not was_open)
        if self._is_mysql and (self.for_next or "transaction" in statement.words):
            self._note_characteristics(statement, error)
        return outcome

    def _outcome_of(self, kind: Kind | None, error: BaseException | None) -> WriteOutcome:
        """Returns what has become of the writes in a call that has ended the transaction."""
        is_refused = error is not None and _is_refusal(error)
        has_unclear_error = error is not None and not is_refused
        if kind is None or kind is Kind.UNKNOWN or has_unclear_error:
            return WriteOutcome.UNCLEAR
        if is_refused or self._has_failed or kind in {Kind.ROLLBACK, Kind.ROLLBACK_PREPARED}:
            return WriteOutcome.ROLLED_BACK
        return WriteOutcome.COMMITTED

    def _has_no_table(self, statement: Statement) -> bool:
        """Returns whether this is a MySQL query without a table, which begins no transaction."""
        return self._is_mysql and statement.is_plain_query and not statement.reads

    def _infer(
        self,
        statement: Statement,
        kind: Kind | None,
        error: BaseException | None,
        *,
        has_autocommit: bool,
    ) -> bool:
        """Infers the state where the driver reports none. Returns whether the transaction ends."""
        kinds, code = set(statement.kinds), error and error_code(error)
        # The kinds in `ending` end an open transaction, and those in `continuing` leave it open.
        ending, continuing = _ENDS, _WITHIN_TRANSACTION
        if self._is_mysql:
            ending = _ENDS_IN_MYSQL | {Kind.UNLOCK_TABLES} if self.is_locked else _ENDS_IN_MYSQL
            for one in statement.kinds if error is None else ():
                if one in _CHANGES_TABLE_LOCKS:
                    self.is_locked = one is Kind.LOCK_TABLES
        else:
            continuing = continuing | {Kind.BEGIN, Kind.DEFINITION}
        if kind in ending and error is None:
            self.is_unsure = False
            return True
        if code in ROLLED_BACK_BY_MYSQL and kind in {*continuing, Kind.COMMIT}:
            return True
        if not kinds <= continuing or code in MYSQL_UNCLEAR_ERRORS:
            # The call may have ended the transaction or not, so assume both.
            self.is_open = self.is_unsure = self.may_have_committed = True
        elif not (has_autocommit or self._has_no_table(statement)):
            # Rendezvous rolls back after its own queries if no transaction is open. That would undo
            # a savepoint or SET TRANSACTION, so both count as opening a transaction.
            stays_open = "savepoint" in statement.words or _is_for_transaction(statement)
            self.is_open |= kinds != {Kind.SETTING} or stays_open or not self._is_mysql
        return not self.is_open

    def _note_details(
        self, statement: Statement, error: BaseException | None, *, is_new: bool
    ) -> None:
        """Tracks the snapshot and the isolation level after a call.

        `is_new` says that no transaction from before the call is still open. An unclear level
        counts as one that keeps its first snapshot, which is the safe assumption.
        """
        kinds = statement.kinds
        # In PostgreSQL, the statements before a BEGIN in one call join its transaction.
        begin_is_first = self._is_mysql or len(kinds) == 1 or kinds[-2] in _ENDS
        has_only_begun = kinds[-1] is Kind.BEGIN and begin_is_first and "xa" not in statement.words
        self.is_pristine = self.is_open and is_new and has_only_begun
        self.is_xa = self.is_open and ("xa" in statement.words or (self.is_xa and not is_new))
        if self.is_open and self.takes_snapshot(statement):
            self.note_snapshot()
        elif self.is_open and "snapshot" in statement.words:
            self.note_snapshot()
            # SET TRANSACTION SNAPSHOT imports a snapshot of unknown age.
            if Kind.BEGIN not in statement.kinds:
                self.snapshot.taken_s = float("-inf")
        if statement.sets_isolation:
            self.is_read_committed = False
            # A *weak* level, READ COMMITTED or READ UNCOMMITTED, keeps no snapshot.
            is_weak = error is None and bool({"committed", "uncommitted"} & statement.words)
            if _is_for_transaction(statement):
                strong = "repeatable read" if "repeatable" in statement.words else "serializable"
                self.isolation = "read committed" if is_weak else strong
            else:
                # The statement may concern the session or the whole server. Only a weak level for a
                # MySQL session is recorded. Otherwise the session's level becomes unknown. An open
                # transaction counts as keeping its snapshot.
                is_weak &= "session" in statement.words
                self.isolation = "serializable" if self.is_open else ""
                self.session_isolation = "read committed" if is_weak and self._is_mysql else None
        elif self.session_isolation and {"reset", "discard"} & statement.words:
            self.session_isolation = None

    def _note_characteristics(self, statement: Statement, error: BaseException | None) -> None:
        """Records MySQL's SET TRANSACTION in `for_next`, until a transaction has used it."""
        words, kind = statement.words, statement.only_kind
        if kind is Kind.SETTING and {"set", "transaction"} <= words and "global" not in words:
            chosen = [_CHARACTERISTICS[word] for word in _CHARACTERISTICS if word in words]
            if error is None and "session" in words:
                for setting, _ in chosen:
                    self.for_next.pop(setting, None)
            elif error is None:
                self.for_next.update(chosen)
        elif kind is Kind.SETTING or (kind is Kind.QUERY and not statement.reads):
            return  # The statement begins no transaction.
        elif error is None or error_code(error) not in MYSQL_EARLY_ERRORS:
            self.for_next = {}

    def _end(self, outcome: WriteOutcome) -> WriteOutcome:
        if outcome is WriteOutcome.ROLLED_BACK and self.may_have_committed:
            outcome = WriteOutcome.UNCLEAR
        self.end_fallback()
        self._reset()
        return outcome


def _may_have_written(statement: Statement, error: BaseException | None) -> bool:
    """Returns whether a call may have changed data, other than through a function of a query."""
    is_refused = statement.only_kind is Kind.CHANGE and error is not None and _is_refusal(error)
    return not (is_refused or (DATA_KINDS - {Kind.QUERY}).isdisjoint(statement.kinds))


def _is_for_transaction(statement: Statement) -> bool:
    """Returns whether a setting ends with the transaction."""
    words = statement.words
    return bool({"transaction", "begin"} & words) and not {"session", "global"} & words


def _is_refusal(error: BaseException) -> bool:
    """Returns whether the server has answered that the statement has no effect."""
    code = error_code(error)
    if isinstance(code, str):
        return not code.startswith(UNKNOWN_TO_POSTGRES)
    return code is not None and code not in MYSQL_CLIENT_ERRORS and code not in MYSQL_UNCLEAR_ERRORS
