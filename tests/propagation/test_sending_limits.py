"""The time and size limits of calls, tasks and results. Named markers stand in for writes."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from rendezvous_raft import RendezvousContext, use_context
from rendezvous_raft.context import Session, use_session
from rendezvous_raft.context.lineage import CUT_OFF
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.propagation import calls
from rendezvous_raft.tracking.cluster_outages import ClusterOutages

RABBITMQ_FRAME_BYTES = 128 * 1_024


def write(session, numbers):
    for number in numbers:
        session.writes.name_marker(marker := f"shop-{number:026}", "primary", is_registered=True)
        session.writes.acknowledge([marker], revision=2 + number)
    return session


@pytest.mark.parametrize("send", [calls.context_to_send, jobs.confirm_own_writes])
@pytest.mark.parametrize(("answer_s", "is_confirmed"), [(0.5, True), (5, False)])
def test_a_sender_waits_for_a_slow_cluster_but_not_for_long(
    send, answer_s, is_confirmed, monkeypatch
):
    def sleep(pause_s):
        pauses.append(pause_s)
        assert len(pauses) < 1_000
        if sum(pauses) >= answer_s:
            session.writes.acknowledge(branch_ids, revision=2)

    pauses, branch_ids = [], [f"shop-{number:026}" for number in range(100)]
    monkeypatch.setattr(calls, "time", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(calls, "monotonic", lambda: sum(pauses))
    monkeypatch.setattr(jobs, "_outage", ClusterOutages())
    monkeypatch.setattr(jobs, "_confirmers", set())
    with use_context(RendezvousContext("sender")) as session:
        session.writes.begin(branch_ids)
        send()
    assert session.writes.is_registering != is_confirmed


def test_the_markers_of_a_caller_leave_space_for_those_of_the_response():
    caller = write(Session.private("caller"), range(40))
    details = calls.CallDetails(caller.context.to_headers())
    call = calls.IncomingCall(details, on_dropped=None, start_request=None)
    write(call.session, range(40, 80))
    calls.learn(caller, call.response_headers(), None)
    assert (len(caller.writes.markers), caller.writes.unnamed) == (80, ())


@pytest.mark.parametrize(("count", "unnamed"), [(2_000, ()), (5_000, (CUT_OFF,))])
def test_a_task_gets_as_many_markers_as_its_broker_accepts(count, unnamed):
    with use_session(write(Session.private("sender"), range(count))):
        fields = jobs.fields_to_send()
    assert sum(map(len, fields.values())) < RABBITMQ_FRAME_BYTES
    assert jobs.arrive(IncomingPolicy(), fields).writes.unnamed == unnamed


def test_a_page_that_polls_a_result_waits_once_for_its_writes():
    end = write(Session.private("task"), [1]).context.encode()
    with use_context(RendezvousContext("page")) as page:
        for _ in range(100):
            jobs.learn_end("task-1", end)
    assert len(page.needs.earlier.sessions) == 1
