"""Reads and writes what tests do as lines of text.

A line is a verb, plain words and options, as in `open b1 service=post regions=eu,us`. `scenario.py`
explains all verbs; here are those of the commands in the log. `line_of` writes what `command_of`
reads, so that a history can be printed, edited and run again.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from chaos.semantics.memory import ALL_TAGS
from chaos.semantics.model import NOWHERE, Branch, Scope
from chaos.semantics.parts import parts
from chaos.semantics.reference import core_branch, core_scope, model_branch, model_scope
from rendezvous_raft.cluster.core import commands as c
from rendezvous_raft.cluster.core import events as e
from rendezvous_raft.cluster.core import results as r
from rendezvous_raft.types import (
    BranchId,
    CommandId,
    LeaseId,
    Region,
    RequestId,
    Service,
    SubscriberId,
    Tag,
)

LEASE_TTL_MS = 10_000
FOREVER_MS = 10**12
SCOPE_OPTIONS = "services region tag zone waiter dependencies"
BRANCH_OPTIONS = "service regions tag zone parent locator unmonitored regionless"
COMMANDS = {
    "register": "",
    "open": BRANCH_OPTIONS,
    "number": BRANCH_OPTIONS,
    "close": "",
    "lease": f"{SCOPE_OPTIONS} node ttl",
    "end-lease": "",
    "join": "tags node ttl",
    "renew": "ttl",
    "leave": "",
    "pulse": "",
    "expire": "settled open tombstone keep max",
    "version": "",
    "barrier": "",
    "evict": "idle keep max tombstone room",
    "begin-past": "cluster started lifetime",
    "look-up": "",
    "announce": "",
    "cover": "",
    "forget": "",
}
"""The verbs of commands, each with its options."""


class LineError(ValueError):
    """A line cannot be understood."""


@dataclass(frozen=True, slots=True)
class Words:
    """The words after a verb: plain ones in order, and options by name."""

    plain: tuple[str, ...]
    options: dict[str, str]

    @classmethod
    def of(cls, words: Iterable[str], *, known: str) -> Words:
        """Splits options such as `tag=a` from plain words. A known option needs no value.

        Raises:
            LineError: an option is not among `known`.
        """
        options: dict[str, str] = {}
        plain: list[str] = []
        for word in words:
            name, equals, value = word.partition("=")
            if name in known.split():
                options[name] = value
            elif equals:
                raise LineError(f"unknown option: {name}=")
            else:
                plain.append(word)
        return cls(tuple(plain), options)

    def option(self, name: str) -> str:
        """Returns the value of an option, or an empty string."""
        return self.options.get(name, "")

    def listed(self, name: str) -> list[str]:
        """Returns the values of an option that are separated by commas."""
        return [word for word in self.option(name).split(",") if word]

    def number(self, name: str, default: int) -> int:
        """Returns the value of an option that is a number."""
        return int(self.options.get(name, default))


# Reading


def command_of(line: str, command_id: CommandId, request_id: RequestId) -> c.Command:
    """Returns the command that a line describes.

    Args:
        line: begins with a verb of `COMMANDS`.
        command_id: of the new command.
        request_id: the request that is meant if the line has no option `request=`.

    Raises:
        LineError: the line cannot be understood.
    """
    verb, *words = line.split()
    common = take_options(words, "request", "at")
    request_id = RequestId(common.get("request", request_id))
    at_ms = int(common.get("at", 0))
    if verb in ("open", "number", "close"):
        return _batch(verb, words, command_id, request_id, at_ms)
    given = Words.of(words, known=COMMANDS[verb])
    match verb, given.plain:
        case "register", [name]:
            return c.RegisterRequest(command_id, RequestId(name), at_ms)
        case "lease", [name]:
            node, ttl_ms = given.option("node") or "n1", given.number("ttl", LEASE_TTL_MS)
            return c.BeginWait(
                command_id, LeaseId(name), request_id, node, core_scope(read_scope(given)), ttl_ms
            )
        case "end-lease", [name]:
            return c.EndWait(command_id, LeaseId(name))
        case "pulse", [elapsed_ms]:
            return c.Pulse(command_id, int(elapsed_ms))
        case "version", [version]:
            return c.ActivateVersion(command_id, int(version))
        case "barrier", []:
            return c.Barrier(command_id)
        case "expire", []:
            return c.ExpireRequests(
                command_id,
                settled_ttl_ms=given.number("settled", FOREVER_MS),
                open_ttl_ms=given.number("open", FOREVER_MS),
                tombstone_ttl_ms=given.number("tombstone", FOREVER_MS),
                keep=tuple(RequestId(name) for name in given.listed("keep")),
                requests_max=given.number("max", 1_000),
            )
        case (("join" | "renew" | "leave"), _):
            return _membership(verb, given, command_id)
    return _of_version_3(verb, given, command_id, request_id, at_ms)


def _of_version_3(
    verb: str, given: Words, command_id: CommandId, request_id: RequestId, at_ms: int
) -> c.Command:
    pairs = list(zip(given.plain[::2], given.plain[1::2], strict=False))
    match verb, given.plain:
        case "evict", []:
            return c.EvictRequests(
                command_id,
                idle_ms=given.number("idle", FOREVER_MS),
                keep=tuple(RequestId(name) for name in given.listed("keep")),
                requests_max=given.number("max", 1_000),
                tombstone_ttl_ms=given.number("tombstone", FOREVER_MS),
                lost_bytes_max=given.number("room", 1 << 30),
            )
        case "begin-past", []:
            times = given.number("started", 0), given.number("lifetime", 0)
            return c.BeginPast(command_id, given.option("cluster"), at_ms, *times)
        case "look-up", [_, _, *_]:
            wanted = (c.WantedBranch(BranchId(b), request_id, Service(s)) for b, s in pairs)
            return c.LookUpBranches(command_id, tuple(wanted), at_ms)
        case "announce", [_, _, *_]:
            return c.AnnounceNames(command_id, tuple((Service(s), Region(at)) for s, at in pairs))
        case "cover", [_, _, _, *_]:  # services, regions and tags; `*` is every tag, `-` none
            tags = [{"*": ALL_TAGS, "-": ""}.get(word, word) for word in given.plain[2::3]]
            names = zip(given.plain[::3], given.plain[1::3], tags, strict=False)
            covered = tuple((Service(s), Region(at), Tag(tag)) for s, at, tag in names)
            return c.CoverRegions(command_id, covered, at_ms)
        case "forget", [service, *region] if len(region) <= 1:
            return c.ForgetNames(command_id, Service(service), Region("".join(region)))
    raise LineError(f"wrong number of words after {verb!r}")


def _batch(
    verb: str, words: list[str], command_id: CommandId, request_id: RequestId, at_ms: int
) -> c.Command:
    prefix = ""
    if verb == "number":
        prefix, *words = words
    parts = split_batch(words)
    if verb == "close":
        return c.CloseBranches(command_id, tuple(map(_close, parts)), at_ms)
    branches = tuple(core_branch(read_branch(part)) for part in parts)
    if verb == "number":
        return c.RegisterNumbered(command_id, request_id, prefix, branches, at_ms)
    return c.RegisterBranches(command_id, request_id, branches, at_ms)


def take_options(words: list[str], *names: str) -> dict[str, str]:
    """Removes the options with these names from the end of a line, and returns their values."""
    taken = {}
    while words and words[-1].partition("=")[0] in names:
        name, _, value = words.pop().partition("=")
        taken[name] = value
    return taken


def split_batch(words: Iterable[str]) -> list[list[str]]:
    """Returns the parts between words `+`; none of an empty line."""
    parts: list[list[str]] = []
    for word in words:
        if word == "+" or not parts:
            parts.append([])
        if word != "+":
            parts[-1].append(word)
    return parts


def read_branch(words: Iterable[str]) -> Branch:
    """Returns the branch that words describe, e.g. `b1 service=post regions=eu,us`."""
    given = Words.of(words, known=BRANCH_OPTIONS)
    regions = tuple(sorted(given.listed("regions")))
    return Branch(
        "".join(given.plain),
        given.option("service"),
        (NOWHERE,) if "regionless" in given.options else regions,
        given.option("tag"),
        given.option("zone"),
        given.option("parent"),
        "unmonitored" not in given.options,
        given.option("locator").encode(),
    )


def _close(words: list[str]) -> c.Close:
    branch_id, *where = words
    region = "".join(word for word in where if word not in ("all", "in-order"))
    return c.Close(BranchId(branch_id), Region(region), "all" in where, "in-order" in where)


def _membership(verb: str, given: Words, command_id: CommandId) -> c.Command:
    ttl_ms = given.number("ttl", LEASE_TTL_MS)
    if verb == "join":
        subscriber_id, service, region, group = given.plain
        return c.JoinGroup(
            command_id,
            SubscriberId(subscriber_id),
            Service(service),
            Region(region),
            group,
            tuple(Tag(name) for name in given.listed("tags")),
            given.option("node") or "n1",
            ttl_ms,
        )
    subscriber_ids = tuple(map(SubscriberId, given.plain))
    if verb == "renew":
        return c.RenewMembers(command_id, subscriber_ids, ttl_ms)
    return c.LeaveGroups(command_id, subscriber_ids)


def read_scope(given: Words) -> Scope:
    """Returns the scope that options describe. `zone=` is the root zone, given."""
    return Scope(
        tuple(given.listed("services")),
        given.option("region"),
        given.option("tag"),
        given.options.get("zone"),
        given.option("waiter"),
        "dependencies" in given.options,
    )


# Writing


def line_of(command: c.Command) -> str:
    """Returns the line that `command_of` reads as this command."""
    match command:
        case c.RegisterRequest():
            return join_words("register", command.request_id, _at(command.at_ms))
        case c.RegisterBranches():
            branches = " + ".join(write_branch(model_branch(new)) for new in command.branches)
            request = f"request={command.request_id}"
            return join_words("open", branches, request, _at(command.at_ms))
        case c.RegisterMany():
            return "\n".join(map(line_of, filter(None, parts(command))))
        case c.RegisterNumbered():
            branches = " + ".join(write_branch(model_branch(new)) for new in command.branches)
            request = f"request={command.request_id}"
            return join_words("number", command.prefix, branches, request, _at(command.at_ms))
        case c.CloseBranches():
            closes = " + ".join(map(_told_close, command.closes))
            return join_words("close", closes, _at(command.at_ms))
        case c.BeginWait():
            return join_words(
                "lease",
                command.lease_id,
                write_scope(model_scope(command.scope)),
                f"node={command.node} ttl={command.ttl_ms} request={command.request_id}",
            )
        case c.EndWait():
            return f"end-lease {command.lease_id}"
        case c.JoinGroup():
            return join_words(
                f"join {command.subscriber_id} {command.service} {command.region} {command.group}",
                write_options(tags=command.tags, node=command.node, ttl=str(command.ttl_ms)),
            )
        case c.RenewMembers():
            return join_words("renew", *command.subscriber_ids, f"ttl={command.ttl_ms}")
        case c.LeaveGroups():
            return join_words("leave", *command.subscriber_ids)
        case c.Pulse():
            return f"pulse {command.elapsed_ms}"
        case c.ExpireRequests():
            return join_words(
                f"expire settled={command.settled_ttl_ms} open={command.open_ttl_ms}",
                f"tombstone={command.tombstone_ttl_ms} max={command.requests_max}",
                write_options(keep=command.keep),
            )
        case c.ActivateVersion():
            return f"version {command.version}"
        case c.Barrier():
            return "barrier"
        case c.EvictRequests():
            return join_words(
                f"evict idle={command.idle_ms} max={command.requests_max}",
                f"tombstone={command.tombstone_ttl_ms} room={command.lost_bytes_max}",
                write_options(keep=command.keep),
            )
        case c.BeginPast():
            return (
                f"begin-past cluster={command.identity} started={command.started_ms}"
                f" lifetime={command.lifetime_ms} at={command.at_ms}"
            )
        case c.LookUpBranches():
            wanted = (f"{one.branch_id} {one.service}" for one in command.branches)
            request = f"request={command.branches[0].request_id}"
            return join_words("look-up", *wanted, request, _at(command.at_ms))
        case c.AnnounceNames() | c.CoverRegions() | c.ForgetNames():
            return _line_of_names(command)
        case c.PutShard() | c.SetShardNote() | c.CopyShardMap() | c.SealShard() | c.AdoptPart():
            raise TypeError("the model has no shards")


def _line_of_names(command: c.AnnounceNames | c.CoverRegions | c.ForgetNames) -> str:
    match command:
        case c.AnnounceNames():
            return join_words("announce", *map(" ".join, command.names))
        case c.CoverRegions():
            words = (
                f"{s} {at} {tag.replace(ALL_TAGS, '*') or '-'}" for s, at, tag in command.names
            )
            return join_words("cover", *words, _at(command.at_ms))
        case c.ForgetNames():
            return join_words("forget", command.service, command.region)


def write_branch(branch: Branch) -> str:
    """Returns the words that `read_branch` reads as this branch."""
    is_regionless = branch.regions == (NOWHERE,)
    options = write_options(
        service=branch.service,
        regions=() if is_regionless else branch.regions,
        tag=branch.tag,
        zone=branch.zone,
        parent=branch.parent,
        locator=branch.locator.decode(),
    )
    flags = ("unmonitored" * (not branch.monitored), "regionless" * is_regionless)
    return join_words(branch.name, options, *flags)


def write_scope(scope: Scope) -> str:
    """Returns the options that `read_scope` reads as this scope."""
    options = write_options(
        services=scope.services, region=scope.region, tag=scope.tag, waiter=scope.waiter
    )
    zone = "" if scope.zone is None else f"zone={scope.zone}"
    return join_words(options, zone, "dependencies" * scope.dependants)


def write_options(**options: str | Sequence[str]) -> str:
    """Returns options as words. Leaves out those without a value."""
    texts = {
        name: value if isinstance(value, str) else ",".join(value)
        for name, value in options.items()
    }
    return " ".join(f"{name}={text}" for name, text in texts.items() if text)


def _at(at_ms: int) -> str:
    return f"at={at_ms}" if at_ms else ""


def join_words(*words: str) -> str:
    """Returns words in one line. Leaves out empty ones."""
    return " ".join(word for word in words if word)


# Telling


def told_result(command: c.Command, result: r.Result) -> str:
    """Returns the answer to a command as a sentence."""
    match command, result:
        case _, r.Rejected():
            return f"rejected, {result.reason.value} {result.detail}"
        case _, r.RequestRegistered():
            return f"{result.request_id} {'created' if result.created else 'existed already'}"
        case _, r.BranchesRegistered():
            how = "existed already" if result.already_existed else "registered"
            return f"{', '.join(result.branch_ids)} {how}"
        case c.CloseBranches(), r.BranchesClosed():
            pairs = zip(command.closes, result.outcomes, strict=True)
            return ", ".join(f"{_told_close(close)} {outcome.value}" for close, outcome in pairs)
        case c.BeginWait(), r.LeaseChanged():
            return f"lease {command.lease_id} {'renewed' if result.known else 'began'}"
        case c.EndWait(), r.LeaseChanged():
            return f"lease {command.lease_id} {'ended' if result.known else 'had ended already'}"
        case c.JoinGroup(), r.MembersChanged():
            return f"{command.subscriber_id} {'renewed' if result.known else 'joined'}"
        case c.RenewMembers(), r.MembersChanged():
            return f"{result.known} of {', '.join(command.subscriber_ids)} renewed"
        case c.LeaveGroups(), r.MembersChanged():
            return f"{result.known} of {', '.join(command.subscriber_ids)} left"
        case _, r.TimeAdvanced():
            return f"time {result.time_ms} ms"
        case _, r.RequestsExpired():
            more = ", and there are more" if result.more else ""
            return f"expired {result.settled} settled, {result.open} open{more}"
        case _, r.VersionActivated():
            return f"version {result.version}"
    return "nothing changed"


def told_event(event: e.Event) -> str:
    """Returns an event as a sentence."""
    match event:
        case e.RunChanged():
            return "; ".join(map(told_event, event.singly()))
        case e.RequestOpened():
            return f"{event.request_id} opened"
        case e.BranchOpened():
            places = _told_places(event.regions, is_global=event.is_global)
            return f"{event.branch_id} opened {places}"
        case e.BranchClosed():
            places = _told_places(event.regions, is_global=event.is_global)
            return f"{event.branch_id} closed {places}"
        case e.RequestSettled():
            return f"{event.request_id} settled"
        case e.WaitLeaseRenewed() | e.WaitLeaseEnded():
            return f"the waits of {event.request_id} changed"
        case e.GroupChanged():
            return f"group {event.group} of {event.service} in {event.region} is divided again"
        case e.LookUpAsked():
            return f"{event.branch_id} is looked for in {', '.join(event.regions)}"
        case e.LookUpEnded():
            places = _told_places(event.regions, is_global=not event.regions)
            return f"the look-up of {event.branch_id} ended {places}"
        case e.RequestExpired():
            lost = "; ".join(
                f"{lost.branch_id} open {_told_places(lost.regions, is_global=lost.is_global)}"
                for lost in event.branches
            )
            was = "settled" if event.settled else "open"
            return f"{event.request_id} expired, it was {was}" + (f": {lost}" if lost else "")


def _told_places(regions: Sequence[str], *, is_global: bool) -> str:
    if is_global:
        return "everywhere"
    return f"in {', '.join(regions)}" if regions else "in no region"


def _told_close(close: c.Close) -> str:
    return join_words(
        close.branch_id, close.region, "all" * close.all_regions, "in-order" * close.in_order
    )
