"""Lets `tracking` wait for the branches that an unverified caller has claimed.

An explicit wait does that by itself, so the clients have no public method for it.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

from rendezvous_raft.context import Session


def await_claims(client: Any, session: Session, wait_s: float) -> bool | Awaitable[bool]:
    """Gives claimed branches time to be registered. The result is False if `wait_s` ends first.

    With an `AsyncClient`, the caller awaits the result.
    """
    done: bool | Awaitable[bool] = client._await_claims(session, wait_s)  # noqa: SLF001
    return done
