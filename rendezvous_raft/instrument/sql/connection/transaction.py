"""Follows the transaction of one connection from the calls that it sees. Sends nothing.

Drivers of PostgreSQL know whether a transaction is open. For MySQL, the statements have to say it.
"""

from __future__ import annotations

from enum import Enum, auto

from rendezvous_raft.instrument.sql.connection.link import Status
from rendezvous_raft.instrument.sql.language.statements import DATA_STEPS, Statement, Step
from rendezvous_raft.shims.sql_drivers import ROLLED_BACK_BY_MYSQL, UNKNOWN_TO_POSTGRES, error_code
from rendezvous_raft.system import clock
from rendezvous_raft.tracking.sources import Snapshot

MYSQL_CLIENT_ERRORS = range(2000, 3000)
MYSQL_UNCLEAR_ERRORS = {0, 1020, 1053, 1180, 1205, 1206, 1317, 1927}
"""Errors that may end more than their statement, such as a timeout of a lock or a shutdown."""
MYSQL_EARLY_ERRORS = {1064, 1142, 1146, 1792}
"""Errors that come before a statement begins its transaction."""
_CHOICES = {
    "uncommitted": ("level", "ISOLATION LEVEL READ UNCOMMITTED"),
    "committed": ("level", "ISOLATION LEVEL READ COMMITTED"),
    "repeatable": ("level", "ISOLATION LEVEL REPEATABLE READ"),
    "serializable": ("level", "ISOLATION LEVEL SERIALIZABLE"),
    "only": ("access", "READ ONLY"),
    "write": ("access", "READ WRITE"),
}
_WITHIN_TRANSACTION = {Step.QUERY, Step.CHANGE, Step.SETTING}
_ENDS = {Step.COMMIT, Step.ROLLBACK, Step.PREPARE, Step.COMMIT_PREPARED, Step.ROLLBACK_PREPARED}


class Outcome(Enum):
    """What a call has done to the writes of the transaction."""

    PENDING = auto()
    COMMITTED = auto()
    ROLLED_BACK = auto()
    UNCLEAR = auto()
    """Some may be committed. A marker that follows is right in any case."""


class State:
    """The transaction of a connection."""

    def __init__(self, *, is_mysql: bool, was_used: bool) -> None:
        self.is_open = was_used
        self.is_unsure = False
        """Whether only the server can tell if a transaction is open."""
        self.is_locked = False
        """Whether LOCK TABLES of MySQL keeps the connection from the table of markers."""
        self.session_isolation: str | None = ""
        """The level that a statement has set for the connection. None: an unknown one."""
        self.for_next: dict[str, str] = {}
        """What SET TRANSACTION of MySQL has chosen. A statement of ours would use it up."""
        self._is_mysql = is_mysql
        self._reset()
        if was_used:
            self.snapshot.taken_s = float("-inf")

    def _reset(self) -> None:
        self.snapshot = Snapshot()
        self.is_pristine = False
        """Whether BEGIN is all that the transaction has seen."""
        self.isolation = ""
        """The level that a statement has set for this transaction."""
        self.may_have_committed = False
        self.has_seal = False
        """See `Aside.seal`."""
        self._has_failed = False

    def observe(self, status: Status) -> Outcome:
        """Takes what the driver or the server says between calls."""
        if status in {Status.BUSY, Status.READY}:
            return Outcome.PENDING
        was_open, self.is_unsure = self.is_open, False
        self.is_open = status in {Status.OPEN, Status.FAILED}
        self._has_failed = status is Status.FAILED
        if self.is_open or not was_open:
            return Outcome.PENDING
        return self._end(Outcome.ROLLED_BACK if status is Status.LOST else Outcome.UNCLEAR)

    def commits(self, statement: Statement) -> bool:
        """Returns whether a statement does nothing to the data but commit it."""
        first = statement.steps[0]
        if not self.is_open or self._has_failed or not DATA_STEPS.isdisjoint(statement.steps):
            return False
        return first in {Step.COMMIT, Step.PREPARE}

    def prepares(self, statement: Statement) -> bool:
        """Returns whether a call leaves a prepared transaction behind."""
        ends = [step for step in statement.steps if step in _ENDS]
        return ends[-1:] == [Step.PREPARE]

    def takes_snapshot(self, statement: Statement) -> bool:
        """Returns whether a statement would fix the snapshot at REPEATABLE READ."""
        if self._is_mysql and statement.only_step in {Step.CHANGE, Step.DEFINITION}:
            return "select" in statement.words
        return not (DATA_STEPS.isdisjoint(statement.steps) or self._is_inert(statement))

    def note_snapshot(self) -> None:
        """Notes that the transaction has read."""
        self.is_pristine = False
        if not self.snapshot.is_taken:
            self.snapshot.taken_s = clock.monotonic()

    def advance(
        self,
        statement: Statement,
        error: BaseException | None,
        status: Status,
        *,
        had_autocommit: bool,
        has_autocommit: bool,
    ) -> Outcome:
        """Takes a call that has returned or raised, and the status after it."""
        was_open, steps = self.is_open, statement.steps
        is_chain = steps[1:] == (Step.BEGIN,) and steps[0] in _ENDS
        step = steps[0] if is_chain else statement.only_step
        is_within = was_open or not had_autocommit
        is_refused = error is not None and _is_refusal(error)
        if status is Status.LOST:
            is_undone = is_within and set(steps) <= {*_WITHIN_TRANSACTION, Step.ROLLBACK}
            self.is_open = False
            return self._end(Outcome.ROLLED_BACK if is_undone else Outcome.UNCLEAR)
        if status in {Status.READY, Status.BUSY}:
            ends = self._infer(statement, step, error, has_autocommit=has_autocommit)
            ends |= has_autocommit and not had_autocommit
            # In a pipeline, a statement may fail later, and any synchronization commits.
            if status is Status.BUSY and not self._is_mysql:
                self.may_have_committed |= ends or had_autocommit
                self.is_open, ends = True, False
            self.is_open &= not ends
            self.is_open |= error is None and steps[-1] is Step.BEGIN
        else:
            self.is_open = status is not Status.IDLE
            ends = not self.is_open or (error is None and not _ENDS.isdisjoint(steps))
            self.may_have_committed |= step is None and Step.COMMIT in steps
        outcome = Outcome.PENDING
        if ends:
            if step is None or step is Step.UNKNOWN or (error is not None and not is_refused):
                outcome = Outcome.UNCLEAR
            elif is_refused or self._has_failed or step in {Step.ROLLBACK, Step.ROLLBACK_PREPARED}:
                outcome = Outcome.ROLLED_BACK
            else:
                outcome = Outcome.COMMITTED
            # SET TRANSACTION of MySQL precedes its BEGIN.
            isolation = self.isolation if steps[-1] is Step.BEGIN else ""
            outcome, self.isolation = self._end(outcome), isolation
        self._note_details(statement, error, is_new=ends or not was_open)
        if self._is_mysql and (self.for_next or "transaction" in statement.words):
            self._note_choices(statement, error)
        return outcome

    def _is_inert(self, statement: Statement) -> bool:
        """Returns whether a query has no table. In MySQL, it then begins no transaction."""
        return self._is_mysql and statement.is_plain_query and not statement.reads

    def _infer(
        self,
        statement: Statement,
        step: Step | None,
        error: BaseException | None,
        *,
        has_autocommit: bool,
    ) -> bool:
        """Does the work of a driver that has no status. Returns whether the transaction ends."""
        steps, code = set(statement.steps), error and error_code(error)
        ending, quiet = _ENDS, _WITHIN_TRANSACTION
        if self._is_mysql:
            ending = _ENDS | {Step.BEGIN, Step.DEFINITION, Step.LOCK_TABLES}
            ending |= {Step.UNLOCK_TABLES} if self.is_locked else set()
            for one in statement.steps if error is None else ():
                if one in {Step.BEGIN, Step.LOCK_TABLES, Step.UNLOCK_TABLES}:
                    self.is_locked = one is Step.LOCK_TABLES
        else:
            quiet = quiet | {Step.BEGIN, Step.DEFINITION}
        if step in ending and error is None:
            self.is_unsure = False
            return True
        if code in ROLLED_BACK_BY_MYSQL and step in {*quiet, Step.COMMIT}:
            return True
        if not steps <= quiet or code in MYSQL_UNCLEAR_ERRORS:
            self.is_open = self.is_unsure = self.may_have_committed = True
        elif not (has_autocommit or self._is_inert(statement)):
            # A ROLLBACK of ours would undo a savepoint, or the settings for the next transaction.
            is_lasting = "savepoint" in statement.words or _is_for_transaction(statement)
            self.is_open |= steps != {Step.SETTING} or is_lasting or not self._is_mysql
        return not self.is_open

    def _note_details(
        self, statement: Statement, error: BaseException | None, *, is_new: bool
    ) -> None:
        steps = statement.steps
        # In PostgreSQL, the statements before a BEGIN in one call join its transaction.
        is_first = self._is_mysql or len(steps) == 1 or steps[-2] in _ENDS
        self.is_pristine = self.is_open and is_new and is_first and steps[-1] is Step.BEGIN
        self.is_pristine &= "xa" not in statement.words
        if self.is_open and self.takes_snapshot(statement):
            self.note_snapshot()
        elif self.is_open and "snapshot" in statement.words:
            self.note_snapshot()
            if Step.BEGIN not in statement.steps:  # that of another transaction
                self.snapshot.taken_s = float("-inf")
        if statement.sets_isolation:
            is_weak = error is None and bool({"committed", "uncommitted"} & statement.words)
            if _is_for_transaction(statement):
                strong = "repeatable read" if "repeatable" in statement.words else "serializable"
                self.isolation = "read committed" if is_weak else strong
            else:
                is_weak &= "session" in statement.words
                self.isolation = "serializable" if self.is_open else ""
                self.session_isolation = "read committed" if is_weak and self._is_mysql else None
        elif self.session_isolation and {"reset", "discard"} & statement.words:
            self.session_isolation = None

    def _note_choices(self, statement: Statement, error: BaseException | None) -> None:
        words, step = statement.words, statement.only_step
        if step is Step.SETTING and {"set", "transaction"} <= words and "global" not in words:
            for word, (kind, choice) in _CHOICES.items() if error is None else ():
                if word in words and "session" in words:
                    self.for_next.pop(kind, None)
                elif word in words:
                    self.for_next[kind] = choice
        elif step is Step.SETTING or (step is Step.QUERY and not statement.reads):
            return  # it begins no transaction
        elif error is None or error_code(error) not in MYSQL_EARLY_ERRORS:
            self.for_next = {}

    def _end(self, outcome: Outcome) -> Outcome:
        if outcome is Outcome.ROLLED_BACK and self.may_have_committed:
            outcome = Outcome.UNCLEAR
        self._reset()
        return outcome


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
