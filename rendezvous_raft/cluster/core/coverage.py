"""Which regions receive a service's writes, whatever regions its writers list (A1 to A6).

A monitor *covers* its region: it says that every write of its service arrives there, or every write
with one of its tags. Its node renews that coverage, which is *live* until the renewals stop.

The invariant: a wait in a covered region succeeds only with evidence from that region's monitors.

| the branch | its evidence |
|---|---|
| was registered while the coverage was live | a monitor closes it in the *added* region |
| *lacks* the region, because the monitor came later or was away | a look-up finds its marker |
| was dropped while it lacked the region | a later write arrives there (`backlogs.py`) |

So a branch does not have to stay open for a monitor that is gone. When a coverage stops being live,
the open branches lose the added region again, and readers in that region depend on look-ups.

These functions only read the state. `machine.py` changes it.
"""

from __future__ import annotations

from rendezvous_raft.cluster.core.commands import NewBranch
from rendezvous_raft.cluster.core.model import Branch, Coverage, State
from rendezvous_raft.cluster.core.past import ANY_TAG
from rendezvous_raft.cluster.core.request import WITHDRAWAL, Template
from rendezvous_raft.types import ALL_REGIONS, BranchKind, Region, Service, Tag


def of_region(state: State, service: Service, tag: Tag, region: Region) -> list[Coverage]:
    """Returns the coverages of a region that include the writes with this tag."""
    covered = state.coverages.get(service, {})
    return [covered[key] for key in ((region, ANY_TAG), (region, tag)) if key in covered]


def is_live(state: State, service: Service, tag: Tag, region: Region) -> bool:
    """Returns whether a monitor has recently covered the writes with this tag in a region."""
    return any(coverage.is_live for coverage in of_region(state, service, tag, region))


def regions_to_add(state: State, new: NewBranch, regions_max: int) -> tuple[Region, ...]:
    """Returns the sorted regions in which a new branch opens although its writer omits them."""
    if not new.monitored or new.kind is BranchKind.REGIONLESS:
        return ()
    added = {
        region: None
        for (region, tag), coverage in state.coverages.get(new.service, {}).items()
        if coverage.is_live and tag in (ANY_TAG, new.tag) and region not in new.regions
    }
    return tuple(sorted(added)[: regions_max - len(new.regions)]) if added else ()


def regions_to_remove(state: State, branch: Branch) -> tuple[Region, ...]:
    """Returns the added regions in which a branch is open although their monitors are gone.

    A branch keeps its regions if it would lose all of them: nobody has seen its write.
    """
    gone = tuple(
        region
        for region in branch.template.added
        if branch.is_open_in(region) and not is_live(state, branch.service, branch.tag, region)
    )
    return () if len(gone) == len(branch.regions) else gone


def lacking(state: State, template: Template, region: Region | None = None) -> tuple[Region, ...]:
    """Returns the covered regions that the branches of a template do not have.

    `region` limits them to those that matter to a wait: the one that it names, or for `""` the live
    ones. A wait for all regions must not depend on a region that was retired.
    """
    covered = state.coverages.get(template.service)
    if not covered or not template.is_listed or (region and region in template.regions):
        return ()
    found = {
        one: None
        for (one, tag), coverage in covered.items()
        if one not in template.regions
        and tag in (ANY_TAG, template.tag)
        and (region in (None, one) or (region == ALL_REGIONS and coverage.is_live))
    }
    return tuple(found)


def unconfirmed(state: State, branch: Branch, region: Region | None = None) -> tuple[Region, ...]:
    """Returns the regions that a branch lacks, and whose monitors have not found its write.

    There is nothing to find after a withdrawal. An open global branch is open there anyway.
    """
    regions = lacking(state, branch.template, region)
    if not regions or (branch.open_mask and not branch.regions) or _is_withdrawn(state, branch):
        return ()
    look_up = state.look_ups.get(branch.branch_id)
    found = look_up.found if look_up and look_up.service == branch.service else ()
    return tuple(one for one in regions if one not in found)


def _is_withdrawn(state: State, branch: Branch) -> bool:
    # `Past.withdrawn` has the withdrawals from before `COVERAGE_VERSION`, which stored logs have.
    return WITHDRAWAL in branch.ended_by or bool(
        state.past and branch.branch_id in state.past.withdrawn
    )
