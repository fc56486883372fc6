"""What `--observe` finds, and how it reports that. The server and the node are stand-ins."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from dataclasses import replace
from math import inf

import pytest
from prometheus_client import REGISTRY
from support.process_state import forget, run_in_fork
from tracking_bench import STRICT, Server, begin_write, new_id, page_after, request

from rendezvous_raft.base.system.process import per_process
from rendezvous_raft.client import background
from rendezvous_raft.context import use_session
from rendezvous_raft.errors import Unavailable
from rendezvous_raft.tracking.reads import observations, unprotected
from rendezvous_raft.tracking.reads.observations import Finding, note


@pytest.fixture(autouse=True)
def sent(world, monkeypatch, tmp_path):
    """Returns what has reached `rendezvous run`. A file stands in for the pipe."""

    def receive(*, has_levels=False):
        (pipe := tmp_path / "pipe").write_bytes(b"")
        note(Finding.FRESH, "flush")  # each finding also sends the earlier ones
        counts = Counter()
        for line in [b"cut", b"1", *pipe.read_bytes().splitlines()]:
            observations.add_line(counts, line)
        pipe.unlink()
        kept = (key for key in counts if key[1] != "flush" and (has_levels or key[0] != "level"))
        return Counter({key: counts[key] for key in kept})

    monkeypatch.setenv(observations.VARIABLE, "1")
    monkeypatch.setenv(observations.PIPE_VARIABLE, str(tmp_path / "pipe"))
    monkeypatch.setattr(observations, "_unsent", per_process(Counter))
    forget(observations, Counter, dict)
    yield receive
    forget(observations, Counter, dict)


@pytest.mark.parametrize(
    ("make", "lag_s", "errors", "findings", "cause"),
    [
        (request, 0, [], ["fresh"], ""),
        (request, inf, [], ["stale"], "db:2 lacks the write shop-"),
        (page_after, inf, [], ["stale"], "lacks"),
        (request, 0, [RuntimeError()], ["unknown"], "db:2 cannot show the write shop-"),
        (
            lambda one: request(one, unnamed=("+",)),
            0,
            [],
            ["unknown", "checkpoint"],
            "does not name the write",
        ),
        (lambda one: request(one).fresh_from_now(), 0, [], ["fresh", "checkpoint"], ""),
        (lambda _: request("mail-1"), 0, [], [], ""),
    ],
)
def test_an_observer_checks_once_and_never_waits(
    server, sent, caplog, make, lag_s, errors, findings, cause
):
    server.errors, session = list(errors), make(server.write(lag_s))
    assert server.read(session) == ("read", 0)
    assert [key[0] for key in sent().elements()] == findings
    assert [cause in one for one in caplog.messages] == [True] * bool(cause)


def test_the_summary_gives_each_read_its_lowest_level(server, sent):
    server.read(request(server.write(0)))
    for lag_s in (0, 0, inf, inf, inf):
        server.read(request(server.write(lag_s)).fresh_from_now())
    assert "fresh 1, own writes 2, none 3." in observations.summary(sent(has_levels=True))


def test_a_request_takes_one_checkpoint_for_each_moment(world, server, sent):
    (session := request()).needs.note_unknown_writes()
    for _ in range(3):
        assert server.read(session) == ("read", 0)
    world.sleep(1)
    session.needs.note_unknown_writes()  # as after a lock
    server.read(session)
    assert "4 reads would need 2 checkpoints" in observations.summary(sent())
    server.read(session, [replace(STRICT, fresh=False)])
    assert not sent()


def test_each_read_after_the_end_of_its_request_would_take_a_checkpoint(world, server, sent):
    (session := request()).end()
    for _ in range(2):
        world.sleep(1)
        server.read(session)
    assert [key[0] for key in sent().elements()] == ["checkpoint"] * 2


def test_a_read_beside_the_own_transaction_is_stale(server, sent):
    write, _ = begin_write(session := request())
    write.stays_open()
    server.read(session)
    ((finding, _, place),) = sent()
    assert (finding, "before its own commit" in place) == ("stale", True)


@pytest.mark.parametrize(
    ("closes_in_s", "error", "finding"),
    [(0, None, "fresh"), (0.1, None, "stale"), (0, Unavailable("down"), "unknown")],
)
def test_without_markers_the_monitors_judge(
    world, node, sent, monkeypatch, closes_in_s, error, finding
):
    monkeypatch.setattr(background, "run_in_thread", lambda _, work: work())
    node.add("shop-1", closes_in_s)
    node.error = error
    assert Server(world, node).read(request(), has_markers=False) == ("read", 0)
    assert [key[0] for key in sent()] == [finding]


@pytest.mark.parametrize(
    ("finding", "text"),
    [
        (Finding.STALE, "read is stale at a.py  reads posts"),
        (Finding.REFUSED, "write would be refused at a.py"),
        (Finding.UNTRACKED, "write is untracked at a.py"),
    ],
)
def test_all_findings_are_counted_and_ever_fewer_logged(sent, caplog, finding, text):
    observations.name_data("posts")
    for _ in range(20):
        note(finding, "shop", "a.py", "why")
    assert caplog.messages == [f"Rendezvous observes: a {text} ({n} so far): why" for n in (1, 10)]
    assert (sent().total(), sent().total()) == (20, 0)
    assert REGISTRY.get_sample_value("rendezvous_observed_total", {"finding": finding}) >= 20


@pytest.mark.parametrize(
    ("task", "paths", "work"),
    [
        ("", (), ""),
        ("x" + "t" * 60, ("/a",), "  task " + "t" * 60),
        ("", ("/v1/users/17/a@b/x\n", "/b"), "  route /v1/users/*/*/x?"),
        ("", ("/a" * 40,), "  route " + "/a" * 30),
    ],
)
def test_a_place_names_its_work_without_ids(sent, task, paths, work):
    with use_session(session := request()):
        session.handling.task, session.handling.paths = task, paths
        note(Finding.STALE, "shop", "a.py")
    assert sent() == {("stale", "shop", f"a.py{work}"): 1}


@pytest.mark.parametrize(
    ("limit", "rest"), [("ROUTES_MAX", "x  other routes"), ("PLACES_MAX", "other places")]
)
def test_callers_cannot_make_the_findings_grow(sent, monkeypatch, limit, rest):
    monkeypatch.setattr(observations, limit, 2)
    with use_session(session := request()):
        for path in "abcda":
            session.handling.paths = (path,)
            note(Finding.STALE, "shop", "x")
    assert {key[2]: n for key, n in sent().items()} == {"x  route a": 2, "x  route b": 1, rest: 2}


def test_the_summary_begins_with_the_most_frequent_places():
    counts = {("fresh", "shop", ""): 16, ("stale", "shop", "a"): 1, ("stale", "shop", "b"): 2}
    counts |= {("unknown", "shop", "c"): 4, ("unprotected", "", "d"): 8}
    assert observations.summary(counts).splitlines() == [
        "Rendezvous observed 3 stale reads among 23 after a write.",
        "It could not judge 12 reads, which may have been stale too.",
        "Stale reads, whose server lacked a write of their request:",
        "       2  shop  b",
        "       1  shop  a",
        "Reads without evidence either way:",
        "       4  shop  c",
        "Reads of replicas outside of a request, which get no checkpoint:",
        "       8  d",
    ]


@pytest.mark.parametrize("has_outlived", [False, True])
def test_a_process_without_a_pipe_prints_its_own_summary(monkeypatch, has_outlived):
    if not has_outlived:
        monkeypatch.delenv(observations.PIPE_VARIABLE)
    program = f"from {observations.__name__} import *; note(Finding.UNCOVERED, '', 'driver')"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert b"run `rendezvous doctor`" in done.stderr


@pytest.mark.parametrize(("value", "is_on"), [("1", True), ("0", False), (None, False)])
def test_a_variable_turns_the_observer_on(monkeypatch, value, is_on):
    monkeypatch.delenv(observations.VARIABLE)
    if value:
        monkeypatch.setenv(observations.VARIABLE, value)
    assert observations.is_on() is is_on


def test_an_observer_judges_each_service_of_a_read(server, sent, caplog):
    session = request(server.write(), first := new_id(service="mail"), new_id(service="mail"))
    assert server.reader.sufficient_markers(session, STRICT, "db:2") is None
    server.read(session, [STRICT, replace(STRICT, service="mail")])
    assert [key[:2] for key in sent()] == [("fresh", "shop"), ("stale", "mail")]
    assert caplog.messages[0].endswith(f"db:2 lacks the write {first}")


def test_an_observer_asks_the_monitors_about_the_cookie_too(world, node, sent, monkeypatch):
    monkeypatch.setattr(background, "run_in_thread", lambda _, work: work())
    observations.name_data("posts")
    session = page_after(node.add(new_id()))
    Server(world, node).read(session, has_markers=False)
    Server(world).read(session, has_markers=False)
    ((finding, _, place),) = sent().elements()
    assert (finding, place.endswith("  reads posts")) == ("stale", True)
    assert [one.timeout for one in node.calls] == [0.001]


def test_an_observer_reports_an_unprotected_read_instead_of_counting_it(world, sent, caplog):
    unprotected.note_read([STRICT, replace(STRICT, service="mail")], is_replica=True)
    assert ([key[:2] for key in sent()], world.counted) == ([("unprotected", "shop")], {})
    assert caplog.messages[0].endswith("it runs outside of any request")


def test_the_routes_of_many_places_are_forgotten(sent, monkeypatch):
    monkeypatch.setattr(observations, "PLACES_MAX", 2)
    monkeypatch.setattr(observations, "ROUTES_MAX", 1)
    places = []
    with use_session(session := request()):
        for data, path in "xa", "xb", "ya", "xb":
            observations.name_data(data)
            session.handling.paths = (path,)
            places.append(observations.place_for_later().split("  ")[1])
    assert places == ["route a", "other routes", "route a", "route b"]


def test_findings_that_the_pipe_has_not_taken_travel_with_the_next(sent, tmp_path):
    note(Finding.FRESH, "läden")
    (pipe := tmp_path / "pipe").touch()
    note(Finding.FRESH, "läden")
    assert pipe.read_bytes() == b'["fresh", "l\\u00e4den", "", 2]\n'


def test_a_forked_child_does_not_repeat_the_findings_of_its_parent(sent):
    def in_child():
        note(Finding.FRESH, "mail")
        assert sent() == {("fresh", "mail", ""): 1}

    note(Finding.FRESH, "shop")
    run_in_fork(in_child)
