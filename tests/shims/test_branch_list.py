"""The list of branches that an item carries: which branches an overwrite keeps."""

from __future__ import annotations

import asyncio
import time

import pytest

from rendezvous_raft import Unavailable
from rendezvous_raft.protocol.markers import BRANCHES_PER_ITEM_MAX, MARKER_TTL_S, ListedBranch
from rendezvous_raft.shims.branch_list import (
    MarkerOverflow,
    Pruner,
    add,
    make_room,
    make_room_async,
)
from rendezvous_raft.testing import TestServer

NOW_S = int(time.time())


def fill(server: TestServer) -> list[ListedBranch]:
    """Returns a list that is one branch too long. All but the last are registered and open."""
    client = server.client()
    branches = []
    for number in range(BRANCHES_PER_ITEM_MAX):
        with client.request() as request:
            client.register_branch("posts", regions=["eu"], branch_id=f"b{number}")
            branches.append(ListedBranch(f"b{number}", request.request_id, NOW_S - 300))
    return [*branches, ListedBranch("new", "r", NOW_S)]


def test_the_text_form_is_read_back() -> None:
    entry = ListedBranch("a/b:c@d", "r.1", 1_700_000_000)
    assert ListedBranch.parse(str(entry)) == entry


def test_an_overwrite_drops_only_expired_branches() -> None:
    old = ListedBranch("old", "r", NOW_S - MARKER_TTL_S)
    open_branch = ListedBranch("open", "r", NOW_S - MARKER_TTL_S + 1)
    new = ListedBranch("new", "r", NOW_S)
    assert add([old, open_branch], new) == [open_branch, new]
    assert add([new, open_branch], new) == [open_branch, new]


def test_a_full_list_drops_the_branches_that_are_closed(rendezvous_server: TestServer) -> None:
    branches = fill(rendezvous_server)
    rendezvous_server.client().close_branch("b3", all_regions=True)
    kept = [entry for entry in branches if entry.branch_id != "b3"]
    assert make_room(rendezvous_server.client(), branches) == kept
    assert asyncio.run(make_room_async(rendezvous_server.async_client(), branches)) == kept


def test_nothing_is_dropped_from_a_list_of_open_branches(rendezvous_server: TestServer) -> None:
    branches = fill(rendezvous_server)
    with pytest.raises(MarkerOverflow, match="nothing was written"):
        make_room(rendezvous_server.client(), branches)


def test_a_branch_may_still_be_registered_while_it_is_young(rendezvous_server: TestServer) -> None:
    branches = fill(rendezvous_server)
    rendezvous_server.client().close_branch("b3", all_regions=True)
    young = ListedBranch("young", "unknown", NOW_S - 1)
    forgotten = ListedBranch("forgotten", "unknown", NOW_S - 1_000)
    kept = make_room(rendezvous_server.client(), [young, forgotten, *branches[1:]])
    assert young in kept
    assert forgotten not in kept


def test_the_write_of_a_dead_writer_stays_listed_for_two_weeks(rendezvous_server):
    unregistered = ListedBranch("unregistered", "unknown", NOW_S - 14 * 86_400)
    *older, new = fill(rendezvous_server)
    rendezvous_server.become_visible("posts")
    branches = add([unregistered, *older], new)
    assert make_room(rendezvous_server.client(), branches) == [unregistered, new]


def test_an_instrumented_write_is_never_refused(rendezvous_server, monkeypatch, caplog):
    monkeypatch.setattr("rendezvous_raft.shims.branch_list.PRUNING_S", 60)
    branches, pruner = fill(rendezvous_server), Pruner(rendezvous_server.client())
    assert pruner.make_room(branches) == branches
    assert pruner.make_room(branches, bytes_max=len(str(branches[-1]))) == branches[-1:]
    assert "no room for the branches b0, b1" in caplog.text
    rendezvous_server.become_visible("posts")
    assert pruner.make_room(branches) == branches[-1:]
    rendezvous_server.fail_next(Unavailable("no node answers"), "describe_request")
    assert pruner.make_room(branches) == branches
    assert pruner.make_room(branches) == branches, "it does not ask again at once"
