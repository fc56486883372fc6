"""The wait at a node that precedes a read, with both kinds of clients. The node is a stand-in.

A *gate* is a `WaitBeforeRead`: the services to wait for, and what to do without evidence. `STRICT`
raises an error then, and `LENIENT` lets the read go ahead and counts it in `world.counted`.
"""

from __future__ import annotations

import asyncio

import pytest
from support.gates import pass_gate
from tracking_bench import request, sync_and_async

from rendezvous_raft import errors
from rendezvous_raft.context import Session, use_session
from rendezvous_raft.tracking.reads.waits import WaitBeforeRead
from rendezvous_raft.tracking.sync_async import resolved, run_now

STRICT, LENIENT = WaitBeforeRead(["shop"]), WaitBeforeRead(["shop"], "proceed", "proceed", "us")
SETTLED = {"details": {"settled": "true"}}


def wait(gate, node, session):
    with use_session(session):
        return node.world.run(pass_gate(gate, node, 3))


@sync_and_async
@pytest.mark.parametrize("gate", [STRICT, LENIENT])
def test_the_node_gets_one_whole_wait_and_leaves_the_timeout_to_the_policy(node, gate):
    assert wait(gate, node, request()).revision == node.revision
    assert [vars(one) for one in node.calls] == [
        {
            "verb": "wait",
            "services": ["shop"],
            "region": gate.region,
            "timeout": 3,
            "on_timeout": "raise",
            "on_missing": gate.on_missing,
            "continues": False,
            "fresh": False,
        }
    ]


@sync_and_async
@pytest.mark.parametrize(("session", "verbs"), [(Session.private("r"), ""), (None, "wait")])
def test_only_a_request_that_cannot_have_writes_skips_the_node(node, session, verbs):
    wait(STRICT, node, session)
    assert node.verbs == verbs


@sync_and_async
def test_the_policy_decides_after_a_timeout(node, world):
    node.add("shop-1")
    with pytest.raises(errors.DeadlineExceeded):
        wait(STRICT, node, request())
    assert (wait(LENIENT, node, request()), world.counted) == (None, {"timeout": 1})


@sync_and_async
@pytest.mark.parametrize(
    ("error", "fields", "is_evidence"),
    [
        (errors.RequestNotFound("r"), None, True),
        (errors.RequestNotFound("r"), {"revision": 0}, True),
        (errors.RequestNotFound("r"), {"revision": 1}, False),
        (errors.RequestNotFound("r"), {"revision": 0, "unacknowledged": ("a",)}, False),
        (errors.RequestNotFound("r", **SETTLED), {"revision": 2}, True),
        (errors.RequestExpired("r"), {"revision": 0}, False),
        (errors.RequestExpired("r", **SETTLED), {"revision": 2}, True),
        (errors.RequestExpired("r", **SETTLED), {"unacknowledged": ("a",)}, False),
    ],
)
def test_an_unknown_request_is_evidence_only_if_it_cannot_have_open_writes(
    node, world, error, fields, is_evidence
):
    """The node answers with `error`. `fields` are those of the context; None: there is none."""
    node.error = error
    assert wait(LENIENT, node, fields and request(**fields)) is None
    assert world.counted == ({} if is_evidence else {"cannot_know": 1})


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        (("shop",), "services"),
        ((["shop"], "skip"), "on_timeout"),
        ((["shop"], "raise", "skip"), "on_missing"),
    ],
)
def test_a_mistaken_argument_is_named(arguments, name):
    with pytest.raises(errors.InvalidArgument, match=name):
        WaitBeforeRead(*arguments)


async def test_a_driver_may_answer_with_a_future():
    (future := asyncio.get_running_loop().create_future()).set_result("rows")
    assert await resolved(future) == await resolved("rows") == "rows"


def test_a_synchronous_call_cannot_use_a_connection_for_asyncio():
    with pytest.raises(RuntimeError, match="a connection for asyncio"):
        run_now(asyncio.sleep(0))
