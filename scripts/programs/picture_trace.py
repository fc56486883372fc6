"""Makes docs/trace.png: three real traces of a Django shop whose PostgreSQL replica lags.

It needs the servers and the monitoring agents that `scripts/test --slow` installs.
"""

from __future__ import annotations

import importlib
import sys
import tempfile
import time
from contextlib import ExitStack
from datetime import datetime
from pathlib import Path
from typing import Any

from PIL import Image, ImageDraw, ImageFont

ROOT = Path(__file__).resolve().parents[2]
LAG_S = 0.3
FACTS = ("outcome", "reason")
WIDTH, BARS_LEFT, BARS_WIDTH, ROW = 900, 190, 400, 26
Trace = list[dict[str, Any]]


def record(directory: Path) -> dict[str, Trace]:
    """Returns the spans of each situation, by its title."""
    sys.path.append(str(ROOT / "tests" / "instrument" / "sql"))
    rig, traced_shop = map(importlib.import_module, ("sql_rig", "traced_shop"))
    with ExitStack() as stack:
        (directory / "servers").mkdir()
        servers = rig.Servers(stack, directory / "servers", "")
        servers.replicate()
        shop = stack.enter_context(traced_shop.TracedShop(servers, directory))
        shop.trace_of("GET", "0")  # The first page opens the connections.
        waited = shop.trace_with_lag("POST", "1?driver", lambda: time.sleep(LAG_S))[1]
        fell_back = shop.trace_of("POST", "2")[1]
        servers.replicate()
        timed_out = shop.trace_of("POST", "3?driver")[1]
    return {
        "The read waits for the replica": waited,
        "The read falls back to the primary": fell_back,
        "The replica is stuck, and the read cannot fall back": timed_out,
    }


def draw(traces: dict[str, Trace]) -> Image.Image:
    """Draws each page and its spans of Rendezvous as a waterfall."""

    def times(span: dict[str, Any]) -> list[float]:
        return [datetime.fromisoformat(span[one]).timestamp() for one in ("start_time", "end_time")]

    image = Image.new("RGB", (WIDTH, ROW * (4 * len(traces))), "white")
    pen, font, top = ImageDraw.Draw(image), ImageFont.load_default(14), ROW // 2
    for title, spans in traces.items():
        pen.text((10, top), title, "black", ImageFont.load_default(16))
        page = next(one for one in spans if one["parent_id"] is None)
        first_s, last_s = times(page)
        for span in (page, *(one for one in spans if one["name"].startswith("rendezvous"))):
            top += ROW
            began_s, ended_s = times(span)
            left, right = (
                BARS_LEFT + BARS_WIDTH * (one - first_s) / (last_s - first_s)
                for one in (began_s, ended_s)
            )
            pen.rectangle((left, top, right, top + 16), "#9db7d5" if span is page else "#e08a1e")
            pen.text((20 if span is page else 36, top), span["name"], "#333333", font)
            labels = [f"{(ended_s - began_s) * 1_000:,.0f} ms"]
            facts = {one: span["attributes"].get(f"rendezvous.{one}") for one in FACTS}
            labels += (f"{name}={value}" for name, value in facts.items() if value)
            pen.text((BARS_LEFT + BARS_WIDTH + 10, top), "  ".join(labels), "#333333", font)
        top += 2 * ROW
    return image


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        Path(scratch).chmod(0o755)  # PostgreSQL runs as another user than root.
        picture = draw(record(Path(scratch)))
    picture.quantize(32).save(ROOT / "docs" / "trace.png", optimize=True)
