"""Describes to an operator why an operation has failed."""

from __future__ import annotations

import enum
import re

from rendezvous_raft import errors

_TLS_SETTING = re.compile(r"\btls_(ca|cert|key)\b")
_EFFECT = re.compile(r"; (nothing was changed|the (write|change) may have happened.*)$")
AGAIN = "correct that, and run the command again"


class Cause(enum.Enum):
    """Why an operation has failed. The command line derives its exit status from the cause."""

    FAILED = "failed"
    """A check failed, or the cluster or the file system refused."""
    USAGE = "usage"
    """An argument or a setting is wrong."""
    UNREACHABLE = "unreachable"
    """A node does not answer, or the cluster has no leader."""


class OperationFailed(Exception):
    """An operation has stopped. Says what happened, what was changed, and what to do next."""

    def __init__(
        self,
        message: str,
        *,
        next_step: str = AGAIN,
        effect: str = "nothing was changed",
        cause: Cause = Cause.FAILED,
    ) -> None:
        super().__init__(message)
        self.next_step = next_step
        self.effect = effect
        self.cause = cause


def in_plain_words(error: errors.RendezvousError) -> None:
    """Adapts the message of an error for an operator.

    Removes the effect, which the caller states separately, and names flags in place of settings.
    """
    error.message = _TLS_SETTING.sub(r"--tls-\1", _EFFECT.sub("", error.message))
    if "next" in error.details:
        next_step = _TLS_SETTING.sub(r"--tls-\1", error.details["next"])
        error.details = {**error.details, "next": next_step}


def reason_at(address: str, error: errors.RendezvousError) -> str:
    """Returns why a node could not serve a call, for a message that names the address itself."""
    in_plain_words(error)
    return error.message.removeprefix(f"no connection to {address}: ")
