"""The file that `rendezvous bench ceilings` writes and `rendezvous scale` reads."""

from __future__ import annotations

import math
from dataclasses import asdict, dataclass
from pathlib import Path

from rendezvous_raft.base.settings import inputs

UNITS = {"shard": "changes", "gateway": "calls", "monitor": "closes"}
"""What each kind of instance counts. A change is a branch registered, or closed in one region."""


@dataclass(frozen=True, slots=True)
class Ceilings:
    """The most that one instance of each kind does per second. None: not measured."""

    shard: float
    gateway: float | None = None
    monitor: float | None = None

    @classmethod
    def read(cls, file: Path) -> Ceilings:
        """Reads a file.

        Raises:
            OSError, ValueError: It cannot be used. The message says why.
        """
        content = inputs.read_toml(file)
        found = {}
        for kind, value in content.items():
            if kind not in UNITS:
                raise ValueError(f"{kind}: no such ceiling; there are {', '.join(UNITS)}")
            is_number = isinstance(value, int | float) and not isinstance(value, bool)
            if not is_number or not 0 < value < math.inf:
                raise ValueError(f"{kind}: must be a number above 0, not {value!r}")
            found[kind] = float(value)
        if "shard" not in found:
            raise ValueError("shard: is missing")
        return cls(**found)

    @property
    def by_kind(self) -> dict[str, float]:
        """The ceilings that are known."""
        return {kind: value for kind, value in asdict(self).items() if value is not None}

    def as_toml(self) -> str:
        """Returns the text of the file."""
        lines = (f"{k} = {v:.0f}  # {UNITS[k]} per second\n" for k, v in self.by_kind.items())
        return "".join(lines)
