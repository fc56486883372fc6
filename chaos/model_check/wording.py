"""Describes bounds, events and members in the terms of the Raft paper (figures 2 and 13)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from chaos.model_check.invariants import View
from chaos.model_check.member import Event, read_message
from chaos.model_check.models import Model
from rendezvous_raft.cluster.replication.raft.log.payloads import (
    COMMANDS,
    MEMBERSHIP,
    decode_membership,
)

_EVENTS = {
    "admit": "admits a new data directory for {}",
    "campaign": "times out and starts an election",
    "compact": "takes a snapshot and discards the log before it",
    "fill_or_free": "runs out of disk space, or has space again",
    "heartbeat": "sends a heartbeat",
    "install": "finishes installing the snapshot",
    "lose": "misses a message",
    "promote": "makes {} a voter",
    "read": "begins a linearizable read",
    "reconnect": "loses its connections and reconnects",
    "remove": "removes {} from the configuration",
    "replace": "starts with the new, empty data directory",
    "resign": "steps down",
    "restart": "loses power and restarts",
    "sync": "completes a sync",
    "time_out": "times out and asks for pre-votes",
    "transfer": "asks {} to take over the leadership",
    "write": "appends a client's command",
}
_MESSAGES = {
    "append": "AppendEntries",
    "append_reply": "AppendEntriesReply",
    "commit": "Commit",
    "pre_vote": "PreVote",
    "pre_vote_reply": "PreVoteReply",
    "read": "ReadIndex",
    "read_reply": "ReadIndexReply",
    "snapshot": "InstallSnapshot",
    "snapshot_reply": "InstallSnapshotReply",
    "stale": "StaleTerm",
    "timeout_now": "TimeoutNow",
    "vote": "RequestVote",
    "vote_reply": "RequestVoteReply",
}
_FIELDS = {
    "term": "term",
    "last_index": "lastLogIndex",
    "last_term": "lastLogTerm",
    "prev_index": "prevLogIndex",
    "prev_term": "prevLogTerm",
    "entries": "entries",
    "commit": "leaderCommit",
    "durable": "leaderDurable",
    "ok": "success",
    "match": "matchIndex",
    "installed": "matchIndex",
    "index": "readIndex",
    "snapshot_term": "lastIncludedTerm",
    "full_at": "diskFullAt",
    "round": "round",
}


def describe_bounds(model: Model) -> list[str]:
    """Returns one line for the members of a model, and one for each of its events."""
    groups = {
        "voters": model.voters,
        "non-voters": model.non_voters,
        "slow disks": model.slow_disks,
    }
    facts = [f"{label}: {', '.join(names)}" for label, names in groups.items() if names]
    facts.append(f"entries per message: {model.entries_per_message}")
    if model.late_messages:
        facts.append("messages of earlier terms arrive")
    lines = ["; ".join(facts)]
    for first in model.opening:
        kind = "only votes" if first.only_votes else "messages"
        reach = f"{', '.join(first.among)} exchange {kind}" if first.among else "no message arrives"
        if first.delayed:
            reach += f"; messages from {', '.join(first.delayed)} stay in flight"
        lines.append(f"first: {first.at} {_action(*first.event.split())} ({reach})")
    for may in model.events:
        times = "once" if may.times == 1 else f"{may.times} times"
        lines.append(f"at most {times}: {' or '.join(may.at)} {_action(*may.event.split())}")
    return lines


def describe_event(names: str, at: int, event: Event) -> str:
    """Returns a sentence for one step of a trace."""
    if event[0] == "receive":
        return f"{names[at]} receives from {names[event[1]]}: {_message(read_message(event[2]))}"
    sender = f" from {names[event[1]]}" if event[0] == "lose" else ""
    return f"{names[at]} {_action(*event)}{sender}"


def describe_member(view: View) -> str:
    """Returns the state of a member. `3:command@1` is a command at index 3, of term 1."""
    disk = view.written
    text = (
        f"{view.name}: {view.role.name.lower()}, currentTerm={view.term},"
        f" votedFor={disk.voted_for}, commitIndex={view.commit_index},"
        f" log={_entries(disk.log[disk.snapshot_index :], after=disk.snapshot_index)}"
    )
    if disk.snapshot_index > 1:
        text += f", snapshot up to {disk.snapshot_index}"
    return f"{text} (not synced)" if view.is_syncing else text


def _action(name: str, *arguments: object) -> str:
    return _EVENTS[name].format(*arguments)


def _message(message: Mapping[str, Any]) -> str:
    kind, values, labels = message["type"], dict(message), dict(_FIELDS)
    if kind == "append":
        values["entries"] = _entries(message["entries"], after=message["prev_index"])
        del labels["match"]
    elif kind == "snapshot":
        labels["index"] = "lastIncludedIndex"
    fields = [f"{label}={values[name]}" for name, label in labels.items() if name in values]
    return f"{_MESSAGES.get(kind, kind)}({', '.join(fields)})"


def _entries(entries: Iterable[tuple[bytes, int]], *, after: int) -> str:
    words = []
    for index, (payload, term) in enumerate(entries, after + 1):
        content = "command" if payload[:1] == COMMANDS else "no-op"
        if payload[:1] == MEMBERSHIP:
            content = f"voters({','.join(decode_membership(payload[1:]).voters())})"
        words.append(f"{index}:{content}@{term}")
    return f"[{' '.join(words)}]"
