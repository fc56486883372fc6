"""The bootstrap, in every order of events: one emptied directory creates no second cluster.

Three new nodes exchange handshakes, restart, and lose their directory. What a node knows of another
one is the last handshake that it received, which may be out of date forever. `Bootstrap` makes all
decisions. The search only delivers handshakes and invitations, and remembers the states.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from itertools import permutations
from typing import Any

import pytest

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.raft.bootstrap import Bootstrap
from rendezvous_raft.cluster.replication.raft.links.handshakes import Handshake
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth, Epoch
from rendezvous_raft.cluster.replication.raft.log.payloads import encode_membership
from rendezvous_raft.protocol.membership import MemberConfig, Membership
from rendezvous_raft.types import NodeName, Region, Standing

NAMES = ("n1", "n2", "n3")
LISTED = Membership(
    tuple(MemberConfig(NodeName(name), Region("eu"), f"{name}:1") for name in NAMES)
)
Heard = tuple[Handshake | None, ...]
NOBODY: Heard = (None, None, None)


def with_non_voters(*names: str) -> Membership:
    marked = (replace(m, standing=Standing.NON_VOTER) for m in LISTED.members if m.name in names)
    return LISTED.with_members(marked)


@dataclass(frozen=True, slots=True)
class Node:
    """One machine: its directory, the cluster that has admitted it, and what it has heard."""

    number: int
    members: Membership | None = None
    heard: Heard = NOBODY


State = tuple[int, ...]


class Newcomer:
    """A `Bootstrap` of one node, with what it decided."""

    def __init__(
        self, index: int, node: Node, listed: Membership = LISTED, *, may_bootstrap: bool = True
    ) -> None:
        self.joined: Membership | None = None
        self.problems: dict[str, str] = {}
        self.bootstrap = Bootstrap(
            next(member for member in listed.members if member.name == NAMES[index]),
            listed,
            "c",
            birth=Birth(node.number, may_bootstrap=may_bootstrap),
            identity=0,
            epoch=Epoch(1, 1),
            problem_with=self.problems.get,
            has_news=lambda: None,
            joined=self._join,
        )
        for handshake in filter(None, node.heard):
            self.bootstrap.hear(handshake)

    def _join(self, members: Membership, _birth: Birth) -> bool:
        self.joined = members
        return True


class Search:
    """Tries every order of events.

    Nodes are numbered, so that each step of a node is computed only once.
    """

    def __init__(self, listed: Membership = LISTED) -> None:
        self._listed = listed
        self.nodes: list[Node] = []
        self._numbers: dict[Node, int] = {}
        self._handshakes: dict[tuple[int, int], Handshake] = {}
        self._heard: dict[tuple[int, int, int, int], int] = {}
        self._restarted = cache(lambda old: self.number_of(replace(self.nodes[old], heard=NOBODY)))

    def number_of(self, node: Node) -> int:
        if node not in self._numbers:
            self._numbers[node] = len(self.nodes)
            self.nodes.append(node)
        return self._numbers[node]

    def handshake_of(self, index: int, number: int) -> Handshake:
        if (index, number) not in self._handshakes:
            node = self.nodes[number]
            if node.members is None:
                handshake = Newcomer(index, node, self._listed).bootstrap.handshake_for(
                    NodeName("somebody")
                )
            else:
                address, identity = f"{NAMES[index]}:1", node.members.identity
                handshake = Handshake(NAMES[index], address, Birth(node.number), identity=identity)
            self._handshakes[index, number] = handshake
        return self._handshakes[index, number]

    def after_hearing(self, index: int, number: int, speaker: int, other: int) -> int:
        """Returns the node after it heard another one, which also invites it if it is admitted."""
        key = (index, number, speaker, other)
        if key not in self._heard:
            node, members = self.nodes[number], self.nodes[other].members
            handshake = self.handshake_of(speaker, other)
            heard = (*node.heard[:speaker], handshake, *node.heard[speaker + 1 :])
            node = replace(node, heard=heard)
            if node.members is None:
                newcomer = Newcomer(index, node, self._listed)
                named = None if members is None else members.find(NAMES[index])
                if members is not None and named is not None and named.incarnation == node.number:
                    newcomer.bootstrap.invited(encode_membership(members))
                node = replace(node, members=newcomer.joined)
            self._heard[key] = self.number_of(node)
        return self._heard[key]

    def steps(self, state: State, left: int) -> Iterator[tuple[str, State, int]]:
        """Yields everything that can happen next."""
        for index, number in enumerate(state):
            name, node = NAMES[index], self.nodes[number]
            after = [
                (f"{name} hears {NAMES[speaker]}", self.after_hearing(index, number, speaker, o))
                for speaker, o in enumerate(state)
                if speaker != index
            ]
            after.append((f"{name} restarts", self._restarted(number)))
            for what, new_number in after:
                yield what, (*state[:index], new_number, *state[index + 1 :]), left
            if left:
                emptied = self.number_of(Node(node.number + 10))  # no other directory has it
                yield f"{name} is emptied", (*state[:index], emptied, *state[index + 1 :]), left - 1

    def able_to_elect(self, state: State) -> frozenset[Membership]:
        """Returns the clusters of which a majority of the voters' directories is left."""
        nodes, voters = [self.nodes[number] for number in state], self._listed.voters()
        holding = [
            node.members
            for name, node in zip(NAMES, nodes, strict=True)
            if node.members is not None
            and name in voters
            and (named := node.members.find(name)) is not None
            and named.incarnation == node.number
        ]
        return frozenset(each for each in holding if 2 * holding.count(each) > len(voters))

    def find_loss(self, *, emptied: int) -> tuple[list[str], int]:
        """Looks for a second cluster beside a living directory of an earlier one.

        Both must have been able to elect a leader. Returns the events that lead there, and the
        number of states.
        """
        begin = tuple(self.number_of(Node(number)) for number in (1, 2, 3))
        start = (begin, emptied, frozenset[Membership]())
        came_from: dict[Any, tuple[Any, str]] = {start: (None, "")}
        queue = deque([start])
        able_to_elect = cache(self.able_to_elect)
        while queue:
            state, left, could = at = queue.popleft()
            for what, after, remaining in self.steps(state, left):
                able = able_to_elect(after) if after != state else could
                following = (after, remaining, could | able)
                if following in came_from:
                    continue
                came_from[following] = (at, what)
                queue.append(following)
                held = {self.nodes[number].members for number in after}
                if any(old in held and old != new for new in able for old in could):
                    return _story(came_from, following), len(came_from)
        return [], len(came_from)


def _story(came_from: dict[Any, tuple[Any, str]], state: Any) -> list[str]:
    story = []
    while state is not None:
        state, what = came_from[state]
        story.append(what)
    return story[::-1]


@pytest.mark.slow
@pytest.mark.parametrize(
    "non_voters", [(), pytest.param(("n2", "n3"), marks=pytest.mark.long)], ids=str
)
def test_one_emptied_directory_bootstraps_no_second_cluster(non_voters: tuple[str, ...]) -> None:
    story, states = Search(with_non_voters(*non_voters)).find_loss(emptied=1)
    assert not story, "; ".join(story)
    assert states > 1_000


def test_without_the_second_round_it_would(monkeypatch: pytest.MonkeyPatch) -> None:
    def bootstrap_at_once(self: Bootstrap) -> None:
        initial_members = self._initial_members()
        if initial_members is not None:
            self._finish(initial_members, self._birth)

    monkeypatch.setattr(Bootstrap, "bootstrap_if_agreed", bootstrap_at_once)
    story, _ = Search().find_loss(emptied=1)
    assert "emptied" in " ".join(story)


# Single decisions


def new(number: int, name: str = "n1", **changes: Any) -> Handshake:
    """Returns the handshake of a new directory that has heard nobody."""
    index = NAMES.index(name)
    handshake = Newcomer(index, Node(number)).bootstrap.handshake_for(NodeName("n"))
    return replace(handshake, **changes)


def test_a_single_node_bootstraps_at_once() -> None:
    alone = Membership(LISTED.members[:1])
    newcomer = Newcomer(0, Node(7), alone)
    newcomer.bootstrap.bootstrap_if_agreed()
    assert newcomer.joined is not None
    assert newcomer.joined.identity
    assert newcomer.joined.members[0].incarnation == 7


def test_two_clusters_of_the_same_names_have_different_identities() -> None:
    alone = Membership(LISTED.members[:1])
    found = []
    for number in (7, 8):
        newcomer = Newcomer(0, Node(number), alone)
        newcomer.bootstrap.bootstrap_if_agreed()
        found.append(newcomer.joined)
    assert found[0] is not None
    assert found[1] is not None
    assert found[0].identity != found[1].identity


@pytest.mark.parametrize(
    ("heard", "reason"),
    [
        ([], "waiting for n2 (n2:1: no answer yet), n3"),
        ([new(2, "n2")], "waiting for n3 (n3:1: no answer yet): it may have this cluster's data"),
        ([new(2, "n2", listed=5)], "n2 lists other members than this node"),
        ([new(2, "n2", birth=Birth(2, may_bootstrap=False))], "n2 only joins an existing cluster"),
        (
            [new(2, "n2", is_member=True, identity=255, receiver_directory=-1)],
            "n2 belongs to cluster 00000000000000ff, which does not list n1; run `rendezvous clus",
        ),
        (
            [new(2, "n2", is_member=True, identity=255)],
            (
                "n2 belongs to this node's cluster, but only 1 of 3 members have its data and"
                " answer; start the others that have data. Only if their disks are lost, run"
                " `rendezvous cluster recover` for n2, which discards the writes that only they had"
            ),
        ),
        (
            # n2 has bootstrapped the cluster a moment before n1.
            [new(2, "n2", is_member=True, identity=255, receiver_directory=1)],
            "n2 belongs to cluster 00000000000000ff, and invites n1",
        ),
    ],
)
def test_a_waiting_node_says_why(heard: list[Handshake], reason: str) -> None:
    newcomer = Newcomer(0, Node(1))
    for handshake in heard:
        newcomer.bootstrap.hear(handshake)
    assert reason in newcomer.bootstrap.why_waiting()
    assert newcomer.joined is None


def test_an_operator_can_bootstrap_without_a_member_that_never_had_data() -> None:
    first, second = Newcomer(0, Node(1)), Newcomer(1, Node(2))
    nodes = (first.bootstrap, second.bootstrap)
    for _ in range(2):
        first.bootstrap.hear(nodes[1].handshake_for(NodeName("n1")))
        second.bootstrap.hear(nodes[0].handshake_for(NodeName("n2")))
    assert first.joined is None
    first.bootstrap.bootstrap_without(["n3"])
    for _ in range(3):
        second.bootstrap.hear(nodes[0].handshake_for(NodeName("n2")))
        first.bootstrap.hear(nodes[1].handshake_for(NodeName("n1")))
    assert first.joined == second.joined
    assert first.joined is not None
    # The missing member keeps its place in the majority, so no other half can bootstrap a cluster.
    assert first.joined.voters() == NAMES
    assert [member.incarnation for member in first.joined.members] == [1, 2, 0]


def test_a_minority_cannot_bootstrap_a_cluster() -> None:
    newcomer = Newcomer(0, Node(1))
    with pytest.raises(errors.InvalidArgument, match="names 2 of 3 members"):
        newcomer.bootstrap.bootstrap_without(["n2", "n3"])
    with pytest.raises(errors.Unavailable, match="do not answer are now: n2, n3"):
        newcomer.bootstrap.bootstrap_without(["n3"])
    with pytest.raises(errors.InvalidArgument, match="'n9' is not in `members`"):
        newcomer.bootstrap.bootstrap_without(["n9"])


def test_a_node_that_joins_bootstraps_nothing() -> None:
    newcomer = Newcomer(0, Node(1), Membership(LISTED.members[:1]), may_bootstrap=False)
    newcomer.bootstrap.bootstrap_if_agreed()
    assert newcomer.joined is None


# Non-voters


def talk(*newcomers: Newcomer) -> None:
    """Delivers handshakes until nobody has anything new to say."""
    for _ in range(4):
        for speaker, listener in permutations(newcomers, 2):
            listener.bootstrap.hear(speaker.bootstrap.handshake_for(NodeName("n")))


def test_initial_members_without_non_voters_send_the_released_handshake() -> None:
    nodes = [Newcomer(index, Node(index + 1)) for index in range(3)]
    talk(*nodes)
    handshake = nodes[0].bootstrap.handshake_for(NodeName("n2"))
    assert (handshake.listed, handshake.proposal) == (0x1AFD220A5D7F9EE2, 0xD2463A72493ECA9B)


def test_initial_members_agree_on_a_non_voter() -> None:
    nodes = [Newcomer(index, Node(index + 1), with_non_voters("n3")) for index in range(3)]
    talk(*nodes)
    assert nodes[0].joined == nodes[1].joined == nodes[2].joined
    assert nodes[0].joined.voters() == ("n1", "n2")
    assert nodes[0].joined.find("n3").incarnation == 3
    # The same directories with other voters are another cluster.
    assert nodes[0].joined.identity != 0xD2463A72493ECA9B


@pytest.mark.parametrize("others", [(), ("n2",)])
def test_nodes_that_disagree_about_a_non_voter_bootstrap_nothing(others: tuple[str, ...]) -> None:
    lists = (with_non_voters("n3"), with_non_voters("n3"), with_non_voters(*others))
    nodes = [Newcomer(index, Node(index + 1), listed) for index, listed in enumerate(lists)]
    talk(*nodes)
    assert [node.joined for node in nodes] == [None] * 3
    assert "n3 lists other members" in nodes[0].bootstrap.why_waiting()


def test_an_operator_needs_a_majority_of_the_voters() -> None:
    listed = with_non_voters("n2", "n3")
    voter, second, third = (Newcomer(index, Node(index + 1), listed) for index in range(3))
    talk(second, third)
    with pytest.raises(errors.InvalidArgument, match="names 1 of 1 voters"):
        second.bootstrap.bootstrap_without(["n1"])
    voter.bootstrap.bootstrap_without(["n2", "n3"])
    assert voter.joined.voters() == ("n1",)


def test_advice_to_a_waiting_node_knows_non_voters() -> None:
    member = new(2, "n2", is_member=True, identity=255)
    unlisted = Newcomer(
        0, Node(1, heard=(replace(member, receiver_directory=-1),)), with_non_voters("n1")
    )
    assert unlisted.bootstrap.why_waiting().endswith(" --non-voter`")
    emptied = Newcomer(0, Node(1, heard=(member,)), with_non_voters("n2"))
    assert "only 0 of 2 voters have its data" in emptied.bootstrap.why_waiting()
