"""Guards the private names of SQLAlchemy that Rendezvous uses. Any release may change them.

An adapter calls `require` for the names without which it cannot work, before it yields a hook. The
application then runs without that adapter, and the patcher logs why. If a name serves only one
feature, the adapter does without that feature, after `optional` or `warn_of_loss` has warned.
"""

from __future__ import annotations

from typing import Any

from rendezvous_raft.base.system import Logger

NO_FALLBACK = (
    "fallbacks and checkpoints cannot log in through its engines, and repeat the driver's login"
)
"""What an application loses without the adapters in this package. They load all or none."""

_log = Logger(__name__)


def require(owner: object, *names: str, loss: str) -> None:
    """Raises `RuntimeError` unless a module, class or object of SQLAlchemy has all of the names.

    `loss` completes the message, and says what the application loses.
    """
    for name in names:
        if not hasattr(owner, name):
            raise RuntimeError(f"this version lacks the private name {name}, so {loss}")


def optional(owner: object, name: str, *, loss: str, library: str = "SQLAlchemy") -> Any:
    """Returns an attribute of a library's object. If it is missing, warns and returns None."""
    try:
        return getattr(owner, name)
    except AttributeError:
        warn_of_loss(name, loss, library)
        return None


def warn_of_loss(name: str, loss: str, library: str = "SQLAlchemy") -> None:
    """Warns once that a library lacks a name, and says what the application loses."""
    _log.warn_once(
        "This version of %s lacks the private name %s, so %s. Upgrade Rendezvous, or"
        " install an earlier version of %s",
        library,
        name,
        loss,
        library,
    )
