"""Makes sure that a read gets an answer that is fresh enough, and from the right cluster."""

from __future__ import annotations

from rendezvous_raft import errors
from rendezvous_raft.cluster.core.evidence import Doubt
from rendezvous_raft.cluster.core.shards import owns, retired_of
from rendezvous_raft.cluster.node.absence import doubt_error
from rendezvous_raft.cluster.node.admission import Admission
from rendezvous_raft.cluster.node.calls import Freshness
from rendezvous_raft.cluster.node.ports import Replicator
from rendezvous_raft.cluster.node.rejections import wrong_shard
from rendezvous_raft.types import Consistency, RequestId, Revision, identity_text

_SESSION = Consistency.SESSION  # reading a member from its enum is slow in Python 3.11


def is_fresh(replicator: Replicator, freshness: Freshness) -> bool:
    """Returns whether `become_fresh` would not have to wait. The caller makes its other checks."""
    consistency = freshness.consistency
    if consistency is _SESSION:
        return freshness.min_revision <= replicator.machine.state.revision
    return consistency is Consistency.LOCAL


async def become_fresh(
    replicator: Replicator,
    admission: Admission,
    freshness: Freshness,
    deadline_s: float,
    request_id: str | None = None,
) -> None:
    """Blocks until the local replica is as fresh as a read asks for (semantics G3, G4).

    Every read begins here, or makes the same checks, so that none is answered from a replica that
    has stalled.

    Raises:
        WrongShard: this shard does not own the request, or has stopped to in the meantime.
        WrongCluster: the caller's revision belongs to another cluster, and so does its request.
        NoLeader, DeadlineExceeded: it did not get there. A read never returns older data instead.
        NotReady: this node has halted, or is not a member of the cluster.
    """
    refuse_other_cluster(replicator, freshness, request_id)
    with admission.served_by_engine():
        if freshness.consistency is Consistency.LINEARIZABLE:
            await replicator.read_barrier(deadline_s=deadline_s)
        if freshness.min_revision and freshness.consistency is not Consistency.LOCAL:
            # The revision of another cluster may never come. A new node knows its own cluster when
            # it applies its first command, so it compares the identities then.
            if freshness.cluster_identity and not replicator.identity:
                await replicator.wait_applied(Revision(1), deadline_s=deadline_s)
            refuse_other_cluster(replicator, freshness, request_id)
            await replicator.wait_applied(freshness.min_revision, deadline_s=deadline_s)
    refuse_other_cluster(replicator, freshness, request_id)


def identity_for(replicator: Replicator, request_id: str) -> int:
    """Returns the identity under which this node answers for a request. 0: it does not."""
    sharding, own = replicator.machine.state.sharding, replicator.identity
    if not owns(sharding, request_id):
        return 0
    retired = sharding and retired_of(sharding, request_id)
    return retired.identity if retired and retired.adopter == own else own


def refuse_other_cluster(
    replicator: Replicator, freshness: Freshness, request_id: str | None = None
) -> None:
    """Raises `WrongShard` or `WrongCluster` if the request or the revision belongs elsewhere.

    Raises `VisibilityUnknown` if the revision is of a shard that was given up.
    """
    expected = freshness.cluster_identity
    own = replicator.identity if request_id is None else identity_for(replicator, request_id)
    if (
        not own
        and request_id is not None
        and not owns(replicator.machine.state.sharding, request_id)
    ):
        raise wrong_shard(request_id)
    if expected == own or not own:
        return
    state = replicator.machine.state
    # The oldest stored contexts have no identity, only a revision that may never come.
    if state.sharding and request_id and (expected or freshness.min_revision > state.revision):
        retired = retired_of(state.sharding, request_id)
        if retired and retired.is_lost:
            raise doubt_error(RequestId(request_id), Doubt.SHARD_LOST)
    if not expected:
        return
    expected_text, own_text = identity_text(expected), identity_text(own)
    raise errors.WrongCluster(
        f"the context belongs to cluster {expected_text}, but this node belongs to cluster"
        f" {own_text}; nothing was changed. Either the cluster was restored or recreated, or the"
        " client has an endpoint of another cluster. Check the endpoints, then start a new request"
        " outside of this context",
        details={"context_cluster": expected_text, "node_cluster": own_text},
    )
