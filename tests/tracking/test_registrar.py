"""What a batch of registrations sends, and what it logs. Client and queues are stand-ins."""

from __future__ import annotations

from types import SimpleNamespace
from unittest.mock import create_autospec

import pytest
from tracking_bench import request

import rendezvous_raft
from rendezvous_raft.client.arguments import BranchSpec
from rendezvous_raft.context import current_session
from rendezvous_raft.errors import LimitExceeded, Unavailable, UnknownName
from rendezvous_raft.protocol.markers import WITHDRAWN
from rendezvous_raft.tracking import registrar
from rendezvous_raft.tracking.flavors import run_now


class Client:
    failure = None

    def __init__(self):
        self.session, self.queued, self.notices = request(), [], []

    def begin(self, branch_id):
        spec = BranchSpec("shop", ["eu"], branch_id, locator=b"xy")
        return registrar.Registration(self, self.session, spec, is_urgent=False)

    def register_branches(self, specs, **_):
        self.notices += specs
        return SimpleNamespace(branch_ids=[one.branch_id for one in specs])

    def close_branches(self, closes, **_):
        self.closed = [one.branch_id for one in closes if one.all_regions]
        return SimpleNamespace(results=[self] * len(closes))


@pytest.fixture
def client(world, monkeypatch):
    client = Client()
    monkeypatch.setattr(registrar, "_submit", lambda one, **_: client.queued.append(one.is_over))
    monkeypatch.setattr(registrar.reports, "offer_summaries", lambda *_: None)
    return client


@pytest.mark.parametrize("error", [None, UnknownName("no")])
@pytest.mark.parametrize("order", [1, -1])
def test_a_withdrawn_branch_is_closed_once_if_it_was_registered(client, error, order):
    branch = client.begin("a")
    early = branch.future()
    assert branch.size_bytes == registrar.RECORD_BYTES + 8, "its ids, service and locator"
    for step in [branch.withdraw, lambda: branch.end(error)][::order]:
        step()
    assert client.queued == ([False] if error else [False, True])
    assert early.exception(0) is branch.future().exception(0) is error
    assert not client.session.unacknowledged


@pytest.mark.parametrize("failure", [None, UnknownName("no")])
def test_a_notice_is_closed_with_its_branch(client, caplog, failure):
    batch, client.failure = [client.begin("a"), client.begin("b")], failure
    batch[0].withdraw()
    batch[1].withdraw(with_notice=True)
    run_now(registrar._close(batch, 1))
    (notice,) = client.notices
    assert (notice.locator, notice.monitored) == (WITHDRAWN + b"b", False)
    assert client.closed == ["a", "b", notice.branch_id]
    assert len(caplog.messages) == (3 if failure else 0)
    client.failure = Unavailable("later")
    with pytest.raises(Unavailable):
        run_now(registrar._close(batch, 1))


@pytest.mark.parametrize(("branch_ids", "name"), [("a", "a"), ("ab", "a (and 1 more)")])
def test_a_batch_that_is_given_up_has_one_line_in_the_log(client, caplog, branch_ids, name):
    batch, texts = (
        list(map(client.begin, branch_ids)),
        (registrar.NOT_REGISTERED, registrar.NOT_CLOSED),
    )
    for _ in texts:
        registrar._end(batch, UnknownName("no"))
    assert caplog.messages == [text % (name, "no") for text in texts]


def test_a_marker_stays_unacknowledged_if_its_registration_is_given_up(client):
    session = client.session
    session.name_marker("a", "", is_registered=True)
    client.begin("a").end(Unavailable("down"))
    assert (session.is_registering, session.unacknowledged) == (False, ("a",))


def test_a_batch_that_succeeds_ends_its_branches_quietly(client, caplog):
    batch = [client.begin("a"), client.begin("b")]
    registrar._end(batch, None)
    assert ([one.future().exception(0) for one in batch], caplog.messages) == ([None, None], [])


def test_a_registration_may_outlive_its_request_and_those_who_wait(client):
    branch = client.begin("a")
    cancelled, waiting = branch.future(), branch.future()
    cancelled.cancel()
    del client.session
    assert (branch.request.alive(), waiting.done()) == (None, False)
    branch.withdraw()
    branch.end(error := Unavailable("down"))
    assert waiting.exception(0) is error


def test_a_full_request_gets_no_notice_and_is_closed_all_the_same(client):
    def refuse(*_, **__):
        raise LimitExceeded("full")

    (branch := client.begin("a")).withdraw(with_notice=True)
    client.register_branches = refuse
    run_now(registrar._close([branch], 1))
    assert client.closed == ["a"]


@pytest.mark.parametrize("error", [None, Unavailable("down")])
async def test_a_writer_that_confirms_learns_that_its_data_exists(client, error):
    (branch := client.begin("a")).end(error)
    raised = []
    try:
        await registrar.confirm_async(branch)
    except Unavailable as caught:
        raised = caught.__notes__
    assert raised == [registrar.WRITTEN] * bool(error)


@pytest.mark.parametrize("kind", [rendezvous_raft.Client, rendezvous_raft.AsyncClient])
@pytest.mark.parametrize("names", ["a", "ab"])
def test_a_worker_registers_a_batch_with_one_call_in_its_request(client, kind, names):
    def refuse(*_, **__):
        sessions.append(current_session().identity)
        raise UnknownName("The branch is registered all the same")

    real, sessions, batch = create_autospec(kind, instance=True), [], list(map(client.begin, names))
    real.register_branch.side_effect = real.register_branches.side_effect = refuse
    for branch in batch:
        branch.client = real
    registrar._run(registrar._register, batch, 3)
    assert sessions == [client.session.identity]
    if len(batch) > 1:
        real.register_branches.assert_called_once_with([one.spec for one in batch], timeout=3)
    else:
        real.register_branch.assert_called_once_with(
            "shop", regions=["eu"], branch_id="a", tag="", monitored=True, locator=b"xy", timeout=3
        )


@pytest.mark.parametrize("is_urgent", [False, True])
@pytest.mark.parametrize(
    ("kind", "has_green_threads", "queue"),
    [
        (rendezvous_raft.Client, False, "stream"),
        (rendezvous_raft.AsyncClient, False, "stream"),
        (rendezvous_raft.Client, True, "methods"),
        (type("Subclass", (rendezvous_raft.Client,), {}), False, "methods"),
    ],
)
def test_only_a_plain_client_puts_registrations_on_its_stream(
    monkeypatch, kind, has_green_threads, queue, is_urgent
):
    def recorder(name):
        return SimpleNamespace(add=lambda _, is_urgent=False: added.append((name, is_urgent)))

    queues = SimpleNamespace(**{name: recorder(name) for name in ("stream", "methods", "closes")})
    client, added = object.__new__(kind), []
    monkeypatch.setattr(registrar, "_queues", {client: queues})
    monkeypatch.setattr(registrar, "has_green_threads", lambda: has_green_threads)
    spec = BranchSpec("shop", ["eu"], "a")
    branch = registrar.Registration(client, request(), spec, is_urgent=is_urgent)
    branch.end()
    branch.withdraw()
    assert added == [(queue, is_urgent), ("closes", False)]
