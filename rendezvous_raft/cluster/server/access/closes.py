"""Decides which closes a client or a monitor may send. An operator may send any.

A close names a branch and a region, but no service and no writer. The branch has those.
`Node.close_branches` asks again when it has learned of a branch that it did not know.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from rendezvous_raft.cluster.core.past import prefix_of, split_branch_id
from rendezvous_raft.protocol.markers import DOCTOR_PREFIX
from rendezvous_raft.tls.identity import ClientRole

if TYPE_CHECKING:
    from rendezvous_raft.cluster.core.commands import Close
    from rendezvous_raft.cluster.core.model import Branch
    from rendezvous_raft.cluster.server.access.roles import Caller


class CloseRights:
    """The `CloseGuard` of one caller."""

    __slots__ = ("_is_client", "_name", "_prefixes", "_regions", "_services")

    def __init__(self, caller: Caller) -> None:
        self._is_client = ClientRole.CLIENT in caller.roles
        self._name = caller.signature
        self._services, self._regions = caller.services, caller.regions
        self._prefixes = frozenset(map(prefix_of, caller.services))

    def allows(self, close: Close, branch: Branch | None) -> bool | None:
        """See `CloseGuard`."""
        if close.all_regions:
            return self._allows_withdrawal(close, branch)
        is_in_region = not close.region or close.region in self._regions
        if branch is None:
            return None if self._is_client or is_in_region else False
        if is_in_region and branch.service in self._services:
            return True
        return self._is_client and not branch.monitored

    def _allows_withdrawal(self, close: Close, branch: Branch | None) -> bool | None:
        """A withdrawal releases the readers, so only the writer knows whether it is safe."""
        if not self._is_client:
            return self._allows_for_doctor(close, branch)
        if branch is None:
            return None
        return not branch.monitored or branch.writer in {"", self._name}

    def _allows_for_doctor(self, close: Close, branch: Branch | None) -> bool | None:
        if not close.branch_id.startswith(DOCTOR_PREFIX):
            return False
        if branch is None:
            return None
        listed = branch.as_registered().regions
        is_in_regions = bool(listed) and self._regions.issuperset(listed)
        return is_in_regions and branch.service in self._services

    def monitors(self, service: str, region: str) -> bool:
        """See `CloseGuard`."""
        return service in self._services and region in self._regions

    def monitors_by_id(self, close: Close) -> bool:
        """See `CloseGuard`."""
        prefix, _ = split_branch_id(close.branch_id)
        return close.region in self._regions and prefix in self._prefixes


def needed_for(close: Close, branch: Branch | None) -> str:
    """Returns the roles that may send a close."""
    if close.all_regions and branch and branch.monitored and branch.writer:
        return f"operator to withdraw a branch that {branch.writer:.80} has registered"
    if close.all_regions:
        return "client or operator to close a branch in all regions"
    service = branch.service if branch else "the service of the branch"
    region = f" in {close.region:.60}" if close.region else ""
    client = "client, " if branch and not branch.monitored else ""
    return f"{client}monitor for {service:.60}{region}, or operator"
