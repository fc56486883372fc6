"""Configures structured logs: one event name plus fields per line, as JSON or in color for people.

Only processes call `configure_logs`, once, at their start. Libraries just create loggers. Messages
that other packages write through `logging` appear in the same format.

`LineLimit` limits every line of the log, because a client can cause some of them at will.
"""

from __future__ import annotations

import logging
import sys
from dataclasses import dataclass
from http import HTTPStatus
from typing import TYPE_CHECKING, Literal, TextIO

import structlog

from rendezvous_raft.base.system.manual import locate

if TYPE_CHECKING:
    from structlog.typing import EventDict, FilteringBoundLogger, Processor, WrappedLogger

_NOISY = ("asyncio", "aiohttp.access", "grpc")
"""Loggers of other packages whose `info` messages do not help operators."""
LINES_OF_A_KIND_MAX = 10
"""How many lines of one kind appear in the log per interval."""
INTERVAL_S = 10.0
_REASON_CHARS_MAX = 200
"""Longest reason why a request was malformed. It may quote the request."""


@dataclass(slots=True)
class _Interval:
    """The lines of one kind since the interval began."""

    began_s: float
    lines: int = 0


class LineLimit(logging.Filter):
    """Passes a limited number of lines of each kind, so that no client can fill the log.

    Lines are of one kind if the same place in the code writes them, for the same type of exception.
    The first line of the next interval says how many were left out, in the field `left_out`.
    """

    def __init__(self) -> None:
        super().__init__()
        self._intervals: dict[tuple[str, str, int, type | None], _Interval] = {}

    def filter(self, record: logging.LogRecord) -> bool:
        """Returns whether the line appears in the log."""
        exception_type = record.exc_info[0] if record.exc_info else None
        kind = (record.name, record.pathname, record.lineno, exception_type)
        interval = self._intervals.get(kind)
        if interval is None or not 0 <= record.created - interval.began_s < INTERVAL_S:
            if interval is not None and interval.lines > LINES_OF_A_KIND_MAX:
                record.left_out = interval.lines - LINES_OF_A_KIND_MAX
            interval = self._intervals[kind] = _Interval(record.created)
        interval.lines += 1
        return interval.lines <= LINES_OF_A_KIND_MAX


def _add_left_out(_logger: WrappedLogger, _method: str, line: EventDict) -> EventDict:
    left_out = getattr(line["_record"], "left_out", 0)
    return {**line, "left_out": left_out} if left_out else line


def _shorten_malformed(record: logging.LogRecord) -> bool:
    """Replaces the traceback that aiohttp logs for a malformed HTTP request by the reason."""
    error = record.exc_info[1] if record.exc_info else None
    status = getattr(error, "code", None)
    if isinstance(status, int) and status < HTTPStatus.INTERNAL_SERVER_ERROR:
        reason, *_ = str(getattr(error, "message", "")).splitlines() or [""]
        record.msg, record.args = "%s: %s", (record.getMessage(), reason[:_REASON_CHARS_MAX])
        record.exc_info = None
    return True


def _shared_processors() -> list[Processor]:
    return [
        structlog.contextvars.merge_contextvars,
        structlog.stdlib.add_log_level,
        structlog.processors.TimeStamper(fmt="iso", utc=True, key="at"),
        structlog.processors.StackInfoRenderer(),
        _locate_pages,
    ]


def _locate_pages(_logger: WrappedLogger, _method: str, line: EventDict) -> EventDict:
    return {key: locate(one) if isinstance(one, str) else one for key, one in line.items()}


def configure_logs(
    *, level: str, style: Literal["json", "console"], stream: TextIO | None = None
) -> None:
    """Configures the logs of the whole process. A later call replaces the configuration.

    Tracebacks never contain local variables, because these may hold secrets.

    Args:
        level: Lowest level to write: debug, info, warning or error.
        style: `json` writes one object per line. `console` is for people.
        stream: Where to write. Standard error by default.
    """
    out = sys.stderr if stream is None else stream
    if style == "json":
        render: list[Processor] = [
            structlog.processors.format_exc_info,
            structlog.processors.JSONRenderer(),
        ]
    else:
        render = [
            structlog.dev.ConsoleRenderer(
                colors=out.isatty(), exception_formatter=structlog.dev.plain_traceback
            )
        ]
    formatter = structlog.stdlib.ProcessorFormatter(
        foreign_pre_chain=_shared_processors(),
        processors=[
            _add_left_out,
            structlog.stdlib.ProcessorFormatter.remove_processors_meta,
            *render,
        ],
    )
    handler = logging.StreamHandler(out)
    handler.setFormatter(formatter)
    handler.addFilter(LineLimit())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    for name in _NOISY:
        logging.getLogger(name).setLevel(max(logging.WARNING, root.level))
    logging.getLogger("aiohttp.server").addFilter(_shorten_malformed)
    structlog.configure(
        processors=[
            structlog.stdlib.filter_by_level,
            *_shared_processors(),
            structlog.stdlib.ProcessorFormatter.wrap_for_formatter,
        ],
        logger_factory=structlog.stdlib.LoggerFactory(),
        wrapper_class=structlog.make_filtering_bound_logger(root.level),
        cache_logger_on_first_use=False,
    )


def get_logger(**fields: str) -> FilteringBoundLogger:
    """Returns a logger that adds these fields, such as `node` and `region`, to every line."""
    logger: FilteringBoundLogger = structlog.get_logger("rendezvous").bind(**fields)
    return logger
