"""Runs the crash-point workload on real files. Tests kill this program at a system call.

    python real_life.py DIRECTORY             # the phases that work on a real disk
    python real_life.py DIRECTORY --recover   # only opens the existing files

It prints `b N` before change N, and `s N` once all changes up to N are on stable storage. Each line
is written at once, so that it is complete even if the program is killed.
"""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path
from typing import Any

from chaos.crash_points.lives import Life, LogView, Model, Term, open_log
from chaos.crash_points.memory_files import MemoryFiles
from chaos.crash_points.workload import WORKLOAD
from rendezvous_raft.cluster.replication.raft.log.files import FileLayer, RealFiles

PHASES = tuple(
    phase for phase in WORKLOAD if phase.name in {"write", "fall behind", "lose elections"}
)
"""The other phases need a disk that can be made full."""


class TellingModel(Model):
    """Prints each change."""

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name == "synced":
            tell(f"s {value}")

    def step(self, *, log: LogView | None = None, term: Term | None = None) -> None:
        tell(f"b {len(self.logs)}")
        super().step(log=log, term=term)


def tell(line: str) -> None:
    os.write(1, f"{line}\n".encode())


async def run_phases(model: Model, files: MemoryFiles, disk: FileLayer, directory: Path) -> Model:
    """Runs every phase. The last process does not close its files."""
    for phase in PHASES:
        life = Life(files, model, disk=disk, directory=directory)
        await phase.script(life)
        model = life.model.fork()
    return model


def main() -> None:
    directory = Path(sys.argv[1])
    if "--recover" in sys.argv:
        open_log(RealFiles(), directory=directory)
    else:
        asyncio.run(run_phases(TellingModel(), MemoryFiles(), RealFiles(), directory))
    os._exit(0)  # end like a killed process, without closing anything


if __name__ == "__main__":
    main()
