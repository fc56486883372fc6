"""The variable `RENDEZVOUS_DISABLED`, which turns Rendezvous off in an application.

Nothing is then patched, no context arrives or leaves, and no write gets a marker. The calls with
which an application tracks writes and waits for them still work, but succeed at once.
"""

from __future__ import annotations

import os

VARIABLE = "RENDEZVOUS_DISABLED"
_is_disabled: bool | None = None


def is_disabled() -> bool:
    """Returns whether Rendezvous is turned off in this process.

    The first answer stays, because hooks rely on each other: half of them would do harm.
    """
    global _is_disabled  # noqa: PLW0603 - a fact about the whole process
    if _is_disabled is None:
        _is_disabled = bool(os.environ.get(VARIABLE)) and _is_true()
    return _is_disabled


def ignore_variable() -> None:
    """Keeps Rendezvous on. A monitor or an operator's command must never invent an answer."""
    global _is_disabled  # noqa: PLW0603
    _is_disabled = False


def _is_true() -> bool:
    from rendezvous_raft.base.settings import inputs  # noqa: PLC0415 - loads slowly

    return inputs.is_switched_on(VARIABLE, os.environ)
