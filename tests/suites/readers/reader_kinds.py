"""The columns of the table of readers: everything that reads a context.

A *service* gets a caller's headers, and reads the item itself. A *wait* gets them, and returns the
level that it reports for a read of the replica. Each has its default settings.
"""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import grpc
from google.protobuf import json_format
from reader_site import PATIENCE_S, SERVICE

from rendezvous_raft import Client, errors, use_context
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1.metadata_service_pb2_grpc import MetadataServiceStub
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import CONTEXT_HEADER
from rendezvous_raft.propagation import find_context
from rendezvous_raft.serverless import rendezvous_handler

FRESH, OWN_WRITES, NONE = "fresh", "own_writes", "none"
"""The levels of a read."""

SERVICES = {
    "Python": lambda site: site.python(region="us"),
    "Node.js": lambda site: site.middleware("node"),
    "inner JS": lambda site: site.middleware("node", has_secret=False),
    "Go": lambda site: site.middleware("go"),
    "inner Go": lambda site: site.middleware("go", has_secret=False),
}


def ask_service(site, name, headers, item):
    """Returns the level that a new process reports for its read, and whether it finds the item."""
    headers = {key: value for key, value in headers.items() if key != "host"}
    with SERVICES[name](site) as url:
        response = site.http.get(f"{url}/items/{item}", headers=headers)
        reasons = site.http.get(f"{url}/reads-without-evidence").json()
    assert response.status_code in {200, 404}
    return _level_of(reasons), response.is_success


def sdk(site, region, headers, timeout_s):
    def wait(client):
        with use_context(find_context(headers)):
            client.wait_request(
                service=SERVICE, timeout=timeout_s, on_timeout="raise", on_missing="raise"
            )

    return _in_python(site, region, headers, wait)


def lambda_function(site, region, headers, timeout_s):
    def wait(client):
        handler = rendezvous_handler(client, wait_for=[SERVICE], reserve=0)(lambda *_: None)
        invocation = SimpleNamespace(get_remaining_time_in_millis=lambda: timeout_s * 1_000)
        handler({"httpMethod": "GET", "requestContext": {}, "headers": headers}, invocation)

    return _in_python(site, region, headers, wait)


def plain_grpc(site, region, headers, timeout_s):
    request = json_format.ParseDict(_wait(region, headers, timeout_s), pb.WaitRequestRequest())
    with grpc.insecure_channel(site.nodes[region]["grpc"]) as channel:
        answer = MetadataServiceStub(channel).WaitRequest(request, timeout=timeout_s + PATIENCE_S)
    return _level_in(json_format.MessageToDict(answer))


def json_api(site, region, headers, timeout_s):
    url = f"http://{site.nodes[region]['http']}/v1/WaitRequest"
    response = site.http.post(url, json=_wait(region, headers, timeout_s))
    assert response.is_success, response.text
    return _level_in(response.json())


def hook(site, region, headers, timeout_s):
    query = {"service": SERVICE, "region": region, "timeout": f"{timeout_s}s"}
    sent = {name: value.encode() for name, value in headers.items() if name == CONTEXT_HEADER}
    url = f"http://{site.nodes[region]['http']}/v1/wait"
    response = site.http.get(url, params=query, headers=sent)
    assert response.status_code in {200, 503}, response.text
    return response.headers["rendezvous-level"] if response.is_success else NONE


NODE_WAITS = {"gRPC": plain_grpc, "JSON": json_api, "/v1/wait": hook}
"""The waits in which the node itself reads the context."""
WAITS = {"SDK": sdk, "Lambda": lambda_function, **NODE_WAITS}


def _in_python(site, region, headers, wait):
    """Returns the level that the errors and the metric of the SDK show for a wait."""
    before = Counter(reads_without_evidence())
    with Client(site.nodes[region]["grpc"], region=region) as client:
        try:
            wait(client)
        except (errors.DeadlineExceeded, errors.VisibilityUnknown, errors.RequestNotFound):
            return NONE
        except errors.InvalidArgument:
            if find_context(headers):
                raise
            return NONE  # The SDK refuses to wait without a context.
    return _level_of(Counter(reads_without_evidence()) - before)


def _level_of(counts):
    reasons = {reason for reason, count in counts.items() if count}
    if not reasons:
        return FRESH
    return OWN_WRITES if reasons <= {"own_writes", "distant_primary"} else NONE


def _wait(region, headers, timeout_s):
    return {
        "context": headers.get(CONTEXT_HEADER, ""),
        "scope": {"services": [SERVICE], "region": region},
        "timeout": f"{timeout_s}s",
    }


def _level_in(answer):
    return answer["level"].removeprefix("READ_LEVEL_").lower()
