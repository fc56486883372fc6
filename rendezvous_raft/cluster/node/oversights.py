"""Finds the writes that a wait would overlook if it took its scope literally (A4, N4, N5).

A scope selects the branches that are open under its names. That misses two kinds of writes:

- The branch lacks the region, although a monitor covers it (`core/coverage.py`). It blocks the wait
  until that monitor has found the write.
- The reader or the writer may have mistyped a name. The wait then also covers the branches that
  it could mean. Only monitored branches count, because they close without the waiter's help.

A wait whose names monitors have announced pays a few look-ups in dictionaries for each template.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from dataclasses import replace
from itertools import islice

from rendezvous_raft.cluster.core import coverage, queries
from rendezvous_raft.cluster.core.commands import Scope
from rendezvous_raft.cluster.core.model import Branch, Request, State
from rendezvous_raft.cluster.core.past import Commit
from rendezvous_raft.cluster.core.request import Template
from rendezvous_raft.cluster.node.names import resembles
from rendezvous_raft.types import ALL_REGIONS, Region, Service

TEMPLATES_EXAMINED_MAX = 1_000
"""Templates of the state in which a wait looks for a service that has no monitor."""


def overlooked(
    state: State, request: Request, scope: Scope, among: Iterable[Branch] | None = None
) -> Iterator[Branch]:
    """Yields the branches that block a wait although `queries.open_in_scope` leaves them out."""
    if not (state.coverages or (request.open_branches and (scope.services or scope.region))):
        return
    templates = queries.templates_of(request)
    services = scope.services and queries.scope_services(request, scope)
    regions: dict[Template, Region] = {}
    for template in templates:
        if (
            not template.is_listed
            or (scope.tag and template.tag != scope.tag)
            or template.zone == scope.zone
        ):
            continue
        is_named = not services or template.service in services
        if not is_named and not _may_mean(state, scope.services, template.service, templates):
            continue
        # No monitor adds its region to a write whose service the writer has mistyped.
        is_misfiled = not is_named and template.service not in state.announced
        is_everywhere = is_misfiled and scope.region not in template.regions
        region = ALL_REGIONS if is_everywhere else _region_of(state, template, scope, templates)
        if not is_named or region != scope.region or coverage.lacking(state, template, region):
            regions[template] = region
    for branch in (request.branches if among is None else among) if regions else ():
        if (meant := regions.get(branch.template)) is not None:
            is_named = not services or branch.service in services
            is_selected = is_named and branch.is_open_in(scope.region)
            is_open = branch.is_open_in(meant) and not is_selected
            if is_open or coverage.unconfirmed(state, branch, meant):
                yield branch


def for_backlogs(state: State, scope: Scope) -> Scope:
    """Returns a scope that also covers the dropped branches which a mistyped name could mean."""
    places = state.past.backlogs if state.past else ()
    written = {one.service: None for one in places if one.commit is not Commit.UNWATCHED}
    more = [
        one
        for one in written
        if one not in scope.services and _may_mean(state, scope.services, one)
    ]
    services = (*scope.services, *more)
    watched = [state.announced[one] for one in services if one in state.announced]
    if not services and state.announced:
        watched = [dict.fromkeys(state.announced_regions)]
    is_known = not watched or any(scope.region in regions for regions in watched)
    return replace(scope, services=services, region=scope.region if is_known else ALL_REGIONS)


def _may_mean(
    state: State, wanted: Iterable[Service], written: Service, used: Collection[Template] = ()
) -> bool:
    """Returns whether a wait for these services may mean another service of its request (N4)."""
    is_watched = written in state.announced
    for name in wanted:
        if name in state.announced:
            is_suspect = not is_watched and resembles(name, written)
        else:
            is_suspect = (is_watched or resembles(name, written)) and not _is_closed_by_hand(
                state, name
            )
        if is_suspect and not any(template.service == name for template in used):
            return True
    return False


def _is_closed_by_hand(state: State, service: Service) -> bool:
    """Returns whether writers use a service without monitors, which proves that it exists."""
    templates = islice(state.templates.values(), TEMPLATES_EXAMINED_MAX)
    return any(one.service == service and not one.monitored for one in templates)


def _region_of(
    state: State, template: Template, scope: Scope, used: Collection[Template]
) -> Region:
    """Returns the region in which a wait needs the branches of a template, or `""` for all (N5)."""
    region, service = scope.region, template.service
    if not region or region in template.regions:
        return region
    if coverage.of_region(state, service, template.tag, region):
        return region
    announced = state.announced.get(service, ())
    if region not in state.announced_regions:
        # A wait for all regions would leave out one whose monitor is away.
        for one in coverage.lacking(state, template):
            if resembles(region, one) and not coverage.is_live(state, service, template.tag, one):
                return one
    if template.lists_no_region or any(
        one not in announced and resembles(region, one) for one in template.regions
    ):
        return ALL_REGIONS
    if not announced or region in announced:
        return region
    # The service has no replica here. A reader of that service must be reading from another region.
    is_real = region in state.announced_regions or any(region in one.regions for one in used)
    return region if is_real and not scope.services else ALL_REGIONS
