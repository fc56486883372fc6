"""What all plots of the laboratory share. Needs matplotlib, but no display."""

from __future__ import annotations

import textwrap
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from matplotlib.figure import Figure

WITHOUT_COLOR = "#c0392b"
WITH_COLOR = "#1f77b4"
NEUTRAL_COLOR = "#555555"
CAPTION_COLUMNS = 14
"""Characters of the caption per inch."""


@contextmanager
def plot(
    path: Path, inches: tuple[float, float], caption: str, *, color: str = NEUTRAL_COLOR
) -> Iterator[Figure]:
    """Provides a figure to draw on. Then adds the caption below it, and writes a PNG file.

    Raises:
        ModuleNotFoundError: matplotlib is not installed.
        OSError: The file cannot be written.
    """
    from matplotlib.figure import Figure  # noqa: PLC0415 - takes a second to load

    figure = Figure(figsize=inches, layout="constrained")
    yield figure
    for axes in figure.axes:
        axes.spines[["top", "right"]].set_visible(False)
    lines = (textwrap.fill(line, int(CAPTION_COLUMNS * inches[0])) for line in caption.splitlines())
    figure.supxlabel("\n".join(lines), fontsize=8, color=color)
    figure.savefig(path, dpi=120, format="png")
