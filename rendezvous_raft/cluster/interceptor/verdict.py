"""Judges from what the replicas of `--dev` have seen whether an application is deterministic."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from rendezvous_raft.cluster.interceptor.dev import DevReplica
from rendezvous_raft.cluster.interceptor.differences import EXAMPLES_MAX, FILE_NAME, Example, Kind

COMPLETE_S = 5.0
"""How long the verdict waits for the comparison of the last answers."""
POLL_S = 0.05
SHOWN_MAX = 3
"""Examples of each kind in the verdict."""
_MEANINGS = {
    Kind.STATUS: "Writes got different statuses, so the states of the copies differed. With a"
    " machine, you can lose writes that only its copy has accepted.",
    Kind.LATE_WRITE: "The application works after its answer, and the interceptor cannot wait for"
    " that. The next request, or a snapshot, can miss an acknowledged write. Commit before the"
    ' answer: in FastAPI, give each dependency with yield Depends(..., scope="function"), and keep'
    " writes out of BackgroundTasks.",
    Kind.BODY: "Writes got different content. If the application stores what"
    " differs, such as an id or a token, it is valid on one copy only, and you can lose it with a"
    " machine. Derive it from the headers Rendezvous-Seed and Rendezvous-Time.",
    Kind.READ: "Reads got different answers. That is harmless for a time or a port in a page; list"
    " such pages in unchecked_paths. If the data differs, the application stores times or random"
    " values, or it commits after its answer, as FastAPI's dependencies with yield do without"
    ' scope="function".',
    Kind.REPLAY: "A copy gave other answers when it executed the requests again after a restart."
    " What differs does not survive a restart of all replicas, unless a snapshot has it.",
}


class Verdict:
    """Collects the findings while the replicas run, because a restart erases those of a replica."""

    def __init__(self, replicas: Sequence[DevReplica]) -> None:
        self.states: dict[str, dict[str, Any]] = {}
        """What each running replica says about its application, by its URL."""
        self._replicas = replicas
        self._examples: dict[str, dict[str, Example]] = {kind: {} for kind in _MEANINGS}
        self._compared: dict[str, int] = {}

    async def collect(self) -> list[str]:
        """Asks the replicas, and returns the lines that describe new examples."""
        lines = []
        for replica in self._replicas:
            state = self.states[replica.url] = await replica.fetch_state()
            if state.get("command_version", 1) > 1:
                compared = max(self._compared.get(replica.url, 0), state["compared_index"])
                self._compared[replica.url] = compared
            if state.get("differences") and not state["unfinished_examples"]:
                with suppress(OSError, ValueError):  # the next round reads the file again
                    for row in json.loads((replica.data_dir / FILE_NAME).read_text()):
                        lines += self._add(Example(**row))
        return lines

    async def complete(self) -> None:
        """Collects until the running replicas have compared all their answers."""
        deadline_s = time.monotonic() + COMPLETE_S
        await self.collect()
        while self._is_incomplete() and time.monotonic() < deadline_s:
            await asyncio.sleep(POLL_S)
            await self.collect()

    def lines(self) -> list[str]:
        """Returns the verdict, with its reasons."""
        found = {kind: examples for kind, examples in self._examples.items() if examples}
        # An answer is compared only if two copies have given it.
        count = sorted([0, 0, *self._compared.values()])[-2]
        lines = []
        for kind, examples in found.items():
            lines.append(_MEANINGS[Kind(kind)])
            for example in list(examples.values())[:SHOWN_MAX]:
                lines += (f"  {line}" for line in _described(example))
        problems = {url: state["problem"] for url, state in self.states.items() if state}
        lines += (f"{url} is out of service: {why}" for url, why in problems.items() if why)
        if found.keys() - {Kind.READ, Kind.REPLAY}:
            verdict = "the application did not behave deterministically in its writes."
        elif found:
            verdict = (
                "the application did not behave deterministically, but only reads or replays showed"
                " it. Check above that no stored data differs."
            )
        elif any(state.get("differences") for state in self.states.values()):
            verdict = "the application did not behave deterministically. See the replicas' logs."
        elif problems and all(problems.values()):
            verdict = "none, because no replica serves."
        elif count:
            verdict = (
                f"the application behaved deterministically in {count} request{'s' * (count > 1)}."
                " That says nothing about other requests, or about unchecked_paths."
            )
        else:
            verdict = "none, because no request was answered by two copies."
        return [*lines, f"Verdict: {verdict}"]

    def _add(self, example: Example) -> list[str]:
        examples = self._examples[example.kind]
        if example.request in examples or len(examples) >= EXAMPLES_MAX:
            return []
        examples[example.request] = example
        return _described(example)

    def _is_incomplete(self) -> bool:
        states = [state for state in self.states.values() if state and not state["problem"]]
        return any(
            state["unfinished_examples"] or state["compared_index"] < state["ordered_index"]
            for state in states
        )


def _described(example: Example) -> list[str]:
    what = {Kind.LATE_WRITE: "work after the answer", Kind.REPLAY: "another answer in a replay"}
    head = f"request {example.index}, {example.request}: "
    head += what.get(Kind(example.kind), "the answers differ")
    return [head, *(f"  {name}: {text}" for name, text in example.shown.items())]
