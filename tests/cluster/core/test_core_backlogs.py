"""What an eviction leaves in doubt, and what ends that doubt."""

from __future__ import annotations

import json

import pytest
from core_builders import NOW_MS, Log, ulid

from rendezvous_raft.cluster.core import backlogs, evidence, hand_over
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.core.commands import (
    BACKLOGS_VERSION,
    BATCHES_VERSION,
    COVERAGE_VERSION,
)
from rendezvous_raft.cluster.core.past import ANY_TAG
from rendezvous_raft.cluster.core.results import Nothing, Rejected
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.protocol.shard_map import HOME, Shard, ShardState, request_id_in
from rendezvous_raft.types import BranchKind

HOUR_MS = 3_600_000


class Outage(Log):
    """Writes begin in eu. Each is a separate request."""

    def __init__(self, version=BACKLOGS_VERSION, identity="1", shard=HOME):
        super().__init__()
        self.at_ms, self.shard, self.requests = NOW_MS, shard, {}
        self.activate(version)
        self.begin_past(identity)

    def write(self, *seen_in, after_ms=2_000, service="post", tag="", late_ms=0, **options):
        self.at_ms += after_ms
        name = options.pop("name", f"{service}-{ulid(self.at_ms - late_ms - NOW_MS)}")
        self.requests[name] = request_id_in(self.shard, ulid(self.at_ms - NOW_MS))
        new = c.NewBranch(name, service, tag, BranchKind.REGIONAL, ("ap", "eu", "us"), **options)
        self.add(new, request_id=self.requests[name])
        self.see(name, *seen_in)
        return name

    def see(self, name, *regions):
        self.close_many(*(c.Close(name, region, in_order=True) for region in regions))

    def drop(self, *, keep=(), room=10**9):
        keep = tuple(self.requests[name] for name in keep)
        self.apply(c.EvictRequests(self.command_id(), 0, keep, 1_000, HOUR_MS, room))

    def doubt(self, name, region="ap", service="post", **scope):
        """Lets the leader do what it would, and returns the doubt of a wait."""
        state = self.machine.state
        while backlogs.can_prove(state):
            self.apply(c.EvictRequests(self.command_id(), 0, (), 0, HOUR_MS, 10**9))
        return evidence.doubt_about(
            state, self.requests[name], c.Scope((service,), region, **scope)
        )


@pytest.fixture(autouse=True)
def blurs_any_backlog(monkeypatch):
    monkeypatch.setattr("rendezvous_raft.cluster.core.past.KEPT_IDS_MAX", 0)


@pytest.fixture
def log():
    return Outage()


@pytest.mark.parametrize("room", [0, 10**9])
def test_only_the_open_place_is_in_doubt(log, room):
    # semantics: T8, T9.4
    name = log.write("eu", "us", tag="a")
    log.drop(room=room)
    assert [log.doubt(name, one) for one in ("us", "ap", "")] == [None, *["catching_up"] * 2]
    assert log.doubt(name, service="mail") is log.doubt(name, tag="b") is None
    assert log.doubt(name, service="mail", wait_dependencies=True) == "catching_up"


def test_an_eviction_before_the_upgrade_stays_in_doubt_everywhere():
    log = Outage(BATCHES_VERSION)
    name = log.write("eu", "us")
    log.drop()
    log.activate(BACKLOGS_VERSION)
    log.write("eu", "us", "ap", after_ms=2 * HOUR_MS)
    assert log.doubt(name, "us") == log.doubt(name, "ap") == "evicted"


def test_an_outage_does_not_blur_what_was_open_in_a_healthy_region(log):
    # semantics: T8.1
    names = [log.write("eu", "us") if number % 29 else log.write() for number in range(30)]
    log.drop(room=2_000)
    assert log.machine.state.past.backlog_ids_bytes <= 2_000
    assert [name for name in names if log.doubt(name, "us")] == [names[0], names[-1]]
    assert all(map(log.doubt, names))


def test_a_chosen_id_that_writes_again_keeps_its_doubt_without_its_hash(log):
    name = f"post-{ulid(0)}"
    log.requests[name] = "order-7"
    log.add(c.NewBranch(name, "post", "", BranchKind.REGIONAL, ("ap", "eu")), request_id="order-7")
    log.see(name, "eu")
    log.drop(room=0)
    log.expire(tombstone_ttl_ms=0)
    log.add(c.NewBranch("other", "mail"), request_id="order-7")
    assert (log.doubt(name, "eu"), log.doubt(name)) == (None, "catching_up")


def test_a_request_without_room_for_its_backlog_is_in_doubt_everywhere(log, monkeypatch):
    # semantics: T8.1
    monkeypatch.setattr(backlogs, "BACKLOGS_MAX", 1)
    first, second = log.write("eu", "us"), log.write("eu", "us", service="mail")
    log.drop()
    assert (log.doubt(first, "us"), log.doubt(second, "us")) == (None, "evicted")


def test_many_tags_share_a_backlog(log):
    names = [log.write("eu", "us", tag=str(number)) for number in range(backlogs.TAGS_MAX + 2)]
    log.drop()
    assert len(log.machine.state.past.backlogs) == 1
    assert log.doubt(names[0], tag="0")
    log.write("ap", tag="new")
    assert not any(map(log.doubt, names))


def test_an_evicted_branch_moves_the_horizon_only_where_it_was_closed(log):
    # semantics: T8.2
    name = log.write("eu", "us")
    log.announce("post", "us")
    log.drop()
    log.expire(tombstone_ttl_ms=0)
    state, request = log.machine.state, log.requests[name]
    closed = [evidence.was_closed(state, request, name, one) for one in ("us", "ap", "")]
    assert closed == [True, False, False]
    child = log.add(c.NewBranch("child", "mail", parent_branch_id=name), request_id=request)
    assert not isinstance(child.result, Rejected)
    assert (log.doubt(name, "us"), log.doubt(name)) == (None, "catching_up")


def test_frequent_evictions_share_the_notes_about_horizons(log):
    for _ in range(6):
        name = log.write("eu", "us")
        log.drop()
        log.pulse(10_000)
    state = log.machine.state
    assert [len(one.horizons) for one in state.past.settlements] == [2, 0, 0, 2, 0, 0]
    log.expire(tombstone_ttl_ms=10_000)
    assert evidence.was_closed(state, log.requests[name], name, "us")


@pytest.mark.parametrize(
    "prove",
    [
        pytest.param(lambda log: log.close(log.write(), "ap"), id="a person"),
        pytest.param(
            lambda log: log.close_many(c.Close(log.write(), "", True, True)), id="a rollback"
        ),
        pytest.param(lambda log: log.write("eu", "us"), id="other regions"),
        pytest.param(lambda log: log.write("ap", service="mail"), id="another service"),
        pytest.param(lambda log: log.write("ap", tag="other"), id="another tag"),
        pytest.param(lambda log: log.write("ap", monitored=False), id="no monitor"),
        pytest.param(lambda log: log.write("ap", after_ms=1_000), id="at the same time"),
        pytest.param(lambda log: log.write("ap", late_ms=1_500), id="a late registration"),
        pytest.param(lambda log: log.write("ap", after_ms=9, late_ms=-9_000), id="a fast clock"),
        pytest.param(lambda log: log.write("ap", name="chosen"), id="a chosen id"),
    ],
)
def test_only_a_later_write_that_a_monitor_has_seen_ends_the_doubt(log, prove):
    # semantics: T9, T9.1
    name = log.write("eu", "us")
    log.drop()
    prove(log)
    assert log.doubt(name) == "catching_up"
    log.write("ap")
    assert log.doubt(name) is None
    assert log.machine.state.past.backlogs == {}


@pytest.mark.parametrize("is_closed_by_hand", [False, True])
def test_a_write_that_no_monitor_has_seen_may_commit_for_an_hour(log, is_closed_by_hand):
    # semantics: T9.1
    old, young = log.write(), log.write(after_ms=HOUR_MS // 2)
    if is_closed_by_hand:
        log.close(young, "eu")
    log.drop()
    assert log.doubt(old) == "evicted"  # nothing says yet that the service replicates in order
    doubts = []
    for after_ms in HOUR_MS // 2, 1, HOUR_MS // 2:
        log.write("eu", "us", "ap", after_ms=after_ms)
        doubts.append((bool(log.doubt(old)), bool(log.doubt(young))))
    assert doubts == [(True, True), (False, True), (False, False)]


def test_a_transaction_counts_from_its_commit(log):
    # semantics: T9.1
    name, overtaking = log.write(), log.write("eu", "us", after_ms=60_000)
    log.at_ms += 240_000
    log.see(name, "eu", "us")
    log.drop(keep=[overtaking])
    log.see(overtaking, "ap")
    assert log.doubt(name) == "catching_up"


def test_a_second_primary_that_is_stuck_keeps_the_doubt(log, monkeypatch):
    # semantics: T9.2
    monkeypatch.setattr(backlogs, "EXAMINED_MAX", 1)
    name, never_committed, stuck = log.write("eu", "us"), log.write(), log.write("eu", "us")
    log.drop(keep=[never_committed, stuck])
    log.write("eu", "us", "ap")
    log.write("eu")
    assert log.doubt(name) == "catching_up"
    log.see(stuck, "ap")
    assert log.doubt(name) is None


def test_the_last_writes_of_each_service_are_last_writes(log):
    # semantics: T9.3
    names = [log.write("eu", service="mail"), log.write("eu"), log.write("eu"), log.write()]
    names.append(log.write("eu", after_ms=-1_500))
    state = log.machine.state
    spared = backlogs.last_writes(state.past, list(state.requests.values()))
    assert spared == [log.requests[names[index]] for index in (0, 2, 4)]


def retire(version):
    """Returns a home shard, and a sealed shard that has evicted one write and holds another."""
    home, shard = Outage(version), Outage(identity="2", shard="s2")
    steps = [Shard("s2", ShardState[state], 2, ()) for state in ("JOINING", "DRAINING", "RETIRING")]
    for number, step in enumerate([Shard(HOME, ShardState.ACTIVE, 1, ()), *steps]):
        home.apply(c.PutShard(home.command_id(), number, step, 0))
    shard.apply(c.CopyShardMap(b"map", home.machine.state.sharding.map, 2))
    home.requests = shard.requests
    return home, shard


def adopt(home, shard):
    shard.apply(c.SealShard(b"seal", "s2"))
    parts = hand_over.parts(shard.machine.state, part_bytes=1)
    home.at_ms = shard.at_ms
    return [home.machine.apply(c.AdoptPart(b"adopt", part, 0)).result for part in parts]


@pytest.mark.parametrize("room", [0, 10**9])
def test_a_backlog_survives_the_retirement_of_its_shard(room):
    home, shard = retire(BACKLOGS_VERSION)
    evicted, later, last = (shard.write("eu", "us") for _ in range(3))
    shard.drop(keep=[later, last], room=room)
    assert set(adopt(home, shard)) == {Nothing()}
    home.write("eu", "us", "ap")
    assert (home.doubt(evicted, "us"), home.doubt(evicted)) == (None, "catching_up")
    home.drop(keep=[last])
    home.see(last, "ap")
    assert home.doubt(evicted) is home.doubt(later) is None


@pytest.mark.parametrize("has_backlog", [False, True])
def test_an_older_home_shard_adopts_nothing_of_a_shard_with_a_backlog(has_backlog):
    home, shard = retire(BATCHES_VERSION)
    shard.write("eu", "us", locator=b"key")
    if has_backlog:
        shard.drop()
    results = adopt(home, shard)
    assert {isinstance(result, Rejected) for result in results} == {has_backlog}
    assert not home.machine.state.past.seen
    assert [b.locator for b in home.machine.state.branches.values()] == [b"key"] * (not has_backlog)


@pytest.mark.parametrize("damage", [(1, ["post", "", "ap", "other"]), (2, [1]), (3, "AAAA")])
def test_a_damaged_backlog_is_no_part(damage):
    row = ["backlog", ["post", "", "ap", "seen"], [[1, 2, False], [0, 0, False], 3, 1], ""]
    assert hand_over.read_part(json.dumps(["s2", 2, 0, [row]]).encode())
    row[damage[0]] = damage[1]
    assert hand_over.read_part(json.dumps(["s2", 2, 0, [row]]).encode()) is None


def cover(log, *regions):
    names = tuple(("post", region, ANY_TAG) for region in regions)
    log.apply(c.CoverRegions(log.command_id(), names, log.at_ms))


@pytest.mark.parametrize("version", [BACKLOGS_VERSION, COVERAGE_VERSION])
def test_added_regions_survive_the_retirement_of_a_shard(version):
    # semantics: A2.1, A3
    home, shard = retire(version)
    shard.activate(COVERAGE_VERSION)
    cover(shard, "eu", "sa")
    name = shard.write("eu", "us", "ap", locator=b"key")
    listed = shard.machine.state.branches[name].as_registered()
    assert set(adopt(home, shard)) == {Nothing()}
    branch = home.machine.state.branches[name]
    assert (branch.open_regions(), branch.locator) == (("sa",), b"key")
    home.apply(c.Pulse(home.command_id(), 1))  # the home shard has no monitor in sa
    is_current = version == COVERAGE_VERSION
    assert (branch.as_registered() == listed, not branch.open_mask) == (is_current, is_current)


def test_a_backlog_of_a_lacking_region_needs_a_current_home_shard():
    home, shard = retire(BACKLOGS_VERSION)
    shard.activate(COVERAGE_VERSION)
    shard.write("eu")
    cover(shard, "sa")
    shard.drop()
    assert any(isinstance(result, Rejected) for result in adopt(home, shard))
    home.activate(COVERAGE_VERSION)
    assert set(adopt(home, shard)) == {Nothing()}
    assert home.doubt(next(iter(shard.requests)), "sa") is not None


def test_a_pulse_narrows_a_bounded_number_of_branches():
    # semantics: A3
    log = Outage(COVERAGE_VERSION)
    log.machine.limits = StateLimits(narrowed_branches_max=2)
    cover(log, "sa")
    for _ in range(5):
        log.write("eu", "us", "ap")
    still_open = []
    for _ in range(3):
        log.apply(c.Pulse(log.command_id(), 60_000))
        still_open.append(log.machine.state.branches_open)
    assert still_open == [3, 1, 0]


def test_the_clients_of_the_original_get_no_added_region():
    # semantics: A2
    log = Outage(COVERAGE_VERSION)
    cover(log, "sa")
    log.apply(c.RegisterNumbered(b"numbered", "", "n1", (c.NewBranch("", "post"),), 0))
    assert [branch.kind for branch in log.machine.state.branches.values()] == [BranchKind.GLOBAL]
