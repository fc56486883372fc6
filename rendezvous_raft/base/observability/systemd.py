"""Tells systemd when this process has started, that it still works, and when it shuts down.

systemd sets `NOTIFY_SOCKET` for units with `Type=notify`, and `WATCHDOG_USEC` for those with
`WatchdogSec=`. Without these variables, nothing here has any effect.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Callable

import structlog

SEND_TIMEOUT_S = 1.0
"""How long a message may wait until systemd reads its socket."""

_log = structlog.get_logger(__name__)


class SystemdNotifier:
    """Reports the state of this process to systemd. Use it on the running event loop."""

    def __init__(self) -> None:
        self._timer: asyncio.TimerHandle | None = None

    def started(self, is_live: Callable[[], bool]) -> None:
        """Reports that the process serves, and keeps the watchdog quiet while it is live.

        systemd restarts the process when the event loop blocks, or when `is_live` returns False,
        for longer than the `WatchdogSec=` of the unit.
        """
        _send("READY=1")
        interval_s = _watchdog_interval_s()
        if interval_s:
            self._feed_watchdog(is_live, interval_s)

    def stopping(self) -> None:
        """Reports that the process shuts down. `TimeoutStopSec=` of the unit limits the time."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        _send("STOPPING=1")

    def _feed_watchdog(self, is_live: Callable[[], bool], interval_s: float) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(interval_s, self._feed_watchdog, is_live, interval_s)
        if is_live():
            _send("WATCHDOG=1")


def log_reload() -> None:
    """Answers `systemctl reload` and SIGHUP in the log."""
    _log.info("reload_requested", effect="changed certificates apply; settings need a restart")


def _watchdog_interval_s() -> float:
    """Returns the time between two messages: a third of what systemd allows. 0 without watchdog."""
    if os.environ.get("WATCHDOG_PID", str(os.getpid())) != str(os.getpid()):
        return 0.0  # the variables were inherited from the process that systemd watches
    return int(os.environ.get("WATCHDOG_USEC", "0")) / 1e6 / 3


def _send(state: str) -> None:
    """Sends one message to systemd. A failure is only logged: the process itself works."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):  # an abstract socket, which has no file
        address = "\0" + address[1:]
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as channel:
            channel.settimeout(SEND_TIMEOUT_S)
            channel.sendto(state.encode(), address)
    except OSError as error:
        _log.warning("systemd_not_notified", state=state, reason=str(error))
