"""Takes a marker that can never arrive out of a user's cookie.

A switchover can refuse a marker after its data was committed, and a failover can lose both. The
user's cookie names that marker for ten minutes, so each page would be a read without evidence.

The page that learns of the loss is counted. It then commits a *checkpoint*, a marker without data,
and adopts the checkpoint as its own write, which replaces the lost marker. The response updates the
cookie as usual.

The invariant: later pages still see the user's data, if that data exists. The checkpoint follows
every commit of the primary, so a replica that shows it has the data too. Only dropping the marker
would let the next page read a stuck replica without being counted.
"""

from __future__ import annotations

from collections.abc import Sequence

from rendezvous_raft.context import Session
from rendezvous_raft.tracking.required_writes import RequiredWrites


def replace_in_cookie(
    session: Session, cookie: RequiredWrites, lost: Sequence[str], checkpoint_id: str
) -> None:
    """Makes a checkpoint of the current request stand for lost markers of an earlier request.

    `session` is the current request, and `cookie` has the writes of the earlier one.
    """
    owner = cookie.session
    origin = owner.markers.get(lost[0], "")
    session.name_marker(checkpoint_id, origin, is_registered=False)
    session.note_replaced(lost)
    owner.drop_markers(lost)
    if cookie.has_node and not owner.is_private and (earlier := session.earlier):
        # A node would list the lost marker again, so later reads do not ask about its request.
        # Fresh reads cover the writes that only the node knows, as after a full cookie.
        finished = Session.finished(owner.context_for_cookie())
        earlier.sessions = tuple(finished if one is owner else one for one in earlier.sessions)
        earlier.is_cut = True
        earlier.with_lost_markers.add(owner.request_id)
