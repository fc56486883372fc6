"""Calls of boto3 give the same results, errors and data with and without instrumentation.

moto stands in for DynamoDB and S3. Each generated sequence runs twice from empty datastores. The
second run is instrumented, and a real probe must then find each branch that it has left open.
"""

from __future__ import annotations

import asyncio
from copy import deepcopy
from decimal import Decimal
from io import BytesIO
from types import SimpleNamespace

import boto3
import pytest
from boto3.dynamodb.conditions import Attr
from boto3.dynamodb.types import TypeSerializer
from botocore.exceptions import ClientError
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from rendezvous_raft.instrument import Rule
from rendezvous_raft.instrument.dynamodb import DynamoDbInstrumentor
from rendezvous_raft.instrument.s3 import S3Instrumentor
from rendezvous_raft.monitor.ports import PendingBranch
from rendezvous_raft.monitor.probes.aws import AwsCalls
from rendezvous_raft.monitor.probes.dynamodb import DynamoDbProbe
from rendezvous_raft.monitor.probes.s3 import S3Probe
from rendezvous_raft.protocol.markers import S3_BRANCHES, S3_MARKER_PREFIX

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

IGNORED = {"rv_bid", "rv_prev", S3_BRANCHES, "ResponseMetadata", "LastModified", "RequestID"}
IGNORED |= {"ConsumedCapacity", "ItemCollectionMetrics"}  # moto makes them up, and unasked
quick = settings(
    max_examples=40,
    deadline=None,
    derandomize=True,
    suppress_health_check=list(HealthCheck),
)


def plain(value):
    """Returns an answer without markers, times and ids of requests."""
    if isinstance(value, dict):
        parts = (one for one in value.items() if one != ("Attributes", {}))  # only moto sends this
        return {name: plain(part) for name, part in parts if name not in IGNORED}
    if isinstance(value, list):
        return list(map(plain, value))
    return value.read() if hasattr(value, "read") else value


def outcome(function, *arguments):
    try:
        return plain(function(*arguments))
    except ClientError as error:
        return type(error).__name__, error.operation_name, plain(error.response)
    except (TypeError, OSError) as error:
        return repr(error)


def compare(server, store, calls):
    """Runs calls without and with instrumentation. No branch is ever closed in the region `far`."""
    store.empty()
    expected = [(outcome(store.run, *call), store.content()) for call in deepcopy(calls)]
    store.empty()
    if server.open_branches("posts", "us"):  # of an example that has failed
        server.become_visible("posts", "us")
    client = server.client("us")
    rule = Rule(service="posts", patterns=["posts", "posts/*"], regions=["us", "far"])
    instrumentor = store.kind([rule], client=client, async_client=server.async_client("us"))
    instrumentor.instrument()
    try:
        content = store.content()
        for call, wanted in zip(calls, expected, strict=True):
            arguments = deepcopy(call)
            with client.request() as request:
                result = outcome(store.run, *arguments)
            before, content = content, store.content()
            assert (result, content) == wanted, call
            assert arguments == call
            if opened := set(server.open_branches("posts", "us")):
                branches = client.describe_request(request.request_id).branches
                pending = [PendingBranch(one.branch_id, one.locator) for one in branches]
                assert opened <= asyncio.run(store.probe.find_many(pending)).visible, call
                server.become_visible("posts", "us")
            else:
                assert content["posts"] == before["posts"], "a change has no branch"
    finally:
        instrumentor.uninstrument()


class Tables:
    kind = DynamoDbInstrumentor

    def __init__(self, place):
        self.raw = boto3.client("dynamodb", **place)
        self.typed = boto3.resource("dynamodb", **place).meta.client
        self.probe = DynamoDbProbe(AwsCalls(self.raw, "dynamodb", "posts"))

    def empty(self):
        for name in self.raw.list_tables()["TableNames"]:
            self.raw.delete_table(TableName=name)
        for name in ("posts", "others"):
            self.raw.create_table(
                TableName=name,
                KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
                AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "S"}],
                BillingMode="PAY_PER_REQUEST",
            )
        self.typed.put_item(TableName="posts", Item={"id": "a", "n": 1, "tags": {"x", "y"}})

    def content(self):
        return {name: plain(self.typed.scan(TableName=name)) for name in ("posts", "others")}

    def run(self, client, method, options):
        return getattr(getattr(self, client), method)(**options)


def merged(*parts):
    """Generates the union of options, and of their placeholders."""

    def merge(all_options):
        result = {}
        for options in all_options:
            for name, value in options.items():
                result[name] = result[name] | value if name in result else value
        return result

    return st.tuples(*parts).map(merge)


def optional(**choices):
    return st.fixed_dictionaries(
        {}, optional={name: st.sampled_from(values) for name, values in choices.items()}
    )


def expressions(value):
    def expression(kind, text, **values):
        given = {f":{name}": value(part) for name, part in values.items()}
        return {
            f"{kind}Expression": text,
            **({"ExpressionAttributeValues": given} if given else {}),
            **({"ExpressionAttributeNames": {"#set": "set"}} if "#set" in text else {}),
        }

    conditions = st.just({}) | st.sampled_from(
        [
            expression("Condition", "attribute_not_exists(id)"),
            expression("Condition", " (attribute_not_exists(id) OR n = :c) ", c=1),
            expression("Condition", "(n = :c) OR (n > :c)", c=1),
            expression("Condition", "(NOT (n = :c))", c=0),
        ]
    )
    updates = st.sampled_from(
        [
            expression("Update", "ADD n :u", u=1),
            expression("Update", "REMOVE tags set #set = :set", set="x"),
            expression("Update", "SET n = if_not_exists(n, :u) + :u", u=2),
        ]
    )
    return conditions, updates


def legacy_parameters(value):
    def compared(operator, *values):
        return {"ComparisonOperator": operator, "AttributeValueList": list(map(value, values))}

    expectations = [
        {"id": {"Exists": False}},
        {"n": {"Value": value(1)}},
        {"n": compared("BETWEEN", 1, 2), "id": compared("BEGINS_WITH", "a")},
        {"n": compared("IN", 0, 1), "tags": compared("NULL")},
    ]
    expected = optional(Expected=expectations)
    changes = st.sampled_from(
        [
            {"n": {"Action": "ADD", "Value": value(1)}, "a b": {"Value": value("x")}},
            {"log": {"Action": "ADD", "Value": value(["x"])}},
            {"n": {"Action": "DELETE"}, "set": {"Action": "PUT", "Value": value(1)}},
        ]
    ).map(lambda one: {"AttributeUpdates": one})
    return expected, changes


def table_calls(client):
    value = TypeSerializer().serialize if client == "raw" else lambda same: same

    def item(**attributes):
        return {name: value(part) for name, part in attributes.items()}

    def call(method, *parts):
        return st.tuples(st.just(client), st.just(method), merged(*parts))

    ids = st.sampled_from(["a", "b", "ü;/"])
    items = st.builds(item, id=ids, n=st.sampled_from([0, 1, Decimal("2.5")]))
    names = st.sampled_from(["posts", "posts", "posts", "others"])
    put = st.fixed_dictionaries({"TableName": names, "Item": items})
    key = st.fixed_dictionaries({"TableName": names, "Key": st.builds(item, id=ids)})
    conditions, updates = expressions(value)
    built = optional(ConditionExpression=[Attr("n").eq(1) | Attr("n").not_exists()])
    expected, changes = legacy_parameters(value)
    on_failure = optional(ReturnValuesOnConditionCheckFailure=["ALL_OLD", "NONE"])
    parts = st.fixed_dictionaries({"Put": merged(put, conditions, on_failure)}) | (
        st.fixed_dictionaries({"Update": merged(key, updates, conditions, on_failure)})
    )
    batches = st.dictionaries(names, st.lists(ids, min_size=1, max_size=3), min_size=1).map(
        # moto finds duplicates by comparing whole items, also those of different tables.
        lambda tables: {
            name: [{"PutRequest": {"Item": item(id=one, home=name)}} for one in keys]
            for name, keys in tables.items()
        }
    )
    invalid = st.sampled_from([item(n=1), item(id=1), item(id="")])
    return st.one_of(
        call(
            "put_item", put, conditions | expected, on_failure, optional(ReturnValues=["ALL_OLD"])
        ),
        call("put_item", put, built if client == "typed" else conditions),
        call("put_item", st.fixed_dictionaries({"TableName": names, "Item": invalid})),
        call(
            "update_item",
            key,
            updates,
            conditions,
            on_failure,
            optional(ReturnValues=["ALL_NEW", "ALL_OLD", "UPDATED_NEW"]),
        ),
        call("update_item", key, changes, expected, optional(ReturnValues=["ALL_NEW"])),
        call(
            "transact_write_items",
            st.fixed_dictionaries({"TransactItems": st.lists(parts, min_size=1, max_size=3)}),
        ),
        call(
            "batch_write_item",
            st.fixed_dictionaries({"RequestItems": batches}),
        ),
        call("get_item", key, optional(ConsistentRead=[False], ProjectionExpression=["n"])),
    )


@pytest.fixture
def tables(moto_place):
    store = Tables(moto_place)
    yield store
    asyncio.run(store.probe.close())


COUNT = {
    "TableName": "posts",
    "Key": {"id": "a"},
    "UpdateExpression": "ADD n :n",
    "ExpressionAttributeValues": {":n": 1},
}
REMOVE = {"TableName": "posts", "Key": {"id": "a"}, "AttributeUpdates": {"n": {"Action": "DELETE"}}}
FLOAT = [{"PutRequest": {"Item": item}} for item in ({"id": "b"}, {"id": "c", "n": 1.5})]


@quick
@given(calls=st.lists(table_calls("raw") | table_calls("typed"), min_size=4, max_size=8))
@example(calls=[("typed", "update_item", COUNT)] * 20)
@example(calls=[("typed", "update_item", REMOVE)])
@example(calls=[("typed", "batch_write_item", {"RequestItems": {"posts": FLOAT}})])
@pytest.mark.long(reason="moto takes 30 s of CPU time for the generated calls")
def test_dynamodb_behaves_the_same(tables, rendezvous_server, calls):
    compare(rendezvous_server, tables, calls)


class Bucket:
    kind = S3Instrumentor

    def __init__(self, place):
        self.client = boto3.client("s3", **place)
        self.client.create_bucket(Bucket="posts")
        self.probe = S3Probe(AwsCalls(self.client, "s3", "posts"))

    def names(self):
        return [one["Key"] for one in self.client.list_objects(Bucket="posts").get("Contents", ())]

    def empty(self):
        for key in self.names():
            self.client.delete_object(Bucket="posts", Key=key)

    def content(self):
        keys = [key for key in self.names() if not key.startswith(S3_MARKER_PREFIX)]
        return {"posts": {key: plain(self.run("get_object", key, b"", {})) for key in keys}}

    def run(self, how, key, body, options):
        file = BytesIO(b"header" + body)
        file.seek(6)
        if how in {"upload", "stream"}:
            source = file if how == "upload" else SimpleNamespace(read=file.read)
            return self.client.upload_fileobj(source, "posts", key, options), file.closed
        if how == "missing file":
            return self.client.upload_file("no such file", "posts", key, options)
        if how == "list":
            return self.client.list_objects_v2(Bucket="posts", Prefix=key)
        if how.endswith("_object"):
            return getattr(self.client, how)(Bucket="posts", Key=key, **options)
        source = {"bytes": body, "text": body.decode(), "file": BytesIO(body)}[how]
        return self.client.put_object(Bucket="posts", Key=key, Body=source, **options)


def bucket_calls():
    def call(ways, *parts):
        keys, bodies = ["a", "a/ü b+", "k" * 600], [b"", b"cat", "Zoë".encode()]
        return st.tuples(*map(st.sampled_from, (ways, keys, bodies)), merged(*parts))

    extras = optional(
        Metadata=[{}, {"color": "red"}, {"long": "x" * 1_800}],
        ContentType=["text/plain"],
        Tagging=["a=b"],
        ServerSideEncryption=["AES256", "aws:kms"],
        StorageClass=["STANDARD_IA", "WRONG"],
        ChecksumAlgorithm=["SHA256"],
    )
    etags = ['"d077f244def8a70e5ea758bd8352fcd8"', '"another"']  # the first is that of `cat`
    conditions = optional(IfMatch=etags) | optional(IfNoneMatch=["*"])
    return st.one_of(
        call(["bytes", "text", "file", "put_object"], extras, conditions),
        call(["upload", "stream", "missing file"], extras),
        call(["get_object", "head_object", "list"], optional(Range=["bytes=1-"], IfMatch=etags)),
    )


@pytest.fixture
def bucket(moto_place):
    store = Bucket(moto_place)
    yield store
    asyncio.run(store.probe.close())


@pytest.mark.long(reason="takes 20 s of CPU time")
@settings(quick, max_examples=20)
@given(calls=st.lists(bucket_calls(), min_size=3, max_size=6))
@example(calls=[("bytes", "a", b"%d" % number, {}) for number in range(35)])
def test_s3_behaves_the_same(bucket, rendezvous_server, calls):
    compare(rendezvous_server, bucket, calls)
