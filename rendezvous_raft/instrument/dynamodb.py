"""Instruments DynamoDB in boto3, clients as well as resources.

DynamoDB replicates items in no particular order, so the marker must be part of the item. Each item
lists the branches of its recent writes, and reads wait at their node until a monitor has closed the
request's branches. That needs a cluster.

A rule's patterns match table names. `put_item` and `update_item` become writes with the marker of
`shims/dynamodb.py`. Reads become consistent reads, because other reads may return an older version
of an item even after the wait. A global index has no consistent reads, which a warning says.

`batch_write_item`, which is also behind `Table.batch_writer`, writes each item by itself, because a
batch has no conditions. `transact_write_items` marks each item, because other regions get the items
one by one.

Deletes cannot be tracked, because they remove the list of branches. Nor can writes with PartiQL. A
rule that fails closed refuses them. Under a rule that fails open, they run unprotected and are
counted. The same goes for a write that fails only because of its marker.

In this file, `store` is boto3's client, and `options` are the arguments of one API call. A
*locator* is the encoded table and key of an item, by which a monitor finds the item.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any

from boto3.dynamodb.types import TypeSerializer
from botocore.client import BaseClient
from botocore.exceptions import ClientError

from rendezvous_raft.base.system import Logger
from rendezvous_raft.client import evidence
from rendezvous_raft.context import entered_session
from rendezvous_raft.instrument.instrumentor import Instrumentor
from rendezvous_raft.instrument.patching.patcher import Hook
from rendezvous_raft.instrument.rule import Rule
from rendezvous_raft.protocol.call_limits import LOCATOR_BYTES_MAX
from rendezvous_raft.protocol.markers import (
    DYNAMODB_BRANCH,
    DYNAMODB_BRANCHES,
    DynamoDbKey,
    dynamodb_identity,
    encode_dynamodb_item,
)
from rendezvous_raft.shims.boto import is_rejected
from rendezvous_raft.shims.branch_list import (
    INSTRUMENTED_ATTEMPTS_MAX,
    Pruner,
    WriteConflict,
    new_entry,
)
from rendezvous_raft.shims.dynamodb import mark, mark_update, write_together
from rendezvous_raft.shims.dynamodb_expressions import EMPTY_LIST, modernize
from rendezvous_raft.tracking.blocks import suppress
from rendezvous_raft.tracking.reads.unprotected import count_in_trace

WRITES = {"PutItem": "Item", "UpdateItem": "Key"}
"""The operations that write, and their argument with the key of the item."""
IN_TRANSACTION = {"Put": "Item", "Update": "Key"}
"""The parts of a transaction that write, and their argument with the key of the item."""
INSTEAD_OF_DELETE = (
    "Mark the item as deleted with update_item, and let DynamoDB delete it 15 days later (TTL)."
)
INSTEAD_OF_PARTIQL = "Use put_item, update_item or transact_write_items."
INSTEAD = {
    "BatchExecuteStatement": INSTEAD_OF_PARTIQL,
    "DeleteItem": INSTEAD_OF_DELETE,
    "ExecuteStatement": INSTEAD_OF_PARTIQL,
    "ExecuteTransaction": INSTEAD_OF_PARTIQL,
    "TransactWriteItems": f"Leave out the ClientRequestToken. For a delete: {INSTEAD_OF_DELETE}",
}
"""What to do instead of an operation that is refused."""
PARTIQL_WRITE = re.compile(
    r"""^\s*(?:INSERT\s+INTO|UPDATE|DELETE\s+FROM)\s+"?([\w.-]+)""", re.IGNORECASE
)
"""Finds the table that a statement of PartiQL writes."""
PARTIQL_READ = re.compile(
    r"""^\s*SELECT\b(?:"[^"]*"|[^"])*?\bFROM\s*("[^"]+"|[\w-]+)(?:\s*\.\s*("[^"]+"|[\w-]+))?""",
    re.IGNORECASE,
)
"""Finds the table that a statement of PartiQL reads, and the index."""
OWN = {DYNAMODB_BRANCH, DYNAMODB_BRANCHES, ":rv_bid", ":rv_new", ":rv_old", EMPTY_LIST}
"""The attributes and expression placeholders that `shims/dynamodb.py` adds to a write."""
BATCH_MAX = 25
"""DynamoDB's limit for the items in one BatchWriteItem. A larger batch must still fail."""
THROTTLED = {
    "ProvisionedThroughputExceededException",
    "ThrottlingException",
    "RequestLimitExceeded",
}
_NO_MARKER = "DynamoDB has accepted it only without its marker"
_INSTEAD_OF_NO_MARKER = "Keep items well below 400 KB, and let fewer writers change one at a time."
NO_LOCATOR = (
    "Monitors find some writes to %s only if the table has the index of `rendezvous monitor"
    " schema`: a key is too long, or this process lacks the permission dynamodb:DescribeTable"
)
NOT_CONSISTENT = (
    "Reads of the index %s may return old data, also after the wait: it is global, or this process"
    " lacks the permission dynamodb:DescribeTable. Read the table or a local index instead"
)

Options = dict[str, Any]
Call = Callable[[Options], Any]

_log = Logger(__name__)


class DynamoDbInstrumentor(Instrumentor):
    """Instruments DynamoDB in boto3. See `Instrumentor`.

    Example:
        ```python
        posts = Rule(service="posts", patterns=["posts"], regions=["eu", "us"])
        DynamoDbInstrumentor([posts]).instrument()
        ```
    """

    def __init__(self, rules: Iterable[Rule], **clients: Any) -> None:
        super().__init__(rules, **clients)
        self._tables: dict[tuple[str, str], Options] = {}
        """The result of DescribeTable by endpoint and table name, or {} if access was denied.
        Without this cache, each put would cost one more request."""
        self._pruner = Pruner(self._client)

    def hooks(self) -> Iterable[tuple[type, str, Hook]]:
        """Yields the one function of boto3 through which all requests pass, with its hook."""
        yield BaseClient, "_make_api_call", self._call

    def _call(self, original: Hook, store: Any, operation: str, options: Options) -> Any:
        """Tracks, refuses or delays one API call of boto3, depending on its operation."""
        if store.meta.service_model.service_name != "dynamodb":
            return original(store, operation, options)
        call = partial(original, store, operation)
        if operation in WRITES:
            rules = self.matching(map(_name, [options.get("TableName")]))
            if rules and isinstance(options.get(WRITES[operation]), dict):
                if _only_deletes(options):
                    return self._delete_attributes(call, store, rules[0], options)
                return self._write(call, store, rules[0], options, WRITES[operation])
            return call(options)
        if operation == "BatchWriteItem":
            return self._write_batch(call, partial(original, store, "PutItem"), store, options)
        refused = map(_name, _tables_refused(operation, options))
        is_counted = self.refuse(refused, operation, INSTEAD.get(operation, ""))
        # Beside a delete, the other items of a transaction still get their markers.
        if operation == "TransactWriteItems" and "ClientRequestToken" not in options:
            return self._write_transaction(call, store, options)
        if is_counted:
            return call(options)
        rules = self.matching(map(_name, _tables_read(operation, options)))
        self.wait(rules)
        # With `--observe`, Rendezvous only reports, so the read stays as it is.
        if rules and not self.reader.observes:
            options = self._read_consistently(store, operation, options)
        return call(options)

    def _write(self, call: Call, store: Any, rule: Rule, options: Options, name: str) -> Any:
        """Writes an item with its marker, and returns DynamoDB's response.

        An item belongs to one service, so callers pass the first rule that matches. `name` is the
        argument that contains the item's key: "Item" or "Key".
        """
        item = rule, name, modernize(options, is_raw=_is_raw(options[name]))
        write = partial(self._write_items, lambda marked: call(marked[0]), store, {0: item})
        answer = write()
        wanted = options.get("ReturnValues", "NONE")
        if not answer and wanted != "NONE":
            # The response with the requested values was lost. Plain boto3 would write again too.
            answer = write()
        # The updated attributes include the shim's, which the application has not set.
        if wanted.startswith("UPDATED"):
            updated = answer.pop("Attributes", {})
            if own := {one: value for one, value in updated.items() if one not in OWN}:
                answer["Attributes"] = own
        return answer

    def _delete_attributes(self, call: Call, store: Any, rule: Rule, options: Options) -> Any:
        """Runs an update whose legacy `AttributeUpdates` only delete attributes.

        Such an update creates no item, but adding a marker would. So the update is tracked on the
        condition that the item exists, and otherwise sent without a marker.
        """
        # An item exists if an attribute of its key does. Try NOT_NULL first, and then NULL.
        part = next(iter(options["Key"]))
        track = partial(self._write, call, store, rule, name="Key")
        for write, state in ((track, "NOT_NULL"), (call, "NULL")):
            try:
                return write({**options, "Expected": {part: {"ComparisonOperator": state}}})
            except ClientError as error:
                if error.response["Error"]["Code"] != "ConditionalCheckFailedException":
                    raise
        return track(options)  # another writer has just created it

    def _write_transaction(self, call: Call, store: Any, options: Options) -> Any:
        """Writes the items of a transaction with a marker on each item of a configured table."""
        changes = list(options.get("TransactItems", ()))
        items, kinds = {}, {}
        for place, change in enumerate(changes):
            for kind, own in change.items():
                rules = self.matching([_name(own.get("TableName"))])
                if rules and IN_TRANSACTION.get(kind) in own:
                    items[place], kinds[place] = (rules[0], IN_TRANSACTION[kind], own), kind

        def send(marked: Mapping[int, Options]) -> Any:
            for place, own in marked.items():
                changes[place] = {**changes[place], kinds[place]: own}
            return call({**options, "TransactItems": changes})

        return self._write_items(send, store, items) if items else call(options)

    def _write_items(
        self,
        send: Callable[[Mapping[int, Options]], Any],
        store: Any,
        items: Mapping[int, tuple[Rule, str, Options]],
    ) -> Any:
        """Tracks and sends one API call. Returns the response, or {} if the response was lost.

        Args:
            send: Makes the request with the marked options of the items.
            store: The client.
            items: Maps each item's position in the call to its rule, the name of the argument
                that contains its key, and its options.
        """
        rules = [rule for rule, _, _ in items.values()]
        try:
            return self._write_marked(send, store, items)
        except (ClientError, WriteConflict) as error:
            if not (_may_be_due_to_marker(error) and _fail_open(rules)):
                raise
        with suppress():  # If the marker was not the cause, the application gets its own error.
            answer = send({place: own for place, (_, _, own) in items.items()})
        self._count_untracked(rules[0], _NO_MARKER, _INSTEAD_OF_NO_MARKER)
        return answer

    def _write_marked(
        self,
        send: Callable[[Mapping[int, Options]], Any],
        store: Any,
        items: Mapping[int, tuple[Rule, str, Options]],
    ) -> Any:
        """Does the work of `_write_items` with a marker on each item."""
        answer: Any = {}

        def write(lists: list[tuple[list[str], Options]]) -> None:
            nonlocal answer
            pairs = zip(items, lists, strict=True)
            answer = send({place: _mark(items[place][1], *listed) for place, listed in pairs})

        locators = {place: self._locate(store, *item[1:]) for place, item in items.items()}
        entries = {}
        with ExitStack() as tracking:
            for place, (rule, _, own) in items.items():
                branch = self.track([rule], is_rejected, locator=locators[place])
                entries[place] = (new_entry(*tracking.enter_context(branch)), own)
            try:
                write_together(
                    write,
                    entries,
                    make_room=self._pruner.make_room,
                    attempts_max=INSTRUMENTED_ATTEMPTS_MAX,
                )
            except ClientError as error:
                # The error must contain the old item only if the application has asked for it.
                reasons = dict(enumerate(error.response.get("CancellationReasons", ())))
                for place, (_, _, own) in items.items():
                    if own.get("ReturnValuesOnConditionCheckFailure") != "ALL_OLD":
                        # A transaction's error has a reason for each item. A single write's error
                        # has the item itself.
                        reasons.get(place, error.response).pop("Item", None)
                raise
        for place, (_, _, own) in items.items():
            if not locators[place]:
                _log.warn_once(NO_LOCATOR, own["TableName"])
        return answer

    def _write_batch(self, call: Call, put: Call, store: Any, options: Options) -> Any:
        """Writes the items of configured tables one by one, and all the rest as a batch."""
        tracked: list[tuple[Rule, str, Options]] = []
        deleted: list[tuple[str, Options]] = []
        others = {}
        for table, requests in options.get("RequestItems", {}).items():
            rules = self.matching([_name(table)])
            if not rules:
                others[table] = requests
                continue
            for one in requests:
                if "PutRequest" in one:
                    tracked.append((rules[0], table, one["PutRequest"].get("Item", {})))
                else:
                    others.setdefault(table, []).append(one)
                    deleted.append((table, one.get("DeleteRequest", {}).get("Key", {})))
        names = [_name(table) for table, _ in deleted]
        self.refuse(names, "a delete in BatchWriteItem", INSTEAD_OF_DELETE)
        if not tracked:
            return call(options)
        size = sum(map(len, options["RequestItems"].values()))
        if size > BATCH_MAX or not self._are_valid(store, [one[1:] for one in tracked] + deleted):
            # DynamoDB rejects the whole batch, so the application gets DynamoDB's own error.
            call(options)
            # DynamoDB has accepted it, so a table's schema has changed since its description. The
            # items still lack markers, and are written again below.
            self._tables.clear()
        answer = call({**options, "RequestItems": others}) if others else {}
        unprocessed = answer.setdefault("UnprocessedItems", {})
        common = {name: value for name, value in options.items() if name != "RequestItems"}
        for count, (rule, table, item) in enumerate(tracked):
            try:
                own = {**common, "TableName": table, "Item": item}
                _add_answer(answer, table, self._write(put, store, rule, own, "Item"))
            except Exception as error:
                code = error.response["Error"]["Code"] if isinstance(error, ClientError) else ""
                if code not in THROTTLED or not (count or others):
                    error.add_note(f"{count} items of the batch are written.")
                    raise
                for _, name, rest in tracked[count:]:
                    unprocessed.setdefault(name, []).append({"PutRequest": {"Item": rest}})
                break
        return answer

    def _are_valid(self, store: Any, items: list[tuple[str, Options]]) -> bool:
        """Returns whether a batch's items have valid attribute values and distinct keys."""
        keys = []
        for table, item in items:
            described = self._describe(store, table)
            kinds = {
                one["AttributeName"]: one["AttributeType"]
                for one in described.get("AttributeDefinitions", ())
            }
            try:
                raw = _to_raw(item, item)
                if not all(raw[name].get(kind) for name, kind in kinds.items() if name in raw):
                    return False
                if described:
                    keys.append((table, dynamodb_identity(_key(item, _key_names(described)))))
            except (ArithmeticError, KeyError, TypeError, ValueError):
                return False
        return len(set(keys)) == len(keys)

    def _locate(self, store: Any, name: str, options: Options) -> bytes:
        """Returns the locator of the item that a request writes. Empty if it cannot have one."""
        table, item = options["TableName"], options[name]
        names = list(item) if name == "Key" else _key_names(self._describe(store, table))
        try:
            locator = encode_dynamodb_item(_name(table), _key(item, names))
        except (ArithmeticError, KeyError, TypeError, ValueError):
            # The write will raise the proper error, unless the table was created anew.
            self._tables.pop((store.meta.endpoint_url, table), None)
            return b""
        return locator if names and len(locator) <= LOCATOR_BYTES_MAX else b""

    def _describe(self, store: Any, table: str) -> Options:
        """Returns the description of a table. Empty if it is missing or forbidden.

        Under a rule that fails open, any other refusal, such as throttling, gives the same result.
        """
        place = (store.meta.endpoint_url, table)
        if place not in self._tables:
            try:
                self._tables[place] = store.describe_table(TableName=table)["Table"]
            except ClientError as error:
                code = error.response["Error"]["Code"]
                rules = self.matching([_name(table)])
                if code == "AccessDeniedException":
                    self._tables[place] = {}
                elif not (code == "ResourceNotFoundException" or _fail_open(rules)):
                    raise
        return self._tables.get(place, {})

    def _read_consistently(self, store: Any, operation: str, options: Options) -> Options:
        """Returns the options of a read that returns the newest items of configured tables."""

        def strengthen(own: Options, table: str, index: str | None = None) -> Options:
            if not (rules := self.matching([_name(table)])):
                return own
            if index:
                local = self._describe(store, table).get("LocalSecondaryIndexes", ())
                if all(one["IndexName"] != index for one in local):
                    _log.warn_once(NOT_CONSISTENT, f"{table}.{index}")
                    # If the request may have writes (it is not `is_blank`), the read increments
                    # `rendezvous_reads_without_evidence_total`.
                    if (session := entered_session()) is not None and not session.writes.is_blank:
                        count_in_trace(evidence.Reason.UNWATCHED_SERVER, rules[0].service)
                    return own
            # Libraries such as PynamoDB send False if the application says nothing.
            return {**own, "ConsistentRead": True}

        match operation:
            case "GetItem" | "Query" | "Scan":
                return strengthen(options, options.get("TableName", ""), options.get("IndexName"))
            case "BatchGetItem":
                tables = options["RequestItems"].items()
                return {**options, "RequestItems": {to: strengthen(own, to) for to, own in tables}}
            case "ExecuteStatement":
                return strengthen(options, *_selected(options))
            case "BatchExecuteStatement":
                statements = [strengthen(one, *_selected(one)) for one in options["Statements"]]
                return {**options, "Statements": statements}
        return options  # transactions are always consistent


def _fail_open(rules: Iterable[Rule]) -> bool:
    return all(rule.on_timeout == "proceed" for rule in rules)


def _may_be_due_to_marker(error: Exception) -> bool:
    """Returns whether nothing was written, and the same write may succeed without its marker.

    A marker enlarges the item and the expressions, and adds a condition that other writers break.
    """
    if not isinstance(error, ClientError):
        return isinstance(error, WriteConflict)
    reasons = [error.response["Error"], *error.response.get("CancellationReasons", ())]
    codes = {one.get("Code") for one in reasons}
    return bool(codes & {"ValidationException", "ValidationError"}) and is_rejected(error)


def _tables_refused(operation: str, options: Options) -> list[Any]:
    """Returns the tables that an operation writes and that cannot get a marker."""
    match operation:
        case "DeleteItem":
            return [options.get("TableName")]
        case "TransactWriteItems":
            changes = [change for one in options.get("TransactItems", ()) for change in one.items()]
            # A retry with the same token must be identical, but it would get new markers.
            refused = {"Put", "Update", "Delete"} if "ClientRequestToken" in options else {"Delete"}
            return [change.get("TableName") for kind, change in changes if kind in refused]
        case "ExecuteStatement" | "BatchExecuteStatement" | "ExecuteTransaction":
            texts = [one.get("Statement", "") for one in _statements(options)]
            return [table for text in texts for table in PARTIQL_WRITE.findall(text)]
    return []


def _tables_read(operation: str, options: Options) -> list[Any]:
    """Returns the tables that an operation reads."""
    match operation:
        case "GetItem" | "Query" | "Scan":
            return [options.get("TableName")]
        case "BatchGetItem":
            return list(options.get("RequestItems", ()))
        case "TransactGetItems":
            return [one["Get"]["TableName"] for one in options.get("TransactItems", ())]
        case "ExecuteStatement" | "BatchExecuteStatement" | "ExecuteTransaction":
            return [_selected(one)[0] for one in _statements(options)]
    return []


def _statements(options: Options) -> list[Options]:
    return options.get("Statements") or options.get("TransactStatements") or [options]


def _selected(statement: Options) -> tuple[str, str]:
    """Returns the table and the index that a statement of PartiQL reads, or empty texts."""
    found = PARTIQL_READ.match(statement.get("Statement", ""))
    table, index = found.groups("") if found else ("", "")
    return table.strip('"'), index.strip('"')


def _only_deletes(options: Options) -> bool:
    """Returns whether an update only deletes attributes, in legacy syntax without `Expected`."""
    actions = {one.get("Action") for one in options.get("AttributeUpdates", {}).values()}
    return actions == {"DELETE"} and bool(options.get("Key")) and not options.get("Expected")


def _add_answer(batch: Options, table: str, put: Options) -> None:
    """Adds the answer for one item to the answer for its batch."""
    batch["ResponseMetadata"] = put.get("ResponseMetadata", {})
    if metrics := put.get("ItemCollectionMetrics"):
        batch.setdefault("ItemCollectionMetrics", {}).setdefault(table, []).append(metrics)
    if consumed := put.get("ConsumedCapacity"):
        totals = batch.setdefault("ConsumedCapacity", [])
        if not totals or totals[-1].get("TableName") != consumed.get("TableName"):
            totals.append({})
        _add_numbers(totals[-1], consumed)


def _add_numbers(total: Options, more: Options) -> None:
    for name, value in more.items():
        if isinstance(value, dict):
            _add_numbers(total.setdefault(name, {}), value)
        else:
            total[name] = value if isinstance(value, str) else total.get(name, 0) + value


def _key_names(table: Options) -> list[str]:
    return [part["AttributeName"] for part in table.get("KeySchema", ())]


def _key(item: Options, names: Iterable[str]) -> DynamoDbKey:
    """Returns the key of an item as DynamoDB receives it. boto3 also accepts text as binary."""
    key = _to_raw(item, names)
    for name, value in key.items():
        if (part := value.get("B")) is not None:
            key[name] = {"B": part.encode() if isinstance(part, str) else bytes(part)}
    return key


def _to_raw(item: Options, names: Iterable[str]) -> Options:
    """Returns the named attributes of an item in DynamoDB's format, such as {"S": "post"}."""
    convert = dict if _is_raw(item) else TypeSerializer().serialize
    return {name: convert(item[name]) for name in names}


def _name(table: object) -> str:
    """Returns the name of a table, which can also be given as an ARN."""
    return str(table).rpartition("/")[2]


def _is_raw(item: Options) -> bool:
    """Returns whether an item has typed values, such as {"S": "post"}, and not plain ones.

    A client takes the former, and a resource the latter. A key is never a dictionary, so an item
    that has only dictionaries is for a client.
    """
    return all(isinstance(value, dict) for value in item.values())


def _mark(name: str, branches: list[str], options: Options) -> Options:
    """Returns the options of a request that writes an item with its branches."""
    item = options[name]
    marked = item
    if name == "Key":
        options = mark_update(options.get("UpdateExpression", ""), branches, options)
    else:
        marked = mark(item, branches)
    values = options.get("ExpressionAttributeValues")
    if _is_raw(item):
        marked, values = _encode_own(marked), _encode_own(values or {})
    if values:
        options = {**options, "ExpressionAttributeValues": values}
    return {**options, name: marked}


def _encode_own(values: Options) -> Options:
    """Converts the values that the shim has added to DynamoDB's format, as a client needs them."""
    encode = TypeSerializer().serialize
    return {name: encode(value) if name in OWN else value for name, value in values.items()}
