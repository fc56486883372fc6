"""What a batch of registrations sends, and what it logs. Client and queues are stand-ins."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from tracking_bench import request

from rendezvous_raft.client.arguments import BranchSpec
from rendezvous_raft.errors import Unavailable, UnknownName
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
