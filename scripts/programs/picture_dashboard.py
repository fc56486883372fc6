"""Makes docs/dashboard.png: the top of the overview while an application reads stale data.

It runs the drill's incident `stale-reads`, which needs Prometheus and Redis. With the path of a
drill's report.html that has this incident, it takes the picture from there. It needs Chromium.
"""

from __future__ import annotations

import asyncio
import sys
import tempfile
from pathlib import Path

from PIL import Image
from suites.integration.chromium import chromium  # type: ignore[import-not-found]

from chaos.drill.run import Drill

PICTURE = Path(__file__).resolve().parents[2] / "docs" / "dashboard.png"
INCIDENT = "stale-reads"
KEEP_THE_TOP = f"""
const overview = document.getElementById("{INCIDENT}-overview");
const panels = [...overview.querySelectorAll(".board > div")];
const last = panels.findIndex(panel => panel.textContent.startsWith("Reads that may be stale"));
panels.slice(last + 1).forEach(panel => panel.remove());
document.body.replaceChildren(overview);
document.body.style.margin = "1em auto";
"""


def save(incident: str, script: str, picture: Path) -> None:
    """Saves what the script leaves of a report: that in the arguments, or one of a new run."""
    report = Path(sys.argv[1]).resolve() if sys.argv[1:] else None
    with tempfile.TemporaryDirectory() as scratch:
        asyncio.run(_save(incident, script, picture, Path(scratch), report))


async def _save(
    incident: str, script: str, picture: Path, directory: Path, report: Path | None
) -> None:
    if report is None:
        drill = Drill([incident], directory, print)
        await drill.run()
        verdict, summary = drill.report()
        if verdict != "pass":
            sys.exit(summary)
        report = directory / "report.html"
    async with chromium(directory / "browser") as page:
        await page.emulate(width=1000)
        await page.visit(report.as_uri())
        await page.evaluate(script)
        await page.screenshot(directory / "page.png")
    with Image.open(directory / "page.png") as image:
        image.quantize(128, Image.Quantize.MAXCOVERAGE).save(picture, optimize=True)


if __name__ == "__main__":
    save(INCIDENT, KEEP_THE_TOP, PICTURE)
