"""Keeps the late events of one test's gRPC calls out of the log of the next test.

All event loops of a process share one queue of `grpc.aio`. An event can arrive after its test has
closed its loop. The running loop then logs an error, which fails a test that compares the log.
"""

from __future__ import annotations

import logging


def pytest_configure() -> None:
    logging.getLogger("asyncio").addFilter(lambda record: not _is_late_event(record))


def _is_late_event(record: logging.LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info else None
    return "PollerCompletionQueue" in record.getMessage() and str(error) == "Event loop is closed"
