"""An argument of a wrong type either works, or gets an error that names it."""

from __future__ import annotations

import inspect
import re
import uuid
from dataclasses import fields, replace

import pytest
from either_client import call, collect
from fake_node import Hang

from rendezvous_raft.client import AsyncClient, BranchSpec, Client, CloseSpec, Hooks, MemberSpec
from rendezvous_raft.client.descriptions import ScopeDescription
from rendezvous_raft.context import RendezvousContext
from rendezvous_raft.errors import InvalidArgument, RendezvousError
from rendezvous_raft.shims.tracking import WriteTracker

ID = uuid.UUID(int=7)
WRONG = [ID, "a\ud800", b"\xff", b"a", 7, 1.5, None, [None], [ID], ["\udc00"], [[]], {"a": 1}]
VALID = {
    "request_id": "r",
    "service": "posts",
    "branch_id": "b",
    "name": "n4",
    "branches": [BranchSpec("posts")],
    "closes": [CloseSpec("b")],
    "member": MemberSpec("n4", "eu", "h:1", "h:2", "h:3"),
    "scope": ScopeDescription(("posts",), "eu", "", None, "", False),
}
METHODS = [
    name
    for name, method in inspect.getmembers(AsyncClient, inspect.isfunction)
    if name[0] != "_" and name not in {"close", "renew_connections", "request"}
]


class Sent(Exception):
    """The client has built the message."""


def wrong_values(name):
    """Yields each wrong value of an argument, with the field that its error must name."""
    yield from ((name, value) for value in WRONG)
    if name in {"branches", "closes", "member", "scope"}:
        is_list = isinstance(VALID[name], list)
        record = VALID[name][0] if is_list else VALID[name]
        for field in fields(record):
            for value in WRONG:
                changed = replace(record, **{field.name: value})
                yield field.name, [record, changed] if is_list else changed


@pytest.mark.may_time_out
@pytest.mark.parametrize("kind", [AsyncClient, Client])
@pytest.mark.parametrize("method", METHODS)
async def test_each_argument_of_each_method(kind, method):
    """Gives each argument each wrong value in turn, while the other arguments are valid.

    The transport raises `Sent` in place of sending, so no node is needed.
    """

    def stop(*_):
        raise Sent

    client, named = kind("127.0.0.1:1"), []
    client._transport.stream = stop
    client._transport.send = lambda sent, _: stop(sent.request.SerializeToString())
    run = collect if inspect.isasyncgenfunction(getattr(AsyncClient, method)) else call
    names = inspect.signature(getattr(client, method)).parameters
    valid = {name: VALID[name] for name in names if name in VALID}
    if "services" in names:
        valid.pop("service", None)
    with client.request():
        for name in names:
            for field, value in wrong_values(name):
                with pytest.raises((Sent, InvalidArgument)) as raised:
                    await run(client, method, **valid | {name: value})
                if raised.type is InvalidArgument:
                    named.append((field, raised.value.details["field"]))
    assert named
    assert [(field, said) for field, said in named if field not in said] == []


def test_the_message_says_where_and_what():
    client = Client("127.0.0.1:1")
    with pytest.raises(InvalidArgument, match=r"branches\[1\]: must be BranchSpec, not None"):
        client.register_branches([BranchSpec("posts", regions=None), None], request_id="r")
    with pytest.raises(InvalidArgument, match="request_id: must be str, not UUID; convert it"):
        client.wait_request(ID, tag=None)
    with pytest.raises(TypeError, match="sevrice"):
        client.wait_request(ID, sevrice="posts")


@pytest.mark.parametrize(
    "name", ["endpoints", "region", "timeout", "credentials", "hooks", "retry"]
)
@pytest.mark.parametrize("value", [ID, [None], "\ud800:1"], ids=ascii)
def test_the_constructor(name, value):
    with pytest.raises(InvalidArgument, match=name):
        Client(**{"endpoints": "127.0.0.1:1", name: value})


@pytest.mark.parametrize("value", [ID, 7, "\ud800"], ids=ascii)
def test_requests_and_shims_refuse_before_anything_is_written(value):
    client = Client("127.0.0.1:1")
    for name in ("request_id", "zone"):
        with pytest.raises(InvalidArgument, match=name), client.request(**{name: value}):
            pass
    valid = {"service": "posts", "regions": ["eu"]}
    for name, wrong in (("service", value), ("regions", [value]), ("tag", value)):
        with pytest.raises(InvalidArgument, match=name):
            WriteTracker(client, **valid | {name: wrong})
    for name in ("branch_id", "locator"):
        with client.request(), pytest.raises(InvalidArgument, match=name):
            WriteTracker(client, **valid).begin(**{name: value})


async def test_an_error_after_the_call_has_left_blames_no_argument(node, open_client):
    class Broken(Hooks):
        def attempt_ended(self, fact):
            raise TypeError("of the hook")

    with pytest.raises(TypeError, match="of the hook"):
        await call(open_client(node, hooks=Broken()), "close_branch", b"b")


@pytest.mark.may_time_out
async def test_a_timeout_names_the_time_of_the_whole_call(start_node, open_client, brisk):
    nodes = [await start_node(), await start_node()]
    for node in nodes:
        node.script["CheckRequest"].extend([Hang] * 100)
    client = open_client(*nodes, retry=replace(brisk, attempt_s_max=0.1))
    with pytest.raises(RendezvousError) as raised:
        await call(client, "check_request", "r", timeout=0.5)
    assert 0.4 <= float(re.search(r"within (\S+) s", str(raised.value))[1]) <= 0.5


@pytest.mark.parametrize(
    "name", ["request_id", "zone", "min_revision", "cluster_identity", "unacknowledged"]
)
@pytest.mark.parametrize("value", [ID, (None,)], ids=ascii)
def test_a_context(name, value):
    with pytest.raises(InvalidArgument, match=name):
        RendezvousContext(**{"request_id": "r", name: value})
