"""Counts the differences between the copies, and describes examples without their secrets."""

from __future__ import annotations

import asyncio
import enum
import json
import os
import re
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from rendezvous_raft.cluster.interceptor.digests import NO_ANSWER, status_of

if TYPE_CHECKING:
    from structlog.typing import FilteringBoundLogger

    from rendezvous_raft.base.observability.metrics import ReplicaMetrics
    from rendezvous_raft.cluster.interceptor.log import Log

FILE_NAME = "differences.json"
"""In the data directory. `/statusz` has only the counts, because anybody may read that page."""
EXAMPLES_MAX = 10
"""Of each kind. After these, a new example replaces the oldest one every `EXAMPLE_S`."""
EXAMPLE_S = 60.0
SAMPLE_BYTES = 128 * 1024
"""The beginning of an answer in which the first difference is searched."""
CONTEXT_BYTES = 32
"""Shown before and after the first byte that differs."""
HIDDEN = "***"
_WORD = re.compile(r"[\w+%~=-]+", re.ASCII)
_HARMLESS = re.compile(
    r"[A-Za-z][a-z]{0,15}(?:[A-Z_=-][a-z]{1,15}){0,3}[A-Z=]?|\d{4}-\d\d-\d\d(?:T\d\d)?"
)
_NUMBER = re.compile(r"[\d+-]+(?:[a-zA-Z]{1,2})?")
_SECRET_NAME = re.compile(
    r"pass|pwd|secret|token|key|session|csrf|xsrf|auth|cookie|credential|nonce|sign|otp|card"
    r"|(?<![a-z])(?:pin|code|sid)(?![a-z])",
    re.IGNORECASE,
)
_AFTER_LABEL = re.compile(r"""["']? ?[:=>]""")
_NAME_REACH = 80
"""Characters after such a name in which nothing is shown."""


class Kind(enum.StrEnum):
    """Where a difference has appeared."""

    READ = "read"
    """In the answer to a safe method, such as GET."""
    REPLAY = "replay"
    BODY = "body"
    """In the content of the answer to a write."""
    STATUS = "status"
    LATE_WRITE = "late_write"
    """A file has changed after the answer."""


class Sample(NamedTuple):
    """The status of an answer, and the beginning of what is compared."""

    status: int
    content: bytes


@dataclass(slots=True)
class Example:
    """One difference, for an operator."""

    kind: str
    request: str
    """Method and path."""
    index: int
    shown: dict[str, str] = field(default_factory=dict)
    """What each replica has answered or changed."""


class Differences:
    """The differences that one interceptor has seen since its start."""

    def __init__(
        self, directory: Path, log: Log, metrics: ReplicaMetrics, logger: FilteringBoundLogger
    ) -> None:
        self.counts = Counter[str]()
        self.unfinished = 0
        """Examples that wait for the answers of the other replicas."""
        self._file, self._log = directory / FILE_NAME, log
        self._metrics, self._logger = metrics, logger
        self._examples: dict[Kind, dict[str, Example]] = {kind: {} for kind in Kind}
        self._newest_s = dict.fromkeys(Kind, 0.0)
        self._waiting = asyncio.Queue[tuple[Example, Sample | None]](len(Kind) * EXAMPLES_MAX)
        for kind in Kind:
            metrics.differences.labels(kind.value)

    def note_answer(
        self, kind: Kind, index: int, digests: tuple[bytes, bytes], own: Callable[[], Sample | None]
    ) -> None:
        """Counts a different answer. `digests` are the local and the agreed one."""
        if example := self._count(kind, index):
            names = (self._log.replica, "the agreed answer")
            example.shown = dict(zip(names, map(_status_text, digests), strict=True))
            self._enqueue(example, own())

    def note_late_write(self, index: int, file: str) -> None:
        """Counts a file that has changed after the answer to a request."""
        if example := self._count(Kind.LATE_WRITE, index):
            example.shown = {self._log.replica: f"changed the file {_shown_path(file)}"}
            self._enqueue(example, None)

    async def run(self, samples: Callable[[int], Awaitable[dict[str, Sample]]]) -> None:
        """Completes, logs and stores the examples. `samples` asks the other replicas."""
        self._store()
        while True:
            example, own = await self._waiting.get()
            if own is not None and (others := await samples(example.index)):
                example.shown = excerpts({self._log.replica: own, **others}) or example.shown
            self._logger.warning("answers_differ", **asdict(example))
            self._store()
            self.unfinished -= 1

    def _count(self, kind: Kind, index: int) -> Example | None:
        """Returns a new example, unless there are enough like it."""
        self.counts[kind.value] += 1
        self._metrics.differences.labels(kind.value).inc()
        request = self._log.history.requests.get(index)
        line, examples = request_line(request.message if request else b""), self._examples[kind]
        if line in examples or self._waiting.full():
            return None
        if len(examples) >= EXAMPLES_MAX:
            if time.monotonic() < self._newest_s[kind] + EXAMPLE_S:
                return None
            del examples[next(iter(examples))]
        self._newest_s[kind] = time.monotonic()
        examples[line] = Example(kind.value, line, index)
        return examples[line]

    def _enqueue(self, example: Example, own: Sample | None) -> None:
        self.unfinished += 1
        self._waiting.put_nowait((example, own))

    def _store(self) -> None:
        rows = [asdict(one) for examples in self._examples.values() for one in examples.values()]
        with suppress(OSError):  # the log has them too
            write_whole(self._file, json.dumps(rows, indent=2))


def write_whole(path: Path, text: str) -> None:
    """Replaces a file, so that a reader never sees a part of it. Raises `OSError`."""
    unfinished = path.with_suffix(".tmp")
    unfinished.write_text(text)
    unfinished.replace(path)


def request_line(message: bytes) -> str:
    """Returns the method and path of a request, without its query and without tokens."""
    method, _, rest = message[:300].decode("latin-1").partition(" ")
    path = re.split(r"[ ?#;]", rest)[0]
    return f"{method} {_shown_path(re.sub(r'^[a-z]+://[^/]*', '', path))}"


def excerpts(samples: Mapping[str, Sample]) -> dict[str, str]:
    """Returns each replica's status, and its content around the first byte that differs.

    The result is empty if the samples are equal.
    """
    contents = [sample.content for sample in samples.values()]
    if len(set(contents)) == 1:
        has_other_status = len(set(samples.values())) > 1
        return {name: f"status {one.status}" for name, one in samples.items() if has_other_status}
    at = len(os.path.commonprefix(contents))  # noqa: RUF071 - these are no paths
    return {
        name: f"status {status}, at byte {at}: {_excerpt(content.decode('latin-1'), at)!a}"
        for name, (status, content) in sorted(samples.items())
    }


def _excerpt(text: str, at: int) -> str:
    """Returns the words around a position, and hides those that may be secrets.

    Only plain words and short numbers are shown, and the number at the position, which usually is
    a time or a port. Words are judged whole, so that the edge of the excerpt uncovers nothing.
    """
    start, end = max(0, at - CONTEXT_BYTES), at + CONTEXT_BYTES
    pieces, position = [], start
    for word in _WORD.finditer(text, max(0, start - 2 * _NAME_REACH)):
        if word.start() >= end:
            break
        if word.end() > start:
            before = text[max(0, word.start() - _NAME_REACH) : word.start()]
            digits_max = 20 if word.start() <= at <= word.end() else 5
            is_label = word[0].endswith("=") or _AFTER_LABEL.match(text, word.end())
            is_named = _SECRET_NAME.search(before if is_label else before + word[0])
            is_shown = not is_named and _is_plain(word[0], digits_max)
            pieces += [text[position : word.start()], word[0] if is_shown else HIDDEN]
            position = word.end()
    return re.sub(r"[^\0-\x7f]+", "?", "".join(pieces) + text[position:end])


def _shown_path(path: str) -> str:
    shown = _WORD.sub(
        lambda word: word[0] if len(word[0]) < 16 else _plain_or_hidden(word[0]), path
    )
    return ascii(shown)[1:-1]


def _plain_or_hidden(word: str) -> str:
    return word if _is_plain(word, 0) else HIDDEN


def _is_plain(word: str, digits_max: int) -> bool:
    if _NUMBER.fullmatch(word):
        return len(word) <= digits_max
    return len(word) <= 4 or bool(_HARMLESS.fullmatch(word))


def _status_text(digest: bytes) -> str:
    if digest == NO_ANSWER:
        return "no answer"
    return f"status {status_of(digest)}, content with the hash {digest[3:].hex()}"
