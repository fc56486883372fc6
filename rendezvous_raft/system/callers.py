"""Finds the line in the application's code from which a call has reached Rendezvous."""

from __future__ import annotations

import os
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from types import FrameType
from typing import Any

PLACE_LENGTH_MAX = 200
"""With it, a line fits into one write to a pipe, so lines of several processes do not mix."""
_LIBRARIES = {
    *("asgiref", "asyncpg", "boto3", "botocore", "ddtrace", "django", "eventlet", "gevent"),
    *("MySQLdb", "opentelemetry", "psycopg", "psycopg2", "pymongo", "pymysql", "redis"),
    *("s3transfer", "sentry_sdk", "sqlalchemy", "wrapt", *sys.stdlib_module_names),
}
"""What stands between an application and its datastore, if the application is installed too."""


def place_in_application() -> str:
    """Returns the file, the line and the function from which the application has made this call."""
    installed = None
    for frame in _callers():
        package = str(frame.f_globals.get("__name__")).partition(".")[0]
        if package == "rendezvous_raft":
            continue
        file = frame.f_code.co_filename
        place = f"{file.removeprefix(_directory())}:{frame.f_lineno} in {frame.f_code.co_name}"
        if _is_own(file):
            return place[-PLACE_LENGTH_MAX:]
        if package not in _LIBRARIES:
            installed = installed or place
    return (installed or "an unknown place")[-PLACE_LENGTH_MAX:]


def _callers() -> Iterator[FrameType]:
    frame: FrameType | None = sys._getframe(1)  # noqa: SLF001 - the documented way
    # SQLAlchemy runs its drivers for asyncio in a greenlet, whose parent has the application.
    greenlets: Any = sys.modules.get("greenlet")
    greenlet = greenlets and greenlets.getcurrent()
    while frame is not None:
        yield frame
        frame = frame.f_back
        if frame is None and greenlet is not None and (greenlet := greenlet.parent) is not None:
            frame = greenlet.gr_frame


def _is_own(file: str) -> bool:
    """Returns whether a file is neither part of Python nor installed."""
    is_installed = "site-packages" in file or "dist-packages" in file
    return not (is_installed or file.startswith(("<frozen", *_python_directories())))


@cache
def _python_directories() -> tuple[str, ...]:
    return tuple(sysconfig.get_path(name) + os.sep for name in ("stdlib", "scripts"))


@cache
def _directory() -> str:
    with suppress(OSError):
        return os.getcwd().rstrip(os.sep) + os.sep  # noqa: PTH109 - a prefix of texts
    return ""
