"""Damages a file of a member at random and checks how the next start reacts.

There are two correct reactions. *harmless*: the member finds everything that was acknowledged and
keeps working. *refused*: it does not start, and its error names the damaged file. `wal verify` must
come to the same verdict without changing a file.

    flip    one bit changes
    tear    the file ends early
    drop    one sector of 512 bytes, or one block of 4096, reads as zeros
    zero    a random range reads as zeros
    lose    the file is missing

A *life* is one run of a member's storage on files in memory. `next_life` is the following start.
"""

from __future__ import annotations

import collections
import random
from dataclasses import dataclass, field
from pathlib import Path

from chaos.crash_points.lives import DIRECTORY, Life, payloads, rng_for
from chaos.crash_points.memory_files import MemoryFiles
from chaos.crash_points.points import Failure
from chaos.crash_points.workload import exercise
from rendezvous_raft.cluster.replication.raft.log.files import DamagedError
from rendezvous_raft.cluster.replication.raft.tools.inspect import NoDataDirectory
from rendezvous_raft.cluster.replication.raft.tools.verify import verify_directory
from rendezvous_raft.cluster.replication.store import STORE

DAMAGES_PER_LIFE = 20
BEYOND_SHARE = 0.1
"""Share of the damages that may also hit the part of a file that was never written."""


@dataclass(frozen=True, slots=True)
class Damage:
    """One damage: what kind, to which file, and where."""

    kind: str
    path: Path
    detail: str

    def __str__(self) -> str:
        return f"{self.kind} {self.path.name} {self.detail}"


@dataclass(slots=True)
class DamageJudge:
    """Checks damages and counts the results. The same seed repeats the same files and damages."""

    seed: int
    ends: collections.Counter[tuple[str, str, str]] = field(default_factory=collections.Counter)
    """Counts by kind of file, kind of damage, and `harmless` or `refused`."""
    failures: list[Failure] = field(default_factory=list)
    _life: tuple[int, Life] | None = None

    async def judge(self, number: int) -> None:
        """Makes and checks damage number `number`.

        Records problems in `failures` and never raises.
        """
        life = await self._life_for(number // DAMAGES_PER_LIFE)
        files = life.files.kill()
        damage = damage_at_random(files, rng_for(self.seed, "damage", number))
        sort = file_kind(damage.path, life.files)
        try:
            end = await _end_of(life.next_life(files), damage)
        except Exception as error:  # noqa: BLE001 (any other exception is a failure)
            replay = f"--damage {number} --seed {self.seed}"
            self.failures.append(Failure(f"damage {number}: {damage}", replay, error))
        else:
            self.ends[sort, damage.kind, end] += 1

    async def _life_for(self, number: int) -> Life:
        if self._life is None or self._life[0] != number:
            self._life = (number, await random_life(rng_for(self.seed, "life", number)))
        return self._life[1]


async def random_life(rng: random.Random) -> Life:
    """Returns a member that wrote random entries and snapshots, and was then closed or killed."""
    life = Life(MemoryFiles())
    life.open()
    for round_ in range(rng.randrange(3, 10)):
        life.set_term(round_ + 1, rng.choice((None, "n1", "n2")))
        lowest = max(life.model.snapshot_index + 1, life.model.log.last_index - 2)
        if lowest <= life.model.log.last_index and rng.random() < 0.4:
            life.truncate_from(lowest)
        for payload in payloads(rng, rng.randrange(1, 8)):
            life.append(payload)
            if rng.random() < 0.3:
                await life.sync()
        await life.rest()
        index = life.model.log.last_index - rng.randrange(3)
        if index > life.model.snapshot_index and rng.random() < 0.3:
            await life.save_snapshot(index)
        if rng.random() < 0.1:
            await life.install(life.model.log.last_index + 3, life.model.term)
            await life.sync()
        if rng.random() < 0.15:
            await life.close()
            life = life.next_life(life.files.kill())
            life.open()
    if rng.random() < 0.5:
        await life.close()
    else:
        await life.rest()
    return life


def damage_at_random(files: MemoryFiles, rng: random.Random) -> Damage:
    """Damages one random file, mostly in the part that was written."""
    path = rng.choice(files.paths())
    content = files.content(path)
    written = len(content.rstrip(b"\0"))
    used = written if written and rng.random() >= BEYOND_SHARE else len(content)
    kind = rng.choice(("flip", "flip", "flip", "tear", "drop", "zero", "lose"))
    if kind == "lose" or not used:
        files.lose(path)
        return Damage("lose", path, "")
    at = rng.randrange(used)
    match kind:
        case "flip":
            bit = at * 8 + rng.randrange(8)
            files.flip_bit(path, bit)
            return Damage(kind, path, f"bit {bit}")
        case "tear":
            files.cut(path, at)
            return Damage(kind, path, f"at {at}")
        case "drop":
            size = rng.choice((512, 4096))
            at = at // size * size
        case _:
            size = rng.randrange(1, used - at + 1)
    files.zero(path, at, size)
    return Damage(kind, path, f"{size} bytes at {at}")


def file_kind(path: Path, files: MemoryFiles) -> str:
    """Returns the kind of a file, as the summary names it."""
    if path.suffix == ".log":
        return "segment"
    if path.suffix == ".snapshot":
        newest = max(other for other in files.paths() if other.suffix == ".snapshot")
        return "newest snapshot" if path == newest else "older snapshot"
    return path.name


async def _end_of(life: Life, damage: Damage) -> str:
    """Returns `harmless` or `refused`. Raises `AssertionError` for any other reaction."""
    refused = _refused_by_verify(life.files.kill())
    try:
        life.open()
    except DamagedError as error:
        # A missing file may only be noticed as a problem of its directory.
        named = {damage.path, DIRECTORY} if damage.kind == "lose" else {damage.path}
        if error.path not in named or str(error.path) not in str(error) or error.offset < 0:
            raise AssertionError(f"the error names the wrong file: {error}") from error
        if error.path not in refused:
            raise AssertionError(
                f"the start was refused, but `wal verify` named {refused}: {error}"
            ) from error
        return "refused"
    if refused:
        raise AssertionError(f"`wal verify` refuses {refused}, but the start worked")
    await exercise(life)
    life.next_life(life.files.kill()).open()
    return "harmless"


def _refused_by_verify(files: MemoryFiles) -> list[Path]:
    """Returns the files because of which `wal verify` expects a start to be refused."""
    try:
        verdict = verify_directory(DIRECTORY, STORE, files)
    except NoDataDirectory:
        return []
    if files.calls:
        raise AssertionError(f"`wal verify` changed files: {files.calls}")
    return [problem.path for problem in verdict.problems if problem.refused]
