"""Orders the changes of one shard's members so that a quorum works throughout. No I/O.

The plan follows from the members that the leader reports, and never from an earlier plan. So an
interrupted change continues where it stopped, even if the file has changed again.

The order keeps as many healthy voters as possible for as long as possible:

1. Remove the broken members that leave, and replace those that need another machine.
2. Add and promote members.
3. Replace healthy machines, one at a time.
4. The caller installs the new settings, which restarts one member at a time.
5. Demote and remove healthy members.

New nodes have no `join = true`, so that `up` can still bootstrap a cluster that has lost all its
machines. Nodes bootstrap only if every member in their settings is new. So whenever a plan starts a
machine, another member of the file must have the cluster's data.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import Enum

from rendezvous_raft.protocol.membership import MEMBERS_MAX
from rendezvous_raft.types import Standing


class Unsafe(Exception):
    """The change would lose the quorum or the data, even if all members were healthy."""


class Unhealthy(Exception):
    """The change must wait until some members work."""


class Action(Enum):
    """What happens to a member."""

    ADD = "add"
    """Also promotes a non-voter."""
    REMOVE = "remove"
    REPLACE = "replace"
    AWAIT = "await"
    """Waits until the member is healthy and has caught up."""


Task = tuple[Action, str]
"""An action, and the name of its member."""


@dataclass(frozen=True, slots=True)
class Member:
    """A member as the cluster reports it. It is healthy if it has no problem."""

    standing: Standing
    problem: str = ""


@dataclass(frozen=True, slots=True)
class Plan:
    """The tasks before the machines get their new settings, and those afterwards."""

    before: tuple[Task, ...]
    after: tuple[Task, ...]


def plan_members(
    wanted: Mapping[str, bool],
    members: Mapping[str, Member],
    *,
    absent: Collection[str] = (),
    outdated: Collection[str] = (),
) -> Plan:
    """Returns the tasks that give a shard the members of the file.

    Args:
        wanted: The members of the file, and whether each one votes.
        members: The members that the leader reports.
        absent: The members of the file whose machines the caller creates before the first task.
        outdated: The members of the file that need another machine.

    Raises:
        Unsafe, Unhealthy: There is no safe order.
    """
    healthy = {name for name, one in members.items() if not one.problem and name not in absent}
    _check_health(wanted, members, healthy, renewed={*absent, *outdated})
    leaving = [name for name in members if name not in wanted]
    before = [(Action.REMOVE, name) for name in leaving if name not in healthy]
    if len({*wanted, *healthy}) > MEMBERS_MAX:
        raise Unsafe(f"a cluster has at most {MEMBERS_MAX} members, so remove the old ones first")
    before += [(Action.REPLACE, name) for name in outdated if name not in healthy]

    voting = {name for name, one in members.items() if one.standing is not Standing.NON_VOTER}
    for name, votes in wanted.items():
        if name not in members or (votes and name not in voting):
            before += [(Action.ADD, name), (Action.AWAIT, name)]
        elif name not in healthy and (name in voting or name in absent or name in outdated):
            before.append((Action.AWAIT, name))

    voters = {name for name in {*wanted, *healthy} if name in voting or wanted.get(name)}
    for name in outdated:
        if name in healthy:
            if len(wanted) == 1 or (name in voters and len(voters) < 3):
                raise Unsafe(
                    f"the cluster would lose its quorum or its data while {name} is replaced. "
                    "Give it three voters in the file, at least for this change"
                )
            before += [(Action.REPLACE, name), (Action.AWAIT, name)]

    after: list[Task] = []
    for name, votes in wanted.items():
        if name in voting and not votes:  # a voter loses its vote only by leaving
            after += [(Action.REMOVE, name), (Action.ADD, name), (Action.AWAIT, name)]
    after += [(Action.REMOVE, name) for name in leaving if name in healthy]
    return Plan(tuple(before), tuple(after))


def _check_health(
    wanted: Collection[str], members: Mapping[str, Member], healthy: set[str], *, renewed: set[str]
) -> None:
    voters = [name for name, one in members.items() if one.standing is Standing.VOTER]
    broken = [name for name in voters if name not in healthy]
    problems = "; ".join(f"{name}: {members[name].problem or 'no machine'}" for name in broken)
    if 2 * len(broken) >= len(voters):
        raise Unhealthy(f"no majority of the voters is healthy ({problems})")
    if any(name in wanted and name not in renewed for name in broken):
        raise Unhealthy(f"every voter that stays must be healthy to keep the quorum ({problems})")
    if healthy.isdisjoint(wanted):
        raise Unsafe("the file must keep a healthy member until the new ones have the data")
