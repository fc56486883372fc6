"""With `as_in_production`, a `TestServer` changes no path of the SDK or the node."""

from __future__ import annotations

import asyncio

import pytest

from rendezvous_raft import AsyncClient, Client, Overloaded, RendezvousError
from rendezvous_raft.cluster.server.api.series import Series
from rendezvous_raft.context import Session, request_writes
from rendezvous_raft.testing import TestServer, server


def test_our_fixture_has_the_clients_of_the_sdk(rendezvous_client, async_rendezvous_client):
    """A subclass would register its writes in threads, and not on the stream."""
    assert (type(rendezvous_client), type(async_rendezvous_client)) == (Client, AsyncClient)


@pytest.mark.parametrize("options", [{}, {"as_in_production": True}])
def test_only_the_default_registers_a_private_write_at_once(options, monkeypatch):
    onlookers = set()  # Other tests may have left a server running.
    for module in (request_writes, server):
        monkeypatch.setattr(module, "onlookers", onlookers)
    with TestServer(**options):
        assert Session.private("r").writes.defer("b", lambda: None) is bool(options)


async def test_calls_share_a_command_but_are_recorded_and_fail_alone(
    rendezvous_server, monkeypatch
):
    client, series, read = rendezvous_server.async_client(), [], Series.item
    monkeypatch.setattr(Series, "item", lambda *given: series.append(given) or read(*given))

    async def register(names):
        calls = (client.register_branch("s", request_id=one, branch_id=one) for one in names)
        return await asyncio.gather(*calls, return_exceptions=True)

    await register("a")  # the first answer says that the node takes series
    await register("bcdefghi")
    assert series
    rendezvous_server.fail_next(Overloaded("planned"))
    assert isinstance((await register("jklmn"))[0], Overloaded)
    assert "".join(call.branch_ids[0] for call in rendezvous_server.calls) == "abcdefghijklmn"
    assert "".join(sorted(rendezvous_server.open_branches())) == "abcdefghiklmn"


def test_a_failed_action_ends_a_wait_on_the_stream():
    node = TestServer(as_in_production=True)
    client = node.client()
    client.register_branch("s", request_id="r")
    node.when_blocked(lambda: 1 / 0)
    with pytest.raises(RendezvousError, match="ZeroDivisionError"):
        client.wait_request(request_id="r")
    with pytest.raises(ZeroDivisionError):
        node.close()


def test_a_stream_outlasts_a_jump_of_the_clock(rendezvous_server, rendezvous_client):
    rendezvous_client.register_branch("s", request_id="r")
    rendezvous_server.clock.advance(600)
    assert rendezvous_client.wait_request(request_id="r", timeout=0).timed_out
