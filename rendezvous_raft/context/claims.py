"""Keeps what an unverified context says apart from what a request knows.

A service that users call directly cannot tell a visitor from one of the application's own services
that does not sign its contexts (`propagation/signatures.py`). So such a call keeps the id of its
request, which lets the cluster and the caller learn of its writes. All writes that its context
names become *claims*.

The invariant: a claim never becomes a marker or a branch of the request. So nobody releases it,
registers it or reports it as lost, here or in the tasks and services that get the claim next.

One checkpoint stands for the claims, because it covers every true one that is committed. If that
fails, a read waits for the claimed markers instead. A wait at a node has no checkpoints. It gives
the claimed branches `PATIENCE_S` to be registered, and then ignores them.

For example, a visitor sends `1;r=x;v=900;m=!shop-01J…`. The request is `x`, without a revision or a
marker. Its first read takes a checkpoint. Its tasks get `d=shop-01J…`.
"""

from __future__ import annotations

from rendezvous_raft.base.system import clock
from rendezvous_raft.context.handling import Priority
from rendezvous_raft.context.lineage import ANY_SERVICE, CUT_OFF, IN_FLIGHT, UNREPORTED
from rendezvous_raft.context.session import Session
from rendezvous_raft.context.value import LOST, RendezvousContext
from rendezvous_raft.protocol.call_limits import CONTEXT_BRANCHES_MAX

PATIENCE_S = 2.0
"""For how long after a request's arrival its claimed branches may still be registered."""


def unverified_session(context: RendezvousContext, request_id: str) -> Session:
    """Returns the session of a call whose context anybody may have invented.

    The session has no revision and no cluster, so its calls to a node ask the leader. If
    `request_id` is not the context's, no node knows the caller's writes, so all reads are fresh.
    """
    told = Session(context)
    in_flight, earlier = told.writes.unacknowledged, told.needs.earlier
    markers = dict(told.writes.markers)
    for one in earlier.sessions if earlier else ():
        markers |= one.writes.markers
    unnamed = [
        ANY_SERVICE if one == CUT_OFF else one for one in told.writes.unnamed if one != UNREPORTED
    ]
    if (earlier and earlier.is_cut) or request_id != context.request_id:
        unnamed.append(ANY_SERVICE)
    claims = (
        *claims_of(told),
        *unnamed,
        *(one for one in markers if one not in in_flight),
        *(IN_FLIGHT + one for one in in_flight),
    )
    session = Session(RendezvousContext(request_id, context.zone))
    note_claims(session, *claims)
    session.needs.note_unknown_writes(are_own=False, priority=Priority.READ)
    return session


def note_claims(session: Session, *claims: str) -> None:
    """Notes that a request's caller is not verified, and what it claims. See `Lineage.claims`."""
    session.writes.claims = tuple(dict.fromkeys(claims))


def is_unverified(session: Session) -> bool:
    """Returns whether a part of the context that the request has received may be invented."""
    return session.writes.claims is not None


def claims_of(session: Session) -> tuple[str, ...]:
    """Returns the claims of a request, and of the earlier requests that it follows."""
    own = session.writes.claims or ()
    if (earlier := session.needs.earlier) is None:
        return own
    return (*own, *(claim for one in earlier.sessions for claim in one.writes.claims or ()))


def claimed_markers(session: Session, prefix: str, *, has_node: bool = False) -> list[str] | None:
    """Returns the claimed markers whose ids have a prefix. None: the claims omit some ids.

    `has_node` says that a node has named the request's other writes, unless a context was lost.
    """
    if not (claims := claims_of(session)):
        return []
    signs = {IN_FLIGHT + LOST} if has_node else {ANY_SERVICE, prefix}
    if not signs.isdisjoint(claims):
        return None
    branch_ids = (one.removeprefix(IN_FLIGHT) for one in claims if one != prefix)
    return [one for one in branch_ids if one[: one.rfind("-") + 1] == prefix]


def claimed_branches(session: Session | None) -> list[str]:
    """Returns the claimed branches whose registration a wait at a node must still await."""
    if session is None or not (claims := session.writes.claims):
        return []
    if clock.monotonic() >= session.handling.began_s + PATIENCE_S:
        return []
    in_flight = [one.removeprefix(IN_FLIGHT) for one in claims if one.startswith(IN_FLIGHT)]
    return in_flight[:CONTEXT_BRANCHES_MAX]


def confirm_branches(session: Session) -> None:
    """Notes that the cluster has all claimed branches, so that the revision covers them."""
    note_claims(session, *(one.removeprefix(IN_FLIGHT) for one in session.writes.claims or ()))
