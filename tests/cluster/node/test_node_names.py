"""Which names an answer reports as mistyped, and which known name it suggests."""

from __future__ import annotations

import pytest
from node_bench import branch, scope

from rendezvous_raft.cluster.core.past import Past
from rendezvous_raft.cluster.node.names import REPORTED_MAX, Names, nearest


@pytest.fixture
async def names(bench):
    state = bench.engine.machine.state
    state.past = Past("1")
    for name in ("post", "eu"), ("post", "us"), ("mail", "ap"):
        state.add_name(*name)
    return Names(bench.engine, bench.clock, bench.ids, list, list)


def told(found):
    return " ".join(f"{one.service}/{one.region}>{one.nearest}" for one in found)


@pytest.mark.parametrize(
    ("written", "asked", "expected"),
    [
        ("", scope("post", region="eu"), ""),
        ("", scope("post"), ""),
        ("", scope(region="ap"), ""),
        ("", scope("posts", region="eu"), "posts/>post"),
        ("", scope("post", region="US"), "post/US>us"),
        ("", scope("mail", region="eu"), "mail/eu>ap"),
        ("", scope("post", "mail", region="eu"), ""),
        ("", scope("post", "mail", region="US"), "/US>us"),
        ("", scope(region="AP"), "/AP>ap"),
        ("post/sa", scope("post", region="sa"), ""),
        ("own", scope("own", region="sa"), ""),
        ("own post/eu", scope("own", region="sa"), ""),
        ("own post/eu", scope(region="EU"), "/EU>eu"),
        ("post", scope("post", region="EU"), "post/EU>eu"),
        ("own", scope("owns"), "owns/>own own/>post"),
        ("post/EU", scope("post", region="eu"), "post/EU>eu"),
        ("post/EU", scope("post"), ""),
        ("mail/EU", scope("post", region="eu"), ""),
        ("mails/eu", scope("post", region="eu"), "mails/>mail"),
        ("mails/eu post/eu", scope("post", region="eu"), ""),
        ("posts/eu post/eu", scope("post", region="eu"), "posts/>post"),
        ("pots/eu post/eu", scope("post", region="eu"), "pots/>post"),
        ("potts/eu post/eu", scope("post", region="eu"), "potts/>post"),
        ("pottss/eu post/eu", scope("post", region="eu"), ""),
        ("x/eu", scope("post", region="eu"), "x/>post"),
        ("stop/eu post/eu", scope("post", region="eu"), ""),
    ],
)
async def test_a_wait_learns_of_the_names_that_may_hide_a_write(
    bench, names, written, asked, expected
):
    for service, *regions in (one.split("/") for one in written.split()):
        bench.opened(branch(service, *regions, service=service))
    assert told(names.of_wait("r1", asked)) == expected


async def test_a_registration_learns_of_a_few_names_once_each(names):
    usual = [
        branch("a", "sa", monitored=False),
        *[branch("b", service="mails")] * 9,
        branch("c", "US"),
    ]
    assert told(names.of_branches(usual)) == "mails/>mail post/US>us"
    assert told(names.of_branches([branch("a", "US"), branch("b", "US", "eu")])) == "post/US>us"
    assert len(names.of_branches([branch("a", *"abcdefgh")])) == REPORTED_MAX


@pytest.mark.parametrize(
    ("name", "known"),
    [("abcd", ["dcba", "bcda"]), ("ab", ["abcdefg", "abc"]), ("ab", ["bc", "cb"])],
)
def test_the_order_and_the_share_of_common_letters_count(name, known):
    assert nearest(name, known) == known[-1]
