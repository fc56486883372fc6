"""Writes items to DynamoDB together with a branch, for boto3.

A global table replicates item by item, and its transactions are atomic only in the region of the
writer. So the marker is on the item itself (B15): `rv_prev` lists the branches of the item, and
`rv_bid` is the last of them.

An overwrite has to keep the branches that the item lists. The first attempt assumes that there are
none. If that is wrong, DynamoDB refuses the write and returns the item, and the second attempt adds
to its list. So writing a new item takes one request, and an overwrite takes two.

Monitors of the original Rendezvous know only the last branch. So with one of their layouts, the
shim overwrites an item only when the branch of the last write is closed (V12).
"""

from __future__ import annotations

from collections.abc import Callable, Container, Mapping, Sequence
from typing import Any

from boto3.dynamodb.conditions import Attr, ConditionBase
from boto3.dynamodb.types import TypeSerializer
from botocore.exceptions import ClientError

from rendezvous_raft.client import Client
from rendezvous_raft.protocol.call_limits import LOCATOR_BYTES_MAX
from rendezvous_raft.protocol.markers import (
    DYNAMODB_BRANCH,
    DYNAMODB_BRANCHES,
    Layout,
    ListedBranch,
    branch_id_of,
    dynamodb_index,
    encode_dynamodb_item,
)
from rendezvous_raft.protocol.off_switch import is_disabled
from rendezvous_raft.shims.boto import is_rejected
from rendezvous_raft.shims.branch_list import (
    ATTEMPTS_MAX,
    MakeRoom,
    WriteConflict,
    add,
    explain,
    make_room,
    new_entry,
    pause_before,
)
from rendezvous_raft.shims.dynamodb_expressions import assign, enclose, modernize
from rendezvous_raft.shims.tracking import WriteTracker, suppress

Options = dict[str, Any]


class DynamoDbShim:
    """Writes items to a table, and tracks each write as a branch. Threads can share it.

    From asyncio, call `await asyncio.to_thread(posts.write, item)`.

    Args:
        rendezvous: The client that registers the branches.
        table: The table of boto3, in the region of the writer.
        service: The name of the service, which readers wait for.
        regions: Regions that get the data, besides those of the service's monitors.
        tag: Name of the operation within the service.
        layout: With `compat-main` or `compat-words23`, monitors of the original Rendezvous also
            find the writes. The table needs their index. An item cannot be overwritten before its
            monitors have seen the last write.

    Example:
        ```python
        table = boto3.resource("dynamodb").Table("posts")
        posts = DynamoDbShim(rendezvous, table, "posts", regions=["eu", "us"])
        with rendezvous.request():
            posts.write({"id": "post-1", "text": "Hello!"})
        ```
    """

    def __init__(
        self,
        rendezvous: Client,
        table: Any,
        service: str,
        *,
        regions: Sequence[str] = (),
        tag: str = "",
        layout: str = Layout.DEFAULT,
    ) -> None:
        self._tracker = WriteTracker(rendezvous, service, regions=regions, tag=tag, layout=layout)
        self._rendezvous = rendezvous
        self._table = table
        self._key_names: tuple[str, ...] = ()

    def write(
        self, item: Mapping[str, Any], *, branch_id: str | None = None, **options: Any
    ) -> str:
        """Writes an item, like `Table.put_item`, and returns the id of the branch.

        Args:
            item: The item, with the types of `Table.put_item`.
            branch_id: None: a new id. Give the same id to repeat a write that may be executed. The
                error of the first attempt names it.
            options: Other arguments of `put_item`, for example a ConditionExpression.

        Raises:
            ValueError: The key is too long, or the table lacks the index that the layout needs.
                Nothing was written.
            MarkerOverflow: The item was overwritten too often while its monitors had not seen it.
                Nothing was written.
            WriteConflict: Too many writers change the item. Nothing was written.
            ClientError, BotoCoreError: The branch is closed if nothing was written. Otherwise it
                stays open.
            RendezvousError: See `WriteTracker.track`.
        """
        if is_disabled():
            self._client.put_item(TableName=self._table.name, Item=dict(item), **options)
            return ""

        def put(branches: list[str], options: Options) -> None:
            marked = mark(item, branches, self._tracker.layout)
            self._client.put_item(TableName=self._table.name, Item=marked, **options)

        return self._track(item, put, branch_id, options)

    def update(
        self,
        key: Mapping[str, Any],
        expression: str,
        *,
        branch_id: str | None = None,
        **options: Any,
    ) -> str:
        """Changes attributes of an item, like `Table.update_item`, and returns the branch id.

        Args:
            key: The key of the item. DynamoDB creates the item if it does not exist.
            expression: The UpdateExpression, for example `SET likes = likes + :one`.
            branch_id: See `write`.
            options: Other arguments of `update_item`, for example ExpressionAttributeValues.

        Raises:
            See `write`.
        """
        if is_disabled():
            options = modernize(options) | ({"UpdateExpression": expression} if expression else {})
            self._client.update_item(TableName=self._table.name, Key=dict(key), **options)
            return ""

        def update(branches: list[str], options: Options) -> None:
            marked = mark_update(expression, branches, options, self._tracker.layout)
            self._client.update_item(TableName=self._table.name, Key=dict(key), **marked)

        return self._track(key, update, branch_id, options)

    @property
    def _client(self) -> Any:
        return self._table.meta.client  # unlike the table, threads can share it

    def _track(
        self,
        item: Mapping[str, Any],
        write: Callable[[list[str], Options], None],
        branch_id: str | None,
        options: Options,
    ) -> str:
        options = modernize(options)
        if not self._key_names:
            self._check_index()
            self._key_names = tuple(part["AttributeName"] for part in self._table.key_schema)
        locator = locate(self._table.name, item, self._key_names)
        with (
            self._tracker.track(is_rejected, branch_id=branch_id, locator=locator) as tracked_id,
            explain(tracked_id, is_rejected),
            suppress(),
        ):
            write_marked(write, new_entry(tracked_id), make_room=self._make_room, options=options)
            return tracked_id

    def _make_room(self, branches: list[ListedBranch]) -> list[ListedBranch]:
        if self._tracker.layout.is_compat:
            make_room(self._rendezvous, branches[-2:], length_max=1)  # checks the last write
        return make_room(self._rendezvous, branches)

    def _check_index(self) -> None:
        layout = self._tracker.layout
        if not layout.is_compat:
            return
        self._table.reload()  # the index may be new
        name = dynamodb_index(layout)["IndexName"]
        indexes = self._table.global_secondary_indexes or ()
        if name not in {index["IndexName"] for index in indexes}:
            raise ValueError(
                f"nothing was written: {self._table.name} has no index {name}, which monitors of"
                " the original Rendezvous need. Create it with: rendezvous monitor schema"
                f" --datastore dynamodb --layout {layout} --apply"
            )


def mark(
    item: Mapping[str, Any], branches: list[str], layout: Layout = Layout.DEFAULT
) -> dict[str, Any]:
    """Returns the item with its branches, of which the last one writes it."""
    last = dict.fromkeys(_bid_names(layout), branch_id_of(branches[-1]))
    return {**item, **last, DYNAMODB_BRANCHES: branches}


def mark_update(
    expression: str, branches: list[str], options: Options, layout: Layout = Layout.DEFAULT
) -> Options:
    """Returns the options of an update that also changes the branches of the item.

    Args:
        expression: The UpdateExpression of the application.
        branches: The branches, of which the last one writes the item.
        options: The other options.
        layout: See `DynamoDbShim`.
    """
    placeholders = {**dict.fromkeys(_bid_names(layout), ":rv_bid"), DYNAMODB_BRANCHES: ":rv_new"}
    marked = assign(expression, options, placeholders)
    values = {":rv_bid": branch_id_of(branches[-1]), ":rv_new": branches}
    marked["ExpressionAttributeValues"] |= values
    return marked


def _bid_names(layout: Layout) -> list[str]:
    """Returns the attributes that name the last branch."""
    return sorted({DYNAMODB_BRANCH, layout.bid_name})


def locate(table: str, item: Mapping[str, Any], key_names: Sequence[str]) -> bytes:
    """Returns the locator with which monitors find an item. `table` is a name or an ARN.

    Raises:
        ValueError: The item lacks a part of its key, or the key is too long.
    """
    if missing := [name for name in key_names if name not in item]:
        raise ValueError(f"nothing was written: the item has no {missing[0]!r}, a part of its key")
    serialize = TypeSerializer().serialize
    key = {name: serialize(item[name]) for name in key_names}
    locator = encode_dynamodb_item(table.rpartition("/")[2], key)
    if len(locator) > LOCATOR_BYTES_MAX:
        raise ValueError(
            f"nothing was written: the key of the item and the name of the table take"
            f" {len(locator)} bytes, and monitors can find at most {LOCATOR_BYTES_MAX}"
        )
    return locator


def write_marked(
    write: Callable[[list[str], Options], None],
    entry: ListedBranch,
    *,
    make_room: MakeRoom,
    options: Options,
) -> None:
    """Calls `write` with a list of branches and a condition, until the condition holds.

    Args:
        write: Makes the request. Receives the new list, and the options with the condition.
        entry: The branch to add to the list.
        make_room: Shortens the list.
        options: Options of the request, which may have a condition of the caller.
    """
    write_together(lambda items: write(*items[0]), {0: (entry, options)}, make_room=make_room)


def write_together(
    write: Callable[[list[tuple[list[str], Options]]], None],
    items: Mapping[int, tuple[ListedBranch, Options]],
    *,
    make_room: MakeRoom,
    attempts_max: int = ATTEMPTS_MAX,
) -> None:
    """Does the same as `write_marked` for the items of a transaction.

    Args:
        write: Makes the request. Receives the list and the options of each item.
        items: The new branch and the options of each item, by its place in the transaction.
        make_room: Shortens a list.
        attempts_max: How often to try while other writers change the items.
    """
    # The list that each item is assumed to have. A refused attempt returns the true lists.
    listed: dict[int, list[str]] = {place: [] for place in items}
    for attempt in range(attempts_max):
        pause_before(attempt)
        marked = []
        for place, (entry, options) in items.items():
            branches = make_room(add(map(ListedBranch.parse, listed[place]), entry))
            marked.append(([str(one) for one in branches], _add_condition(options, listed[place])))
        try:
            write(marked)
        except ClientError as error:
            latest = {**listed, **_find_lists(error, items)}
            if any(
                branch_id_of(one) == entry.branch_id
                for place, (entry, _) in items.items()
                for one in latest[place]
            ):
                return  # an earlier attempt was executed, but its answer was lost
            if latest == listed:
                raise  # the caller's own condition does not hold, or it is another error
            listed = latest
        else:
            return
    raise WriteConflict([entry.branch_id for entry, _ in items.values()])


def _find_lists(error: ClientError, places: Container[int]) -> dict[int, list[str]]:
    """Returns the lists of the items whose condition did not hold, by their places."""
    reasons = error.response.get("CancellationReasons", [])
    if error.response["Error"]["Code"] == "ConditionalCheckFailedException":
        reasons = [{**error.response, "Code": "ConditionalCheckFailed"}]
    return {
        place: [one["S"] for one in reason.get("Item", {}).get(DYNAMODB_BRANCHES, {"L": []})["L"]]
        for place, reason in enumerate(reasons)
        if place in places and reason["Code"] == "ConditionalCheckFailed"
    }


def _add_condition(options: Options, listed: list[str]) -> Options:
    """Adds the condition that the item still lists these branches."""
    own = options.get("ConditionExpression")
    condition: str | ConditionBase
    values = dict(options.get("ExpressionAttributeValues", {}))
    if isinstance(own, ConditionBase):
        mark = Attr(DYNAMODB_BRANCHES)
        condition = own & (mark.eq(listed) if listed else mark.not_exists())
    else:
        condition = f"attribute_not_exists({DYNAMODB_BRANCHES})"
        if listed:
            condition = f"{DYNAMODB_BRANCHES} = :rv_old"
            values[":rv_old"] = listed
        if own:
            condition = f"{enclose(own)} AND {condition}"
    return {
        **options,
        "ConditionExpression": condition,
        **({"ExpressionAttributeValues": values} if values else {}),
        "ReturnValuesOnConditionCheckFailure": "ALL_OLD",
    }
