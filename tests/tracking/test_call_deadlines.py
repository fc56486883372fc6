"""The waits of a call end before its caller gives up. The servers and the clock are stand-ins."""

from __future__ import annotations

from dataclasses import replace
from math import inf

import pytest
from tracking_bench import FALLBACK, STRICT, Server, context, request

from rendezvous_raft.context import use_session
from rendezvous_raft.context.deadline import end_deadline, timeout_headers
from rendezvous_raft.propagation.calls import CallDetails, IncomingCall
from rendezvous_raft.tracking.call_deadlines import asking_primary, primary_end_s

PATIENT = replace(FALLBACK, timeout=30)


def called(marker, headers):
    details = CallDetails([*context(marker).to_headers().items(), *headers.items()])
    return IncomingCall(details, on_dropped=None, start_request=None).session


def never_finishing(world):
    """Returns a method of a checkpoint writer whose primary answers, but too slowly."""

    async def ask(*_):
        world.sleep(min(max(primary_end_s() - world.now_s, 0), 100))
        raise TimeoutError

    return ask


@pytest.mark.parametrize(
    ("headers", "waited_s"),
    [
        ({"rendezvous-timeout": "5000"}, 3),
        ({b"Rendezvous-Timeout": b" 1000 "}, 0.6),
        ({"x-envoy-expected-rq-timeout-ms": "2000", "rendezvous-timeout": "5000"}, 1.2),
        ({"rendezvous-timeout": "100000"}, 30),
        *(({"rendezvous-timeout": one}, 30) for one in ("", "0", "-1", "1.5", "²", "9" * 9_000)),
    ],
)
def test_a_read_leaves_its_handler_time_to_answer(server, headers, waited_s):
    assert server.read(called(server.write(inf), headers), PATIENT) == ("timeout", waited_s)


def test_many_reads_share_that_time(server):
    session = called(server.write(inf), {"rendezvous-timeout": "5000"})
    assert [server.read(session, PATIENT)[1] for _ in range(5)] == [3, 0, 0, 0, 0]


def test_a_handler_that_has_worked_for_long_still_waits_for_ordinary_lag(server, world):
    session = called(server.write(4.3), {"rendezvous-timeout": "5000"})
    world.sleep(4)
    assert server.read(session, PATIENT) == ("read", 0.3)


def test_a_read_that_fails_closed_waits_longer_and_names_the_deadline(server):
    session = called(server.write(inf), {"rendezvous-timeout": "1000"})
    assert server.read(session, replace(STRICT, timeout=30)) == ("DeadlineExceeded", 0.9)
    assert "the caller's deadline allows no longer wait" in str(server.error)


def test_a_chain_of_services_answers_within_the_first_timeout(world):
    began_s, headers = world.now_s, {"rendezvous-timeout": "5000"}
    for server in [Server(world) for _ in range(4)]:
        server.read(session := called(server.write(inf), headers), PATIENT)
        headers = timeout_headers(session, 5)
    assert 4 < world.now_s - began_s < 5


@pytest.mark.parametrize("has_ended", [False, True])
def test_work_that_outlasts_its_call_has_the_whole_time_limit(server, world, has_ended):
    session = called(server.write(5), {"rendezvous-timeout": "1000"})
    if has_ended:
        session.end()
    else:
        world.sleep(2)
    assert server.read(session, PATIENT)[0] == "read"


def test_a_read_that_is_waiting_when_the_response_begins_has_the_whole_time_limit(server, world):
    session, began_s = called(server.write(5), {"rendezvous-timeout": "1000"}), world.now_s

    def check_while_the_handler_answers(rule, markers):
        if world.now_s > began_s + 0.1:
            end_deadline(session)
        return server.check(rule, markers)

    assert server.read(session, PATIENT, check_markers=check_while_the_handler_answers) == (
        "read",
        5,
    )


def test_a_slow_primary_fails_no_short_call_and_that_call_harms_no_other(server, world):
    commit, server.commit = server.commit, never_finishing(world)
    session = called(server.write(), {"rendezvous-timeout": "500"}).fresh_from_now()
    outcome, waited_s = server.read(session, PATIENT)
    assert (outcome, waited_s <= 0.3) == ("no_checkpoint", True)
    server.commit = commit
    assert server.read(request().fresh_from_now(), PATIENT) == ("read", 0)


@pytest.mark.parametrize(("rule", "share"), [(PATIENT, 0.6), (replace(STRICT, timeout=30), 0.9)])
def test_all_fresh_reads_of_a_call_share_one_end(server, world, rule, share):
    session = called(server.write(), {"rendezvous-timeout": "10000"})
    commit, server.commit = server.commit, never_finishing(world)
    blocks = [session.fresh_from_now() for _ in range(3)]
    assert [server.read(block, rule)[1] for block in blocks] == [10 * share, 0, 0]
    end_deadline(session)
    server.commit = commit
    assert server.read(blocks[0], rule) == ("read", 0), "work after the response tries again"


def test_only_the_time_on_primaries_uses_up_their_share(server, world):
    def ask_for(seconds):
        with asking_primary(proceeds=True) as end_s:
            allowed_s = end_s - world.now_s
            world.sleep(seconds)
            with asking_primary(proceeds=True) as inner_s:
                assert inner_s == end_s
        return round(allowed_s, 1)

    with use_session(called(server.write(), {"rendezvous-timeout": "10000"})):
        assert [ask_for(1), ask_for(0)] == [6, 5]
        world.sleep(7)  # The handler works, and leaves 2 s.
        assert ask_for(0) == 0.8


def test_a_silent_node_fails_no_short_call(world, node):
    server, node.is_silent = Server(world, node), True
    outcome, waited_s = server.read(called(server.write(), {"rendezvous-timeout": "500"}), PATIENT)
    assert (outcome, len(server.checkpoints)) == ("read", 1)
    assert waited_s < 0.5
