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
    *("django_redis", "flask_sqlalchemy", "mongoengine", "motor", "peewee", "sqlmodel"),
    *("s3transfer", "sentry_sdk", "sqlalchemy", "wrapt", *sys.stdlib_module_names),
}
"""What stands between an application and its datastore, if the application is installed too."""
_APPLICATIONS = ("django.contrib.", "django.core.management.commands.")
"""The parts of those libraries that make queries for their own purposes."""


def place_in_application() -> str:
    """Returns the file, the line and the function from which the application has made this call.

    Its own code may only launch an installed package, as `manage.py` does. So the place in such a
    package follows after "via".
    """
    places: list[str] = []
    for frame in _callers():
        module, file = str(frame.f_globals.get("__name__")), frame.f_code.co_filename
        package = module.partition(".")[0]
        is_generated = file.startswith("<") and module != "__main__"
        if package == "rendezvous_raft" or is_generated:
            continue
        is_own = _is_own(file)
        is_library = package in _LIBRARIES and not module.startswith(_APPLICATIONS)
        if is_own or not (places or is_library):
            name = file.removeprefix(_directory()) if is_own else _installed_name(file)
            places.insert(0, f"{name}:{frame.f_lineno} in {frame.f_code.co_name}")
        if is_own:
            break
    room = PLACE_LENGTH_MAX if len(places) < 2 else (PLACE_LENGTH_MAX - len(" via ")) // 2
    return " via ".join(one[-room:] for one in places) or "an unknown place"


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


def _installed_name(file: str) -> str:
    return file.rpartition(f"-packages{os.sep}")[2]


@cache
def _python_directories() -> tuple[str, ...]:
    return tuple(sysconfig.get_path(name) + os.sep for name in ("stdlib", "scripts"))


@cache
def _directory() -> str:
    with suppress(OSError):
        return os.getcwd().rstrip(os.sep) + os.sep  # noqa: PTH109 - a prefix of texts
    return ""
