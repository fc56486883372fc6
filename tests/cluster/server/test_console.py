"""The files of the console, what it claims to know, and its share of the node's time."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace
from importlib import resources

import aiohttp
import pytest
from front_end import FrontEnd
from scripted_node import ScriptedNode

from chaos.benches.virtual_time import advance, in_virtual_time, now_s
from rendezvous_raft import errors
from rendezvous_raft.cluster.server.console import advice, merging, pacing, views
from rendezvous_raft.types import Role


async def test_the_files_are_small_complete_and_need_nothing_else(front: FrontEnd) -> None:
    static = resources.files("rendezvous_raft.cluster.server.console") / "static"
    assert {file.name for file in static.iterdir()} == {n or "index.html" for n in views.FILES}
    size = 0
    async with aiohttp.ClientSession(front.http_url) as http:
        for name in views.FILES:
            async with http.get(f"/console/{name}") as response:
                assert response.status == 200
                policy, text = response.headers["Content-Security-Policy"], await response.text()
            assert "default-src 'none'" in policy
            assert not re.search(r"unsafe|\*|http|data:", policy)
            assert not re.search(r"https?://(?!www\.w3\.org/2000/svg)|(href|src)=\"/", text)
            size += len(text.encode())
    assert size < 32_000


LEADS = {"role": Role.LEADER, "leader": "n1"}


@pytest.mark.parametrize(
    ("cluster", "other", "health", "lag"),
    [
        (LEADS, {"match_index": 47}, "up", 3),
        (LEADS, {"match_index": 47, "connected": False}, "down", 3),
        (LEADS, {"match_index": 50, "silent_s": 4.0}, "down", 0),
        (LEADS, {}, "unknown", None),  # it has not answered this leader yet
        ({"leader": "n2"}, {}, "up", None),
        ({"leader": "n2"}, {"connected": False}, "down", None),
        ({"leader": "n3"}, {}, "unknown", None),
        ({"leader": None}, {}, "unknown", None),
        ({**LEADS, "halted": "disk"}, {"match_index": 50}, "unknown", None),
        (
            {"waiting": "for the initial members", "leader": None},
            {"connected": False},
            "unknown",
            None,
        ),
    ],
)
def test_a_member_is_only_up_with_evidence(
    node: ScriptedNode, cluster: dict, other: dict, health: str, lag: int | None
) -> None:
    own, second = node.cluster_status.members
    second = replace(second, **{"connected": True, "match_index": 0, **other})
    _, shown = views.members(replace(node.cluster_status, members=(own, second), **cluster))
    assert (shown["health"], shown["lag"]) == (health, lag)


def view_of(name: str, *, lone: int = 0, lag_s: float | None = 0, **more: object) -> merging.Answer:
    """Returns the answer of a follower that knows one monitor of a group, and `lone` others."""
    place = {"service": "posts", "region": "eu", "lag_s": lag_s, "request_id": f"at-{name}"}
    view = {
        "name": name,
        "leader": "n1",
        "term": 1,
        "revision": 1,
        "lag": 0,
        "now_ms": 0,
        "not_ready": [],
        "disk_warnings": [],
        "memory_problem": "",
        "failing_calls": [],
        "shed_services": {},
        "security": None,
        "has_more_places": False,
        "members": [],
        "places": [{**place, "monitors": 1 + lone, "lone_monitors": lone}],
        "waits": {"total": 0, "oldest": []},
    }
    return merging.Answer(name, "eu", name, view | more)


def merged(*shards: list[merging.Answer], with_requests: bool = True) -> dict:
    named = [merging.ShardAnswers(f"s{i}", "active", tuple(one)) for i, one in enumerate(shards)]
    return merging.overview(named, with_requests=with_requests)


def test_monitors_add_up_within_a_shard_and_the_worst_shard_counts() -> None:
    home = [view_of("n1", lone=1), view_of("n2", lone=2, lag_s=99, not_ready=["behind"])]
    (place,) = merged(home)["places"]
    assert (place["monitors"], place["lag_s"]) == (4, 0)
    (place,) = merged(home, [view_of("m1", lag_s=7)], [view_of("k1", lag_s=None)])["places"]
    assert (place["monitors"], place["lag_s"], place["request_id"]) == (1, 7, "at-m1")
    assert not place["is_lag_known"]
    assert "at-" not in str(merged(home, with_requests=False))


@pytest.mark.parametrize(
    ("error", "by_raft", "health", "warnings"),
    [
        (errors.Unreachable("refused"), "unknown", "down", 0),
        (errors.DeadlineExceeded("frozen"), "down", "down", 0),
        (errors.Unreachable("expired certificate"), "up", "up", 1),
        (errors.InternalError("a fault"), "up", "up", 0),
        (errors.PermissionDenied("no member"), "unknown", "unknown", 0),
    ],
)
def test_a_member_without_a_view_is_never_complete(error, by_raft, health, warnings) -> None:
    leader = view_of("n1", members=[{"name": "n2", "health": by_raft}])
    found = merged([leader, merging.Answer("n2", "eu", "n2", error=error)])
    member = found["shards"][0]["members"][1]
    assert (member["health"], len(member["warnings"])) == (health, warnings)
    assert error.message in str(member)
    assert found["waits"]["missing"] == ["n2"]


@pytest.mark.parametrize(
    ("check", "health"), [("certificate: no client can connect", "unknown"), ("disk: full", "down")]
)
def test_a_node_whose_certificate_has_expired_does_not_report_others_as_down(check, health) -> None:
    own = replace(view_of("n3", not_ready=[check], members=[{"name": "n1", "health": "up"}]),
                  is_own=True)  # fmt: skip
    n1, s1 = (merging.Answer(n, "eu", n, error=errors.Unavailable("closed")) for n in ("n1", "s1"))
    home, other = merged([n1, own], [s1])["shards"]
    assert (home["health"], other["health"], other["members"][0]["health"]) == (health,) * 3


def test_a_failing_disk_and_a_stopped_diverged_member_stay_visible() -> None:
    listed = [{"name": "n2", "health": "down", "diverged": "at 7"}]
    leader = view_of("n1", members=listed, disk_warnings=["damaged"])
    stopped = merging.Answer("n2", "eu", "n2", error=errors.Unreachable("refused"))
    members = merged([leader, stopped])["shards"][0]["members"]
    assert [one["warnings"] for one in members] == [["damaged"], ["at 7"]]


def test_a_revoked_node_does_not_report_the_members_that_refuse_it_as_down() -> None:
    own = view_of("n3", not_ready=["raft: no leader"], members=[{"name": "n1", "health": "down"}])
    refusing = merging.Answer("n1", "eu", "n1", error=errors.Unauthenticated("n3 is revoked"))
    (home,) = merged([refusing, own])["shards"]
    first = home["members"][0]
    assert (home["health"], first["health"]) == ("unknown", "unknown")
    assert first["problem"] == "n3 is revoked"


@pytest.mark.parametrize(
    ("monitored", "monitors", "subscribers", "age_s", "closer", "command"),
    [
        (True, 2, 2, 0.5, "2 monitors", ""),
        (True, 1, 2, 6, "1 monitor", "monitor probe b"),
        (True, 0, 1, 0.5, "no monitor seen", ""),  # somebody only observes
        (True, 0, 0, 0.5, "NO MONITOR will close it", "branch close b"),
        (False, 0, 0, 0.5, "unmonitored: its writer closes it", ""),
        (False, 0, 0, 6, "unmonitored: its writer closes it", "branch close b"),
    ],
)
def test_a_healthy_short_wait_gets_no_advice(
    monitored, monitors, subscribers, age_s, closer, command
) -> None:
    holder = {"branch_id": "b", "service": "posts", "kind": "regional", "monitored": monitored}
    holder |= {"registered_at_ms": 0, "regions": [{"region": "eu", "subscribers": subscribers}]}
    waits = {"total": 1, "oldest": [{"first": {"blocked_for_s": 0.1}, "holders": [holder]}]}
    node = view_of("n1", waits=waits, now_ms=1000 * age_s)
    node.view["places"][0]["monitors"] = monitors
    (part,) = merged([node])["waits"]["oldest"][0]["holders"][0]["regions"]
    assert (part["closer"], command in part["command"]) == (closer, True)
    assert bool(part["advice"]) == bool(part["command"]) == bool(command)


def test_advice_names_the_settings_file_of_the_monitor_if_it_is_known() -> None:
    branch = {"branch_id": "-b", "service": "posts", "kind": "regional", "monitored": True}
    places = [{"service": "posts", "region": "eu", "monitors": 1}]
    known = advice.Circumstances(places, (), "", "/dev data/monitor.toml")
    part = {"region": "eu", "subscribers": 1}
    found = advice.advise(branch | {"registered_at_ms": 0}, part, known, 6_000)["command"]
    assert found == "rendezvous monitor probe -c '/dev data/monitor.toml' --region eu -- -b"


DEAD = [merging.Answer(name, "eu", name, error=errors.Unreachable("no")) for name in ("n2", "n3")]


@pytest.mark.parametrize(
    ("not_ready", "others", "closer"),
    [
        (["raft: no leader"], DEAD, "Nobody can close it: the cluster has lost its quorum"),
        (["disk: full"], [], "Nobody can close it: no node of the cluster is ready (disk: full)"),
        ([], DEAD[:1], "NO MONITOR; no answer from n2"),
    ],
)
def test_advice_blames_the_monitors_only_in_a_working_cluster(not_ready, others, closer) -> None:
    part = {"region": "eu", "subscribers": 0, "status": "open"}
    branch = {"branch_id": "b", "service": "posts", "kind": "regional", "monitored": True}
    described = {"node": "n1", "revision": 1, "answered_at_ms": 0, "waiters": []}
    described["branches"] = [branch | {"registered_at_ms": 0, "regions": [part]}]
    shard = merging.ShardAnswers("home", "active", (view_of("n1", not_ready=not_ready), *others))
    found = merging.request(shard, [merging.Answer("n1", "eu", "n1", described), *others])
    (part,) = found["branches"][0]["regions"]
    assert part["closer"] == closer
    assert ("branch close" in part["command"]) == (not not_ready) == (not found["caveat"])
    problems = merging.overview([shard], with_requests=True)["problems"]
    assert ("the cluster has lost its quorum" in problems) == (others == DEAD)


@in_virtual_time
async def test_all_viewers_share_one_answer_for_a_while() -> None:
    answer = pacing.SharedAnswer(iter([b"first", b"second"]).__next__)
    assert {answer.get() for _ in range(1_000)} == {b"first"}
    await advance(2 * pacing.FRESH_S)
    assert answer.get() == b"second"


@in_virtual_time
async def test_viewers_of_requests_get_a_small_share_and_a_short_queue() -> None:
    turns = pacing.Turns()

    async def view() -> None:
        async with turns.take():
            await advance(0.01)

    begun_s = now_s()
    ends = await asyncio.gather(*(view() for _ in range(200)), return_exceptions=True)
    assert ends.count(None) == 1 + pacing.WAITING_MAX
    assert {type(end) for end in ends if end} == {errors.Overloaded}
    assert 0.01 * pacing.WAITING_MAX / (now_s() - begun_s) == pytest.approx(0.05, abs=0.001)


@pytest.mark.parametrize(
    ("nodes", "problems"),
    [
        ([view_of("n1", lag_s=59)], []),
        ([view_of("n1", lag_s=61)], ["\u2068posts\u2069 lags in eu by more than 60 s"]),
        ([view_of("n1", lag_s=61, not_ready=["no leader"])], ["n1 is not ready (no leader)"]),
        ([view_of("n1", lag_s=61, now_ms=61_000), view_of("n2")], []),
        ([view_of(name, memory_problem=f"full: {name}") for name in ("n1", "n2")], ["full"]),
        ([view_of("n1"), view_of("n2", failing_calls=["waits fail"])], ["n2: waits fail"]),
    ],
)
def test_the_banner_names_only_what_is_at_fault(nodes, problems) -> None:
    assert merged(nodes)["problems"] == problems


def test_the_overview_warns_once_of_each_shard_that_sheds_load() -> None:
    shedding = [view_of(name, shed_services={"batch": "queue"}) for name in ("n2", "n3")]
    found = merged([view_of("n1")], [view_of("n1"), *shedding])
    (warning,) = found["warnings"]
    assert warning.startswith(f"the shard {found['shards'][1]['name']} is shedding load (queue")
    assert warning.endswith("registrations of batch")


def test_the_banner_names_a_lag_in_two_shards_once() -> None:
    assert len(merged([view_of("n1", lag_s=61)], [view_of("n2", lag_s=61)])["problems"]) == 1
