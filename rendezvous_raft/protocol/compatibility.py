"""Which releases work together: this one, and the previous one.

Members show their age by their version of commands (`replication/raft/links/handshakes.py`). The
SDK, and so every monitor, gateway and command, names its release in gRPC's user agent. A caller
that names none is always served, because it may be a client in another language.
"""

from __future__ import annotations

import re

RELEASE = "0.12.0"
PREVIOUS_RELEASE = "0.11.0"
USER_AGENT = f"rendezvous-raft/{RELEASE}"


def why_caller_is_too_old(user_agent: str) -> str | None:
    """Returns the refusal for a caller that names a release before the previous one, or None."""
    named = re.match(r"rendezvous-raft/(\d{1,9}\.\d{1,9}\.\d{1,9})", user_agent)
    if named is None or not is_too_old(named[1]):
        return None
    return (
        f"the caller runs Rendezvous {named[1]}, and nodes of {RELEASE} serve {PREVIOUS_RELEASE} or"
        f" later; nothing was changed. Upgrade the application or monitor to {RELEASE}"
        " (docs/upgrading.md)"
    )


def is_too_old(release: str) -> bool:
    """Returns whether a release is older than the previous one."""
    return _numbers(release) < _numbers(PREVIOUS_RELEASE)


def _numbers(release: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", release)[:3]]
