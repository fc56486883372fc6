"""Summarizes measurements, and rounds the figures for tables and for JSON."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Distribution:
    """Key figures of a series, in the unit of the series. Negative values are kept."""

    count: int
    mean: float
    p50: float
    p95: float
    p99: float
    lowest: float
    highest: float

    @classmethod
    def of(cls, values: Iterable[float]) -> Distribution | None:
        """Returns the distribution of a series, None for an empty series."""
        ordered = sorted(values)
        if not ordered:
            return None
        return cls(
            count=len(ordered),
            mean=math.fsum(ordered) / len(ordered),
            p50=percentile(ordered, 0.50),
            p95=percentile(ordered, 0.95),
            p99=percentile(ordered, 0.99),
            lowest=ordered[0],
            highest=ordered[-1],
        )


def percentile(ordered: Sequence[float], fraction: float) -> float:
    """Returns the value below which `fraction` of an ascending series lies, interpolated.

    Raises:
        ValueError: The series is empty, or the fraction is not between 0 and 1.
    """
    if not ordered:
        raise ValueError("an empty series has no percentile")
    if not 0 <= fraction <= 1:
        raise ValueError(f"fraction {fraction} is not between 0 and 1")
    position = fraction * (len(ordered) - 1)
    below = math.floor(position)
    above = min(below + 1, len(ordered) - 1)
    return ordered[below] + (ordered[above] - ordered[below]) * (position - below)


def cell(value: object) -> str:
    """Returns a field for people: about three digits, and nothing for a missing figure."""
    if isinstance(value, float) and not math.isnan(value):
        return f"{value:.{0 if abs(value) >= 100 else 1 if abs(value) >= 10 else 2}f}"
    return "" if value is None or isinstance(value, float) else str(value)


def for_json(row: Mapping[str, object]) -> dict[str, object]:
    """Rounds the figures of a row, and replaces those that are not a number by None."""

    def convert(value: object) -> object:
        if isinstance(value, float):
            return None if math.isnan(value) else round(value, 4)
        return for_json(value) if isinstance(value, Mapping) else value

    return {key: convert(value) for key, value in row.items()}
