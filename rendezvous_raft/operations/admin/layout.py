"""Describes the machines of a cluster: what `cluster.toml` contains, and how flags extend it."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Any, Self, TypeVar

from pydantic import AfterValidator, Field, model_validator

from rendezvous_raft.base.settings.addresses import (
    Address,
    Name,
    RegionName,
    check_dialable,
    matching,
)
from rendezvous_raft.base.settings.loader import SettingsTable
from rendezvous_raft.base.settings.node import MemberSettings
from rendezvous_raft.protocol.shard_map import HOME, SHARD_NAME_PATTERN

OPERATOR = "operator"
"""The client that every cluster has, with the role of the same name."""
RESERVED_NAMES = (OPERATOR, "ca", "ca-key", "certs", "cluster.toml")
"""Files and directories beside those of the machines."""
_PLACE = re.compile(
    r"(?P<name>[^=@]+)(=(?P<host>\[[^]]*\]|[^:@]+)(:(?P<port>\d+))?)?(@(?P<region>.+))?"
)


def _check_host(text: str) -> str:
    host = text.strip("[]")
    with suppress(ValueError):
        check_dialable(str(Address(host, 1)))
        # No host name ends in a number. Resolvers read `10.0.1` or `10.0.1.010` as other addresses.
        if ":" in host or host.rstrip(".").rpartition(".")[2].isdigit():
            ipaddress.ip_address(host)
        if not host.startswith(("-", ".")) and ".." not in host:
            return host
    raise ValueError(f"must be a host name or IP address of one machine, not {text!r}")


Host = Annotated[str, AfterValidator(_check_host)]


class Member(SettingsTable):
    """A machine with a node."""

    name: Name
    host: Host
    port: Annotated[int, Field(ge=1024, le=65_533)] = 7600
    """For gRPC. HTTP and Raft use the next two."""
    region: RegionName = "local"
    non_voter: bool = False
    shard: Annotated[str, matching(SHARD_NAME_PATTERN, "small letters, digits or '-'")] = HOME
    join: bool = False
    """Whether the member was added to a shard that had members, and so must never bootstrap one."""

    def entry(self) -> MemberSettings:
        """Returns the member as the setting `members` lists it."""
        grpc, http, raft = (str(Address(self.host, self.port + step)) for step in range(3))
        return MemberSettings(
            name=self.name,
            region=self.region,
            grpc_address=grpc,
            http_address=http,
            raft_address=raft,
            non_voter=self.non_voter,
        )


class Monitor(SettingsTable):
    """A machine with a monitor."""

    name: Name
    host: Host
    port: Annotated[int, Field(ge=1024, le=65_535)] = 7690
    region: RegionName | None = None
    """The monitor gets the watches of this region. None: those of all regions."""


class Client(SettingsTable):
    """An application."""

    name: Name
    region: RegionName | None = None


_Entry = TypeVar("_Entry", bound=Member | Monitor | Client)


class Layout(SettingsTable):
    """A cluster, as `cluster.toml` describes it."""

    cluster_id: Name
    watches: str = ""
    """The file with the `[[watch]]` entries, relative to `cluster.toml`."""
    settings: dict[str, Any] = Field(default_factory=dict)
    """Further settings for every member."""
    members: tuple[Member, ...] = ()
    monitors: tuple[Monitor, ...] = ()
    clients: tuple[Client, ...] = ()

    def with_machines(
        self, members: Sequence[Member], monitors: Sequence[Monitor], clients: Sequence[Client]
    ) -> Layout:
        """Returns the layout with more entries. An entry replaces an older one of the same name.

        Raises:
            ValueError: The entries contradict each other.
        """
        known = {member.name: member for member in self.members}
        added = []
        for member in members:
            old = known.get(member.name)
            if old and (old.shard, old.region) != (member.shard, member.region):
                raise ValueError(
                    f"{old.name} is in the region {old.region} of the shard {old.shard}; repeat"
                    " these, or choose another name"
                )
            added.append(member.model_copy(update={"join": old.join}) if old else member)
        return Layout.model_validate(
            {
                **dict(self),
                "members": _replaced(self.members, added),
                "monitors": _replaced(self.monitors, monitors),
                "clients": _replaced(self.clients, clients),
            }
        )

    def joining(self, before: Layout) -> Layout:
        """Returns the layout in which each new member joins, if its shard had members before."""
        known = {member.name for member in before.members}
        members = tuple(
            member.model_copy(update={"join": True})
            if member.name not in known and before.members_of(member.shard)
            else member
            for member in self.members
        )
        return self.model_copy(update={"members": members})

    def members_of(self, shard: str) -> list[Member]:
        """Returns the members of one shard."""
        return [member for member in self.members if member.shard == shard]

    def endpoints(self, near: str | None = None, shard: str = HOME) -> list[str]:
        """Returns the gRPC addresses of a shard's members, those of one region first."""
        members = sorted(self.members_of(shard), key=lambda member: member.region != near)
        return [member.entry().grpc_address for member in members]

    @model_validator(mode="after")
    def _check_names(self) -> Self:
        everyone: list[Member | Monitor | Client] = [*self.members, *self.monitors, *self.clients]
        # Each name is a directory, and some file systems ignore the case.
        names = [one.name.lower() for one in everyone]
        for name in names:
            if name in RESERVED_NAMES:
                raise ValueError(f"the name {name!r} is reserved; choose another one")
            if names.count(name) > 1 or name.removesuffix("-key") in set(names) - {name}:
                raise ValueError(
                    f"the name {name!r} is taken; each machine and client needs its own"
                )
        return self

    @model_validator(mode="after")
    def _check_addresses(self) -> Self:
        places: list[tuple[Member | Monitor, Address]] = [
            *((one, Address(one.host, one.port + i)) for one in self.members for i in range(3)),
            *((one, Address(one.host, one.port)) for one in self.monitors),
        ]
        owners: dict[Address, str] = {}
        for one, address in places:
            if (owner := owners.setdefault(address, one.name)) != one.name:
                raise ValueError(f"{owner} and {one.name} would both listen on {address}")
        local = [one for one in self.members if Address(one.host, 0).is_loopback]
        remote = [one for one, address in places if not address.is_loopback]
        if local and remote:
            raise ValueError(
                f"{remote[0].name} cannot reach {local[0].name} at {local[0].host}; give"
                f" {local[0].name} an address that other machines can reach"
            )
        return self


def parse_place(text: str) -> dict[str, str]:
    """Returns the parts of `NAME[=HOST[:PORT]][@REGION]`. Raises `ValueError` for other text."""
    found = _PLACE.fullmatch(text.strip())
    if found is None:
        raise ValueError("must be NAME=HOST[:PORT][@REGION], with an IPv6 address in brackets")
    return {part: value.strip() for part, value in found.groupdict().items() if value}


def _replaced(old: Sequence[_Entry], new: Sequence[_Entry]) -> tuple[_Entry, ...]:
    """Keeps the order of the old entries. A name that `new` has twice stays there twice."""
    rest = list(new)
    kept = []
    for one in old:
        same = next((other for other in rest if other.name == one.name), None)
        if same is not None:
            rest.remove(same)
        kept.append(same or one)
    return (*kept, *rest)
