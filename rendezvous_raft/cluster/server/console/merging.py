"""Combines the views of all nodes into what the console shows. Does no I/O.

Branches and groups of monitors are replicated, so they come from one node of each shard. Blocked
waits and the other subscribers are known only to their node, so they are added up. What a silent
node would have contributed is reported as missing, and never as healthy.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace

from pydantic import TypeAdapter

from rendezvous_raft import errors
from rendezvous_raft.cluster.node.overview import PLACES_MAX, WAITS_MAX, lag_problems
from rendezvous_raft.cluster.server.console.advice import (
    Circumstances,
    View,
    advise,
    count_monitors,
)
from rendezvous_raft.protocol.pushback import shed_warnings
from rendezvous_raft.tls.protection import SecurityStatus, cluster_warnings

_SECURITY = TypeAdapter(SecurityStatus)
CLOCK_SPREAD_S_MAX = 30.0
"""Views are a few seconds apart. A larger difference between their times is a wrong clock."""
LISTED_MAX = 3
"""Problems of one kind that the banner names."""


@dataclass(frozen=True, slots=True)
class Answer:
    """The view of a node, or why there is none. Neither: the node was not asked."""

    name: str
    region: str
    address: str
    """For gRPC."""
    view: View | None = None
    error: errors.RendezvousError | None = None
    is_own: bool = False

    @property
    def is_ready(self) -> bool:
        """Whether the node has answered that it can serve clients."""
        return self.view is not None and not self.view["not_ready"]

    @property
    def reason(self) -> str:
        """Why there is no view."""
        if self.error is None:
            return "not asked yet"
        return self.error.message.removeprefix(f"no connection to {self.address}: ")


@dataclass(frozen=True, slots=True)
class ShardAnswers:
    """The members of one shard, with their answers."""

    name: str
    state: str
    nodes: tuple[Answer, ...]
    is_alone: bool = True
    """Whether the cluster has no other shard."""

    @property
    def views(self) -> list[View]:
        """The views of the nodes that have answered."""
        return [node.view for node in self.nodes if node.view]


def best(answers: Iterable[Answer]) -> View | None:
    """Returns the view that knows its shard best: that of a ready node, if possible the leader."""
    return max(
        (answer.view for answer in answers if answer.view),
        key=lambda v: (not v["not_ready"], v["term"], v["leader"] == v["name"], v["revision"]),
        default=None,
    )


def overview(
    shards: Sequence[ShardAnswers], *, with_requests: bool, monitor_file: str = ""
) -> View:
    """Returns the members, services and waits of all shards."""
    shards = _without_own_faults(shards)
    of_shards = [_places(shard) for shard in shards]
    merged: dict[tuple[str, str], View] = {}
    for place in (place for places in of_shards for place in places):
        key = (place["service"], place["region"])
        merged[key] = _worse(merged.get(key, place), place)
    places = sorted(merged.values(), key=lambda place: not place["lag_s"])[:PLACES_MAX]
    places.sort(key=lambda place: (place["service"], place["region"]))
    summaries = [_shard(shard) for shard in shards]
    has_more = any(view["has_more_places"] for shard in shards for view in shard.views)
    problems = (
        text
        for one in zip(shards, summaries, of_shards, strict=True)
        for text in _problems(*one, is_sharded=len(shards) > 1)
    )
    return {
        "shards": summaries,
        "problems": list(dict.fromkeys(problems)),  # a service often lags in every shard
        "warnings": _load_warnings(shards) + _shared_warnings(shards) + _clock_warnings(shards),
        "places": places if with_requests else [{**one, "request_id": None} for one in places],
        "has_more_places": has_more or len(merged) > PLACES_MAX,
        "is_lag_complete": all(shard["health"] == "up" for shard in summaries),
        "waits": _waits(shards, of_shards, monitor_file) if with_requests else None,
    }


def request(shard: ShardAnswers, answers: Sequence[Answer], *, monitor_file: str = "") -> View:
    """Returns the newest description of a request, with the waits and subscribers of all nodes.

    Raises:
        RendezvousError: No node has described it.
    """
    views = [answer.view for answer in answers if answer.view]
    if not views:
        raise _why_undescribed(shard, answers)
    ready = {node.name for node in shard.nodes if node.is_ready}
    newest = max(views, key=lambda view: (view["revision"], view["node"] in ready))
    subscribers: Counter[tuple[str, str]] = Counter()
    for branch in (branch for view in views for branch in view["branches"]):
        for part in branch["regions"]:
            subscribers[branch["branch_id"], part["region"]] += part["subscribers"]
    # A node that has not received the request yet has no waits on its branches.
    silent = [
        one.name for one in answers if not (one.view or isinstance(one.error, errors.NotFound))
    ]
    known = Circumstances(_places(shard), silent, _outage(shard), monitor_file)
    for branch in newest["branches"]:
        for part in (part for part in branch["regions"] if part["status"] == "open"):
            part["subscribers"] = subscribers[branch["branch_id"], part["region"]]
            part.update(advise(branch, part, known, newest["answered_at_ms"]))
    answered = {view["node"] for view in views}
    own = [one for view in views for one in view["waiters"] if one["node"] == view["node"]]
    leased = [one for one in newest["waiters"] if one["node"] not in answered]
    caveat = ""
    if newest["node"] not in ready:
        cause = known.outage or f"{newest['node']} is not ready"
        caveat = f"This may be out of date, because {cause}."
    return {
        **newest,
        "waiters": [*own, *leased],
        "shard": shard.name,
        "caveat": caveat,
        "waits_note": _waits_note(silent, [known.outage]),
    }


def _why_undescribed(shard: ShardAnswers, answers: Sequence[Answer]) -> errors.RendezvousError:
    """Returns what a ready node says about the request. Another one may only lack it so far."""
    ready = {node.name for node in shard.nodes if node.is_ready}
    for answer in answers:
        if answer.error and (
            answer.name in ready or isinstance(answer.error, errors.InvalidArgument)
        ):
            return answer.error
    reasons = "; ".join(f"{answer.name}: {answer.reason}" for answer in answers)
    return errors.Unavailable(f"no node of the shard {shard.name} is ready ({reasons})")


# The banner


def _problems(
    shard: ShardAnswers, summary: View, places: Sequence[View], *, is_sharded: bool
) -> Iterator[str]:
    """Yields what needs an operator in one shard: causes first, and then their effects."""
    if is_sharded and summary["health"] == "down":
        yield f"shard {shard.name} is down"
        return
    if _has_lost_quorum(shard):
        yield _outage(shard)
    for node, one in zip(shard.nodes, summary["members"], strict=True):
        if one["health"] == "not_ready":
            yield f"{one['name']} is not ready ({one['problem']})"
        elif one["health"] == "down":
            yield f"{one['name']} in {one['region']} is down"
        elif isinstance(node.error, errors.Unavailable):
            yield f"{node.name} does not answer on its gRPC port"
    # The sizes after the colon keep changing.
    memory = (view["memory_problem"].partition(":")[0] for view in shard.views)
    yield from filter(None, dict.fromkeys(memory))
    lags = [
        text
        for one in places
        if summary["health"] == "up"  # without a quorum, no monitor can close a branch
        for text in lag_problems(
            service=f"\u2068{one['service']}\u2069",  # isolates right-to-left text
            region=one["region"],
            monitors=one["monitors"],
            lag_s=one["lag_s"],
        )[:1]
    ]
    yield from lags if len(lags) < LISTED_MAX else [f"visibility lags in {len(lags)} places"]
    calls = [f"{v['name']}: {text}" for v in shard.views for text in v["failing_calls"]]
    yield from calls[:LISTED_MAX]


def _outage(shard: ShardAnswers) -> str:
    """Returns why the shard can close no branch. Empty: a node is ready, or may be."""
    if _shard(shard)["health"] != "down":
        return ""
    subject = "the cluster" if shard.is_alone else f"the shard {shard.name}"
    if _has_lost_quorum(shard):
        return f"{subject} has lost its quorum"
    checks = dict.fromkeys(check for view in shard.views for check in view["not_ready"])
    return f"no node of {subject} is ready ({'; '.join(checks)})"


def _has_lost_quorum(shard: ShardAnswers) -> bool:
    """Returns whether no node is ready, and too few voters are left for a majority."""
    summary = _shard(shard)
    voters = [one["health"] for one in summary["members"] if one["standing"] == "voter"]
    return summary["health"] == "down" and 2 * voters.count("down") >= len(voters)


def _has_wrong_clock(shard: ShardAnswers) -> bool:
    times_ms: list[int] = [view["now_ms"] for view in shard.views]
    return max(times_ms, default=0) - min(times_ms, default=0) > 1000 * CLOCK_SPREAD_S_MAX


def _clock_warnings(shards: Sequence[ShardAnswers]) -> list[str]:
    if any(map(_has_wrong_clock, shards)):
        return ["the members' clocks differ, so lags are unknown and ages may be wrong"]
    return []


# Members


def _without_own_faults(shards: Sequence[ShardAnswers]) -> Sequence[ShardAnswers]:
    """Counts failed connections as refusals while this node's certificate is not valid.

    Running nodes close such a connection too, so its failure does not show that a node is down.
    """
    own = (node.view for shard in shards for node in shard.nodes if node.is_own and node.view)
    if not any(check.startswith("certificate:") for view in own for check in view["not_ready"]):
        return shards
    refusal = errors.Unauthenticated("this node cannot ask it without a valid certificate")

    def corrected(node: Answer) -> Answer:
        return replace(node, error=refusal) if isinstance(node.error, errors.Unavailable) else node

    return [replace(shard, nodes=tuple(map(corrected, shard.nodes))) for shard in shards]


def _shard(shard: ShardAnswers) -> View:
    source = best(shard.nodes)
    listed = {member["name"]: member for member in source["members"]} if source else {}
    members = [_member(node, listed.get(node.name, {})) for node in shard.nodes]
    may_be_ready = any(
        member["health"] != "down" and not (node.view or isinstance(node.error, errors.Unavailable))
        for node, member in zip(shard.nodes, members, strict=True)
    )
    if any(not view["not_ready"] for view in shard.views):
        health = "up"
    else:
        health = "unknown" if may_be_ready else "down"
    return {
        "name": shard.name,
        "state": shard.state,
        "health": health,
        "leader": source and source["leader"],
        "term": source and source["term"],
        "members": members,
    }


def _member(node: Answer, listed: View) -> View:
    """Combines what a member says of itself with what the best view of its shard says of it."""
    health, warnings, problem = listed.get("health", "unknown"), [], None
    lag = listed.get("lag")
    if node.view:
        warnings = list(node.view["security"]["warnings"]) if node.view["security"] else []
        warnings += node.view["disk_warnings"]
        if health == "down" and not node.view["not_ready"]:
            warnings.append("another member cannot reach its Raft port")
        problem = "; ".join(node.view["not_ready"]) or None
        health = "not_ready" if problem else "up"
        lag = node.view["lag"] if lag is None else lag
    elif isinstance(node.error, errors.Unauthenticated):
        # Its Raft port refuses this node's certificate too, and so it only seems to be down.
        health, problem = "up" if health == "up" else "unknown", node.reason
    elif not isinstance(node.error, errors.Unavailable):
        # It has refused the call. Only Raft has evidence then.
        problem = listed.get("problem") if health == "down" else node.reason
    elif health == "up":
        warnings = [f"it replicates, but its gRPC port does not answer: {node.reason}"]
    else:
        health, problem = "down", node.reason
    if not node.view and listed.get("diverged"):
        warnings.append(listed["diverged"])
    view = node.view or {}
    return {
        "failures": list(
            filter(None, [view.get("memory_problem"), *view.get("failing_calls", ())])
        ),
        "name": node.name,
        "region": node.region,
        "standing": listed.get("standing", "voter"),
        "is_own": node.is_own,
        "health": health,
        "lag": lag,
        "problem": problem,
        "warnings": warnings,
    }


def _load_warnings(shards: Sequence[ShardAnswers]) -> list[str]:
    """Returns which services each shard sheds."""
    return [
        text
        for shard in shards
        for text in shed_warnings(
            (one for view in shard.views for one in view["shed_services"].items()),
            shard=shard.name if len(shards) > 1 else "",
        )
    ]


def _shared_warnings(shards: Sequence[ShardAnswers]) -> list[str]:
    """Returns the warnings of `check health` about monitors, gateways, and nodes that differ."""
    views = [view for shard in shards for view in shard.views if view["security"]]
    uses = Counter(view["name"] for view in views)
    statuses = {
        f"{view['shard']}/{view['name']}" if uses[view["name"]] > 1 else view["name"]: replace(
            _SECURITY.validate_python(view["security"]), warnings=()
        )
        for view in views
    }
    return cluster_warnings(statuses, max((view["now_ms"] for view in views), default=0) / 1000)


# Services


def _places(shard: ShardAnswers) -> list[View]:
    """Returns the places of one shard, with the monitors of all its nodes."""
    source = best(shard.nodes)
    lone: Counter[tuple[str, str]] = Counter()
    for place in (place for view in shard.views for place in view["places"]):
        lone[place["service"], place["region"]] += place["lone_monitors"]
    places = source["places"] if source else []
    if _has_wrong_clock(shard):
        places = [one | {"lag_s": None} if one["lag_s"] else one for one in places]
    return [
        {
            **one,
            "monitors": one["monitors"]
            - one["lone_monitors"]
            + lone[one["service"], one["region"]],
            "is_lag_known": one["lag_s"] is not None,
            "are_monitors_known": any(node.is_ready for node in shard.nodes),
        }
        for one in places
    ]


def _worse(one: View, other: View) -> View:
    """Combines a place of two shards. A monitor must subscribe to each, so the fewest count."""
    return {
        **max(one, other, key=lambda place: place["lag_s"] or 0),
        "monitors": min(one["monitors"], other["monitors"]),
        "is_lag_known": one["is_lag_known"] and other["is_lag_known"],
        "are_monitors_known": one["are_monitors_known"] and other["are_monitors_known"],
    }


# Waits


def _waits(shards: Sequence[ShardAnswers], places: Sequence[list[View]], monitor_file: str) -> View:
    total, of_nodes, missing, outages = 0, [], [], []
    for shard, of_shard in zip(shards, places, strict=True):
        silent = [node.name for node in shard.nodes if not node.view]
        known = Circumstances(of_shard, silent, _outage(shard), monitor_file)
        outages.append(known.outage)
        for node in shard.nodes:
            if node.view and (waits := node.view["waits"]):
                total += waits["total"]
                now_ms = node.view["now_ms"]
                of_nodes.append([(one, shard, now_ms, known) for one in waits["oldest"]])
            else:
                missing.append(node.name)
    # A node measures its waits one after the other. Sorting them could swap two at each poll.
    rows = list(heapq.merge(*of_nodes, key=lambda row: -row[0]["first"]["blocked_for_s"]))
    none = f"No wait is blocked{' at the nodes that have answered' if missing else ''}."
    return {
        "total": total,
        "oldest": [_wait(*row) for row in rows[:WAITS_MAX]],
        "missing": missing,
        "none": "Unknown." if all(outages) else none,
        "note": _waits_note(missing, outages),
    }


def _wait(wait: View, shard: ShardAnswers, now_ms: int, known: Circumstances) -> View:
    """Returns a blocked wait, with advice for each branch and region that blocks it."""

    def advised(branch: View, part: View) -> View:
        # The node of the wait knows only its own subscribers. Others may have other tags.
        monitors = count_monitors(known.places, branch["service"], part["region"])
        counted = {**part, "subscribers": max(monitors, part["subscribers"])}
        return counted | advise(branch, counted, known, now_ms)

    holders = [
        {**branch, "regions": [advised(branch, part) for part in branch["regions"]]}
        for branch in wait["holders"]
    ]
    return {**wait, "holders": holders, "shard": shard.name, "now_ms": now_ms}


def _waits_note(silent: Sequence[str], outages: Iterable[str]) -> str:
    """Returns why waits may be blocked although no node shows them."""
    notes = [f"The waits of {', '.join(silent)} are missing."] if silent else []
    if causes := " and ".join(filter(None, outages)):
        notes.insert(
            0,
            f"Readers may be blocked that are not shown: {causes}, and a node that is cut off"
            " sends waits back to their callers, which keep trying.",
        )
    return " ".join(notes)
