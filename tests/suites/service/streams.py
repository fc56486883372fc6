"""Judges subscriptions: each stream event by event, and each group as a whole.

A subscription is a stream of events. It begins with a *list* of the open branches, which SYNCED
ends, and continues with each registration and close. The checks compare these events with the
model's state at each revision (`world.chronicle.history`). Codes such as (U1) name the rules in
docs/semantics-rules.txt.

A `Call` is one subscription, and `call.life` is the run of the node that serves it.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any, NamedTuple

from checks import TALLY, check
from nodes import Call
from operations import Subscribe, locator_of
from world import World

from chaos.semantics.model import EVERYWHERE, Branch, Model
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb

OPEN = pb.SUBSCRIPTION_EVENT_KIND_OPEN
CLOSED = pb.SUBSCRIPTION_EVENT_KIND_CLOSED
SYNCED = pb.SUBSCRIPTION_EVENT_KIND_SYNCED
ENDS = {"RESOURCE_EXHAUSTED": "subscription_overflow", "UNAVAILABLE": "draining"}
"""The statuses with which a node may end a stream, and the error code of each."""


class Due(NamedTuple):
    """An event that a stream must carry."""

    kind: int
    name: str
    request: str
    revision: int


def judge(world: World) -> None:
    """Judges all streams, and forgets those that have ended."""
    reading: list[Call] = []
    for call in world.streams:
        if call.life.alive or len(call.events) > call.judged:
            _judge_stream(world, call)
        if _is_reading(call) and call.synced is not None:
            reading.append(call)
    _judge_streams_of_a_node(world, reading)
    _judge_groups(world)
    world.streams = [call for call in world.streams if call.in_progress]


def _is_reading(call: Call) -> bool:
    """Returns whether a subscriber gets events: its node runs, and no gate holds the stream up."""
    return call.in_progress and call.life.alive and call.gate is None


def _judge_streams_of_a_node(world: World, calls: list[Call]) -> None:
    """A stream that shares no branches with other nodes must get every open branch itself."""
    for call in calls:
        operation = call.operation
        assert isinstance(operation, Subscribe)
        model = world.chronicle.history[call.life.revision]
        if not operation.group:
            _judge_coverage(world, model, operation.service, operation.region, [call])


def _judge_groups(world: World) -> None:
    """Where all nodes know all members, each open branch must have reached one (U5, U5.1)."""
    model, lives = world.model, world.lives.values()
    if world.log.holding:
        return
    if any(not life.alive or life.revision != model.revision for life in lives):
        return
    groups: dict[tuple[str, str, str], list[Call]] = defaultdict(list)
    for call in world.streams:
        operation = call.operation
        if call.in_progress and operation.group:
            groups[operation.service, operation.region, operation.group].append(call)
    for group, calls in groups.items():
        known = [member for member in model.members.values() if member.group == group]
        knows_all_members = sorted((member.node, member.tags) for member in known) == sorted(
            (call.name, call.operation.tags) for call in calls
        )
        if knows_all_members and all(
            call.gate is None and call.synced is not None for call in calls
        ):
            TALLY.seen["a group whose members all nodes know"] += len(calls) > 1
            _judge_coverage(world, model, group[0], group[1], calls)


def _judge_coverage(
    world: World, model: Model, service: str, region: str, calls: list[Call]
) -> None:
    """Every open branch must have reached a subscriber whose filter lets it pass (U2, U5)."""
    for name in model.watched(service, region):
        tag = model.branches[name][1].tag
        registered = world.chronicle.registered(model, name)
        watching = [
            call
            for call in calls
            if (not call.operation.tags or tag in call.operation.tags)
            and (call.operation.group or registered >= call.operation.after)
        ]
        if watching:
            check(
                "every open branch reaches a subscriber",
                any(name in call.opened for call in watching),
                f"{name} is open for {service} in {region}, and none of "
                f"{[*map(str, watching)]} was told",
            )


# One stream


def _judge_stream(world: World, call: Call) -> None:
    if call.status not in ("", "CANCELLED", "GONE"):
        code = call.facts.get("rendezvous-code")
        fits = ENDS.get(call.status) == code
        check("a stream ends with a reason", fits, f"{call}: {call.facts}")
    events = call.events
    if call.synced is None:
        end = next((i for i, event in enumerate(events) if event.kind == SYNCED), None)
        if end is None:
            return
        _judge_list(world, call, events[:end], events[end].revision)
        call.synced, call.judged = events[end].revision, end + 1
    news = events[call.judged :]
    call.judged = len(events)
    for event in news:
        _judge_event(world, call, event)
        if event.kind == OPEN and not _is_look_up(world, event):
            call.opened[event.branch_id] = None
    _judge_order(world, call, news)


def _judge_list(world: World, call: Call, listed: list[Any], revision: int) -> None:
    """A stream begins with everything open at a revision, the oldest first (U1).

    A member of a group gets its share of that.
    """
    operation = call.operation
    assert isinstance(operation, Subscribe)
    model = world.chronicle.history[revision]
    expected = [
        name
        for name in model.watched(operation.service, operation.region, operation.tags)
        if operation.group or world.chronicle.registered(model, name) >= operation.after
    ]
    names = [event.branch_id for event in listed]
    share = [name for name in expected if name in names] if operation.group else expected
    check(
        "a stream begins with what is open",
        names == share,
        f"{call} is listed {names}, open are {expected} at {revision}",
        meaningful=bool(expected),
    )
    for event in listed:
        _judge_event(world, call, event)
    call.opened.update(dict.fromkeys(names))


def _judge_event(world: World, call: Call, event: Any) -> None:
    """An event must say what was registered or closed at its revision."""
    kind, name, revision = event.kind, event.branch_id, event.revision
    before, after = world.chronicle.history[revision - 1 : revision + 1]
    is_sought = name in before.memory.searches or name in after.memory.searches
    if is_sought and (kind == CLOSED or _is_look_up(world, event)):
        TALLY.seen["a monitor hears of a look-up"] += 1
        fits = Due(kind, name, event.request_id, revision) in _due(world, call.operation, revision)
    elif kind == OPEN:
        owner, branch = after.branches.get(name, ("", None))
        fits = (
            branch is not None
            and owner == event.request_id
            and name not in before.branches
            and (branch.tag, not branch.regions, locator_of(name))
            == (event.tag, getattr(event, "global"), event.locator)
        )
    else:
        was_open = [place for other, place in before.open if other == name]
        is_open = [place for other, place in after.open if other == name]
        fits = kind == CLOSED and was_open != is_open
    check("an event tells the truth", fits, f"{call} got {event}")


def _is_look_up(world: World, event: Any) -> bool:
    """Returns whether an OPEN event is no registration. An unregistered branch has no locator."""
    before = world.chronicle.history[event.revision - 1]
    return not event.locator or event.branch_id in before.branches


def _judge_order(world: World, call: Call, news: list[Any]) -> None:
    """After its list, a stream carries exactly what happens, in the order of the log (U1.1, U2).

    Which new branches a member of a group gets depends on the others, so only closes are judged.
    """
    operation = call.operation
    assert isinstance(operation, Subscribe)
    found = [
        Due(event.kind, event.branch_id, event.request_id, event.revision)
        for event in news
        if event.kind == CLOSED or not operation.group or _is_look_up(world, event)
    ]
    due = call.due
    while call.followed < call.life.revision:
        call.followed += 1
        if call.followed > (call.synced or 0):
            due.extend(_due(world, operation, call.followed))
    meaningful = bool(due)
    for item in found:
        # An expiry may drop requests in any order.
        effect = world.chronicle.effects[due[0].revision] if due else None
        is_expiry = effect is not None and not isinstance(effect.answer, dict | tuple)
        allowed = [d for d in due if d.revision == due[0].revision] if is_expiry else due[:1]
        check(
            "a stream carries what happens, in the order of the log",
            item in allowed,
            f"{call} got {found}, due were {due}",
            meaningful=meaningful,
        )
        due.remove(item)
    check(
        "a stream carries everything that happens",
        not (due and _is_reading(call)),
        f"{call} did not get {due}",
        meaningful=meaningful,
    )


def _due(world: World, operation: Subscribe, revision: int) -> list[Due]:
    """Returns the events of a revision for a subscriber."""
    before, after = world.chronicle.history[revision - 1 : revision + 1]
    asked, ended = _due_of_look_ups(world, operation, revision)
    opened: list[Due] = []
    for name, (request, branch) in after.branches.items():
        if name in before.branches:
            continue
        opened += [ended.pop(name)] if name in ended else []
        if not _concerns(operation, branch):
            continue
        if not operation.group:
            opened.append(Due(OPEN, name, request, revision))
        if not after.is_open_in(branch, operation.region):
            opened.append(Due(CLOSED, name, request, revision))  # a look-up had found it
    closed = ended | {
        name: Due(CLOSED, name, before.branches[name][0], revision)
        for name, place in before.open
        if (name, place) not in after.open
        and place in (EVERYWHERE, operation.region)
        and _concerns(operation, before.branches[name][1])
    }
    answer = world.chronicle.effects[revision].answer
    if isinstance(answer, dict):
        # The command was a batch of closes, whose events must come in the batch's order.
        order = []
        for (name, region), outcome in answer.items():
            is_global = (name, EVERYWHERE) in before.open
            reaches_region = is_global or region in (EVERYWHERE, "all", operation.region)
            if outcome.word == "closed" and reaches_region:
                order.append(name)
        closed = {name: closed[name] for name in order if name in closed}
    return [*asked, *opened, *closed.values()]


def _due_of_look_ups(
    world: World, operation: Subscribe, revision: int
) -> tuple[list[Due], dict[str, Due]]:
    """Returns the events with which look-ups begin, and those with which they end (T7)."""
    chronicle, service, region = world.chronicle, operation.service, operation.region
    before, after = chronicle.history[revision - 1 : revision + 1]
    asked, ended = _due_for_lacking_region(world, operation, revision)
    if operation.tags:
        return asked, ended
    for wanted in getattr(chronicle.asked.get(revision), "branches", ()):
        name, search = wanted.branch_id, after.memory.searches.get(wanted.branch_id)
        if search is None or name in after.branches:
            continue
        is_missing_here = region in after.memory.regions_of(service) and region not in search.found
        if service == wanted.service == search.service and is_missing_here:
            asked.append(Due(OPEN, name, chronicle.sought_for[revision][name], revision))
    for name, search in before.memory.searches.items():
        later = after.memory.searches.get(name)
        is_newly_found = later and region in later.found and region not in search.found
        is_over = not later or name in after.branches or is_newly_found
        if is_over and search.service == service and name not in before.branches:
            ended[name] = Due(CLOSED, name, chronicle.sought_for[revision - 1][name], revision)
    return asked, ended


def _due_for_lacking_region(
    world: World, operation: Subscribe, revision: int
) -> tuple[list[Due], dict[str, Due]]:
    """Returns the same for registered branches that lack the region of the subscriber (A4)."""
    before, after = world.chronicle.history[revision - 1 : revision + 1]
    wanted = getattr(world.chronicle.asked.get(revision), "branches", ())
    asked, ended = [], {}
    for name, (request, branch) in before.branches.items():
        is_selected = not operation.tags or branch.tag in operation.tags
        if branch.service != operation.service or not is_selected:
            continue
        if operation.region not in before.unconfirmed(branch):
            continue
        if any((one.branch_id, one.service) == (name, branch.service) for one in wanted):
            asked.append(Due(OPEN, name, request, revision))
        search, later = before.memory.searches.get(name), after.memory.searches.get(name)
        is_over = not later or operation.region in later.found
        if search and search.service == branch.service and is_over:
            ended[name] = Due(CLOSED, name, request, revision)
    return asked, ended


def _concerns(operation: Subscribe, branch: Branch) -> bool:
    """Returns whether a branch passes the filters of a subscription."""
    return (
        branch.monitored
        and branch.service == operation.service
        and (not operation.tags or branch.tag in operation.tags)
        and (not branch.regions or operation.region in branch.regions)
    )
