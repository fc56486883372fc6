"""Plays the scenes in `transcripts/`, which show Raft message by message.

`--rewrite` renews the files. The assertions here state what no rewrite may change.
"""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from bench_members import newcomer, standing
from transcript import Transcript

from rendezvous_raft.cluster.replication.raft.leadership_transfer import transfer_leadership
from rendezvous_raft.types import Standing

TRANSCRIPTS = Path(__file__).with_name("transcripts")


@pytest.fixture
def bench():
    """Returns three members, of which a leads in term 1."""
    bench = Transcript("a", "b", "c")
    bench.elect("a")
    return bench


def test_an_election(golden):
    bench = Transcript("a", "b", "c")
    bench.say(
        "Nobody leads. The member whose random election timeout expires first asks for pre-votes."
        " A pre-vote changes no term, so a member that cannot win disturbs nobody."
    )
    bench.await_message("pre_vote")
    candidate = bench.letters[0].sender
    bench.hop()
    bench.say("With pre-votes from a majority, the member begins term 1 and votes for itself.")
    bench.hop()
    bench.say("Each voter stores its vote before it replies. One reply completes the majority.")
    bench.hop()
    bench.hop()
    bench.say(
        "The leader has appended a no-op, because it may only commit by an entry of its own term."
        " The followers learn from the first append who leads. The empty appends are heartbeats."
    )
    bench.settle()
    assert bench.leaders() == [candidate]
    assert {(one.raft.leader, one.raft.commit_index) for one in bench} == {(candidate, 2)}
    golden(TRANSCRIPTS / "election.txt", bench.text())


def test_a_lost_leader(bench, golden):
    bench.say("The leader is cut off. It appends a command that reaches nobody.")
    bench.cut("a")
    bench.propose("a", b"lost")
    bench.say("The followers hear no heartbeat, and elect one of themselves.")
    bench.await_message("pre_vote")
    bench.settle()
    (leader,) = {*bench.leaders()} - {"a"}
    bench.say("Two of three members are a quorum, so the new leader can commit.")
    bench.propose(leader, b"kept")
    bench.settle()
    bench.say(
        "The network heals. The old leader learns of term 2, and replaces its uncommitted entry"
        " with the entries of the new leader."
    )
    bench.heal()
    bench.settle()
    assert bench.leaders() == [leader]
    assert [one.applied for one in bench] == [[b"kept"]] * 3
    golden(TRANSCRIPTS / "lost_leader.txt", bench.text())


def test_a_snapshot_for_a_lagging_follower(bench, golden):
    bench.say("While c is cut off, the others commit two commands.")
    bench.cut("c")
    bench.propose("a", b"x")
    bench.propose("a", b"y")
    bench.settle()
    bench.say("The leader takes a snapshot at index 4, and drops the entries that it contains.")
    bench["a"].snapshot = (4, 1, b"0123456789")
    bench["a"].raft.compact_log(4)
    bench.say("One more command follows the snapshot.")
    bench.propose("a", b"z")
    bench.settle()
    bench.say(
        "When c returns, the leader no longer has the entries that c lacks. It sends the snapshot"
        " in chunks, which have four bytes here, and then the rest of the log."
    )
    bench.heal()
    bench.settle()
    assert (bench["c"].log.base_index, bench["c"].applied) == (4, [b"z"])
    golden(TRANSCRIPTS / "snapshot.txt", bench.text())


def test_a_change_of_members(golden):
    bench = Transcript("a", "b")
    bench.elect("a")
    leader = bench["a"].raft
    bench.say(
        "An operator adds c. A membership is a log entry, and counts as soon as it is in the log."
        " A joining member has no vote, so the quorum does not depend on it."
    )
    leader.propose_membership(leader.membership.with_member(newcomer("c")))
    bench.settle()
    assert standing(bench, "b", "c") is Standing.JOINING
    bench.say(
        "c starts with an empty directory. Its handshakes ask the members to admit it, and b"
        " passes that on. A second entry records the number of the directory. c then receives the"
        " log. When it has caught up, a third entry gives it a vote."
    )
    bench.begin_anew("c", 3)
    bench.pass_time(10)
    assert [standing(bench, name, "c") for name in "abc"] == [Standing.VOTER] * 3
    bench.say("The operator removes b. The new quorum, a and c, commits that entry.")
    leader.propose_membership(leader.membership.without("b"))
    bench.settle()
    assert [one.name for one in bench["c"].committed().members] == ["a", "c"]
    golden(TRANSCRIPTS / "change_of_members.txt", bench.text())


async def test_a_transfer_of_the_leadership(bench, golden):
    async def let_the_transfer_react():
        for _ in range(5):
            await asyncio.sleep(0)

    bench.say(
        "An operator asks a to hand over to b while a command is in flight. The leader takes no"
        " more proposals, and waits until b has the whole log."
    )
    bench.propose("a", b"x")
    transfer = asyncio.create_task(
        transfer_leadership(bench["a"].raft, "b", bench.clock.now_s + 60)
    )
    await let_the_transfer_react()
    assert not bench.on_the_way("timeout_now")
    bench.settle()
    await let_the_transfer_react()
    bench.say(
        "The leader tells b to start an election at once. b needs no pre-votes, and the others"
        " vote although they have just heard a leader. No timeout has to expire."
    )
    bench.settle()
    assert bench.leaders() == ["b"]
    await transfer
    golden(TRANSCRIPTS / "transfer.txt", bench.text())


def test_a_commit_in_one_round_trip(bench, golden):
    leader, follower = bench["a"], bench["b"]
    leader.store.syncs_at_once = follower.store.syncs_at_once = False
    bench.say(
        "A client writes at the follower b, which forwards the command to the leader. c is cut off,"
        " and the disks of a and b sync only when this transcript says so."
    )
    bench.cut("c")
    follower.clients.forward(1, b"x")
    bench.hop()
    bench.say("The leader sends the entry while its own disk is still writing it.")
    bench.hop()
    bench.say("The leader's disk has the entry. The leader announces that with `durable`.")
    leader.sync()
    bench.hop()
    assert follower.applied == []
    bench.say(
        "The disk of b has it too. Two of three disks are a majority, so b commits and can answer"
        " its client. That took one round trip: from b to a, and back."
    )
    follower.sync()
    assert (follower.applied, leader.applied) == ([b"x"], [])
    bench.say("The leader commits later, when the reply of b arrives.")
    bench.settle()
    assert leader.applied == [b"x"]
    golden(TRANSCRIPTS / "commit_in_one_round_trip.txt", bench.text())


def test_heartbeats(bench, golden):
    bench.say(
        "An idle leader doubles its heartbeat interval from 50 to 100 ms. Every second heartbeat is"
        " then a `commit`, which gets no reply."
    )
    bench.pass_time(510)
    bench.say("A command comes every 40 ms. Its entry and the replies replace the heartbeat.")
    for command in (b"x", b"y", b"z"):
        bench.propose("a", command)
        bench.settle()
        bench.pass_time(40)
    bench.say("The next heartbeat follows the last entry after the short interval.")
    bench.pass_time(20)
    bench.say("c is cut off. When it has been silent for 300 ms, the short interval applies again.")
    bench.cut("c")
    bench.pass_time(510)
    assert (bench.leaders(), bench["b"].raft.term) == (["a"], 1)
    golden(TRANSCRIPTS / "heartbeats.txt", bench.text())
