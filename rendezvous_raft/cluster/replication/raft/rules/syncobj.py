"""The only file that knows PySyncObj: role, term, vote, and the no-op entry of a new leader.

PySyncObj (0.3.17) is a Raft library with its own network, log file and threads. Several of its
rules can lose acknowledged entries (DESIGN.md lists them), so `raft.py` replaces them. What we use
of it is the frame in which our rules run:

- the role, the current term, the vote and the known leader, as one state;
- writing the term and the vote through to the log's metadata;
- becoming a leader, which appends a no-op entry of the new term (paper, section 8).

These are private parts of the library. `check_pysyncobj` compares their names when this module is
imported, so a different version stops the process at its start, not later.
"""

from __future__ import annotations

import inspect
from typing import Protocol

import pysyncobj.syncobj
from pysyncobj import SyncObj, SyncObjConf
from pysyncobj.transport import Transport

from rendezvous_raft.types import NodeName, Role

PINNED_VERSION = "0.3.17"
_ATTRIBUTES = (
    "raftCurrentTerm",
    "votedForNodeId",
    "raftState",
    "raftLeader",
    "raftLog",
    "noopIDx",
)
_METHODS = {
    "setCurrentTerm": ["self", "term", "votedForNodeId"],
    "setState": ["self", "newState"],
    "onBecomeLeader": ["self"],
    "sendAppendEntries": ["self"],
}
_ROLES = (Role.FOLLOWER, Role.CANDIDATE, Role.LEADER)
"""PySyncObj numbers them in this order."""


class UnsuitableEngineError(RuntimeError):
    """PySyncObj is not the version whose private parts this file uses."""


class Log(Protocol):
    """What the frame needs of a Raft log."""

    term: int
    voted_for: str | None

    def append(self, payload: bytes, index: int, term: int) -> None:
        """Appends an entry."""
        ...

    def set_term(self, term: int, voted_for: str | None) -> None:
        """Stores the current term and the vote in it."""
        ...

    def last_index(self) -> int:
        """Returns the index of the last entry."""
        ...

    def last_term(self) -> int:
        """Returns the term of the last entry."""
        ...


class RaftState(SyncObj):
    """The role, term, vote and known leader of one member, kept by PySyncObj.

    Args:
        name: the member.
        log: its log, which also stores the term and the vote.
        no_op: the payload with which it begins a term as the leader; PySyncObj's by default.
    """

    def __init__(self, name: NodeName, log: Log, no_op: bytes = b"") -> None:
        conf = SyncObjConf(autoTick=False, dynamicMembershipChange=False)
        # `nodeClass=str`: its nodes are plain names, like ours. The base `Transport` sends nothing.
        super().__init__(name, [], conf, nodeClass=str, transport=Transport(None, None, []))
        self._SyncObj__raftLog = _LogAdapter(log, no_op)
        self._SyncObj__raftCurrentTerm = log.term
        self._SyncObj__votedForNodeId = log.voted_for

    @property
    def term(self) -> int:
        """The current term."""
        return int(self._SyncObj__raftCurrentTerm)

    @property
    def voted_for(self) -> str | None:
        """The candidate that got this member's vote in the current term."""
        vote: str | None = self._SyncObj__votedForNodeId
        return vote

    @property
    def role(self) -> Role:
        """Follower, candidate or leader."""
        return _ROLES[self._SyncObj__raftState]

    @role.setter
    def role(self, role: Role) -> None:
        self._SyncObj__setState(_ROLES.index(role))

    @property
    def leader(self) -> NodeName | None:
        """The leader of the current term, if this member knows it."""
        leader: NodeName | None = self._SyncObj__raftLeader
        return leader

    @leader.setter
    def leader(self, leader: NodeName | None) -> None:
        self._SyncObj__raftLeader = leader

    @property
    def noop_index(self) -> int:
        """The index of the no-op entry of this member's last leadership; 0 if it never led."""
        return int(self._SyncObj__noopIDx or 0)

    def set_term(self, term: int, voted_for: str | None) -> None:
        """Stores the term and the vote, in memory and in the log's metadata."""
        self._SyncObj__setCurrentTerm(term, voted_for)

    def become_leader(self) -> None:
        """Becomes the leader of the current term and appends the no-op entry.

        Raises:
            DiskFull: the entry could not be stored. The role has changed already.
        """
        self._SyncObj__onBecomeLeader()

    def _SyncObj__sendAppendEntries(self) -> None:
        """Does nothing: PySyncObj calls this after the no-op, but `raft.py` sends entries."""


class _LogAdapter:
    """Our log under the names that PySyncObj uses."""

    def __init__(self, log: Log, no_op: bytes) -> None:
        self._no_op = no_op
        self._log = log

    def __getitem__(self, item: int) -> tuple[bytes, int, int]:
        """Returns payload, index and term of the last entry; PySyncObj asks for no other."""
        if item != -1:
            raise IndexError(item)
        return b"", self._log.last_index(), self._log.last_term()

    def add(self, command: bytes, idx: int, term: int) -> None:
        """Appends the no-op of a new leader; PySyncObj appends nothing else."""
        self._log.append(self._no_op or command, idx, term)

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        """Stores the term and the vote."""
        self._log.set_term(term, votedForNodeId)


def check_pysyncobj() -> None:
    """Raises `UnsuitableEngineError` unless PySyncObj has the private parts that this file uses."""
    version = pysyncobj.syncobj.VERSION
    if version != PINNED_VERSION:
        raise UnsuitableEngineError(f"need pysyncobj {PINNED_VERSION}, found {version}")
    for name, parameters in _METHODS.items():
        method = getattr(SyncObj, f"_SyncObj__{name}", None)
        if method is None or list(inspect.signature(method).parameters) != parameters:
            raise UnsuitableEngineError(f"pysyncobj's __{name} is not as expected")
    source = inspect.getsource(SyncObj.__init__)
    for name in _ATTRIBUTES:
        if f"self.__{name} =" not in source:
            raise UnsuitableEngineError(f"pysyncobj has no attribute __{name}")


check_pysyncobj()
