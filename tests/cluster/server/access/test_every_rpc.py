"""Every RPC on every port, with every kind of caller. The descriptors supply the RPCs."""

from __future__ import annotations

import asyncio
import shutil
from datetime import timedelta

import aiohttp
import grpc
import pytest
from google.protobuf import descriptor_pool
from google.protobuf.json_format import MessageToDict, ParseDict
from google.protobuf.message_factory import GetMessageClass
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.cluster.server.access.rules import RULES
from rendezvous_raft.cluster.server.api.http import ROUTES
from rendezvous_raft.cluster.server.compat import main_service, words23_service
from rendezvous_raft.cluster.server.gateway.process import Gateway
from rendezvous_raft.cluster.server.gateway.settings import GatewayConfig
from rendezvous_raft.tls.authority import Authority

Code = grpc.StatusCode
MONITORS = {"monitor", "other-service", "other-region"}
ROLES = {"client", "viewer", "operator", *MONITORS}
ALLOWED = {
    name: callers | {"operator"}
    for names, callers in {
        "Check Watch ServerReflectionInfo Execute ListServices GetShardMap": ROLES,
        "RegisterRequest RegisterBranch RegisterBranches RegisterBranches2"
        " RegisterBranchesDatastores WaitRequest Wait": {"client"},
        "CloseBranch CloseBranches": {"monitor"},  # of a monitored branch of posts in eu
        "CountBranchUses": {"client", *MONITORS},
        "Subscribe SubscribeBranches OfferCheckpoints ReportCheckpoints": {"monitor"},
        "TakeCheckpoint": {"client", "member"},
        "CheckRequest CheckRequestByRegions CheckStatus FetchDependencies DescribeRequest"
        " WatchRequest GetNumPreventedInconsistencies": {"client", "viewer"},
        "ListRequests GetDigest DescribeShard": {"viewer"},
        "GetConsoleView GetClusterStatus": {"viewer", "member"},
        "TakeSnapshot SaveSnapshot TransferLeadership InitCluster AddMember RemoveMember"
        " ForgetService PutShard SetShardNote CopyShardMap HandOverShard AdoptShard": set(),
    }.items()
    for name in names.split()
}
"""Who may make the calls below. It repeats `docs/security.md`, and does not come from the rules."""
CLOSE = {"branch_id": "b:r", "region": "eu"}
FIELDS = {"close": CLOSE, "closes": [CLOSE], "bid": "b:r", "service": "posts", "region": "eu"}
COMPAT = {"main": main_service.DESCRIPTOR, "words23": words23_service.DESCRIPTOR}
HEALTH = health_pb2.DESCRIPTOR.services_by_name["Health"]
NOT_SERVED = "/grpc.health.v1.Health/List"


async def all_rpcs(secured):
    """Returns address, service as the rules name it, path and method. It asks the node."""
    stub = reflection_pb2_grpc.ServerReflectionStub(secured.channel("operator"))
    question = reflection_pb2.ServerReflectionRequest(list_services="")
    (answer,) = [one async for one in stub.ServerReflectionInfo(iter([question]))]
    server, find = secured.server, descriptor_pool.Default().FindServiceByName
    services = [
        (server.grpc_address, one.name, one.name, find(one.name))
        for one in answer.list_services_response.service
    ]
    for setting, address in server.compat_addresses.items():
        wire = setting.split("_")[1]
        services.append((address, f"compat.{wire}", "rendezvous.ClientService", COMPAT[wire]))
        services.append((address, HEALTH.full_name, HEALTH.full_name, HEALTH))
    return [
        (address, label, f"/{path}/{method.name}", method)
        for address, label, path, service in services
        for method in service.methods
        if f"/{path}/{method.name}" != NOT_SERVED
    ]


def request_for(method):
    has_fields = method.name.startswith(("Close", "Sub", "Offer", "Report"))
    fields = method.input_type.fields_by_name if has_fields else ()
    values = {name: FIELDS[name] for name in fields if name in FIELDS}
    return ParseDict(values, GetMessageClass(method.input_type)())


async def status_of(channel, path, method):
    """Makes a call. A stream counts as OK at its first message."""
    # On the wire, every kind of call is a pair of streams. With a stream of requests, gRPC reports
    # INTERNAL if the refusal arrives before the request has left.
    parse = GetMessageClass(method.output_type).FromString
    send = channel.unary_stream(path, lambda message: message.SerializeToString(), parse)
    call = send(request_for(method), timeout=30)
    try:
        answer = await call.read()
    except grpc.aio.AioRpcError as error:
        return error.code()
    finally:
        call.cancel()
    is_batch = isinstance(answer, pb.CloseBranchesResponse)
    if is_batch and answer.results[0].failure.code == "permission":
        return Code.PERMISSION_DENIED
    return Code.OK


async def statuses(secured, caller, *, only=lambda label: True):
    rpcs = [rpc for rpc in await all_rpcs(secured) if only(rpc[1])]
    branch = pb.BranchSpec(branch_id="b:r", service="posts", regions=["eu", "us"])
    stays_open = pb.BranchSpec(branch_id="c:r", service="posts", regions=["eu"])
    registration = pb.RegisterBranchesRequest(request_id="r", branches=[branch, stays_open])
    await secured.stub("operator").RegisterBranches(registration)
    channels = {address: secured.channel(caller, address) for address in {rpc[0] for rpc in rpcs}}
    found = await asyncio.gather(
        *(status_of(channels[address], path, method) for address, _, path, method in rpcs)
    )
    return {(*rpc[:2], rpc[3].name): code for rpc, code in zip(rpcs, found, strict=True)}


def is_open(secured):
    return secured.node.branch("b:r").open_mask == 0b11


def refused(found):
    return {rpc for rpc, code in found.items() if code is Code.PERMISSION_DENIED}


FAST = {"limits": {"compat_patience_ms": 1}}


async def test_every_rpc_has_a_rule_and_every_rule_an_rpc(secured):
    await secured.start()
    served = {(label, method.name) for _, label, _, method in await all_rpcs(secured)}
    assert served == {(service, name) for service in RULES for name in RULES[service]}
    assert {name for _, name in served} == set(ALLOWED)
    with pytest.raises(grpc.aio.AioRpcError, match="UNIMPLEMENTED"):
        await secured.channel("operator").unary_unary(NOT_SERVED)(b"")


async def test_a_node_does_not_start_with_an_rpc_that_has_no_rule(secured, monkeypatch):
    monkeypatch.delitem(RULES["rendezvous.v1.AdminService"], "AddMember")
    with pytest.raises(KeyError, match="AddMember"):
        await secured.start(authorization="off")


@pytest.mark.parametrize("caller", [*sorted(ROLES), "roleless", "member", "other-cluster"])
async def test_a_role_may_make_its_calls_and_no_others(secured, caller):
    await secured.start(**FAST)
    other = Authority.open(shutil.copytree(secured.authority.directory, secured.directory / "x"))
    other.cluster_id = "another"
    secured.issue("other-cluster", authority=other)
    found = await statuses(secured, caller)
    assert refused(found) == {rpc for rpc in found if caller not in ALLOWED[rpc[2]]}
    assert not {Code.UNAUTHENTICATED, Code.DEADLINE_EXCEEDED} & set(found.values())
    assert is_open(secured) == (caller not in ALLOWED["CloseBranch"])


@pytest.mark.parametrize("caller", ["plain", "nobody", "expired", "foreign"])
async def test_the_handshake_keeps_out_callers_without_a_valid_certificate(secured, caller):
    await secured.start()
    secured.issue("expired", valid_for=timedelta(seconds=-30))
    secured.issue("foreign", authority=Authority.open(secured.directory / "x", cluster_id="shop"))
    assert set((await statuses(secured, caller)).values()) == {Code.UNAVAILABLE}
    assert is_open(secured)


@pytest.mark.parametrize("mode", [None, "off", "audit", "enforce"])
async def test_a_revoked_certificate_is_refused_in_every_mode(secured, mode):
    await secured.start(authorization=mode, compat_roles=["operator"])
    secured.issue("revoked")
    await secured.revoke("revoked")
    assert set((await statuses(secured, "revoked")).values()) == {Code.UNAUTHENTICATED}
    assert is_open(secured)


@pytest.mark.parametrize("mode", [None, "off", "audit"])
async def test_only_enforce_refuses_a_caller_without_a_role(secured, mode):
    await secured.start(authorization=mode, **FAST)
    found = await statuses(secured, "roleless")
    assert not {Code.UNAUTHENTICATED, Code.PERMISSION_DENIED} & set(found.values())
    assert not is_open(secured)
    count = len(found) if mode == "audit" else 0
    line = f'access_denied_total{{cause="role",decision="would_refuse"}} {count}.0'
    assert line in await secured.metrics()


@pytest.mark.parametrize(
    ("caller", "roles", "scope", "like"),
    [
        ("plain", ["client"], None, {"client"}),
        ("plain", ["client", "monitor"], ("posts", "eu"), {"client", "monitor"}),
        ("plain", ["monitor"], ("likes", "eu"), {"other-service"}),
        ("plain", ["monitor"], ("posts", "us"), {"other-region"}),
        ("roleless", ["monitor"], ("posts", "eu"), {"monitor"}),
        ("viewer", ["operator"], None, {"viewer"}),
        ("member", ["operator"], None, set()),
    ],
)
async def test_compat_ports_give_their_roles_to_callers_who_have_none(
    secured, caller, roles, scope, like
):
    names = {"compat_services": scope[:1], "compat_regions": scope[1:]} if scope else {}
    await secured.start(insecure_compat=caller == "plain", compat_roles=roles, **names, **FAST)
    found = await statuses(secured, caller, only=lambda label: label.startswith("compat."))
    assert refused(found) == {rpc for rpc in found if not like & ALLOWED[rpc[2]]}
    assert is_open(secured) == ("monitor" not in like)


async def test_the_roles_of_the_compat_ports_do_not_count_on_the_native_port(secured):
    await secured.start(compat_roles=["operator"])
    found = await statuses(secured, "roleless", only=lambda label: label.startswith("rendezvous."))
    assert refused(found) == set(found)


@pytest.mark.parametrize("caller", sorted(ROLES))
async def test_each_item_of_execute_is_checked_on_its_own(secured, caller):
    await secured.start()
    branch = pb.BranchSpec(branch_id="b:r", service="posts", regions=["eu"])
    await secured.stub("client").RegisterBranch(pb.RegisterBranchRequest(branch=branch))
    methods = pb.DESCRIPTOR.services_by_name["MetadataService"].methods_by_name
    fields = pb.ExecuteItem.DESCRIPTOR.oneofs_by_name["operation"].fields
    names = [field.name.title().replace("_", "") for field in fields]
    items = [
        pb.ExecuteItem(sequence=number, **{field.name: request_for(methods[names[number]])})
        for number, field in enumerate(fields)
    ]
    failures = {}
    async for answer in secured.stub(caller).Execute(iter([pb.ExecuteRequest(items=items)])):
        for result in answer.results:
            inner = result.close_branches.results
            failures[names[result.sequence]] = inner[0].failure if inner else result.failure
    assert set(failures) == set(names)
    for name, failure in failures.items():
        assert (failure.code == "permission") == (caller not in ALLOWED[name]), name
        if failure.code == "permission":
            assert (failure.definite, failure.retryable) == (True, False)
            assert f"needs the role {failure.details['needed_role']}, but" in failure.message


# The same methods as JSON, and the hook

UNARY = {
    f"/v1/{method.name}": method
    for method in pb.DESCRIPTOR.services_by_name["MetadataService"].methods
    if not method.server_streaming
}
HOOK = "/v1/wait"
PROCESSES = pytest.mark.parametrize("process", ["node", "gateway"])


async def http_port(secured, process, **settings):
    """Returns the process to call, and its routes. The node has the open branch of `CLOSE`."""
    await secured.start(**{"http_tls": True, **settings})
    branch = pb.BranchSpec(branch_id="b:r", service="posts", regions=["eu", "us"])
    await secured.stub("operator").RegisterBranch(pb.RegisterBranchRequest(branch=branch))
    if process == "node":
        return secured.server, [*UNARY, HOOK]
    config = GatewayConfig(
        endpoints=(secured.server.grpc_address,),
        grpc_address="127.0.0.1:0",
        http_address="127.0.0.1:0",
        http_tls=settings.get("http_tls", True),
        grpc_tls_cert=secured.issued["gateway"].certificate,
        grpc_tls_key=secured.issued["gateway"].key,
        grpc_tls_client_ca=secured.authority.file,
    )
    await (gateway := Gateway(config)).start()
    secured._stack.push_async_callback(gateway.close, at_once=True)
    return gateway, [*UNARY]


async def refusals(secured, caller, server, routes):
    """Returns how each route has refused the caller. The others are left out."""
    http, found = await secured.http(caller, server), {}
    for route in routes:
        body = MessageToDict(request_for(UNARY[route])) if route in UNARY else {}
        try:
            async with http.post(route, json=body, headers={"rendezvous-context": "1;r=x"}) as got:
                answer = {} if got.content_type == "text/plain" else await got.json()
        except aiohttp.ClientConnectionError:
            found[route] = "no connection"
            continue
        failure = answer.get("results", [{}])[0].get("failure", answer)
        code = failure.get("code")
        # If the node ends a gateway's stream after a write has left, its outcome counts as unknown.
        if code == "unknown" and failure["details"].get("cause") == "revoked":
            found[route] = "unauthenticated"
        elif code in {"permission", "unauthenticated"}:
            assert got.status == (503 if route == HOOK else 200 if "results" in answer else 403)
            found[route] = code
    return found


async def test_every_route_is_a_page_or_an_rpc(secured):
    router = (await secured.start()).server.http.application().router
    served = {route.resource.canonical for route in router.routes()}
    pages = {path.replace(":.+", "") for path in ROUTES}
    assert served - pages == {*UNARY, HOOK, "/v1/openapi.json"}


@PROCESSES
@pytest.mark.parametrize("caller", [*sorted(ROLES), "roleless", "member"])
async def test_a_role_has_the_same_rights_over_http(secured, process, caller):
    server, routes = await http_port(secured, process)
    names = {route: UNARY[route].name if route in UNARY else "WaitRequest" for route in routes}
    expected = {route: "permission" for route in routes if caller not in ALLOWED[names[route]]}
    assert await refusals(secured, caller, server, routes) == expected
    assert is_open(secured) == (caller not in ALLOWED["CloseBranch"])


@pytest.mark.slow
@PROCESSES
@pytest.mark.parametrize("mode", ["off", "enforce"])
async def test_http_refuses_whom_the_grpc_port_refuses(secured, process, mode):
    server, routes = await http_port(secured, process, authorization=mode)
    secured.issue("expired", valid_for=timedelta(seconds=-30))
    secured.issue("foreign", authority=Authority.open(secured.directory / "x", cluster_id="shop"))
    secured.issue("revoked")
    await secured.revoke("revoked")
    for caller in ("nobody", "revoked", "expired", "foreign"):
        how = "unauthenticated" if caller in {"nobody", "revoked"} else "no connection"
        assert await refusals(secured, caller, server, routes) == dict.fromkeys(routes, how)
    assert is_open(secured)


@PROCESSES
async def test_a_plain_http_port_beside_tls_takes_no_call(secured, process):
    server, routes = await http_port(secured, process, authorization="off", http_tls=False)
    found = await refusals(secured, "plain", server, routes)
    assert found == dict.fromkeys(routes, "unauthenticated")
    assert is_open(secured)


@pytest.mark.parametrize("caller", ["nobody", "roleless", "revoked"])
async def test_http_refuses_a_caller_before_it_reads_the_input(secured, caller):
    server, routes = await http_port(secured, "node")
    secured.issue("revoked")
    await secured.revoke("revoked")
    http = await secured.http(caller, server)
    for route in routes:
        async with http.post(f"{route}?timeout=never", json=["no object"]) as response:
            assert (await response.json())["code"] in {"permission", "unauthenticated"}, route
