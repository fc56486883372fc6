"""Probes DynamoDB for items that list a branch.

The locator of a branch names the table and the key of its item (B15). The probe reads up to 100
items with one request, from the replica of its region and with consistent reads. So a branch counts
as visible if a consistent read in this region returns its write or a later one (B17).

A branch has no locator if its writer died before the registration, or does not use the SDK. The
probe looks up its key in the index of `rv_bid`. Without that index, the branch counts as absent.
Writers of the original Rendezvous use the same names, or `rdv_bid`. `list_markers` reads the same
index.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncGenerator, Hashable, Sequence
from functools import partial
from typing import Any

import structlog
from botocore.exceptions import ClientError, ParamValidationError

from rendezvous_raft.monitor.ports import (
    Marker,
    MarkersNotListed,
    PendingBranch,
    ProbeError,
    ProbeMisconfigured,
    ProbeResult,
)
from rendezvous_raft.monitor.probes.aws import Answers, AwsCalls, MarkerFault
from rendezvous_raft.protocol.markers import (
    COMPAT_OVERWRITE_WARNING,
    DYNAMODB_BRANCHES,
    DynamoDbKey,
    Layout,
    branch_id_of,
    decode_dynamodb_item,
    dynamodb_identity,
    dynamodb_index,
    encode_dynamodb_item,
)
from rendezvous_raft.types import BranchId

BATCH_MAX = 100
"""Largest number of items in one BatchGetItem."""
SCAN_PAGE_MAX = 1_000
"""Largest number of entries of the index in one answer."""
DESCRIBED_S = 60.0
"""How long the probe remembers whether the table has the index."""
INDEX_UNUSABLE = {"ValidationException", "ResourceNotFoundException", "AccessDeniedException"}
"""Error codes of a query if the index is not filled yet, deleted or forbidden."""

_log = structlog.get_logger(__name__)


class DynamoDbProbe:
    """Finds branches in the table of one region.

    Args:
        table: The table, in the region of AWS from which the readers read.
        layout: Which markers to look for, in addition to those of the default layout. With one of
            the original, `check` expects the index and returns a warning.
    """

    def __init__(self, table: AwsCalls, *, layout: Layout = Layout.DEFAULT) -> None:
        self._aws = table
        self._layout = layout
        self._index: str = dynamodb_index(layout)["IndexName"]
        self._table: dict[str, Any] = {}
        self._described_at = -math.inf
        self._has_warned = False

    @property
    def datastore(self) -> str:
        """`dynamodb`."""
        return "dynamodb"

    @property
    def batch_max(self) -> int:
        """Largest number of branches in one probe."""
        return BATCH_MAX

    @property
    def endpoints(self) -> tuple[str, ...]:
        """`dynamodb://` and the name of the table."""
        return (self._aws.endpoint,)

    async def check(self) -> tuple[str, ...]:
        """Checks that the region has the table, and the index if all branches need it.

        Raises:
            ProbeMisconfigured: There is no such table or index, or a permission is missing.
            ProbeError: DynamoDB does not answer.
        """
        index = await self._find_index()
        if not self._layout.is_compat:
            return ()
        if index is None:
            raise ProbeMisconfigured(
                f"{self._aws.endpoint} has no index {self._index}, which the layout {self._layout}"
                f" needs; {self._advice}"
            )
        return (COMPAT_OVERWRITE_WARNING,)

    async def find_many(self, pending: Sequence[PendingBranch]) -> ProbeResult:
        """Reads the items of the branches, and the lists of branches in them."""
        started_at = time.monotonic()
        located = await self._locate_all([one.branch_id for one in pending if not one.locator])
        locators = {one.branch_id: one.locator for one in pending if one.locator}
        locators |= {one: found for one, found in located.found.items() if found is not None}
        failed = dict(located.failed)
        keys: dict[Hashable, DynamoDbKey] = {}
        items: dict[BranchId, Hashable] = {}
        for branch_id, locator in locators.items():
            try:
                table, key = decode_dynamodb_item(locator)
                item = dynamodb_identity(key)
            except ValueError as error:
                failed[branch_id] = MarkerFault(f"{branch_id}: malformed locator: {error}")
                continue
            if table == self._aws.name:
                keys[item], items[branch_id] = key, item  # a batch must not have an item twice
            else:
                failed[branch_id] = MarkerFault(
                    f"{branch_id} is in the table {table}: add dynamodb://{table} to the endpoints"
                )
        visible, unread = await self._read(list(keys.values()))
        failed |= {one: unread[item] for one, item in items.items() if item in unread}
        return self._aws.report(pending, started_at, visible, failed)

    async def list_markers(self) -> AsyncGenerator[Sequence[Marker], None]:
        """Reads the index, page by page. See `ListingProbe`."""
        index = await self._find_index()
        if index is None:
            raise MarkersNotListed(
                f"{self._aws.endpoint} has no index {self._index}, so its markers are not listed;"
                f" {self._advice}"
            )
        projection = index["Projection"]
        has_list = DYNAMODB_BRANCHES in projection.get("NonKeyAttributes", ())
        names = [self._layout.bid_name]
        if has_list or projection["ProjectionType"] == "ALL":
            names.append(DYNAMODB_BRANCHES)
        options: dict[str, Any] = {}
        while True:
            scan = partial(
                self._aws.client.scan,
                TableName=self._aws.name,
                IndexName=self._index,
                ProjectionExpression=", ".join(names),
                Limit=SCAN_PAGE_MAX,
                **options,
            )
            page = await self._aws.call(scan)
            yield [marker for item in page["Items"] for marker in _markers(item, self._layout)]
            if "LastEvaluatedKey" not in page:
                return
            options = {"ExclusiveStartKey": page["LastEvaluatedKey"]}

    async def close(self) -> None:
        """Ends the threads and the connections."""
        await self._aws.close()

    async def _find_index(self) -> dict[str, Any] | None:
        describe = partial(self._aws.client.describe_table, TableName=self._aws.name)
        self._table = (await self._aws.call(describe))["Table"]
        self._described_at = time.monotonic()
        return _index_of(self._table, self._index)

    @property
    def _advice(self) -> str:
        """How to create the index."""
        return (
            "create it with: rendezvous monitor schema --datastore dynamodb --apply --endpoint URL"
            f" --layout {self._layout}"
        )

    async def _locate_all(self, branch_ids: list[BranchId]) -> Answers[BranchId, bytes | None]:
        """Looks up branches in the index. Without an index, it finds none and sends no query."""
        answers: Answers[BranchId, bytes | None] = Answers()
        if not branch_ids:
            return answers
        if time.monotonic() - self._described_at > DESCRIBED_S:
            try:
                await self._find_index()
            except ProbeError as error:
                answers.failed = dict.fromkeys(branch_ids, error)
                return answers
        if _index_of(self._table, self._index):
            return await self._aws.gather({one: partial(self._locate, one) for one in branch_ids})
        if not self._has_warned:
            self._has_warned = True
            _log.warning(
                "datastore_warning",
                warning=f"{branch_ids[0]} has no locator, and {self._aws.endpoint} has no index"
                f" {self._index} to find such branches; {self._advice}",
            )
        return answers

    def _locate(self, branch_id: BranchId) -> bytes | None:
        """Returns the locator of the item that a branch wrote last, None if there is none yet."""
        parts = enumerate(self._table["KeySchema"])  # an index may also have the data
        names = {f"#k{number}": part["AttributeName"] for number, part in parts}
        try:
            answer = self._aws.client.query(
                TableName=self._aws.name,
                IndexName=self._index,
                KeyConditionExpression=f"{self._layout.bid_name} = :branch",
                ExpressionAttributeValues={":branch": {"S": branch_id}},
                ProjectionExpression=", ".join(names),
                ExpressionAttributeNames=names,
            )
        except ClientError as error:
            if error.response["Error"]["Code"] not in INDEX_UNUSABLE:
                raise
            raise MarkerFault(
                f"{branch_id} has no locator, and the index {self._index} cannot be read: {error}"
            ) from error
        for item in answer["Items"]:
            return encode_dynamodb_item(self._aws.name, item)
        return None

    async def _read(
        self, keys: list[DynamoDbKey]
    ) -> tuple[frozenset[BranchId], dict[Hashable, ProbeError]]:
        """Returns the branches that the items list, and an error for each unread item."""
        visible: set[BranchId] = set()
        fault = ProbeError(f"{self._aws.endpoint} is throttled")
        while keys:
            try:
                answer = await self._aws.call(partial(self._get_items, keys))
            except MarkerFault as error:
                if len(keys) == 1:
                    fault = error
                    break
                # DynamoDB refuses the whole batch for one key, and does not say for which.
                one, other = await asyncio.gather(self._read(keys[::2]), self._read(keys[1::2]))
                return one[0] | other[0] | visible, one[1] | other[1]
            except ProbeError as error:
                fault = error
                break
            for item in answer["Responses"].get(self._aws.name, ()):
                visible |= {marker.branch_id for marker in _markers(item, self._layout)}
            # One answer has at most 16 MB.
            rest = answer.get("UnprocessedKeys", {}).get(self._aws.name, {"Keys": []})["Keys"]
            if len(rest) == len(keys):
                break
            keys = rest
        return frozenset(visible), dict.fromkeys(map(dynamodb_identity, keys), fault)

    def _get_items(self, keys: list[DynamoDbKey]) -> Any:
        question = {
            "Keys": keys,
            "ConsistentRead": True,
            "ProjectionExpression": f"{self._layout.bid_name}, {DYNAMODB_BRANCHES}",
        }
        try:
            return self._aws.client.batch_get_item(RequestItems={self._aws.name: question})
        except ParamValidationError as error:
            raise MarkerFault(f"malformed locator: {error}") from error
        except ClientError as error:
            if error.response["Error"]["Code"] != "ValidationException":
                raise
            raise MarkerFault(f"{self._aws.endpoint} refuses the key: {error}") from error


async def create_index(table: AwsCalls, layout: Layout = Layout.DEFAULT) -> None:
    """Creates the index of the markers if it does not exist. DynamoDB fills it in the background.

    If the table has provisioned capacity, the index gets the same to read, and twice as much to
    write: an overwrite deletes one entry and adds another, and a slow index throttles its table.

    Raises:
        ProbeMisconfigured: There is no such table, or a permission is missing.
        ProbeError: DynamoDB does not answer.
    """
    describe = partial(table.client.describe_table, TableName=table.name)
    known = (await table.call(describe))["Table"]
    index = dynamodb_index(layout)
    if _index_of(known, index["IndexName"]):
        return
    capacity = known.get("ProvisionedThroughput", {})
    is_on_demand = known.get("BillingModeSummary", {}).get("BillingMode") == "PAY_PER_REQUEST"
    if not is_on_demand and capacity.get("WriteCapacityUnits"):
        index["ProvisionedThroughput"] = {
            "ReadCapacityUnits": capacity["ReadCapacityUnits"],
            "WriteCapacityUnits": 2 * capacity["WriteCapacityUnits"],
        }
    others = [
        one for one in known["AttributeDefinitions"] if one["AttributeName"] != layout.bid_name
    ]
    attribute = {"AttributeName": layout.bid_name, "AttributeType": "S"}
    await table.call(
        partial(
            table.client.update_table,
            TableName=table.name,
            AttributeDefinitions=[*others, attribute],
            GlobalSecondaryIndexUpdates=[{"Create": index}],
        )
    )


def table_of(locator: bytes) -> str:
    """Returns the table that a locator names, or an empty text."""
    try:
        return decode_dynamodb_item(locator)[0]
    except ValueError:
        return ""


def _index_of(table: dict[str, Any], name: str) -> dict[str, Any] | None:
    indexes = table.get("GlobalSecondaryIndexes", ())
    return next((index for index in indexes if index["IndexName"] == name), None)


def _markers(item: dict[str, Any], layout: Layout) -> list[Marker]:
    """Returns the branches in an item of the table or the index."""
    found = []
    for entry in item.get(DYNAMODB_BRANCHES, {}).get("L", ()):
        if "S" not in entry:
            continue
        at = entry["S"].rpartition(";")[2]
        written_at_s = float(at) if at.isdecimal() else None
        found.append(Marker(BranchId(branch_id_of(entry["S"])), written_at_s))
    # Writers without the shim set only the attribute with the last branch.
    last = item.get(layout.bid_name, {}).get("S")
    if last and all(one.branch_id != last for one in found):
        found.append(Marker(BranchId(last), None))
    return found
