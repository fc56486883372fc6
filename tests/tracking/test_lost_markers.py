"""A marker that can never arrive leaves the user's cookie. The servers are stand-ins.

A failover can lose a write, whose marker the cookie still names. A read then replaces that marker
with a checkpoint. `new_id(age_s)` makes such a marker, which no server has. The outcome "cookie"
means that a read went ahead without the cookie's write, and was counted (see `tracking_bench.py`).
"""

from __future__ import annotations

from math import inf

import pytest
from tracking_bench import FALLBACK, HERE, STRICT, Server, answering, new_id

from rendezvous_raft.context import Session
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.propagation.calls import CallDetails, IncomingCall, learn
from rendezvous_raft.propagation.cookie import BrowserCookie
from rendezvous_raft.tracking.read_source import NoCheckpoint

COOKIE = BrowserCookie(secret="s" * 32, timeout_s=0.5, max_age_s=600)
EDGE = IncomingPolicy(start_requests=True, cookie=COOKIE)


class Browser:
    """Keeps its cookies between visits. Each visit calls a handler with a new session."""

    def __init__(self):
        self.jar = {}

    def visit(self, handler):
        header = "; ".join(f"{name}={value}" for name, value in self.jar.items())
        details = CallDetails({}, cookies=header)
        call = IncomingCall(details, on_dropped=None, start_request=None, admission=EDGE)
        result = handler(call.session)
        for name, text in call.cookie_headers(is_secure=False, method="GET", own=[]):
            if name == "set-cookie":
                self.jar.update([text.partition(";")[0].split("=", 1)])
        return result


def after_writing(marker, *, is_shared=False):
    """Returns a browser whose cookie names this marker."""

    def write(session):
        session.name_marker(marker, HERE, is_registered=False)
        if is_shared:
            session.note_shared()

    (browser := Browser()).visit(write)
    return browser


@pytest.mark.parametrize("rule", [FALLBACK, STRICT])
@pytest.mark.parametrize("age_s", [0, 5, 120])
@pytest.mark.parametrize("source", [{}, {"has_lost": answering(True)}], ids=["replica", "primary"])
def test_only_one_read_of_one_page_is_counted(server, rule, age_s, source):
    def page(session):
        return [server.read(session, rule, **source)[0] for _ in range(3)]

    browser = after_writing(new_id(age_s))
    assert [browser.visit(page) for _ in range(3)] == [
        ["cookie", "read", "read"],
        *[["read"] * 3] * 2,
    ]
    assert len(server.checkpoints) == 1


def test_later_pages_still_wait_for_the_data_of_the_lost_marker(server):
    browser, server.lag_s = after_writing(new_id(5)), inf
    assert browser.visit(lambda one: server.read(one, FALLBACK))[0] == "cookie"
    outcome = browser.visit(lambda one: server.read(one, FALLBACK, move=answering(True)))
    assert outcome == ("fallback", 0)
    server.arrivals_s = dict.fromkeys(server.on_primary, 0)
    assert browser.visit(lambda one: server.read(one, FALLBACK)) == ("read", 0)


@pytest.mark.parametrize("step", ["commit", "find_markers"])
def test_the_marker_stays_while_the_primary_cannot_replace_it(server, step):
    setattr(server, step, answering(NoCheckpoint("down")))
    browser = after_writing(new_id(5))
    outcomes = [browser.visit(lambda one: server.read(one, FALLBACK))[0] for _ in range(3)]
    assert outcomes == ["cookie"] * 3


def test_no_checkpoint_replaces_a_marker_that_may_belong_to_another_database(server):
    browser, unknown = after_writing(new_id(5)), {"origin": str, "has_lost": answering(True)}
    outcomes = [browser.visit(lambda one: server.read(one, FALLBACK, **unknown))[0] for _ in "12"]
    assert (outcomes, server.checkpoints) == (["cookie"] * 2, [])


def test_a_marker_that_only_lags_stays(server):
    browser = after_writing(server.write(inf, age_s=5))
    outcomes = [browser.visit(lambda one: server.read(one, FALLBACK))[0] for _ in range(3)]
    assert (outcomes, server.checkpoints) == (["cookie"] * 3, [])


def test_a_request_whose_jobs_have_ended_does_not_make_later_pages_fresh(server):
    def learn_end_and_write(session):
        (request,) = session.earlier.sessions
        session.earlier.sessions = (Session.finished(request.context_for_cookie()),)
        session.name_marker(server.write(), HERE, is_registered=False)

    browser = after_writing(server.write(), is_shared=True)
    browser.visit(learn_end_and_write)
    assert browser.visit(lambda one: server.read(one, FALLBACK))[0] == "read"
    assert server.checkpoints == []


def test_a_called_service_takes_the_marker_out_of_the_cookie_of_its_caller(server):
    def page(session):
        details = CallDetails(session.context.to_headers())
        call = IncomingCall(details, on_dropped=None, start_request=None)
        outcome = server.read(call.session, FALLBACK)[0]
        learn(session, call.response_headers(), None)
        return outcome

    browser = after_writing(new_id(5))
    assert [browser.visit(page) for _ in range(3)] == ["cookie", "read", "read"]


def test_a_node_that_still_lists_the_branch_brings_no_further_count(world, node):
    server, marker = Server(world, node), new_id(5)
    node.add(marker, locator=b"beside:" + HERE.encode())
    browser = after_writing(marker, is_shared=True)
    outcomes = [browser.visit(lambda one: server.read(one, FALLBACK))[0] for _ in range(3)]
    assert outcomes == ["cookie", "read", "read"]


def test_the_marker_of_a_task_is_not_replaced(server):
    session = Session.private("r")
    session.name_marker(marker := new_id(5), HERE, is_registered=False)
    assert server.read(session, FALLBACK) == ("timeout", 1)
    assert (list(session.markers), server.checkpoints) == ([marker], [])
