"""The router for Django that the manual prints, for the tests that run it."""

from __future__ import annotations

import re
from pathlib import Path

PAGE = Path(__file__).parents[2] / "docs" / "routing.md"


def write_router(directory):
    """Saves the printed code, so that Django finds it as `manual_router.ReplicaRouter`."""
    blocks = re.findall(r"```python\n(.*?)```", PAGE.read_text(encoding="utf-8"), re.DOTALL)
    (code,) = (one for one in blocks if "class ReplicaRouter" in one)
    (directory / "manual_router.py").write_text(code, encoding="utf-8")
