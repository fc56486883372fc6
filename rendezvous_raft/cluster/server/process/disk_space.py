"""Says how close a node is to a full disk, on which it refuses all writes."""

from __future__ import annotations

import shutil
from pathlib import Path

USED_BYTES_MAX = 16 << 30
"""The most used space that counts. A large disk that other programs have filled to 80 % still has
plenty of room for a node, so the share reaches 0.8 only when less than 4 GiB is free."""


def disk_usage(directory: Path) -> dict[str, float]:
    """Returns the used share of the directory's file system, or nothing if it does not say."""
    try:
        _total, used, free = shutil.disk_usage(directory)
    except OSError:
        return {}
    used = min(used, USED_BYTES_MAX)
    return {"disk": used / (used + free)} if used else {}
