"""Probes S3 for data objects that list a branch in their metadata.

The locator of a branch is the key that the branch writes, and its marker object also names this key
(B20). The probe looks at the data object until that lists the branch. An overwrite keeps the list,
so a newer write also makes the older ones visible. Only branches without a locator need their
markers. If there are many, one list of the markers shows which of them are missing (B22).

Writers of the original Rendezvous leave the data object without a list. With one of their layouts,
the object also counts as visible if it has no mark at all, or if it is newer than the marker.
"""

from __future__ import annotations

import json
import time
from collections.abc import AsyncGenerator, Callable, Sequence
from datetime import UTC, datetime
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import unquote

from botocore.exceptions import ClientError

from rendezvous_raft.monitor.ports import (
    Marker,
    PendingBranch,
    ProbeError,
    ProbeMisconfigured,
    ProbeResult,
)
from rendezvous_raft.monitor.probes.aws import AnswerT, AwsCalls, KeyT, MarkerFault
from rendezvous_raft.protocol.markers import (
    COMPAT_OBJECT_WARNING,
    S3_BRANCHES,
    S3_LIFECYCLE_RULE,
    S3_MARKER_PREFIX,
    Layout,
    branch_id_of,
    s3_marker_key,
)
from rendezvous_raft.types import BranchId

BATCH_MAX = 64
"""Branches of one probe. It makes at most two requests for each, 32 at a time."""
LISTED_FROM = 12
"""Number of branches from which a list of the markers costs less than reading each of them."""
MARKERS_MAX = 100_000
"""Markers of pending branches that the probe remembers."""
NOT_FOUND = {"404", "NoSuchKey"}
UNREADABLE = {400, 403}
"""HTTP statuses that can concern one object, for example because of its owner or encryption."""


class _Unreadable(MarkerFault):
    """S3 refuses to show one object."""


class _Marker(NamedTuple):
    """Where a branch writes, according to its marker or its locator."""

    key: str
    """The key of the data object."""
    written_at: datetime = datetime.min.replace(tzinfo=UTC)


class _Object(NamedTuple):
    """The metadata of a data object."""

    branches: frozenset[BranchId]
    written_at: datetime


class S3Probe:
    """Finds branches in the bucket of one region.

    Args:
        bucket: The bucket from which the region reads, never the one from which it is replicated.
        layout: Which markers to look for.
        prefix: With a layout of the original: what the keys of markers begin with.
    """

    def __init__(
        self,
        bucket: AwsCalls,
        *,
        layout: Layout = Layout.DEFAULT,
        prefix: str = S3_MARKER_PREFIX,
    ) -> None:
        self._aws = bucket
        self._layout = layout
        self._prefix = prefix
        self._markers: dict[BranchId, _Marker] = {}

    @property
    def datastore(self) -> str:
        """`s3`."""
        return "s3"

    @property
    def batch_max(self) -> int:
        """Largest number of branches in one probe."""
        return BATCH_MAX

    @property
    def endpoints(self) -> tuple[str, ...]:
        """`s3://` and the name of the bucket."""
        return (self._aws.endpoint,)

    async def check(self) -> tuple[str, ...]:
        """Checks that the bucket exists, and that S3 says so when an object is missing.

        Raises:
            ProbeMisconfigured: There is no such bucket, or a permission is missing.
            ProbeError: S3 does not answer.
        """
        try:
            await self._aws.call(partial(self._read_marker, BranchId("-")))
        except ProbeMisconfigured as error:
            raise ProbeMisconfigured(
                f"{error}; the monitor needs s3:GetObject, and s3:ListBucket to tell a missing"
                " object from a forbidden one"
            ) from error
        return (COMPAT_OBJECT_WARNING,) if self._layout.is_compat else ()

    async def find_many(self, pending: Sequence[PendingBranch]) -> ProbeResult:
        """Reads the markers of branches without a locator, and then the metadata of the data."""
        started_at = time.monotonic()
        asked = [branch.branch_id for branch in pending]
        if len(self._markers) > MARKERS_MAX:
            self._markers.clear()
        located = {
            one.branch_id: _Marker(one.locator.decode(errors="replace"))
            for one in pending
            if one.locator and not self._layout.is_compat
        }
        unknown = set(asked) - self._markers.keys() - located.keys()
        unknown -= await self._find_absent(list(unknown))
        markers = await self._aws.gather(
            {one: partial(_read_one, self._read_marker, one) for one in unknown}
        )
        self._markers.update({one: found for one, found in markers.found.items() if found})
        known = located | {one: self._markers[one] for one in asked if one in self._markers}
        answers = await self._aws.gather(
            {
                key: partial(_read_one, self._read_object, key)
                for key in {one.key for one in known.values()}
            }
        )
        objects = {key: found for key, found in answers.found.items() if found}
        visible = frozenset[BranchId]().union(*(one.branches for one in objects.values()))
        if self._layout.is_compat:
            visible |= {
                branch_id
                for branch_id, marker in known.items()
                if (found := objects.get(marker.key))
                and (not found.branches or found.written_at >= marker.written_at)
            }
        failed = markers.failed | {
            one: answers.failed[marker.key]
            for one, marker in known.items()
            if marker.key in answers.failed
        }
        if any(isinstance(error, _Unreadable) for error in failed.values()) and not objects:
            try:
                await self.check()  # expired credentials get the same statuses
            except ProbeError as error:
                failed = dict.fromkeys(failed, error)
        for branch_id in visible:
            self._markers.pop(branch_id, None)
        return self._aws.report(pending, started_at, visible, failed)

    async def list_markers(self) -> AsyncGenerator[Sequence[Marker], None]:
        """Lists the marker objects. See `ListingProbe`."""
        last = ""
        while True:
            request = partial(
                self._aws.client.list_objects_v2,
                Bucket=self._aws.name,
                Prefix=self._prefix,
                StartAfter=last,
            )
            answer = await self._aws.call(request)
            found = answer.get("Contents", ())
            yield [
                Marker(self._branch_id(entry["Key"]), entry["LastModified"].timestamp())
                for entry in found
                # Both kinds of markers can exist. Only the original's have a colon.
                if (":" in entry["Key"]) == self._layout.is_compat
            ]
            if not answer["IsTruncated"]:
                return
            last = found[-1]["Key"]

    async def close(self) -> None:
        """Ends the threads and the connections."""
        await self._aws.close()

    def _marker_key(self, branch_id: BranchId) -> str:
        return self._prefix + branch_id if self._layout.is_compat else s3_marker_key(branch_id)

    def _branch_id(self, marker_key: str) -> BranchId:
        name = marker_key.removeprefix(self._prefix)
        return BranchId(name if self._layout.is_compat else unquote(name))

    async def _find_absent(self, branch_ids: list[BranchId]) -> frozenset[BranchId]:
        """Returns branches without a marker, as far as one request for a list can tell (B22)."""
        if len(branch_ids) < LISTED_FROM:
            return frozenset()
        names = sorted((self._marker_key(branch_id), branch_id) for branch_id in branch_ids)
        # The ids begin with their time. Up to a quarter of them can be very old, with thousands of
        # other markers between them and the new ones.
        names = names[len(names) // 4 :]
        request = partial(
            self._aws.client.list_objects_v2,
            Bucket=self._aws.name,
            Prefix=self._prefix,
            StartAfter=names[0][0][:-1],
        )
        try:
            answer = await self._aws.call(request)
        except ProbeError:
            return frozenset()  # reading the markers will say what is wrong
        found = {entry["Key"] for entry in answer.get("Contents", ())}
        last = max(found, default="") if answer["IsTruncated"] else names[-1][0]
        return frozenset(
            branch_id for name, branch_id in names if name <= last and name not in found
        )

    def _read_marker(self, branch_id: BranchId) -> _Marker | None:
        """Returns the marker of a branch, None if it is not there."""
        try:
            marker = self._aws.client.get_object(
                Bucket=self._aws.name, Key=self._marker_key(branch_id)
            )
        except ClientError as error:
            if error.response["Error"]["Code"] in NOT_FOUND:
                return None
            raise
        try:
            text = str(marker["Body"].read(), "utf-8")
            key = text if self._layout.is_compat else str(json.loads(text)["key"])
        except (ValueError, KeyError, TypeError):
            key = ""
        if not key:
            raise MarkerFault(f"{self._marker_key(branch_id)} is not a marker")
        return _Marker(key, marker["LastModified"])

    def _read_object(self, key: str) -> _Object | None:
        """Returns the metadata of a data object, None if there is no object."""
        try:
            found = self._aws.client.head_object(Bucket=self._aws.name, Key=key)
        except ClientError as error:
            if error.response["Error"]["Code"] in NOT_FOUND:
                return None
            raise
        metadata = found["Metadata"]
        entries = [*metadata.get(S3_BRANCHES, "").split(","), metadata.get(self._layout.bid_name)]
        branches = frozenset(BranchId(branch_id_of(entry)) for entry in entries if entry)
        return _Object(branches, found["LastModified"])


async def prepare_bucket(bucket: AwsCalls) -> None:
    """Turns on versioning, which replication needs, and lets S3 delete old markers.

    Keeps the other lifecycle rules of the bucket. Doing it again has no effect.

    Raises:
        ProbeMisconfigured: There is no such bucket, or a permission is missing.
        ProbeError: S3 does not answer.
    """
    await bucket.call(partial(_prepare, bucket.client, bucket.name))


def _prepare(client: Any, name: str) -> None:
    try:
        found = client.get_bucket_lifecycle_configuration(Bucket=name)
    except ClientError as error:
        if error.response["Error"]["Code"] != "NoSuchLifecycleConfiguration":
            raise
        found = {"Rules": []}
    others = [rule for rule in found["Rules"] if rule.get("ID") != S3_LIFECYCLE_RULE["ID"]]
    own = dict(S3_LIFECYCLE_RULE)
    if any("Filter" not in rule for rule in others):  # S3 refuses a mix of the two forms
        del own["Filter"]
        own["Prefix"] = S3_MARKER_PREFIX
    size = "TransitionDefaultMinimumObjectSize"  # without it, S3 would reset this setting
    client.put_bucket_lifecycle_configuration(
        Bucket=name,
        LifecycleConfiguration={"Rules": [*others, own]},
        **({size: found[size]} if size in found else {}),
    )
    # This comes last, because versioning cannot be undone.
    if client.get_bucket_versioning(Bucket=name).get("Status") != "Enabled":
        client.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": "Enabled"})


def _read_one(read: Callable[[KeyT], AnswerT], name: KeyT) -> AnswerT:
    """Reads a marker or an object. A refusal concerns only the branches that need it."""
    try:
        return read(name)
    except ClientError as error:
        if error.response.get("ResponseMetadata", {}).get("HTTPStatusCode") in UNREADABLE:
            raise _Unreadable(f"the monitor may not read {name!r}: {error}") from error
        raise
