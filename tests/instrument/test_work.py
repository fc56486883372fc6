"""Pages that wait for a worker. `tests/suites/examples` has them with Celery and a cluster."""

from __future__ import annotations

import time
from collections import Counter
from concurrent.futures import Future
from types import SimpleNamespace

import flask
import pytest
from prometheus_client import REGISTRY
from support.browsers import browser_of

from rendezvous_raft import (
    DeadlineExceeded,
    InvalidArgument,
    RendezvousContext,
    Unavailable,
    current_context,
    use_context,
)
from rendezvous_raft.client import reports
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.client.mistakes import unknown_names
from rendezvous_raft.context import current_session
from rendezvous_raft.instrument import Rule, Work
from rendezvous_raft.instrument.ordered import OrderedInstrumentor
from rendezvous_raft.instrument.receive import ReceiverInstrumentor, Reception
from rendezvous_raft.instrument.request import work
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.propagation import cookie
from rendezvous_raft.protocol.limits import REQUIRED_BRANCHES_MAX
from rendezvous_raft.tracking.read_source import Source
from rendezvous_raft.tracking.reads import observations

pytestmark = pytest.mark.slow

INDEX = Work("index", timeout=30)
HASTY = Work("index", timeout=0.05)
FEED = Work("feed", timeout=30)
VIEWS = Rule(service="views", regions=["us"])


class Store(OrderedInstrumentor):
    """Stands in for the instrumentor of a datastore."""

    def hooks(self):
        return []


@pytest.fixture
def store(rendezvous_server):
    clients = rendezvous_server.client("us"), rendezvous_server.async_client("us")
    return Store([VIEWS], client=clients[0], async_client=clients[1])


@pytest.fixture
def client(store, rendezvous_server):
    return rendezvous_server.client("us")


def send(*kinds):
    """Returns the context of a message that has jobs of these kinds."""
    if not kinds:
        return current_context().encode()
    with kinds[0].expected():
        return send(*kinds[1:])


def perform(message, kind=INDEX, job=lambda: None):
    with use_context(RendezvousContext.decode(message)):
        kind.performed()(job)()


def test_a_request_waits_for_each_of_its_jobs(client, rendezvous_server):
    with client.request():
        first, second = send(INDEX), send(INDEX)
        perform(first)
        perform(first)  # queues deliver twice
        with (
            pytest.raises(DeadlineExceeded, match=r"is still open|is not registered"),
            HASTY.awaited(),
        ):
            pass
        rendezvous_server.when_blocked(lambda: perform(second))
        with INDEX.awaited() as is_current:
            assert (is_current, rendezvous_server.open_branches()) == (True, [])


def test_one_message_can_have_jobs_for_several_workers(client, rendezvous_server):
    with client.request():
        message, other = send(INDEX, FEED), send()
    perform(other)
    for kind, left in ((INDEX, ["feed"]), (FEED, [])):
        perform(message, kind)
        assert [one.partition("-")[0] for one in rendezvous_server.open_branches()] == left


def test_a_failed_job_stays_open_and_one_that_was_not_sent_does_not(client, rendezvous_server):
    with client.request():
        with pytest.raises(ConnectionError), INDEX.expected():
            raise ConnectionError
        with INDEX.awaited() as is_current:
            assert is_current
        message = send(INDEX)
    with pytest.raises(ZeroDivisionError):
        perform(message, job=lambda: 1 / 0)
    assert len(rendezvous_server.open_branches()) == 1
    perform(message, job=INDEX.awaited()(lambda: None))  # it does not wait for itself
    assert rendezvous_server.open_branches() == []


def report_with(pause, monkeypatch):
    """Stands in for the queue of reports. It runs them in the caller's thread, with this pause."""

    def report(_client, _branches, steps):
        done = Future()
        done.set_result(steps(pause))
        return done

    monkeypatch.setattr(reports, "report", report)


@pytest.mark.parametrize("count", [1, REQUIRED_BRANCHES_MAX, 2 * REQUIRED_BRANCHES_MAX + 1])
def test_a_job_stays_open_until_its_last_write_is_registered(
    count, client, rendezvous_server, monkeypatch
):
    def register(_pause_s=0):
        client.register_branch("views", branch_id=missing.pop(0), request_id=request_id)

    with client.request():
        message, request_id = send(INDEX), current_context().request_id
    (job,) = rendezvous_server.open_branches()
    writes = [f"views-{number}" for number in range(count)]
    missing = writes.copy()
    for _ in range(count - 1):
        register()
    report_with(register, monkeypatch)
    perform(message, job=lambda: current_session().writes.begin(writes))
    assert missing == []
    assert job not in rendezvous_server.open_branches()


def test_a_worker_gives_up_on_a_write_that_is_never_registered(
    client, rendezvous_server, monkeypatch, caplog
):
    def pause(pause_s):
        pauses.append(pause_s)
        assert len(pauses) < 100

    with client.request():
        message, pauses = send(INDEX), []
    (job,) = rendezvous_server.open_branches()
    report_with(pause, monkeypatch)
    monkeypatch.setattr(work, "clock", SimpleNamespace(monotonic=lambda: sum(pauses)))
    perform(message, job=lambda: current_session().writes.begin(["views-lost"]))
    assert rendezvous_server.open_branches() == [job]
    assert f"Readers wait for {job} until they time out" in caplog.text


def test_a_late_job_of_a_polled_task_fails_no_page(client):
    with client.request():
        current_session().writes.name_marker("views-1", "primary", is_registered=False)
        send(INDEX)
        end = jobs.end_to_send()
    before = Counter(reads_without_evidence())
    with client.request():
        jobs.learn_end("task", end)
        with HASTY.awaited() as is_current:
            assert not is_current
    assert Counter(reads_without_evidence()) - before == {"cookie": 1}


async def test_the_blocks_decorate_coroutine_functions(client, rendezvous_server):
    @INDEX.performed()
    async def job():
        assert len(rendezvous_server.open_branches()) == 1
        return "result"

    with client.request():
        async with INDEX.expected():
            assert await job() == "result"
        async with INDEX.awaited() as is_current:
            assert is_current


@pytest.fixture
def site(store):
    edge = Reception(start_requests=True, cookie=True, cookie_secret="s" * 16)
    ReceiverInstrumentor([edge]).instrument()
    site = flask.Flask("posts")
    site.testing = True
    site.post("/", endpoint="publish")(lambda: send(INDEX))
    site.post("/other", endpoint="other")(lambda: send(FEED))

    def find_markers(_, branch_ids):
        flask.g.looked_for += branch_ids
        return branch_ids

    @site.get("/<kind>")
    def search(kind):
        flask.g.looked_for, replica = [], Source("replica", find_markers)
        store.before_read([VIEWS], replica)
        with {"patient": INDEX, "hasty": HASTY}[kind].awaited() as is_current:
            store.before_read([VIEWS], replica)
        return [is_current, flask.g.looked_for]

    return site


@pytest.mark.parametrize("has_cookies", [True, False])
def test_the_next_page_waits_for_the_job_and_for_its_writes(
    has_cookies, site, store, rendezvous_server
):
    def project():
        write = store.begin_write([VIEWS], "primary")
        write.committed()
        written.extend(current_session().writes.markers)

    caller, written = site.test_client(use_cookies=has_cookies), []
    answer = caller.post("/")
    headers = {} if has_cookies else {"rendezvous-token": answer.headers["rendezvous-token"]}
    assert browser_of(site).get("/patient").json == [True, []]
    rendezvous_server.open_branches()  # it is registered
    rendezvous_server.when_blocked(lambda: perform(answer.text, job=project))
    assert caller.get("/patient", headers=headers).json == [True, written]
    assert len(written) == 1


def test_a_page_does_not_wait_for_other_work_nor_take_its_name_for_a_mistake(site):
    browser, before = browser_of(site), unknown_names().get("index")
    browser.post("/other")
    assert browser.get("/patient").json == [True, []]
    assert unknown_names().get("index") == before


@pytest.mark.parametrize("fault", ["late", "old", "down"])
def test_a_page_without_evidence_is_served_and_counted(fault, site, rendezvous_server, monkeypatch):
    @site.post("/slowly")
    def publish_slowly():
        message = send(INDEX)
        rendezvous_server.open_branches()  # The cookie then has the registration's revision.
        return message

    browser = browser_of(site)
    browser.post("/slowly")
    if fault == "old":
        monkeypatch.setattr(work, "RECENT_S", -time.time() / 100)
    for _ in range(2 * (fault == "down")):
        rendezvous_server.fail_next(Unavailable("down"), "describe_request")
    metric = "rendezvous_late_job_reads_total", {"reason": "cookie"}
    before, late = Counter(reads_without_evidence()), REGISTRY.get_sample_value(*metric) or 0
    assert browser.get("/hasty" if fault == "late" else "/patient").json == [False, []]
    # The stand-in for a replica has no checkpoints, so its reads count as `own_writes`.
    assert set(Counter(reads_without_evidence()) - before) == {"cookie", "own_writes"}
    assert (REGISTRY.get_sample_value(*metric) or 0) - late == (fault != "down")


def test_a_page_does_not_wait_for_a_job_that_has_failed_long_ago(
    site, client, rendezvous_server, monkeypatch
):
    site.get("/", endpoint="home")(INDEX.awaited()(lambda: "served"))
    browser = browser_of(site)
    browser.post("/")
    rendezvous_server.open_branches()
    monkeypatch.setattr(work, "RECENT_S", -time.time() / 100)
    monkeypatch.setattr(type(client), "wait_request", lambda *_, **__: pytest.fail("it waits"))
    assert browser.get("/").text == "served"


def test_a_job_that_the_cookie_had_no_space_for_is_not_taken_for_finished(site):
    browser = browser_of(site)
    browser.post("/")
    for _ in range(cookie.REQUESTS_MAX):
        perform(browser.post("/").text)
    assert browser.get("/patient").json == [False, []]


def test_an_observer_reports_an_open_job_without_waiting(client, rendezvous_server, monkeypatch):
    found = []
    monkeypatch.setenv("RENDEZVOUS_OBSERVE", "1")
    monkeypatch.setattr(observations, "note", lambda *all_of: found.append(all_of[:2]))
    with client.request():
        send(INDEX)
        with Work("index", timeout=3_600).awaited() as is_current:
            rendezvous_server.open_branches()  # waits for the background
    assert (is_current, found) == (True, [("stale", "index")])


def test_outside_of_a_request_the_blocks_do_nothing(client, rendezvous_server):
    with INDEX.expected(), INDEX.performed(), INDEX.awaited() as is_current:
        assert (is_current, rendezvous_server.calls) == (True, [])


def test_mistakes_are_named(monkeypatch):
    for name in ("", "a,b", "ü", "x" * 37, None):
        with pytest.raises(InvalidArgument, match="name"):
            Work(name)
    with pytest.raises(TypeError, match="generator"):
        INDEX.performed()(lambda: (yield))
    monkeypatch.setenv("RENDEZVOUS_STANDALONE", "true")
    with pytest.raises(InvalidArgument, match="needs a cluster"):
        Work("index")
