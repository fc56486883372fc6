"""Lists of requests: every filter and order gives the right pages, at the cost of their length.

The first test changes a state at random, and compares the pages of `list_requests` with a plain
scan of all requests. The second counts function calls, to show that a page does not scan.
"""

from __future__ import annotations

import cProfile
import itertools
import random

import pytest
from core_builders import Log, branch

from rendezvous_raft.cluster.core import queries, sequences
from rendezvous_raft.cluster.core.commands import Close, CloseBranches, RegisterBranches
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.queries import RequestFilter
from rendezvous_raft.types import Status

STATUSES = (None, Status.OPEN, Status.CLOSED)


def listed(state, wanted, page_size):
    """Returns the ids on all pages of a list."""
    found, position = [], 0
    while position is not None:
        page, position = queries.list_requests(
            state, wanted, position=position, page_size=page_size
        )
        found += [request.request_id for request in page]
    return found


@pytest.mark.parametrize("blocks_max", [2, 10_000])
@pytest.mark.parametrize("seed", range(3))
def test_pages_have_what_a_scan_finds_while_requests_settle_reopen_and_expire(
    monkeypatch, seed, blocks_max
):
    # semantics: Q1.1
    # Tiny limits make a small state span many blocks.
    for module in (sequences, queries):
        monkeypatch.setattr(module, "BLOCK_LEN", 4)
    monkeypatch.setattr(queries, "LISTED_BLOCKS_MAX", blocks_max)
    monkeypatch.setattr("rendezvous_raft.cluster.core.model.UNPACKED_MAX", 2)
    chance, log = random.Random(seed), Log()
    state = log.machine.state
    for step in range(90):
        request_id = f"r{chance.randrange(step // 2 + 1)}"
        if step % 30 == 20:
            log.expire(*(one for one in state.requests if chance.random() < 0.7))
        elif step % 7 == 0:
            log.register(request_id)
        elif step % 3 == 0:
            log.close(chance.choice([*state.branches, "none"]), "eu")
        else:
            log.add(branch(f"b{step}", "eu", service=chance.choice("aab")), request_id=request_id)
    for status, service, newest_first in itertools.product(STATUSES, ("", *"abc"), (False, True)):
        expected = [
            request.request_id
            for request in state.requests.values()
            if status in {None, queries.request_status(request)}
            and (not service or queries.uses_service(request, service))
        ]
        for page_size in (1, 3, 100):
            found = listed(state, RequestFilter(status, service, newest_first), page_size)
            assert found == expected[:: -1 if newest_first else 1]


@pytest.fixture(scope="module")
def crowd():
    """Open mails and settled posts, and one request of each other kind in the middle."""
    machine = StateMachine()
    # By the number of the request: its service, and whether its branch is closed.
    rare = {5_000: ("mails", True), 5_001: ("posts", False), 5_002: ("rare", True)}
    for number in range(10_000):
        service, settles = rare.get(number) or (("posts", True) if number % 2 else ("mails", False))
        new = branch(f"b{number}", "eu", service=service)
        machine.apply(RegisterBranches(b"r%d" % number, f"r{number}", (new,), 0))
        if settles:
            machine.apply(CloseBranches(b"c%d" % number, (Close(new.branch_id, "eu"),), 0))
    return machine.state


@pytest.mark.parametrize("newest_first", [False, True])
@pytest.mark.parametrize(
    ("status", "service", "expected"),
    [
        (Status.CLOSED, "mails", ["r5000"]),
        (Status.OPEN, "posts", ["r5001"]),
        (None, "rare", ["r5002"]),
        (None, "never", []),
    ],
)
def test_a_page_does_not_read_the_requests_that_its_filter_leaves_out(
    crowd, status, service, expected, newest_first
):
    # semantics: Q1.1
    wanted = RequestFilter(status, service, newest_first)
    with cProfile.Profile() as profile:
        page, position = queries.list_requests(crowd, wanted, position=0, page_size=20)
    assert ([request.request_id for request in page], position) == (expected, None)
    assert sum(one.callcount for one in profile.getstats()) < len(crowd.requests) / 50
