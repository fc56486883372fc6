"""An outage of the cluster is paid for once, and no context can feign one.

After one call has found the cluster unreachable, other reads do not ask it for a while. A call that
fails only because of its own context must not have that effect. `GENERATED` is a rule with the
generated settings. `proto/FORMAT.md` explains the text of a context.
"""

from __future__ import annotations

import itertools
import socket
import subprocess
import sys
from contextlib import suppress
from types import SimpleNamespace

import pytest
from support.generated_rules import Costs, generated
from support.waiting import until_sync

from rendezvous_raft import Client, DeadlineExceeded, RendezvousContext, errors, use_context
from rendezvous_raft.client import background
from rendezvous_raft.client._policy import CallKind, Retries, RetryPolicy
from rendezvous_raft.context import Session
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.propagation import calls
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.shard_map import request_id_in
from rendezvous_raft.tracking import backoff, cluster_outages
from rendezvous_raft.tracking.read_source import Source
from rendezvous_raft.tracking.reads.reader import Reader
from rendezvous_raft.tracking.sync_async import run_now
from rendezvous_raft.tracking.writes.close_waits import CloseWaiter
from rendezvous_raft.tracking.writes.write import Write

STRICT = Rule(service="shop", regions=["us"], timeout=0.01)
GENERATED = Rule(service="shop", regions=["us"], **generated())
EMPTY = Source("a stand-in for a replica without markers", lambda *_: ())
# A context with a revision that the cluster has not reached.
FALSE = "1;r=other;v=999999999;m="


def read(reader, text, rule=STRICT):
    with use_context(RendezvousContext.decode(text)):
        run_now(reader.wait([rule], EMPTY, is_async=False))


@pytest.fixture
def unreachable(monkeypatch):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with Client(f"127.0.0.1:{closed.getsockname()[1]}") as client:
            yield client
            monkeypatch.setattr(background, "finish", lambda *_: None)  # `close` would wait


@pytest.mark.slow
def test_a_false_revision_does_not_hide_the_cluster_from_other_reads(rendezvous_server):
    client = rendezvous_server.client("us")
    client.register_branch("shop", regions=["us"], request_id="honest")
    read(reader := Reader(client, None), FALSE)
    with pytest.raises(DeadlineExceeded, match="lacks the write"):
        read(reader, "1;r=honest;m=")


@pytest.mark.slow
def test_a_false_revision_does_not_end_the_holds_of_others(rendezvous_server):
    closes = CloseWaiter(rendezvous_server.client("us"))
    with pytest.raises(DeadlineExceeded):
        run_now(closes.wait(Session(RendezvousContext.decode(FALSE)), (), bool, 0))
    run_now(closes.wait(Session(RendezvousContext("honest")), (), bool, 0))


@pytest.mark.slow
def test_only_the_first_read_of_an_outage_asks(unreachable, monkeypatch, caplog):
    monkeypatch.setattr(backoff, "PAUSE_S_MAX", 600)
    reader, costs = Reader(unreachable, None), Costs(monkeypatch, caplog)
    read(reader, "1;r=first;v=7;m=", GENERATED)
    monkeypatch.setattr(Client, "describe_request", lambda *_, **__: pytest.fail("it asks again"))
    read(reader, "1;r=complete;m=", GENERATED)
    read(reader, "1;r=incomplete;m=;u=?", GENERATED)
    assert costs.counted == {"unavailable": 3}


@pytest.mark.slow
def test_no_task_or_message_waits_for_registrations_in_an_outage(unreachable, monkeypatch):
    monkeypatch.setattr(jobs, "_outage", cluster_outages.ClusterOutages())
    monkeypatch.setattr(calls, "time", SimpleNamespace(sleep=lambda _: pytest.fail("it waits")))
    with use_context(RendezvousContext("task")) as session:
        for number in range(17):
            Write(unreachable, session, f"db-{number}", "").add([GENERATED])
        until_sync(lambda: session.writes.is_cluster_down, timeout_s=None)
        jobs.confirm_own_writes()
        assert len(calls.context_with_space().lineage.markers) == 17
        assert session.writes.is_registering


@pytest.mark.slow
def test_a_worker_that_forks_for_each_job_waits_once():
    program = """if True:
        import os
        from rendezvous_raft import RendezvousContext, use_context
        from rendezvous_raft.instrument.tasks import jobs
        jobs.wait_until = lambda *_: print("waits", flush=True)  # and nothing is confirmed
        for _ in range(3):
            if os.fork() == 0:
                with use_context(RendezvousContext("job")) as session:
                    session.writes.name_marker("shop-1", "", is_registered=True)
                    jobs.confirm_own_writes()
                os._exit(0)
            assert os.wait()[1] == 0
        """
    assert subprocess.check_output([sys.executable, "-c", program]) == b"waits\n"


@pytest.mark.parametrize(
    "error", [errors.UnknownName, errors.WrongCluster, errors.PermissionDenied]
)
def test_a_refusal_fails_no_task_with_generated_rules(
    error, rendezvous_server, monkeypatch, caplog
):
    reader, costs = Reader(rendezvous_server.client("us"), None), Costs(monkeypatch, caplog)
    rendezvous_server.fail_next(error("refused"))
    read(reader, "1;r=task;m=;u=?", GENERATED)
    assert costs.counted == {"unavailable": 1}
    rendezvous_server.fail_next(error("refused"))
    with pytest.raises(error):
        read(reader, "1;r=task;m=;u=?", Rule(service="shop", on_timeout="proceed"))


def test_an_outage_concerns_one_shard_and_is_tried_again_briefly(monkeypatch):
    now = SimpleNamespace(s=1.0, monotonic=lambda: now.s)
    monkeypatch.setattr(cluster_outages, "clock", now)
    home, far = (
        Session.private(one) for one in ("r", request_id_in("b", IdFactory().request_id()))
    )
    outage, timeouts = cluster_outages.ClusterOutages(), []
    for _ in range(12):
        assert not outage.is_known(far)
        timeouts.append(outage.patience_s(far))
        outage.begin(far)
        assert (outage.is_known(far), outage.is_known(home)) == (True, False)
        now.s += backoff.PAUSE_S_MAX
    assert timeouts == [1, *[0.2] * 9, 1, 0.2]
    outage.end(far)
    assert outage.patience_s(far) == 1


@pytest.mark.parametrize("is_repeated", [False, True])
def test_no_jitter_of_the_retries_hides_an_outage(is_repeated, monkeypatch):
    now = SimpleNamespace(s=1.0, monotonic=lambda: now.s)
    monkeypatch.setattr(cluster_outages, "clock", now)
    session, refused = Session.private("r"), errors.Unreachable("connection refused")
    for chances in itertools.product((0, 1), repeat=7):
        outage = cluster_outages.ClusterOutages()
        if is_repeated:
            outage.begin(session)
            now.s += backoff.PAUSE_S_MAX
        retries = Retries(["node"], RetryPolicy(), chance=iter(chances).__next__)
        began_s, end_s = now.s, now.s + outage.patience_s(session)
        attempt = retries.first(CallKind.READ, began_s, end_s, None)
        with suppress(errors.Unreachable):
            while True:
                attempt = retries.after(attempt, refused, CallKind.READ, now=now.s, deadline=end_s)
                now.s += attempt.pause_s
        run_now(outage.note_failure(None, session, refused, began_s))
        assert outage.is_known(session), chances


def test_the_time_of_a_fallback_is_charged_to_the_request(monkeypatch):
    now, budgets = SimpleNamespace(s=1.0), []
    monkeypatch.setattr("rendezvous_raft.base.system.clock.monotonic", lambda: now.s)

    async def fall_back(rule, left_s, wait_on):  # a stand-in for a silent primary
        budgets.append(left_s)
        now.s += 3
        return False

    source = Source(EMPTY.server, EMPTY.check_markers, fall_back=fall_back)
    with use_context(RendezvousContext.decode("1;r=r;m=;u=+")):
        for _ in range(3):
            run_now(Reader(None, None).wait([GENERATED], source, is_async=False))
    assert budgets == [3, 0, -3]
