"""What the branch of a write sends to the cluster, and what its failure logs.

The queues and their threads are real. A subclass of the client stands in for the cluster.
"""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import fields
from types import SimpleNamespace

import pytest
from support.waiting import until_sync
from tracking_bench import request

from rendezvous_raft import AsyncClient, Client
from rendezvous_raft.client import background
from rendezvous_raft.client.arguments import BranchSpec
from rendezvous_raft.context import current_session
from rendezvous_raft.errors import InvalidArgument, LimitExceeded, Unavailable, UnknownName
from rendezvous_raft.protocol import window
from rendezvous_raft.protocol.markers import WITHDRAWN
from rendezvous_raft.tracking.writes import registrar

REFUSAL = InvalidArgument("no")


class Cluster(Client):
    """Notes the calls that it gets, and answers them without a connection."""

    def __init__(self):
        super().__init__("127.0.0.1:1")
        self.writer = request()
        self.registrations, self.requests, self.closes = [], [], []
        self.error, self.close_failures = None, []
        self.gate = threading.Lock()

    def register_branch(self, service, *, timeout, **options):
        self.register_branches([BranchSpec(service, **options)])

    def register_branches(self, specs, **_):
        self.registrations.append(list(specs))
        self.requests.append(current_session() and current_session().request_id)
        with self.gate:
            if self.error:
                raise self.error
        return SimpleNamespace(branch_ids=[one.branch_id for one in specs])

    def close_branches(self, closes, **_):
        self.closes += [one.branch_id for one in closes if one.all_regions]
        failure = self.close_failures.pop() if self.close_failures else None
        return SimpleNamespace(results=[SimpleNamespace(failure=failure)] * len(closes))


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(window, "PAUSE_S_MAX", 0.005)
    with Cluster() as cluster:
        yield cluster


def spec(branch_id):
    return BranchSpec("shop", ["eu"], branch_id, tag="cart", locator=b"xy")


def begin(cluster, branch_id, *, is_urgent=False):
    return registrar.Registration(cluster, cluster.writer, spec(branch_id), is_urgent=is_urgent)


def finish(cluster):
    until_sync(lambda: not background.running(cluster))


@contextmanager
def in_flight(cluster, branch_id):
    """Yields a branch whose registration gets its answer at the end of the block."""
    with cluster.gate:
        branch = begin(cluster, branch_id)
        until_sync(lambda: cluster.registrations)
        yield branch
    finish(cluster)


def logged(caplog):
    return [one for one in caplog.messages if "branch write-" in one]


def test_writes_that_gather_share_one_call_in_their_request(cluster, caplog):
    with in_flight(cluster, "write-1") as first:
        branches = [first, begin(cluster, "write-2"), begin(cluster, "write-3")]
    assert cluster.registrations == [[spec("write-1")], [spec("write-2"), spec("write-3")]]
    assert cluster.requests == [cluster.writer.request_id] * 2
    assert [one.future().exception(0) for one in branches] == [None] * 3
    assert not logged(caplog)


def test_a_single_registration_keeps_every_field_of_its_branch(cluster):
    whole = BranchSpec(**{one.name: f"the-{one.name}" for one in fields(BranchSpec)})
    registrar.confirm(registrar.Registration(cluster, cluster.writer, whole, is_urgent=False))
    assert cluster.registrations == [[whole]]


def test_a_writer_that_waits_does_not_queue_behind_its_earlier_writes(cluster):
    with in_flight(cluster, "write-1"):
        begin(cluster, "write-2")
        begin(cluster, "write-3", is_urgent=True)
        until_sync(lambda: len(cluster.registrations) == 2)
    assert cluster.registrations[1] == [spec("write-3")]


@pytest.mark.parametrize("error", [None, REFUSAL], ids=["registered", "refused"])
@pytest.mark.parametrize("is_early", [False, True], ids=["after the answer", "before the answer"])
def test_a_withdrawn_branch_is_closed_once_if_it_was_registered(cluster, error, is_early):
    cluster.error = error
    with in_flight(cluster, "write-1") as branch:
        if is_early:
            branch.withdraw()
    if not is_early:
        branch.withdraw()
        finish(cluster)
    assert cluster.closes == ([] if error else ["write-1"])
    assert not cluster.writer.writes.unacknowledged


def test_a_repeated_close_keeps_its_notice_and_closes_it_with_the_branch(cluster, caplog):
    cluster.close_failures = [Unavailable("later")]
    begin(cluster, "write-1").withdraw(with_notice=True)
    finish(cluster)
    _, (notice,), (repeated,) = cluster.registrations
    assert repeated == notice
    assert (notice.locator, notice.monitored) == (WITHDRAWN + b"write-1", False)
    assert cluster.closes == ["write-1", notice.branch_id] * 2
    assert not logged(caplog)


def test_a_full_request_gets_no_notice_and_is_closed_all_the_same(cluster):
    registrar.confirm(branch := begin(cluster, "write-1"))
    cluster.error = LimitExceeded("full")
    branch.withdraw(with_notice=True)
    finish(cluster)
    assert cluster.closes == ["write-1"]


@pytest.mark.parametrize("refused", ["notice", "close"])
def test_a_branch_that_stays_open_is_logged(cluster, caplog, refused):
    registrar.confirm(branch := begin(cluster, "write-1"))
    cluster.error, cluster.close_failures = REFUSAL, [REFUSAL]
    branch.withdraw(with_notice=refused == "notice")
    finish(cluster)
    assert logged(caplog) == [registrar.NOT_CLOSED % ("write-1", "no")]


def test_a_batch_that_is_given_up_has_one_line_in_the_log(cluster, caplog):
    cluster.error = RuntimeError("no")
    with in_flight(cluster, "write-1"):
        begin(cluster, "write-2"), begin(cluster, "write-3")
    names = ("write-1", "write-2 (and 1 more)")
    assert logged(caplog) == [registrar.NOT_REGISTERED % (name, "no") for name in names]


def test_a_marker_stays_unacknowledged_if_its_registration_is_given_up(cluster):
    session, cluster.error = cluster.writer, REFUSAL
    session.writes.name_marker("write-1", "", is_registered=True)
    begin(cluster, "write-1")
    finish(cluster)
    assert (session.writes.is_registering, session.writes.unacknowledged) == (False, ("write-1",))


def test_a_registration_may_outlive_its_request_and_those_who_wait(cluster):
    with in_flight(cluster, "write-1") as branch:
        cancelled, waiting = branch.future(), branch.future()
        cancelled.cancel()
    del cluster.writer
    until_sync(lambda: branch.request.alive() is None)
    branch.withdraw()
    finish(cluster)
    assert (waiting.exception(0), cluster.closes) == (None, ["write-1"])


async def test_a_writer_that_confirms_in_vain_learns_that_its_data_exists(cluster):
    cluster.error = InvalidArgument("no")
    with pytest.raises(InvalidArgument) as caught:
        await registrar.confirm_async(begin(cluster, "write-1", is_urgent=True))
    assert caught.value.__notes__ == [registrar.WRITTEN]


def test_a_branch_with_an_unknown_name_counts_as_registered(cluster):
    cluster.error = UnknownName("The branch is registered all the same")
    assert begin(cluster, "write-1").future().exception(30) is None


async def test_green_threads_call_the_client_because_they_cannot_share_its_stream(monkeypatch):
    async def register_branch(_service, *, branch_id, **_):
        registered.append(branch_id)

    monkeypatch.setattr(registrar, "has_green_threads", lambda: True)
    async with AsyncClient("127.0.0.1:1") as client:
        client.register_branch, registered = register_branch, []
        branch = registrar.Registration(client, request(), spec("write-1"), is_urgent=True)
        await registrar.confirm_async(branch)
    assert registered == ["write-1"]
