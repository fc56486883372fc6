"""Prints the signed contexts that a version sends, as JSON. Every version from ccb72a8e on runs it.

Queues and outboxes keep such contexts for longer than an upgrade takes.
"""

from __future__ import annotations

import json
import sys

from rendezvous_raft import RendezvousContext
from rendezvous_raft.context.claims import unverified_session
from rendezvous_raft.propagation import signatures

SECRET = "only for the compatibility gate"  # noqa: S105
MARKER = "notes-01KDE5R2AB0000000000000001"


def contexts() -> dict[str, str]:
    """Returns a writer's context, and those of a service that an unverified caller has called."""
    writer = RendezvousContext.decode(f"1;r=r1;m=!{MARKER}")
    incomplete = RendezvousContext.decode(f"1;r=r1;m=!{MARKER};b=+")
    sent = {
        "marker": writer,
        "claim": unverified_session(writer, "r1").context,
        "incomplete claims": unverified_session(incomplete, "r1").context,
    }
    signatures.sign_with(SECRET)
    return {name: signatures.signed(context) for name, context in sent.items()}


if __name__ == "__main__":
    json.dump(contexts(), sys.stdout)
