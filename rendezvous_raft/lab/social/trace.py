"""What the services did and when: lines of JSON in one file, which all of them append to.

Times are seconds of `time.monotonic()`, which all processes of a machine share.
"""

from __future__ import annotations

import json
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

Step = dict[str, Any]
"""Has `step`, `post`, `began_s` and `ended_s`, an `error` if it failed, and further fields."""


class Trace:
    """Writes each step with one system call, so a process that is killed loses no finished one."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("a+b", buffering=0)
        self._read_bytes = 0

    @contextmanager
    def step(self, name: str, post_id: str, **facts: object) -> Generator[Step]:
        """Records the block as a step. The block can add facts."""
        step: Step = {"step": name, "post": post_id, "began_s": time.monotonic(), **facts}
        try:
            yield step
        except BaseException as error:
            step["error"] = repr(error)
            raise
        finally:
            step["ended_s"] = time.monotonic()
            self._file.write(json.dumps(step).encode() + b"\n")

    def note(self, name: str, post_id: str, **facts: object) -> None:
        """Records a step that takes no time."""
        with self.step(name, post_id, **facts):
            pass

    def read_new(self) -> list[Step]:
        """Returns the steps that any process has recorded since the last call."""
        self._file.seek(self._read_bytes)
        *lines, unfinished = self._file.readall().split(b"\n")
        self._read_bytes = self._file.tell() - len(unfinished)
        return [json.loads(line) for line in lines]

    def close(self) -> None:
        """Closes the file."""
        self._file.close()
