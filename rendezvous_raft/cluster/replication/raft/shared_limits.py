"""Agrees on the limits that decide what the replicated state keeps.

Each member has its own settings and its own memory, but all hold the same state. If the smallest
limit counted, or that of the leader, one member could stop all registrations or evict requests. So
members tell their limits in their handshakes, and each applies the highest value that a majority of
the voters allows. The lowest value never counts alone, not even among two.

A voter's values still count after it has disconnected. A voter that this process has not heard from
counts with the highest known value, so that a minority cannot decide while others are down. Members
may disagree for a moment, which is safe: the limits decide only what a member proposes, and each
command carries the values that it needs.
"""

from __future__ import annotations

from rendezvous_raft.cluster.replication.raft.links.handshakes import Handshake
from rendezvous_raft.protocol.consensus import SharedLimit
from rendezvous_raft.protocol.limits import EXPIRY_LIMITS, LIMIT_RANGES, TOO_SMALL, NodeLimits
from rendezvous_raft.protocol.membership import Membership
from rendezvous_raft.types import NodeName, Standing

SAME_SIZE = 0.9
"""A node with this share of the cluster's limit is always admitted. Equal machines derive slightly
different limits, and an operator must be able to replace one while the state is full."""
_NAMES = ("state_bytes_max", *EXPIRY_LIMITS)


class SharedLimits:
    """The limits that the members have told this member, and those that are in force."""

    def __init__(self, name: NodeName, own: NodeLimits) -> None:
        self.own = own
        self.state_bytes_max = own.state_bytes_max
        """The value in force."""
        self.adopted: tuple[SharedLimit, ...] = ()
        """The limits in force that differ from this member's own."""
        self._name = name
        self._told = {name: {limit: getattr(own, limit) for limit in _NAMES}}

    def hear(self, handshake: Handshake) -> None:
        """Notes the limits of a peer. Call `agree` afterwards."""
        values = (handshake.state_bytes_max, *handshake.expiry)
        self._told[NodeName(handshake.name)] = {
            limit: value
            for limit, value in zip(_NAMES, values, strict=False)
            if LIMIT_RANGES[limit][0] <= value <= LIMIT_RANGES[limit][1]
        }

    def forget(self, name: NodeName) -> None:
        """Drops the limits of a peer that is neither a member nor connected."""
        self._told.pop(name, None)

    def agree(self, membership: Membership) -> None:
        """Chooses the limits in force. A voter that is joining again still counts."""
        voters = [
            (one.name, self._told.get(one.name, {}))
            for one in membership.members
            if one.standing is not Standing.NON_VOTER
        ]
        adopted = {}
        for limit, own in self._told[self._name].items():
            if values := sorted((told[limit], name) for name, told in voters if limit in told):
                values += values[-1:] * (len(voters) - len(values))
                value, member = values[1 if len(values) == 2 else (len(values) - 1) // 2]
                if value != own:
                    adopted[limit] = SharedLimit(limit, value, member)
        self.adopted = tuple(adopted.values())
        size = adopted.get("state_bytes_max")
        self.state_bytes_max = size.value if size else self.own.state_bytes_max

    def why_too_small(self, peer: Handshake, state_bytes: int) -> str | None:
        """Returns why a node must not be admitted while the state has this size, or None."""
        if peer.state_bytes_max >= min(state_bytes, SAME_SIZE * self.state_bytes_max):
            return None
        return (
            f"{peer.name} {TOO_SMALL}: its state_bytes_max is {peer.state_bytes_max}, and the state"
            f" takes {state_bytes} bytes; give it more memory or raise that limit, and restart it"
        )
