"""Branches and scopes in few words, for the tests of the state machine and of the node."""

from __future__ import annotations

from rendezvous_raft.cluster.core.commands import NewBranch, Scope
from rendezvous_raft.types import BranchId, BranchKind, Region, Service, Tag, Zone


def branch(
    branch_id: str,
    *regions: str,
    service: str = "post",
    tag: str = "",
    zone: str = "",
    parent: str = "",
    monitored: bool = True,
    regionless: bool = False,
    locator: bytes = b"",
) -> NewBranch:
    """A branch; without regions a global one."""
    kind = BranchKind.REGIONAL if regions else BranchKind.GLOBAL
    return NewBranch(
        branch_id=BranchId(branch_id),
        service=Service(service),
        tag=Tag(tag),
        kind=BranchKind.REGIONLESS if regionless else kind,
        regions=tuple(Region(region) for region in sorted(regions)),
        zone=Zone(zone),
        parent_branch_id=BranchId(parent),
        monitored=monitored,
        locator=locator,
    )


def scope(
    *services: str,
    region: str = "",
    tag: str = "",
    zone: str | None = None,
    waiter: str = "",
    dependencies: bool = False,
) -> Scope:
    """A scope in few words."""
    return Scope(
        services=tuple(Service(service) for service in services),
        region=Region(region),
        tag=Tag(tag),
        zone=None if zone is None else Zone(zone),
        waiter_service=Service(waiter),
        wait_dependencies=dependencies,
    )
