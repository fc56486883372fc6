"""PySyncObj keeps role, term and vote; another version of it is refused."""

from __future__ import annotations

import inspect

import pysyncobj.syncobj
import pytest
from pysyncobj import SyncObj

from rendezvous_raft.cluster.replication.raft.log.payloads import NO_OP
from rendezvous_raft.cluster.replication.raft.rules import syncobj
from rendezvous_raft.cluster.replication.raft.rules.syncobj import (
    RaftState,
    UnsuitableEngineError,
    check_pysyncobj,
)
from rendezvous_raft.types import NodeName, Role


def test_the_pinned_version_passes() -> None:
    check_pysyncobj()
    assert pysyncobj.syncobj.VERSION == syncobj.PINNED_VERSION


def test_another_version_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pysyncobj.syncobj, "VERSION", "0.3.18")
    with pytest.raises(UnsuitableEngineError, match=r"need pysyncobj 0\.3\.17, found 0\.3\.18"):
        check_pysyncobj()


@pytest.mark.parametrize("name", syncobj._METHODS)
def test_a_private_method_that_is_renamed_is_noticed(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.delattr(SyncObj, f"_SyncObj__{name}")
    with pytest.raises(UnsuitableEngineError, match=f"__{name} "):
        check_pysyncobj()


@pytest.mark.parametrize("name", syncobj._METHODS)
def test_a_private_method_with_other_parameters_is_noticed(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setattr(SyncObj, f"_SyncObj__{name}", lambda self, one, two, three, four: None)
    with pytest.raises(UnsuitableEngineError, match=f"__{name} "):
        check_pysyncobj()


@pytest.mark.parametrize("name", syncobj._ATTRIBUTES)
def test_a_private_attribute_that_is_renamed_is_noticed(
    monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    source = inspect.getsource(SyncObj.__init__)
    assert f"self.__{name} =" in source
    renamed = source.replace(f"self.__{name} =", f"self.__{name}New =")
    monkeypatch.setattr(inspect, "getsource", lambda _: renamed)
    with pytest.raises(UnsuitableEngineError, match=f"__{name}$"):
        check_pysyncobj()


class FakeLog:
    """What `RaftState` needs of a log."""

    term = 3
    voted_for = "b"

    def __init__(self) -> None:
        self.entries: list[tuple[bytes, int, int]] = [(b"", 7, 2)]

    def append(self, payload: bytes, index: int, term: int) -> None:
        self.entries.append((payload, index, term))

    def set_term(self, term: int, voted_for: str | None) -> None:
        self.term, self.voted_for = term, voted_for

    def last_index(self) -> int:
        return self.entries[-1][1]

    def last_term(self) -> int:
        return self.entries[-1][2]


def test_it_begins_with_the_stored_term_and_vote() -> None:
    state = RaftState(NodeName("a"), FakeLog())
    assert (state.term, state.voted_for) == (3, "b")
    assert (state.role, state.leader, state.noop_index) == (Role.FOLLOWER, None, 0)


def test_a_new_term_is_written_through_to_the_log() -> None:
    log = FakeLog()
    state = RaftState(NodeName("a"), log)
    state.set_term(4, "a")
    assert (state.term, state.voted_for) == (log.term, log.voted_for) == (4, "a")


def test_a_new_leader_appends_a_no_op_of_its_term() -> None:
    log = FakeLog()
    state = RaftState(NodeName("a"), log)
    state.role = Role.CANDIDATE
    state.set_term(4, "a")
    state.become_leader()
    assert (state.role, state.leader, state.noop_index) == (Role.LEADER, "a", 8)
    assert log.entries[1:] == [(NO_OP, 8, 4)]
