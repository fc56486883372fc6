"""A bench that writes down what its members send, and how their states change."""

from __future__ import annotations

import textwrap

from chaos.benches.raft_bench import BenchMember, Letter, RaftBench
from rendezvous_raft.cluster.replication.raft.log.payloads import COMMANDS, NO_OP, decode_membership
from rendezvous_raft.types import Standing

HIDDEN = {"type", "lineage", "incarnation", "match_term", "pairs"}
"""Fields that detect replaced disks and old versions, which no transcript is about."""
ONLY_IF_SET = {"transfer", "hint", "installed", "rivals"}


class Transcript(RaftBench):
    """Records from the first call of `say` on. `transcripts/README.md` explains the lines."""

    def __init__(self, *names: str) -> None:
        super().__init__(*names)
        self._lines: list[str] = []
        self._shown: dict[str, list[str]] = {}
        self._began_s = 0.0

    def say(self, text: str) -> None:
        """Begins a paragraph that explains the next steps."""
        if not self._lines:
            self._began_s, self._lines = self.clock.now_s, ["# At the start:"]
        self.show_changes()
        wrapped = textwrap.wrap(text, 96, break_on_hyphens=False)
        self._lines += ["", *(f"# {line}" for line in wrapped)]

    def text(self) -> str:
        """Returns the transcript, with the last state of each member."""
        self.say("At the end:")
        self._shown.clear()
        self.show_changes()
        return "\n".join(self._lines) + "\n"

    def deliver(self, letter: Letter) -> None:
        self.show_changes()
        self._write(f"{letter.sender} -> {letter.receiver}  {_message(letter)}")
        super().deliver(letter)
        self.show_changes()

    def hop(self) -> None:
        """Delivers the messages in flight, but not those that they cause."""
        assert self.letters
        for letter in list(self.letters):
            self.deliver(letter)

    def pass_time(self, milliseconds: int) -> None:
        """Lets time pass. Each message arrives in the millisecond in which it was sent."""
        for _ in range(milliseconds):
            self._tick()
            self.settle()

    def await_message(self, kind: str = "") -> None:
        """Lets time pass until a member sends such a message, which stays in flight."""
        for _ in range(10_000):
            self._tick()
            if self.on_the_way(kind):
                return
            self.settle()
        raise AssertionError(f"nobody has sent {kind or 'a message'} for 10 s")

    def show_changes(self) -> None:
        """Writes those parts of each member's state that have changed since its last line."""
        for member in self if self._lines else ():
            before, self._shown[member.name] = self._shown.get(member.name, []), _state(member)
            if changed := [part for part in self._shown[member.name] if part not in before]:
                self._write(f"        {member.name}: {' '.join(changed)}")

    def _tick(self) -> None:
        self.show_changes()
        # Slightly more than a millisecond, so that rounding never decides whether a timer is due.
        self.advance(0.001_000_1)

    def _write(self, line: str) -> None:
        if self._lines:
            self._lines.append(f"{(self.clock.now_s - self._began_s) * 1000:4.0f} ms  {line}")


def _message(letter: Letter) -> str:
    fields = []
    for name, value in letter.message.items():
        if name == "entries":
            fields.append(f"entries=[{', '.join(_entry(*entry) for entry in value)}]")
        elif name not in HIDDEN and (value or name not in ONLY_IF_SET):
            fields.append(f"{name}={value.decode() if isinstance(value, bytes) else value}")
    return " ".join([letter.kind, *fields])


def _state(member: BenchMember) -> list[str]:
    if not member.is_admitted:
        return ["no member"]
    raft, log = member.raft, member.log
    role = raft.role.name.lower()
    entries = [f"..{log.base_index}", *(_entry(*entry) for entry in member.entries())]
    return [
        f"follower of {raft.leader or 'nobody'}" if role == "follower" else role,
        f"term={raft.term}",
        f"vote={raft.voted_for or '-'}",
        f"commit={raft.commit_index}",
        f"log=[{', '.join(entries)}]",
        *([] if member.store.syncs_at_once else [f"on_disk={log.durable_index()}"]),
    ]


def _entry(payload: bytes, term: int) -> str:
    kind, content = payload[:1], payload[1:]
    if kind in {COMMANDS, NO_OP}:
        return f"{content.decode() if kind == COMMANDS else 'no-op'}@{term}"
    names = [
        one.name + ("" if one.standing is Standing.VOTER else f"({one.standing.name.lower()})")
        for one in decode_membership(content).members
    ]
    return f"{{{' '.join(names)}}}@{term}"
