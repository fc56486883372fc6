"""The audit log, the quotas, and the settings of access control."""

from __future__ import annotations

import json
import threading

import grpc
import pytest
from structlog.testing import capture_logs
from support.waiting import until
from test_close_rights import parked

from rendezvous_raft import InvalidArgument, PermissionDenied
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.core.commands import BATCHES_VERSION
from rendezvous_raft.cluster.server.access import audit, control, quotas
from rendezvous_raft.cluster.server.access.quotas import Quota, Quotas
from rendezvous_raft.cluster.server.main import warn_of_risks
from rendezvous_raft.errors import Overloaded


async def refusal_of(call):
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        await call
    return caught.value


async def test_administrative_and_refused_calls_get_one_line_each(secured):
    await secured.start()
    operator, app = await secured.sdk("operator"), await secured.sdk("client")
    await app.register_branch("posts", regions=["eu"], request_id="r", branch_id="b")
    await operator.cluster_status()
    await operator.forget_service("posts", region="eu")
    await operator.close_branch("b", "eu")
    with pytest.raises(InvalidArgument):
        await operator.remove_member("n/9")
    with pytest.raises(PermissionDenied, match="needs the role operator, but client has the role"):
        await app.remove_member("n1")
    lines = await secured.audit_lines()
    fields = ("identity", "decision", "outcome", "targets")
    assert [(one["rpc"].split("/")[1], *map(one.get, fields)) for one in lines] == [
        ("ForgetService", "operator", "allowed", "ok", {"service": "posts", "region": "eu"}),
        (
            "CloseBranch",
            "operator",
            "allowed",
            "ok",
            {"close.branch_id": "b", "close.region": "eu"},
        ),
        ("RemoveMember", "operator", "allowed", "invalid", {"name": "n/9"}),
        ("RemoveMember", "client", "refused", "permission", {"name": "n1"}),
    ]
    assert all(one["serial"] and "127.0.0.1" in one["peer"] for one in lines)
    assert secured.audit_file.stat().st_mode & 0o777 == 0o600


async def test_the_text_of_a_caller_stays_text_and_a_locator_stays_out(secured):
    await secured.start()
    branch = pb.BranchSpec(service='"}\n{"event":\x1b[2J\u2028' + "x" * 100_000, locator=b"secret")
    await refusal_of(secured.stub("viewer").RegisterBranch(pb.RegisterBranchRequest(branch=branch)))
    (line,) = await secured.audit_lines()
    assert line["targets"]["branch.service"].startswith('"}\\n{"event":\\x1b[2J\\u2028x')
    assert "secret" not in str(line)
    assert secured.audit_file.stat().st_size < 2_000


async def test_a_flood_of_refusals_hides_neither_other_callers_nor_administration(
    secured, monkeypatch
):
    monkeypatch.setattr(audit, "INTERVAL_S", 1_000)
    await secured.start()
    items = [pb.ExecuteItem(sequence=n, register_request={}) for n in range(1_000)]
    for caller in ("viewer", "monitor"):
        async for _ in secured.stub(caller).Execute(iter([pb.ExecuteRequest(items=items)])):
            pass
    operator = await secured.sdk("operator")
    for _ in range(audit.LINES_PER_CALLER_MAX + 1):
        await operator.forget_service("posts")
    assert 'cause="role",decision="refused"} 2000.0' in await secured.metrics()
    *lines, summary = await secured.audit_lines()
    most = audit.LINES_PER_CALLER_MAX
    names = ["viewer"] * most + ["monitor"] * most + ["operator"] * (most + 1)
    assert [line["identity"] for line in lines] == names
    assert (summary["event"], summary["count"]) == ("audit_lines_left_out", 2_000 - 2 * most)


async def test_without_a_file_the_lines_go_to_the_log_of_the_node(secured):
    with capture_logs() as lines:
        await secured.start(authorization="audit", audit_log=None)
        await (await secured.sdk("roleless", pipeline=False)).register_request("r")
    (line,) = [one for one in lines if one["event"] == "audit"]
    assert (line["identity"], line["decision"]) == ("roleless", "would_refuse")


def test_the_file_is_rotated(tmp_path):
    file = audit.AuditFile(tmp_path / "audit", bytes_max=100, failed=pytest.fail)
    for number in range(100, 200):
        assert file.put(b"%d\n" % number, is_limited=False)
    thread = file._thread
    file.close()
    thread.join()
    assert sorted(one.name for one in tmp_path.iterdir()) == ["audit", "audit.1"]
    text = (tmp_path / "audit.1").read_text() + (tmp_path / "audit").read_text()
    assert list(map(json.loads, text.splitlines())) == list(range(150, 200))


def test_a_disk_that_hangs_blocks_nobody_and_leaves_room_for_administration(tmp_path, monkeypatch):
    monkeypatch.setattr(audit, "LINES_QUEUED_MAX", 10)
    failures, disk = [], threading.Event()
    file = audit.AuditFile(tmp_path / "audit", bytes_max=100, failed=failures.append)

    def append(_line):
        disk.wait()
        raise OSError("no room")

    file._append = append
    refusals = sum(file.put(b"x", is_limited=True) for _ in range(100))
    others = sum(file.put(b"x", is_limited=False) for _ in range(100))
    assert refusals <= 6
    assert others >= 5
    assert refusals + others <= 11
    thread = file._thread
    disk.set()
    file.close()
    thread.join()
    assert len(failures) == refusals + others


async def test_a_stream_identifies_its_caller_once(secured, monkeypatch):
    await secured.start()
    parsed, identify = [], control.identify
    monkeypatch.setattr(control, "identify", lambda *given: parsed.append(1) or identify(*given))
    app = await secured.sdk("client")
    for number in range(20):
        await app.register_request(f"r{number}")
    assert secured.server.access._cached.cache_info().hits < 10
    await secured.stub("client").RegisterRequest(pb.RegisterRequestRequest())
    assert len(parsed) == 1


async def test_without_any_setting_no_call_is_looked_at(secured, monkeypatch):
    await secured.start(authorization=None, grpc_tls_crl=None, audit_log=None)
    client = await secured.sdk("roleless")
    await client.register_request("first")  # A new stream shows when its certificate expires.
    identified = []
    monkeypatch.setattr(secured.server.access, "caller", lambda *one, **_: identified.append(one))
    await client.register_request("r")
    assert not identified


async def test_the_rate_counts_the_items_of_each_identity(secured):
    await secured.start(quota_calls_per_s=2, compat_roles=["client"])
    stub = secured.stub("client")
    branches = [pb.BranchSpec(service="posts")] * 200
    await stub.RegisterBranches(pb.RegisterBranchesRequest(branches=branches))
    refusal = await refusal_of(secured.stub("client").RegisterRequest(pb.RegisterRequestRequest()))
    assert refusal.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    assert "quota_calls_per_s = 2" in refusal.details()
    item = pb.ExecuteItem(register_branch=pb.RegisterBranchRequest(branch=branches[0]))
    (answer,) = [one async for one in stub.Execute(iter([pb.ExecuteRequest(items=[item])]))]
    failure = answer.results[0].failure
    assert (failure.code, failure.details["limit"]) == ("overloaded", "quota_calls_per_s")
    for address in secured.server.compat_addresses.values():  # their clients repeat only this
        call = secured.channel("client", address).unary_unary(
            "/rendezvous.ClientService/CloseBranch"
        )
        assert (await refusal_of(call(b""))).code() is grpc.StatusCode.UNAVAILABLE
    await secured.stub("client-2").RegisterRequest(pb.RegisterRequestRequest())
    assert len(secured.state.requests) == 2


@pytest.mark.parametrize(
    ("caller", "settings", "codes"),
    [
        ("client", {}, {""}),
        ("client", {"quota_calls_per_s": 2}, {"", "overloaded"}),
        ("monitor", {}, {"permission"}),
    ],
)
async def test_roles_and_rates_apply_to_each_call_of_a_series(secured, caller, settings, codes):
    await secured.start(**settings)
    await until(lambda: secured.state.version >= BATCHES_VERSION)
    ids = [f"id{number}" for number in range(200)]
    series = pb.ExecuteSeries(sequences=range(200), request_ids=ids, branch_ids=ids)
    item = pb.ExecuteItem(register_branch={"branch": {"service": "posts"}}, series=series)
    stream = secured.stub(caller).Execute(iter([pb.ExecuteRequest(items=[item])]))
    found = [
        result.failure.code
        async for answer in stream
        for result in answer.results
        for _ in result.series or [result.sequence]
    ]
    assert (len(found), set(found)) == (200, codes)
    assert sum(bool(one.writer) for one in secured.state.branches.values()) == found.count("")


async def test_waits_and_subscriptions_count_while_they_last(secured):
    await secured.start(quota_waits_max=1, quota_subscriptions_max=1)
    app, stub = await secured.sdk("operator"), secured.stub("operator")
    await app.register_branch("posts", request_id="r", branch_id="b")
    wait = await parked(secured, app.wait_request("r", timeout=30))
    request = pb.SubscribeRequest(service="posts", region="eu", observe_only=True)
    subscription = stub.Subscribe(request)
    await subscription.read()
    second_wait = pb.WaitRequestRequest(request_id="r", look_once=True)
    assert "quota_waits_max" in (await refusal_of(stub.WaitRequest(second_wait))).details()
    assert "quota_subscriptions_max" in (await refusal_of(stub.Subscribe(request).read())).details()
    assert (await secured.stub("client").WaitRequest(second_wait)).timed_out
    subscription.cancel()
    await app.close_branch("b")
    await wait
    await until(lambda: not secured.server.access.quotas._held)
    assert not (await stub.WaitRequest(second_wait)).timed_out


def test_the_rate_holds_over_time_and_takes_bounded_memory(monkeypatch):
    monkeypatch.setattr(quotas, "RATES_MAX", 10)
    now_s, passed = 0.0, 0
    limits = Quotas({Quota.RATE: 64}, lambda: now_s)
    for step in range(10 * 1_024):
        now_s = step / 1_024
        try:
            limits.spend("one", 1)
            passed += 1
        except Overloaded:
            pass
    assert passed == 11 * 64
    for number in range(50):
        limits.spend(str(number), 1)
    assert len(limits._paid_at_s) == 11
    now_s += 2
    limits.forget_idle()
    assert not limits._paid_at_s


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"compat_roles": ["monitor"]}, "compat_services: set it"),
        ({"compat_roles": ["monitor"], "compat_services": ["a"]}, "compat_regions: set it"),
        ({"compat_roles": ["client"], "compat_regions": ["eu"]}, "compat_regions: set it"),
        ({"insecure_compat": True}, "compat_roles: set it"),
    ],
)
async def test_incomplete_roles_of_the_compat_ports_are_refused(secured, settings, problem):
    with pytest.raises(ValueError, match=problem):
        await secured.start(**settings)


@pytest.mark.parametrize(("mode", "count"), [(None, 1), ("off", 0)])
def test_only_an_absent_setting_gets_a_warning(mode, count):
    with capture_logs() as lines:
        warn_of_risks(NodeConfig(authorization=mode))
    assert [line["event"] for line in lines].count("authorization_not_set") == count
