"""Draws a run of the workload `scaling`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path

from chaos.workloads.scaling.parts import POSTS_PER_S

SAMPLES_PER_POINT = 12


@dataclass(frozen=True, slots=True)
class Sample:
    """The state of a run at one moment."""

    at_s: float
    level: int
    active: int
    posts: Mapping[str, int]
    """The registrations so far, by shard."""


def draw(path: Path, samples: Sequence[Sample], kills: Sequence[tuple[float, str]]) -> None:
    """Writes a PNG file with the load of each shard, the number of shards, and the kills."""
    from matplotlib.figure import Figure  # noqa: PLC0415 (takes a second to load)

    figure = Figure(figsize=(10, 6), layout="constrained")
    load, shards = figure.subplots(2, sharex=True, height_ratios=(3, 2))
    start_s, names = samples[0].at_s, list(samples[-1].posts)
    times = [sample.at_s - start_s for sample in samples]
    pairs = list(pairwise(samples[::SAMPLES_PER_POINT]))
    rates = [
        [(b.posts.get(name, 0) - a.posts.get(name, 0)) / (b.at_s - a.at_s) for a, b in pairs]
        for name in names
    ]
    if rates and pairs:
        load.stackplot([(a.at_s + b.at_s) / 2 - start_s for a, b in pairs], rates, labels=names)
    load.step(times, [one.level * POSTS_PER_S for one in samples], "k--", label="offered")
    load.set(ylabel="posts per second, by shard", title="Shards follow the load")
    load.legend(frameon=False, loc="upper right")
    shards.step(times, [one.level for one in samples], "k--", label="needed")
    shards.step(times, [one.active for one in samples], label="active")
    shards.set(xlabel="seconds", ylabel="shards", ylim=(0, 7), yticks=range(1, 5))
    shards.legend(frameon=False, loc="upper right")
    for number, (at_s, target) in enumerate(kills):
        for axes in (load, shards):
            axes.axvline(at_s - start_s, color="red", linewidth=0.8)
        shards.text(at_s - start_s, 6.4 - 0.7 * (number % 3), f" kill {target}", fontsize=8)
    figure.savefig(path, dpi=110)
