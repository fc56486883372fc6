"""The unmodified PySyncObj loses acknowledged writes when a leader dies. Our rules keep them.

Both get the same story. Each link keeps its order, as TCP does, and no disk fails. The library has
a journal, and its default sizes and timeouts. Only its network and its clock are stand-ins.

The cause is F1 in replication/DESIGN.md. An acknowledgement makes the library's leader send the
later entries again. Its follower then deletes all of them, and stores only those of one message.
"""

from __future__ import annotations

from collections import defaultdict

import pysyncobj.syncobj
import pytest
from pysyncobj import FAIL_REASON, SyncObj, SyncObjConf
from pysyncobj.batteries import ReplList
from pysyncobj.node import Node
from pysyncobj.transport import Transport

from chaos.benches.raft_bench import RaftBench

WRITES = list(range(10))
WRITE_BYTES = 40_000
"""Together, the writes need several messages in both implementations."""


def test_the_library_loses_acknowledged_writes(library):
    kill_the_leader_between_two_messages(library)
    assert library.acknowledged == WRITES
    assert library.applied("b") == library.applied("c") == [0, 1, 2, 99]


def test_our_rules_keep_them():
    ours = Ours()
    kill_the_leader_between_two_messages(ours)
    assert ours.acknowledged == WRITES
    assert ours.applied("b") == ours.applied("c") == [*WRITES, 99]


def test_the_library_keeps_them_if_its_leader_dies_a_moment_later(library):
    kill_the_leader_between_two_messages(library, last_messages=None)
    assert library.applied("b") == library.applied("c") == [*WRITES, 99]


def kill_the_leader_between_two_messages(cluster, last_messages=1):
    """`a` leads, and commits with `b`. The link to `c` is slow, and delivers nothing in time."""
    cluster.elect("a")
    for number in WRITES:
        cluster.write("a", number)
    cluster.deliver("a", "b")  # `b` stores and acknowledges every write.
    cluster.deliver("b", "a", 1)
    cluster.heartbeat("a")  # `a` has seen only the first acknowledgement.
    cluster.deliver("b", "a")  # `a` tells its callers that all writes have succeeded.
    cluster.deliver("a", "b", last_messages)
    cluster.kill("a")
    cluster.elect("b")
    cluster.write("b", 99)
    cluster.settle("b")


class Ours:
    """Three members with our rules."""

    def __init__(self):
        self.bench = RaftBench("a", "b", "c")
        self.elect, self.kill = self.bench.elect, self.bench.cut

    @property
    def acknowledged(self):
        """A node answers a write when it applies it."""
        return self.applied("a")

    def applied(self, name):
        return [payload[0] for payload in self.bench[name].applied]

    def write(self, leader, number):
        self.bench.propose(leader, bytes([number]) * WRITE_BYTES)

    def heartbeat(self, _leader):
        self.bench.advance(self.bench.timers.heartbeat_s)

    def deliver(self, sender, receiver, count=None):
        for letter in self.bench.on_the_way(sender=sender, receiver=receiver)[:count]:
            self.bench.deliver(letter)

    def settle(self, _leader):
        self.bench.settle()


@pytest.fixture
def library(tmp_path, monkeypatch):
    cluster = Library()
    monkeypatch.setattr(pysyncobj.syncobj, "monotonicTime", lambda: cluster.now_s)
    cluster.start(tmp_path)
    yield cluster
    for member in cluster.members.values():
        member.destroy()


class Library:
    """Three members of PySyncObj, which replicate its own list."""

    def __init__(self):
        self.now_s, self.members, self.acknowledged = 0.0, {}, []
        self.lists = {name: ReplList() for name in "abc"}
        self.links = {name: Links() for name in "abc"}

    def start(self, directory):
        for name, links in self.links.items():
            others = [Node(other) for other in self.links if other != name]
            settings = SyncObjConf(autoTick=False, journalFile=str(directory / name))
            self.members[name] = SyncObj(
                Node(name), others, settings, [self.lists[name]], transport=links
            )
            for other in others:
                links._onNodeConnected(other)

    def elect(self, name):
        self.now_s += SyncObjConf().raftMaxTimeout
        self.settle(name)  # This member is the first to notice its timeout.
        assert self.members[name].getStatus()["leader"] == Node(name)

    def kill(self, name):
        self.members.pop(name).destroy()

    def applied(self, name):
        return [payload[0] for payload in self.lists[name].rawData()]

    def write(self, leader, number):
        def answered(_result, error):
            if error == FAIL_REASON.SUCCESS and leader == "a":
                self.acknowledged.append(number)

        self.lists[leader].append(bytes([number]) * WRITE_BYTES, callback=answered)
        self.members[leader].doTick()
        self.heartbeat(leader)  # The library sends entries only with its heartbeats.

    def heartbeat(self, leader):
        self.now_s += 1.01 * SyncObjConf().appendEntriesPeriod
        self.members[leader].doTick()

    def deliver(self, sender, receiver, count=None):
        in_flight = self.links[sender].in_flight[receiver]
        for _ in in_flight[:count]:
            self.links[receiver]._onMessageReceived(Node(sender), in_flight.pop(0))
        self.members[receiver].doTick()

    def settle(self, leader):
        for _ in range(5):
            self.heartbeat(leader)
            for follower in sorted(self.members.keys() - {leader}):
                self.deliver(leader, follower)
                self.deliver(follower, leader)


class Links(Transport):
    """Keeps the messages of one member until the test delivers them."""

    def __init__(self):
        super().__init__(None, None, ())
        self.in_flight = defaultdict(list)

    def send(self, node, message):
        self.in_flight[node.id].append(message)
        return True
