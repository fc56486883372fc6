"""The calls that the examples make, as values that are written and read as lines.

Each operation knows the method of the API and its message, so that a test begins at the servicers.
The lines use the words of scenarios (see `chaos.semantics.scenario`):

    register r1
    open b1 service=post regions=eu,us + b2 service=media request=r1
    close b1 eu + b2 all
    wait region=us requires=b3 request=r1 timeout=30
    check services=post dependencies request=r1
    dependencies post request=r1
    describe r1
    subscribe media us tags=t,u group=g after=5

`patience=2` waits 2 s for what is not registered yet. Reads end with `session=7`, for an answer at
revision 7 or later, or with `local`; without either they are linearizable.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from google.protobuf.message import Message

from chaos.semantics.lines import (
    SCOPE_OPTIONS,
    LineError,
    Words,
    join_words,
    read_branch,
    read_scope,
    split_batch,
    take_options,
    write_branch,
    write_options,
    write_scope,
)
from chaos.semantics.model import Branch, Scope
from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft._proto.rendezvous.v1 import types_pb2

CONSISTENCIES = {
    "": types_pb2.CONSISTENCY_UNSPECIFIED,
    "session": types_pb2.CONSISTENCY_SESSION,
    "local": types_pb2.CONSISTENCY_LOCAL,
}


@dataclass(frozen=True)
class Freshness:
    """How fresh the answer of a read must be."""

    consistency: str = ""
    """`session`, `local`, or empty for the default of the API, which is linearizable (G3.1)."""
    revision: int = 0

    def fill(self, message: Any) -> Message:
        """Adds the freshness to a request, and returns it."""
        message.min_revision = self.revision
        message.consistency = CONSISTENCIES[self.consistency]
        return message

    def __str__(self) -> str:
        return f"session={self.revision}" if self.consistency == "session" else self.consistency


class Operation:
    """A call of the API."""

    method: ClassVar[str]
    is_write: ClassVar[bool] = False

    def message(self) -> Message:
        """Returns the request that is sent."""
        raise NotImplementedError


@dataclass(frozen=True)
class RegisterRequest(Operation):
    method = "RegisterRequest"
    is_write = True
    request: str

    def message(self) -> Message:
        return pb.RegisterRequestRequest(request_id=self.request)

    def __str__(self) -> str:
        return f"register {self.request}"


@dataclass(frozen=True)
class Register(Operation):
    """Registers one branch, or several as a batch."""

    is_write = True
    request: str
    branches: tuple[Branch, ...]
    patience_s: float = 0.0

    @property
    def method(self) -> str:  # type: ignore[override]
        return "RegisterBranches" if len(self.branches) > 1 else "RegisterBranch"

    def message(self) -> Message:
        specs = [branch_message(branch) for branch in self.branches]
        if len(specs) > 1:
            message = pb.RegisterBranchesRequest(request_id=self.request, branches=specs)
        else:
            message = pb.RegisterBranchRequest(request_id=self.request, branch=specs[0])
        if self.patience_s:
            message.await_registration.FromMilliseconds(round(self.patience_s * 1000))
        return message

    def __str__(self) -> str:
        branches = " + ".join(map(write_branch, self.branches))
        return join_words("open", branches, f"request={self.request}", patience(self.patience_s))


@dataclass(frozen=True)
class Close(Operation):
    """Closes one branch, or several as a batch.

    Each has a region: an empty one for a global branch, `all` for all its regions.
    """

    is_write = True
    closes: tuple[tuple[str, str], ...]
    patience_s: float = 0.0

    @property
    def regional(self) -> list[tuple[str, str]]:
        """The closes in a region, which can release waits early (R6)."""
        return [(name, region) for name, region in self.closes if region not in ("", "all")]

    @property
    def method(self) -> str:  # type: ignore[override]
        return "CloseBranches" if len(self.closes) > 1 else "CloseBranch"

    def message(self) -> Message:
        specs = [
            pb.CloseSpec(branch_id=name, all_regions=True)
            if region == "all"
            else pb.CloseSpec(branch_id=name, region=region)
            for name, region in self.closes
        ]
        if len(specs) > 1:
            message = pb.CloseBranchesRequest(closes=specs)
        else:
            message = pb.CloseBranchRequest(close=specs[0])
        if self.patience_s:
            message.await_registration.FromMilliseconds(round(self.patience_s * 1000))
        return message

    def __str__(self) -> str:
        closes = " + ".join(join_words(name, region) for name, region in self.closes)
        return join_words("close", closes, patience(self.patience_s))


@dataclass(frozen=True)
class Wait(Operation):
    method = "WaitRequest"
    request: str
    scope: Scope = Scope()  # noqa: RUF009 (it cannot change)
    timeout_s: float = 30.0
    required: tuple[str, ...] = ()
    patience_s: float = 0.0
    freshness: Freshness = Freshness()

    @property
    def content(self) -> tuple[object, ...]:
        """What it waits for. A node evaluates equal waits together."""
        return (self.request, self.scope, self.required)

    def message(self) -> Message:
        message = pb.WaitRequestRequest(
            request_id=self.request,
            scope=scope_message(self.scope),
            required_branches=self.required,
        )
        message.timeout.FromMilliseconds(round(self.timeout_s * 1000))
        message.await_registration.FromMilliseconds(round(self.patience_s * 1000))
        return self.freshness.fill(message)

    def __str__(self) -> str:
        return join_words(
            "wait",
            write_scope(self.scope),
            write_options(requires=self.required, request=self.request),
            f"timeout={self.timeout_s:g}",
            patience(self.patience_s),
            str(self.freshness),
        )


@dataclass(frozen=True)
class Check(Operation):
    method = "CheckRequest"
    request: str
    scope: Scope = Scope()  # noqa: RUF009 (it cannot change)
    freshness: Freshness = Freshness()

    def message(self) -> Message:
        message = pb.CheckRequestRequest(
            request_id=self.request, scope=scope_message(self.scope), detailed=True
        )
        return self.freshness.fill(message)

    def __str__(self) -> str:
        request = f"request={self.request}"
        return join_words("check", write_scope(self.scope), request, str(self.freshness))


@dataclass(frozen=True)
class Dependencies(Operation):
    method = "FetchDependencies"
    request: str
    service: str = ""
    freshness: Freshness = Freshness()

    def message(self) -> Message:
        message = pb.FetchDependenciesRequest(request_id=self.request, service=self.service)
        return self.freshness.fill(message)

    def __str__(self) -> str:
        request = f"request={self.request}"
        return join_words("dependencies", self.service, request, str(self.freshness))


@dataclass(frozen=True)
class Describe(Operation):
    method = "DescribeRequest"
    request: str
    freshness: Freshness = Freshness()

    def message(self) -> Message:
        return self.freshness.fill(pb.DescribeRequestRequest(request_id=self.request))

    def __str__(self) -> str:
        return join_words("describe", self.request, str(self.freshness))


@dataclass(frozen=True)
class Subscribe(Operation):
    method = "Subscribe"
    service: str
    region: str
    tags: tuple[str, ...] = ()
    group: str = ""
    after: int = 0

    def message(self) -> Message:
        return pb.SubscribeRequest(
            service=self.service,
            region=self.region,
            tags=self.tags,
            group=self.group,
            resume_revision=self.after,
            batches=True,
        )

    def __str__(self) -> str:
        after = str(self.after or "")
        options = write_options(tags=self.tags, group=self.group, after=after)
        return join_words("subscribe", self.service, self.region, options)


def operation_of(line: str) -> Operation:
    """Returns the operation that was written as this line.

    Raises:
        LineError: the line cannot be understood.
    """
    verb, *words = line.split()
    ends = take_options(words, "request", "timeout", "patience", "session", "local")
    request, patience_s = ends.get("request", ""), float(ends.get("patience", 0))
    consistency = next((name for name in ("session", "local") if name in ends), "")
    freshness = Freshness(consistency, int(ends.get("session", 0)))
    match verb, words:
        case "register", [name]:
            return RegisterRequest(name)
        case "open", _:
            return Register(request, tuple(map(read_branch, split_batch(words))), patience_s)
        case "close", _:
            closes = tuple((name, "".join(where)) for name, *where in split_batch(words))
            return Close(closes, patience_s)
        case "wait", _:
            given = Words.of(words, known=f"{SCOPE_OPTIONS} requires")
            required, timeout_s = tuple(given.listed("requires")), float(ends["timeout"])
            return Wait(request, read_scope(given), timeout_s, required, patience_s, freshness)
        case "check", _:
            scope = read_scope(Words.of(words, known=SCOPE_OPTIONS))
            return Check(request, scope, freshness)
        case "dependencies", _:
            return Dependencies(request, "".join(words), freshness)
        case "describe", [name]:
            return Describe(name, freshness)
        case "subscribe", [service, region, *options]:
            given = Words.of(options, known="tags group after")
            tags = tuple(given.listed("tags"))
            return Subscribe(service, region, tags, given.option("group"), given.number("after", 0))
    raise LineError(f"unknown operation: {line}")


def branch_message(branch: Branch) -> pb.BranchSpec:
    """Returns a branch as a message, with a locator that is derived from its name."""
    message = pb.BranchSpec(
        branch_id=branch.name,
        service=branch.service,
        regions=branch.regions,
        tag=branch.tag,
        zone=branch.zone,
        parent_branch_id=branch.parent,
        locator=locator_of(branch.name),
    )
    if not branch.monitored:
        message.monitored = False
    return message


def locator_of(name: str) -> bytes:
    """Returns the locator that every branch of this name is registered with.

    Names that begin with `s` share one, so that their registrations can form a series.
    """
    return b"shared" if name.startswith("s") else f"at {name}".encode()


def scope_message(scope: Scope) -> types_pb2.Scope:
    """Returns a scope as a message."""
    message = types_pb2.Scope(
        services=scope.services,
        region=scope.region,
        tag=scope.tag,
        waiter_service=scope.waiter,
        wait_dependencies=scope.dependants,
    )
    if scope.zone is not None:
        message.zone = scope.zone
    return message


def patience(seconds: float) -> str:
    """Returns the option for waiting until something is registered."""
    return f"patience={seconds:g}" if seconds else ""
