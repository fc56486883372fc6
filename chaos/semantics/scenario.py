"""Runs scenarios: histories as readable text, each with the exact trace of what it does.

A transcript has commands at the left margin and their trace indented below. `run` reads the
commands, ignores the old trace and writes a new one; a test compares the two texts.

Commands:

    register r1                           a request, which the next lines are about
    use r2                                another request, which the next lines are about
    open b1 service=post regions=eu,us    a branch; without regions it is global. Options: tag=
                                          zone= parent= locator= unmonitored regionless
    open b1 service=a + b2 service=b      a batch
    number p service=a + service=b        branches whose ids the state counts, with prefix p
    close b1 us                           also `close b1 all`, and `close b1` for a global branch
    close b1 us + b2 eu                   a batch
    lease w1 zone=a / end-lease w1        what a node tells the others of a blocked wait; a scope
    join m1 post us g tags=a              a subscriber joins group g of a service in a region
    renew m1 m2 / leave m1                its node renews or ends its membership
    pulse 1000                            advances cluster time by milliseconds
    expire settled=1 open=2               also tombstone= keep= max=
    version 2 / barrier
    retry                                 the last command again, with its command id
    retry close b1 us                     the last one that was written like this
    remember 2                            answers are remembered for 2 milliseconds

Leases and memberships also take ttl= in milliseconds, and node=. A line about a request may end
with request=r2, and with at=, the clock of its proposer in milliseconds.

Waits and questions. A scope is written as services= region= tag= zone= waiter= dependencies;
`zone=` is the root zone, given:

    wait w1 region=us                     a wait by name; also requires=b1,b2
    abandon w1                            the node of the wait dies, and its lease stays
    why region=us                         how this wait judges each branch; also requires=
    check region=us                       the answer of a check
    check-all region=us                   the same for every request
    tags region=us / regions a b          the details of a check
    dependencies a                        without a service: all services with open branches
    list post us since=3                  the list that a new subscriber gets
    share post us g                       which member of a group watches which branch
    show                                  the branches of the request

A blocked wait stays parked. It is evaluated again after each command, and it holds a lease if rule
S5 needs one, as in a node.

Every command also goes to the model of the semantics. A command that breaks an invariant of the
state, or that the model answers differently, raises `Disagreement`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from chaos.semantics.lines import (
    COMMANDS,
    LEASE_TTL_MS,
    SCOPE_OPTIONS,
    LineError,
    Words,
    command_of,
    line_of,
    read_scope,
    told_event,
    told_result,
)
from chaos.semantics.model import Scope
from chaos.semantics.reference import Reference, core_scope, differences
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.core import groups, queries
from rendezvous_raft.cluster.core.invariants import History, check_basic, check_delta
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.results import Rejected
from rendezvous_raft.cluster.core.snapshot import digest
from rendezvous_raft.protocol.limits import StateLimits
from rendezvous_raft.types import BranchId, CommandId, LeaseId, Region, RequestId, Service

MARGIN = "    "


class Disagreement(AssertionError):
    """The state machine broke an invariant, or contradicts the model of the semantics."""


def run(text: str) -> str:
    """Returns the commands and comments of a transcript with the trace that they give now.

    Raises:
        LineError: a line cannot be understood; the message has its number.
        Disagreement: see there.
    """
    scenario = Scenario()
    written: list[str] = []
    for number, line in enumerate(text.splitlines(), start=1):
        if line.startswith(MARGIN):
            continue
        written.append(line.rstrip())
        if line.strip() and not line.startswith("#"):
            try:
                trace = list(scenario.perform(line))
            except (KeyError, ValueError) as error:
                raise LineError(f"line {number}, {line!r}: {error}") from error
            written += [f"{MARGIN}{entry}" for entry in trace]
    return "\n".join(written) + "\n"


def history_of(lines: Sequence[str]) -> list[c.Command]:
    """Returns the commands that lines describe, retries included, without applying them."""
    history: list[c.Command] = []
    by_line: dict[str, c.Command] = {}
    for line in lines:
        if line.startswith("retry "):
            history.append(by_line[line.removeprefix("retry ")])
        else:
            command_id = CommandId(b"c%d" % len(history))
            by_line[line] = command_of(line, command_id, RequestId(""))
            history.append(by_line[line])
    return history


@dataclass(frozen=True, slots=True)
class ParkedWait:
    """A wait that is blocked."""

    name: str
    request_id: RequestId
    scope: c.Scope
    required: tuple[BranchId, ...]
    has_lease: bool


class Scenario:
    """A state machine, the model beside it, and the waits that are parked on it."""

    def __init__(self) -> None:
        self.machine = StateMachine()
        self.reference = Reference()
        self.request_id = RequestId("")
        """The request that lines are about unless they name another."""
        self.parked: dict[str, ParkedWait] = {}
        self.proposed: dict[str, c.Command] = {}
        """The last command of each line."""
        self._verbs: dict[str, Callable[[list[str]], Iterator[str]]] = {
            "use": self._use,
            "retry": self._retry,
            "remember": self._remember,
            "wait": self._wait,
            "abandon": self._abandon,
            "why": self._why,
            "check": self._check,
            "check-all": self._check_all,
            "tags": self._tags,
            "regions": self._regions,
            "dependencies": self._dependencies,
            "list": self._list,
            "share": self._share,
            "show": self._show,
        }

    def perform(self, line: str) -> Iterator[str]:
        """Performs one line and yields its trace."""
        verb, *words = line.split()
        if verb in COMMANDS:
            command = command_of(line, self._command_id(), self.request_id)
            if isinstance(command, c.RegisterRequest):
                self.request_id = command.request_id
            return self._propose(command)
        if verb not in self._verbs:
            raise LineError(f"unknown verb: {verb}")
        return self._verbs[verb](words)

    # Commands

    def _command_id(self) -> CommandId:
        return CommandId(b"c%d" % self.reference.model.revision)

    def _propose(self, command: c.Command) -> Iterator[str]:
        """Applies a new command, and evaluates the parked waits again."""
        line = line_of(command)
        self.proposed.pop(line, None)
        self.proposed[line] = command
        yield from self._apply(command)

    def _apply(self, command: c.Command) -> Iterator[str]:
        state, model = self.machine.state, self.reference.model
        before, digest_before = History(state), digest(state)
        expected = self.reference.apply(command)
        applied = self.machine.apply(command)
        broken = check_basic(state) + check_delta(before, state) + differences(state, model)
        if applied.result != expected:
            broken.append(f"the answer is {applied.result}; the model says {expected}")
        if applied.revision != model.revision:
            broken.append(f"the revision is {applied.revision}; the model says {model.revision}")
        if isinstance(expected, Rejected) and (applied.events or digest(state) != digest_before):
            broken.append("a rejected command changed the state")
        if broken:
            raise Disagreement("; ".join(broken))
        yield f"{applied.revision}: {told_result(command, applied.result)}"
        for event in applied.events:
            yield f"{MARGIN}{told_event(event)}"
        for wait in list(self.parked.values()):
            yield from self._evaluate_again(wait)

    def _evaluate_again(self, wait: ParkedWait) -> Iterator[str]:
        refusal = self._refusal(wait.request_id)
        if wait.name not in self.parked or (not refusal and self._blocking(wait)):
            return
        del self.parked[wait.name]
        yield f"{wait.name}: {refusal or 'released'}"
        if wait.has_lease and not refusal:
            yield from self._propose(c.EndWait(self._command_id(), LeaseId(wait.name)))

    def _use(self, words: list[str]) -> Iterator[str]:
        (name,) = words
        self.request_id = RequestId(name)
        return iter(())

    def _retry(self, words: list[str]) -> Iterator[str]:
        line = " ".join(words) or next(reversed(self.proposed), "")
        if line not in self.proposed:
            raise LineError("there is no such command to retry")
        return self._apply(self.proposed[line])

    def _remember(self, words: list[str]) -> Iterator[str]:
        (ttl_ms,) = map(int, words)
        self.machine.limits = StateLimits(answer_ttl_ms=ttl_ms)
        self.reference.model.answers_ttl_ms = ttl_ms
        return iter(())

    # Waits

    def _wait(self, words: list[str]) -> Iterator[str]:
        given = Words.of(words, known=f"{SCOPE_OPTIONS} requires")
        (name,) = given.plain
        if name in self.parked:
            raise LineError(f"{name} is parked already")
        scope = core_scope(read_scope(given))
        required = tuple(BranchId(branch_id) for branch_id in given.listed("requires"))
        has_lease = queries.uses_mutual_waits(scope)
        wait = ParkedWait(name, self.request_id, scope, required, has_lease)
        refusal = self._refusal(self.request_id)
        blocking = "" if refusal else self._blocking(wait)
        if refusal or not blocking:
            yield f"{name}: {refusal or 'nothing is open' + self._unknown(scope)}"
            return
        self.parked[name] = wait
        yield f"{name}: blocked by {blocking}"
        if has_lease:
            lease_id, request_id = LeaseId(name), self.request_id
            yield from self._propose(
                c.BeginWait(self._command_id(), lease_id, request_id, "n1", scope, LEASE_TTL_MS)
            )

    def _abandon(self, words: list[str]) -> Iterator[str]:
        (name,) = words
        del self.parked[name]
        return iter(())

    def _refusal(self, request_id: RequestId) -> str:
        """Returns why nothing can be said about a request (G5), or an empty string."""
        if request_id in self.machine.state.expired_requests:
            return f"{request_id} has expired"
        return "" if request_id in self.machine.state.requests else f"{request_id} is unknown"

    def _blocking(self, wait: ParkedWait) -> str:
        state = self.machine.state
        request = state.requests[wait.request_id]
        missing = queries.missing_branches(state, wait.request_id, wait.required)
        found = [f"{branch_id} (not registered)" for branch_id in missing]
        found += [b.branch_id for b in queries.open_in_scope(state, request, wait.scope)]
        return ", ".join(found)

    def _unknown(self, scope: c.Scope) -> str:
        known = queries.is_known(self.machine.state.requests[self.request_id], scope)
        return "" if known else " (never used)"

    def _why(self, words: list[str]) -> Iterator[str]:
        given = Words.of(words, known=f"{SCOPE_OPTIONS} requires")
        state = self.machine.state
        request = state.requests[self.request_id]
        required = [BranchId(branch_id) for branch_id in given.listed("requires")]
        for branch_id in queries.missing_branches(state, self.request_id, required):
            yield f"{branch_id} is not registered: holds"
        found = queries.verdicts(state, request, core_scope(read_scope(given)), request.branches)
        for branch, verdict in zip(request.branches, found, strict=True):
            yield f"{branch.branch_id} of {branch.service}: {verdict.value.replace('_', ' ')}"

    # Questions

    def _check(self, words: list[str]) -> Iterator[str]:
        scope = read_scope(Words.of(words, known=SCOPE_OPTIONS))
        yield self._compared_status(self.request_id, scope)

    def _check_all(self, words: list[str]) -> Iterator[str]:
        scope = read_scope(Words.of(words, known=SCOPE_OPTIONS))
        for request_id in self.machine.state.requests:
            yield f"{request_id}: {self._compared_status(request_id, scope)}"

    def _compared_status(self, request_id: RequestId, asked: Scope) -> str:
        """Asks machine and model everything about a scope. Returns what a check answers."""
        state, model = self.machine.state, self.reference.model
        request, scope = state.requests[request_id], core_scope(asked)
        services = queries.scope_services(request, scope)
        status = queries.status(state, request, scope).value
        pairs = {
            "blocking a wait": (
                [branch.branch_id for branch in queries.open_in_scope(state, request, scope)],
                model.blocking(request_id, asked),
            ),
            "looked at": ({*services}, model.named(request_id, asked)),
            "known": (queries.is_known(request, scope), model.knows(request_id, asked)),
            "status": (status, model.status(request_id, asked)),
            "tags": (
                {tag: s.value for tag, s in queries.status_by_tag(request, scope).items()},
                model.tags(request_id, asked),
            ),
            "regions": (
                {name: s.value for name, s in queries.status_by_region(request, services).items()},
                model.regions(request_id, asked),
            ),
        }
        for what, (found, expected) in pairs.items():
            if found != expected:
                raise Disagreement(f"{request_id}, {what}: {found}; the model says {expected}")
        return status

    def _tags(self, words: list[str]) -> Iterator[str]:
        scope = read_scope(Words.of(words, known=SCOPE_OPTIONS))
        request = self.machine.state.requests[self.request_id]
        for tag, status in queries.status_by_tag(request, core_scope(scope)).items():
            yield f"{tag}: {status.value}"

    def _regions(self, words: list[str]) -> Iterator[str]:
        services = dict.fromkeys(Service(word) for word in words)
        request = self.machine.state.requests[self.request_id]
        for region, status in queries.status_by_region(request, services).items():
            yield f"{region}: {status.value}"

    def _dependencies(self, words: list[str]) -> Iterator[str]:
        service = Service("".join(words))
        request = self.machine.state.requests[self.request_id]
        direct, indirect = queries.fetch_dependencies(request, service, None)
        expected = self.reference.model.open_dependants(self.request_id, service)
        if {*direct, *indirect} != expected or len(direct) + len(indirect) != len(expected):
            raise Disagreement(f"{direct} and {indirect}; the model says {expected}")
        yield f"direct {', '.join(direct) or 'none'}; indirect {', '.join(indirect) or 'none'}"

    def _list(self, words: list[str]) -> Iterator[str]:
        given = Words.of(words, known="since")
        service, region = given.plain
        since = given.number("since", 0)
        found, _ = queries.branches_for_subscriber(
            self.machine.state, Service(service), Region(region), since
        )
        names = [branch.branch_id for branch in found]
        expected = self.reference.model.watched(service, region)
        if not since and names != expected:
            raise Disagreement(f"{names} are listed; the model says {expected}")
        yield ", ".join(names) or "nothing"

    def _share(self, words: list[str]) -> Iterator[str]:
        service, region, group = words
        state, key = self.machine.state, (Service(service), Region(region), group)
        shares: dict[str, list[str]] = {m.subscriber_id: [] for m in groups.members_of(state, key)}
        for branch in queries.branches_for_subscriber(state, key[0], key[1])[0]:
            owner = groups.owner_of(groups.members_of(state, key), branch.branch_id, branch.tag)
            shares.setdefault(owner or "no member", []).append(branch.branch_id)
        for name, share in shares.items():
            yield f"{name}: {', '.join(share) or 'nothing'}"

    def _show(self, _words: list[str]) -> Iterator[str]:
        request = self.machine.state.requests[self.request_id]
        yield f"{request.request_id} is {'open' if request.open_branches else 'settled'}"
        for branch in request.branches:
            places: tuple[str, ...] = branch.regions or (branch.kind.value,)
            statuses = [queries.branch_status(branch, slot).value for slot in range(branch.slots)]
            told = ", ".join(f"{a} {b}" for a, b in zip(places, statuses, strict=True))
            yield f"{MARGIN}{branch.branch_id} of {branch.service}: {told}"
