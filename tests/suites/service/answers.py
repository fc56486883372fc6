"""Judges answers and errors: each must be what the model says at the revision that it names.

`check(promise, holds, details)` fails with the details, and counts how often each promise was
tested. `world.chronicle` has the model's state after each revision (`history`), and the command
that led to it (`effects`). `call.life` is the run of the node that has served the call. Codes such
as (G3) name the rules in docs/semantics-rules.txt.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from checks import TALLY, check
from nodes import Call
from operations import (
    Check,
    Close,
    Dependencies,
    Describe,
    Register,
    RegisterRequest,
    Wait,
    locator_of,
)
from world import World

from chaos.semantics.model import Answer, Model, Scope
from rendezvous_raft._proto.rendezvous.v1 import types_pb2

STATUS = {
    "open": types_pb2.STATUS_OPEN,
    "closed": types_pb2.STATUS_CLOSED,
    "unknown": types_pb2.STATUS_UNKNOWN,
}
REFUSALS = {
    "branch_conflict": ("ALREADY_EXISTS", "conflict"),
    "request_expired": ("FAILED_PRECONDITION", "expired"),
    "branch_expired": ("FAILED_PRECONDITION", "expired"),
    "parent_unknown": ("NOT_FOUND", "branch_not_found"),
    "parent_of_other_request": ("INVALID_ARGUMENT", "invalid"),
    "branch_unknown": ("NOT_FOUND", "branch_not_found"),
    "region_not_of_branch": ("INVALID_ARGUMENT", "invalid"),
}
"""The status and the code for each refusal of the model."""
UNSERVED = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "UNKNOWN", "RESOURCE_EXHAUSTED"}
"""Statuses that do not depend on the state."""
SHOWN_MAX = 10
"""Open branches that a wait lists when it times out."""

DEFINITE = "what definitely did not happen has no effect"
WRITE_ANSWER = "a write is answered as the model says"
CHECK_ANSWER = "a check is answered as the model says"
NOT_FOUND = "what is unknown is not found"


def judge(world: World, call: Call) -> None:
    """Judges a call that has ended."""
    if call.status in ("CANCELLED", "GONE"):
        return
    check("no error is an internal one", call.status != "INTERNAL", call)
    if call.status != "OK":
        _judge_error(world, call)
    elif call.operation.is_write:
        _judge_write(world, call)
    else:
        _judge_read(world, call)


# Errors


def _judge_error(world: World, call: Call) -> None:
    operation, chronicle = call.operation, world.chronicle
    definite = call.facts["rendezvous-definite"] == "true"
    effects = [effect for effect in chronicle.effects if effect.call is call]
    check(
        DEFINITE,
        not (definite and operation.is_write and any(effect.changed for effect in effects)),
        f"{call} ended with {call.status} {call.facts}",
        meaningful=operation.is_write,
    )
    if not operation.is_write:
        check("an error of a read is definite", definite, f"{call}: {call.facts}")
    if call.status in UNSERVED:
        return
    if call.facts["rendezvous-code"] == "visibility_unknown":  # it names no revision
        models = chronicle.history[call.begun_revision : call.life.revision + 1]
        is_right = any(is_in_doubt(model, operation) for model in models)
        check("only a lost request is in doubt", is_right and not operation.is_write, call)
        return
    revision = int(call.facts["rendezvous-revision"])
    found = (call.status, call.facts["rendezvous-code"])
    if operation.is_write:
        effect = chronicle.effects[revision]
        answer = effect.answer
        if isinstance(answer, dict):
            (answer,) = answer.values()
        check(
            "a refusal says why",
            effect.call is call and REFUSALS.get(answer.word) == found,
            f"{call} was refused with {found} at {revision}; the model says {answer}",
        )
        return
    _judge_freshness(world, call, revision)
    model, request = chronicle.history[revision], operation.request
    if isinstance(operation, Dependencies) and request in model.requests:
        uses = any(branch.service == operation.service for branch in model.of(request))
        check(NOT_FOUND, not uses and found == ("NOT_FOUND", "service_not_found"), call)
        return
    expected = ("NOT_FOUND", "request_not_found")
    if request in model.expired:
        expected = ("FAILED_PRECONDITION", "expired")
        check(NOT_FOUND, not isinstance(operation, Wait) or not model.memory.has_begun, call)
    check(
        NOT_FOUND,
        request not in model.requests and found == expected,
        f"{call} ended with {found} at {revision}",
    )


# Writes


def _judge_write(world: World, call: Call) -> None:
    operation, answer, effects = call.operation, call.answer, world.chronicle.effects
    check(
        "an acknowledged write is applied by its node",
        call.begun_revision < answer.revision <= call.life.revision or not call.life.alive,
        f"{call} at {answer.revision}, its node is at {call.life.revision}",
    )
    is_in_log = answer.revision < len(effects) and effects[answer.revision].call is call
    check("an acknowledged write is in the log", is_in_log, f"{call}: {answer}")
    expected = effects[answer.revision].answer
    match operation:
        case RegisterRequest():
            fits = {"created": True, "existed": False}.get(expected.word) == answer.created
            check(WRITE_ANSWER, fits, f"{call}: {answer}; the model says {expected}")
            check(WRITE_ANSWER, answer.request_id == operation.request, call)
        case Register():
            fits = {"registered": False, "existed": True}.get(expected.word)
            check(
                WRITE_ANSWER,
                fits == answer.already_existed,
                f"{call}: {answer}; the model says {expected}",
            )
            is_batch = len(operation.branches) > 1
            names = answer.branch_ids if is_batch else [answer.branch_id]
            check(WRITE_ANSWER, [*names] == [branch.name for branch in operation.branches], call)
        case Close():
            _judge_close(world, call, expected)


def _judge_close(world: World, call: Call, expected: dict[tuple[str, str], Answer]) -> None:
    operation, answer = call.operation, call.answer
    assert isinstance(operation, Close)
    if len(operation.closes) == 1:
        (outcome,) = expected.values()
        found = (answer.closed, answer.already_closed)
        fits = found == (outcome.word == "closed", outcome.word == "already_closed")
        check(WRITE_ANSWER, any(found) and fits, f"{call}: {answer}; the model says {outcome}")
        return
    outcomes: dict[tuple[str, str], Answer] = {}
    for effect in world.chronicle.effects:
        if effect.call is call:
            outcomes.update(effect.answer)
    for item, result in zip(operation.closes, answer.results, strict=True):
        word = outcomes[item].word
        found = (result.closed, result.already_closed, result.failure.code)
        code = REFUSALS[word][1] if word in REFUSALS else ""
        told = (word == "closed", word == "already_closed", code)
        check(WRITE_ANSWER, found == told, f"{call}: {item} is {found}, not {told}")


# Reads


def _judge_freshness(world: World, call: Call, revision: int) -> None:
    """An answer must not be older than the caller asked for (G3, G4)."""
    freshness = call.operation.freshness
    least = freshness.revision if freshness.consistency else call.floor
    check(
        "no answer is older than it may be",
        revision >= max(least, call.begun_revision) and revision < len(world.chronicle.history),
        f"{call} was answered as of {revision}, asked for {least}",
        meaningful=least > call.begun_revision,
    )


def _judge_read(world: World, call: Call) -> None:
    operation, revision = call.operation, call.answer.revision
    _judge_freshness(world, call, revision)
    model = world.chronicle.history[revision]
    request: str = operation.request
    has_settled = isinstance(operation, Wait) and request in model.expired
    is_known = request in model.requests or has_settled or _waited_for_more(call)
    is_refused = must_fail(model, operation) and not isinstance(operation, Describe)
    check(
        "only what is known is answered",
        is_known and not is_refused,
        f"{call} was answered {call.answer} although {request} is unknown at {revision}",
    )
    match operation:
        case Wait():
            _judge_wait(world, call, model)
        case Check():
            _judge_check(call, model)
        case Dependencies():
            answer = call.answer
            found = [*answer.direct, *answer.indirect]
            expected = model.open_dependants(request, operation.service)
            check(
                "dependencies are as the model says",
                sorted(found) == sorted(expected),
                f"{call}: {answer}, not {expected}",
            )
        case Describe():
            _judge_description(call, model)


def must_fail(model: Model, read: Any) -> bool:
    """Returns whether the service cannot know how a request has ended (G5.1, T1, T3)."""
    return is_in_doubt(model, read) if model.memory.has_begun else read.request in model.expired


def is_in_doubt(model: Model, read: Any) -> bool:
    """Returns whether a dropped open branch may concern a read (T3, T8). None is ever proven."""
    scope = read.scope if isinstance(read, Wait) else Scope()
    scopes = [_widened(model, scope)] if isinstance(read, Wait) else [scope]
    if isinstance(read, Check):
        scopes.append(read.scope)
    dropped = (model.dropped_in(read.request, one) for one in scopes)
    return model.is_in_doubt(read.request) or any(dropped)


def _widened(model: Model, scope: Scope) -> Scope:
    """Returns a scope with all that its names may mean among the dropped branches (N4, N5)."""
    written = {one.service for one in model.memory.dropped if one.is_watched}
    services = {*scope.services, *(one for one in written if model.may_mean(scope, one))}
    regions = {at for one, at in model.memory.announced if not services or one in services}
    region = scope.region if scope.region in regions or not regions else ""
    return scope._replace(services=tuple(services), region=region)


def unproven(model: Model, wait: Wait) -> list[str]:
    """Returns the required branches that are neither registered nor found by a look-up (T7)."""
    scope, memory = wait.scope, model.memory
    missing = model.missing(wait.request, wait.required, scope.region)
    if scope.dependants and model.is_open(wait.request):
        return missing
    # The ids of these tests name no service, so a look-up needs a wait for exactly one service.
    services = {*scope.services} or {service for service, _ in memory.announced}

    def is_found(name: str) -> bool:
        search = memory.searches.get(name)
        if search is None or name in model.branches or services != {search.service}:
            return False
        regions = memory.regions_of(search.service)
        needed = {scope.region} if scope.region else set(regions)
        return bool(regions) and needed <= set(search.found)

    return [name for name in missing if not is_found(name)]


def _waited_for_more(call: Call) -> bool:
    """Returns whether a wait gave up on a registration, perhaps that of its request.

    It can also have ended early, because a close came before the registration (R6.4).
    """
    wait = call.operation
    if not isinstance(wait, Wait):
        return False
    return bool(wait.required) or (call.answer.timed_out and wait.patience_s >= wait.timeout_s)


def _judge_wait(world: World, call: Call, model: Model) -> None:
    """Checks the flags of a wait, and then either its timeout or its release."""
    wait, answer = call.operation, call.answer
    assert isinstance(wait, Wait)
    request, scope = wait.request, wait.scope
    blocking, missing = model.blocking(request, scope), unproven(model, wait)
    overlooked, received = model.overlooked(request, scope), _closes_received(world, call)
    is_known = request in model.requests and model.knows(request, scope)
    is_absent = request not in model.requests and request not in model.expired
    unregistered = [*wait.required] if is_absent else model.missing(request, wait.required)
    has_past = request in model.expired or request in model.memory.revived
    may_have_used = not answer.timed_out and (bool(unregistered) or has_past)
    check(
        "a wait says whether its scope was ever used",
        answer.known == (is_known or may_have_used),
        f"{call}: {answer}",
    )
    flags = (answer.prevented_inconsistency, answer.timed_out)
    outcomes = (types_pb2.WAIT_OUTCOME_BLOCKED, types_pb2.WAIT_OUTCOME_TIMED_OUT)
    fits = flags == tuple(answer.outcome == outcome for outcome in outcomes)
    if not answer.timed_out and len(model.blocking(request, scope, mutual=False)) > len(blocking):
        fits |= flags == (False, False)  # it may only have given way (R2)
    check("the flags of a wait agree with its outcome", fits, f"{call}: {answer}")
    if answer.timed_out:
        shown = [branch.branch_id for branch in answer.open_branches]
        unseen = [
            name
            for name in missing
            if name in shown or not may_be_early(model, scope, name, received)
        ]
        expected = [*unseen, *blocking][:SHOWN_MAX]
        hidden = [] if expected else model.blocking(request, scope, mutual=False)
        is_right = shown == expected or {*shown} <= {*hidden, *overlooked}
        may_be_empty = bool(wait.patience_s)  # It may have waited only for a registration.
        check(
            "a wait that timed out says what is open",
            is_right and (bool(shown) or may_be_empty),
            f"{call} shows {shown}, open are {expected}",
        )
        is_late = call.ended_s >= call.begun_s + wait.timeout_s - 1e-6
        check("a wait does not time out too early", is_late, call)
        return
    blocking += overlooked
    # A node releases a wait as soon as it receives a close, before that close is committed.
    early = [
        name
        for name in blocking
        if (name, scope.region) in received and scope.region in model.branches[name][1].regions
    ]
    check(
        "a wait that was released was right",
        {*blocking} <= {*early}
        and all(may_be_early(model, scope, name, received) for name in missing),
        f"{call} was released at {model.revision} although {[*missing, *blocking]} are open",
        meaningful=bool(model.of(request)),
    )
    check(
        "a wait names what is not registered", [*answer.unregistered_branches] == unregistered, call
    )
    TALLY.seen["a wait is released after the expiry"] += request in model.expired
    TALLY.seen["a wait is released before the commit"] += bool(early)
    TALLY.seen["a wait is released before the registration"] += bool(missing)
    if answer.prevented_inconsistency and not wait.patience_s:
        was_blocked = any(
            model.blocking(request, scope, mutual=False)
            or model.overlooked(request, scope)
            or any(name not in model.branches for name in wait.required)
            for model in world.chronicle.history[call.begun_revision : model.revision + 1]
        )
        check("an inconsistency that was prevented was possible", was_blocked, f"{call}: {answer}")


def may_be_early(
    model: Model, scope: Scope, name: str, received: Collection[tuple[str, str]]
) -> bool:
    """Returns whether a close releases a wait that requires an unregistered branch (R6.4)."""
    is_closing = (name, scope.region) in received
    return is_closing and name not in model.branches and not scope.dependants


def _closes_received(world: World, call: Call) -> list[tuple[str, str]]:
    """Returns the closes in a region that a node had received when it evaluated a wait (R6)."""
    return [
        (name, region)
        for other in world.calls
        if isinstance(other.operation, Close)
        and other.life is call.life
        and (other.in_progress or other.ended_step >= call.ended_step)
        for name, region in other.operation.regional
    ]


def _judge_check(call: Call, model: Model) -> None:
    operation, answer = call.operation, call.answer
    assert isinstance(operation, Check)
    request, scope = operation.request, operation.scope
    found: tuple[Any, ...] = (answer.status, dict(answer.tagged), dict(answer.regions))
    tags, regions = model.tags(request, scope), model.regions(request, scope)
    held = model.overlooked(request, scope._replace(tag="", zone=None))
    tags |= {b.tag: "open" for b in model.of(request) if b.tag and b.name in held}
    named = model.named(request, scope)
    for branch in model.of(request):
        if not named or branch.service in named:
            regions |= dict.fromkeys(model.unconfirmed(branch), "open")
    expected = (
        STATUS["open" if model.overlooked(request, scope) else model.status(request, scope)],
        {tag: STATUS[status] for tag, status in tags.items()},
        {region: STATUS[status] for region, status in regions.items()},
    )
    check(CHECK_ANSWER, found == expected, f"{call}: {found}, not {expected}")


def _judge_description(call: Call, model: Model) -> None:
    operation, answer = call.operation, call.answer
    assert isinstance(operation, Describe)
    found = [
        (
            b.branch_id,
            b.service,
            b.tag,
            b.zone,
            b.parent_branch_id,
            b.monitored,
            b.locator,
            {r.region: r.status for r in b.regions},
        )
        for b in answer.branches
    ]
    expected = [
        (
            b.name,
            b.service,
            b.tag,
            b.zone,
            b.parent,
            b.monitored,
            locator_of(b.name),
            {p: STATUS["open" if (b.name, p) in model.open else "closed"] for p in b.places},
        )
        for b in model.of(operation.request)
    ]
    promise = "a description has everything that was registered and closed"
    check(promise, found == expected, f"{call}: {found}, not {expected}")
    status = STATUS["open" if model.is_open(operation.request) else "closed"]
    check(promise, answer.status == status, f"{call}: {answer}")
