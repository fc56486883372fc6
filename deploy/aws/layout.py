"""What AWS remembers of a cluster's file, and which changes of the file are possible. No I/O.

The file says what the cluster should be. The layout says what the file cannot: which regions still
exist after they were deleted from the file, the number in each region's bucket name, and whether a
change of the members is unfinished.

A command stores `Layout.towards(file)` before it creates anything, and `Layout.settled(file)` after
it has removed the last thing. So the stored layout always covers everything that exists.
"""

from __future__ import annotations

from ipaddress import IPv4Network

from pydantic import BaseModel

from deploy.aws.cluster import GRPC_PORT, HTTP_PORT, RAFT_PORT, ZONED_PREFIX_MAX, Cluster, Region

PORTS = ("grpc_port", "http_port", "raft_port")


class OtherLayout(Exception):
    """The file differs from the existing cluster in a way that no command can change."""

    def __init__(self, cluster: Cluster, reason: str) -> None:
        super().__init__(
            f"the cluster {cluster.cluster_id!r} exists with another layout, and nothing was "
            f"changed.\n  {reason}"
        )


class StoredRegion(BaseModel, frozen=True):
    """A region in which the cluster may have resources."""

    name: str
    aws_region: str
    network: IPv4Network
    nodes: int
    non_voters: int
    members_max: int
    """How many members may exist. During a change, this includes those that leave."""
    number: int
    is_zoned: bool

    def region(self) -> Region:
        """Returns the region as a file would describe it."""
        region = Region.model_validate(self.model_dump(include=set(Region.model_fields)))
        region.place(self.number, is_zoned=self.is_zoned)
        return region


class Layout(BaseModel, frozen=True):
    """The regions and ports of a cluster. Each region stores a copy."""

    version: int = 0
    """The copy with the highest version counts. 0: no copy is stored."""
    regions: tuple[StoredRegion, ...] = ()
    last_number: int = 0
    """Numbers are not reused, because S3 takes its time to release a deleted bucket's name."""
    ports: tuple[int, ...] = (GRPC_PORT, HTTP_PORT, RAFT_PORT)
    is_changing: bool = False
    """Whether the members may differ from `regions`. Then only the leader knows them."""

    @classmethod
    def from_tag(cls, tag: str) -> Layout:
        """Reads the bucket tag of releases up to 0.7.0: `eu=eu-central-1:10.0.1.0/24:2+1 ...`."""
        regions: list[StoredRegion] = []
        ports = cls().ports
        for word in tag.split():
            name, _, value = word.partition("=")
            if ":" not in value:
                ports = tuple(map(int, value.split("/")))
                continue
            aws_region, network, counts = value.split(":")
            nodes, non_voters, *_ = map(int, f"{counts}+0".split("+"))
            regions.append(
                StoredRegion(
                    name=name,
                    aws_region=aws_region,
                    network=IPv4Network(network),
                    nodes=nodes,
                    non_voters=non_voters,
                    members_max=nodes + non_voters,
                    number=len(regions) + 1,
                    is_zoned=False,
                )
            )
        return cls(regions=tuple(regions), last_number=len(regions), ports=ports)

    def find(self, name: str) -> StoredRegion | None:
        """Returns the region of this name, if there is one."""
        return next((one for one in self.regions if one.name == name), None)

    def leaving(self, cluster: Cluster) -> tuple[Region, ...]:
        """Returns the regions that the file no longer has."""
        names = {region.name for region in cluster.regions}
        return tuple(one.region() for one in self.regions if one.name not in names)

    def towards(self, cluster: Cluster) -> Layout:
        """Returns the layout while the cluster changes to the file: with the regions of both.

        Raises:
            OtherLayout: The file changes something that is fixed.
        """
        ports = tuple(getattr(cluster, key) for key in PORTS)
        if self.regions:
            self._check(cluster)
        merged, last = {one.name: one for one in self.regions}, self.last_number
        for region in cluster.regions:
            old = self.find(region.name)
            last += old is None
            merged[region.name] = StoredRegion(
                **region.model_dump(include=set(StoredRegion.model_fields)),
                members_max=max(len(region.members), old.members_max if old else 0),
                number=old.number if old else last,
                is_zoned=old.is_zoned if old else region.network.prefixlen <= ZONED_PREFIX_MAX,
            )
        regions = tuple(merged.values())
        differs = bool(self.regions and (regions != self.regions or self.leaving(cluster)))
        return self._with(
            regions=regions, last_number=last, ports=ports, is_changing=self.is_changing or differs
        )

    def settled(self, cluster: Cluster) -> Layout:
        """Returns the layout after the change, when only the file's regions and members exist."""
        counts = {region.name: len(region.members) for region in cluster.regions}
        regions = tuple(
            one.model_copy(update={"members_max": counts[one.name]})
            for one in self.regions
            if one.name in counts
        )
        return self._with(regions=regions, is_changing=False)

    def bootstrapping(self) -> Layout:
        """Returns the layout of a cluster without nodes. It bootstraps with the file's members."""
        return self._with(is_changing=False)

    def check_shards(self, cluster: Cluster) -> None:
        """Raises `OtherLayout` if the file would move the addresses of a further shard's nodes."""
        for shard, slot in cluster.slots.items():
            for region in cluster.regions:
                old = self.find(region.name)
                if old and old.nodes + old.non_voters != len(region.members):
                    raise OtherLayout(
                        cluster,
                        f"nodes + non_voters of {old.name} must stay {old.nodes + old.non_voters}, "
                        f"because the addresses of the shard {shard} depend on that sum. Retire "
                        "and stop the further shards first.",
                    )
                if slot >= region.slots_max:
                    reason = f"network: {region.network} is too small for the shard {shard}."
                    raise OtherLayout(cluster, reason)

    def _with(self, **fields: object) -> Layout:
        changed = self.model_copy(update=fields)
        is_same = changed.model_dump() == self.model_dump()
        return self if is_same else changed.model_copy(update={"version": self.version + 1})

    def _check(self, cluster: Cluster) -> None:
        for key, port in zip(PORTS, self.ports, strict=True):
            if getattr(cluster, key) != port:
                raise OtherLayout(cluster, f"{key} is {port}, and cannot change.")
        for region in cluster.regions:
            for old in self.regions:
                keys = ("name", "aws_region", "network")
                changed = [key for key in keys if getattr(old, key) != getattr(region, key)]
                if changed and (len(changed) < len(keys) or old.network.overlaps(region.network)):
                    raise OtherLayout(
                        cluster,
                        f"The region {old.name} has {old.network} in {old.aws_region}, and its "
                        f"{' and '.join(changed)} cannot change. Restore the file, or remove "
                        f"{old.name} with one `update` and add {region.name} with another.",
                    )
        if len(self.leaving(cluster)) == len(self.regions):
            names = ", ".join(f"{one.name} ({one.aws_region})" for one in self.regions)
            reason = f"Keep one of its regions in the file, or choose another cluster_id: {names}"
            raise OtherLayout(cluster, reason)
