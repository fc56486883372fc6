"""Probes, shims and instrumentation under rules of AWS that moto lacks. `imitate` adds them."""

from __future__ import annotations

import subprocess
import sys
from decimal import Decimal
from io import BytesIO

import boto3
import pytest
from boto3.dynamodb.conditions import Key
from botocore.client import BaseClient
from botocore.credentials import CredentialResolver
from botocore.exceptions import ClientError
from pynamodb.attributes import NumberAttribute, VersionAttribute
from pynamodb.models import Model

from rendezvous_raft import DeadlineExceeded
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.instrument import NotSupported, Rule
from rendezvous_raft.instrument.dynamodb import DynamoDbInstrumentor
from rendezvous_raft.instrument.s3 import S3Instrumentor
from rendezvous_raft.monitor.ports import PendingBranch, ProbeError
from rendezvous_raft.monitor.probes.aws import AwsCalls, connect
from rendezvous_raft.monitor.probes.dynamodb import DynamoDbProbe, create_index
from rendezvous_raft.monitor.probes.s3 import S3Probe, prepare_bucket
from rendezvous_raft.protocol.markers import S3_BRANCHES, S3_MARKER_PREFIX
from rendezvous_raft.shims.dynamodb import locate
from rendezvous_raft.shims.dynamodb_expressions import enclose, modernize
from rendezvous_raft.shims.s3 import METADATA_BYTES_MAX, S3Shim

pytestmark = pytest.mark.slow


def refusal(code, status=400):
    facts = {"HTTPStatusCode": status, "RetryAttempts": 0}
    return ClientError({"Error": {"Code": code}, "ResponseMetadata": facts}, "")


@pytest.fixture
def imitate(monkeypatch):
    """Adds a function that sees each request, and may refuse it."""
    rules, original = [], BaseClient._make_api_call

    def call(client, operation, options):
        for rule in rules:
            rule(operation, options)
        return original(client, operation, options)

    monkeypatch.setattr(BaseClient, "_make_api_call", call)
    return rules.append


@pytest.fixture
def client(rendezvous_server, imitate):
    """A client of Rendezvous. The table and the bucket `posts` are instrumented."""
    rules = [Rule(service="posts", patterns=["posts", "posts/a*"], regions=["us"], timeout=0.05)]
    own, other = rendezvous_server.client("us"), rendezvous_server.async_client("us")
    kinds = DynamoDbInstrumentor, S3Instrumentor
    instrumentors = [kind(rules, client=own, async_client=other).instrument() for kind in kinds]
    yield own
    for instrumentor in instrumentors:
        instrumentor.uninstrument()


@pytest.fixture
def table(moto_place):
    return boto3.resource("dynamodb", **moto_place).create_table(
        TableName="posts",
        KeySchema=[{"AttributeName": "id", "KeyType": "HASH"}],
        AttributeDefinitions=[{"AttributeName": "id", "AttributeType": "N"}],
        ProvisionedThroughput={"ReadCapacityUnits": 3, "WriteCapacityUnits": 5},
    )


@pytest.fixture
async def table_calls(moto_place):
    calls = AwsCalls(boto3.client("dynamodb", **moto_place), "dynamodb", "posts")
    yield calls
    await calls.close()


@pytest.fixture
def s3(moto_place):
    store = boto3.client("s3", **moto_place)
    store.create_bucket(Bucket="posts")
    return store


@pytest.fixture
async def bucket_calls(s3):
    calls = AwsCalls(s3, "s3", "posts")
    yield calls
    await calls.close()


async def test_a_bad_key_concerns_only_its_branch(table, table_calls, imitate):
    @imitate
    def validate(operation, options):
        if operation == "BatchGetItem":
            keys = [key["id"].get("N") for key in options["RequestItems"]["posts"]["Keys"]]
            if None in keys:
                raise refusal("ValidationException")
            assert len(set(map(Decimal, keys))) == len(keys)

    table.put_item(Item={"id": 5, "rv_prev": ["a;r;1", "b;r;1"]})
    table.put_item(Item={"id": 6, "rv_prev": "of another program", "rv_bid": 1})
    keys = {"a": 5, "text": "5", "b": Decimal("5.0"), "foreign": 6, "late": 7}
    pending = [PendingBranch(one, locate("posts", {"id": keys[one]}, ["id"])) for one in keys]
    pending.append(PendingBranch("broken", b'{"posts":{"id":{"N":"x"}}}'))
    result = await DynamoDbProbe(table_calls).find_many(pending)
    assert (result.visible, result.absent) == ({"a", "b"}, {"foreign", "late"})
    assert set(result.failed) == {"text", "broken"}
    assert result.reports[0].error is None


async def test_an_unregistered_write_is_absent_until_there_is_an_index(table, table_calls, imitate):
    table.put_item(Item={"id": 1, "rv_bid": "a", "rv_prev": ["a;r;1"]})
    sent = []
    imitate(lambda operation, _: sent.append(operation))
    probe, pending = DynamoDbProbe(table_calls), [PendingBranch("a"), PendingBranch("b")]
    for _ in range(3):
        assert (await probe.find_many(pending)).absent == {"a", "b"}
    assert sent == ["DescribeTable"]

    await create_index(table_calls)
    table.reload()
    assert table.global_secondary_indexes[0]["ProvisionedThroughput"]["WriteCapacityUnits"] == 10
    await probe.check()
    result = await probe.find_many(pending)
    assert (result.visible, result.absent) == ({"a"}, {"b"})

    @imitate
    def forbid(*_):
        raise refusal("AccessDeniedException")

    result = await probe.find_many(pending)
    assert (set(result.failed), result.reports[0].error) == ({"a", "b"}, None)


@pytest.mark.parametrize(
    ("condition", "enclosed"),
    [("a", "(a)"), (" (a OR (b)) ", "(a OR (b))"), ("(a) OR (b)", "((a) OR (b))")],
)
def test_a_condition_gets_no_redundant_parentheses(condition, enclosed):
    assert enclose(condition) == enclosed


def test_legacy_parameters_become_expressions_unless_they_are_invalid():
    expected = {"a.b": {"Exists": False}, "n": {"Value": 1}}
    assert modernize({"Expected": expected, "ConditionalOperator": "OR"}) == {
        "ConditionExpression": "attribute_not_exists(#rv_0) OR #rv_1 = :rv_0",
        "ExpressionAttributeNames": {"#rv_0": "a.b", "#rv_1": "n"},
        "ExpressionAttributeValues": {":rv_0": 1},
    }
    for invalid in (
        {"Expected": {"n": {"Exists": True}}},
        {"Expected": expected, "UpdateExpression": "REMOVE n"},
        {"AttributeUpdates": {"n": {"Action": "ADD"}}},
    ):
        assert modernize(invalid) == invalid


@pytest.mark.usefixtures("table")
def test_pynamodb_works_and_reads_consistently(client, moto_place, imitate, rendezvous_server):
    class Post(Model):
        class Meta:
            table_name, region, host = "posts", "us-east-1", moto_place["endpoint_url"]

        id = NumberAttribute(hash_key=True)
        likes = NumberAttribute(default=0)
        version = VersionAttribute()

    sent = {}
    imitate(sent.__setitem__)
    with client.request():
        post = Post(1)
        post.save(Post.id.does_not_exist() | (Post.likes == 0))
        post.update([Post.likes.add(2)])
        assert len(rendezvous_server.become_visible("posts")) == 2
        assert Post.get(1).likes == 2
    assert sent["GetItem"]["ConsistentRead"] is True


def test_all_reads_are_consistent_except_of_global_indexes(client, moto_place, imitate, caplog):
    def schema(*names):
        kinds = zip(names, ("HASH", "RANGE"), strict=True)
        return [{"AttributeName": name, "KeyType": kind} for name, kind in kinds]

    index = {"KeySchema": schema("a", "c"), "Projection": {"ProjectionType": "ALL"}}
    table = boto3.resource("dynamodb", **moto_place).create_table(
        TableName="posts",
        KeySchema=schema("a", "b"),
        AttributeDefinitions=[{"AttributeName": name, "AttributeType": "S"} for name in "abc"],
        LocalSecondaryIndexes=[{"IndexName": "local", **index}],
        GlobalSecondaryIndexes=[{"IndexName": "global", **index}],
        BillingMode="PAY_PER_REQUEST",
    )
    sent, before = {}, reads_without_evidence().get("unwatched_server", 0)
    imitate(lambda operation, options: sent.update({operation: options.get("ConsistentRead")}))
    with client.request():
        table.query(IndexName="local", KeyConditionExpression=Key("a").eq("1"))
        table.scan(IndexName="global")
        table.meta.client.execute_statement(Statement="select * from posts")
        table.put_item(Item={"a": "1", "b": "long" * 200})
    assert (sent["Query"], sent["Scan"], sent["ExecuteStatement"]) == (True, None, True)
    assert reads_without_evidence()["unwatched_server"] == before + 1
    assert "posts.global may return old data" in caplog.text
    assert "a key is too long" in caplog.text
    assert table.scan()["Count"] == 1


def test_an_application_may_write_back_the_markers_that_it_has_read(
    client, table, rendezvous_server
):
    with client.request():
        table.put_item(Item={"id": 1, "n": 1})
    item = table.get_item(Key={"id": 1})["Item"] | {"n": 2}
    del item["id"]
    with client.request():
        table.update_item(
            Key={"id": 1},
            UpdateExpression="SET " + ", ".join(f"#{name} = :{name}" for name in item),
            ExpressionAttributeNames={f"#{name}": name for name in item},
            ExpressionAttributeValues={f":{name}": item[name] for name in item},
        )
    item = table.get_item(Key={"id": 1})["Item"]
    assert item["n"] == 2
    assert [one.partition(";")[0] for one in item["rv_prev"]] == rendezvous_server.open_branches()


def test_a_throttled_batch_returns_the_rest(client, table, imitate):
    @imitate
    def throttle(_, options):
        if options.get("Item", {}).get("id") == 2:
            raise refusal("ProvisionedThroughputExceededException")

    requests = [{"PutRequest": {"Item": {"id": number}}} for number in range(4)]
    with client.request():
        answer = table.meta.client.batch_write_item(
            RequestItems={"posts": requests}, ReturnConsumedCapacity="TOTAL"
        )
    assert answer["UnprocessedItems"] == {"posts": requests[2:]}
    assert answer["ConsumedCapacity"] == [{"TableName": "posts", "CapacityUnits": 2}]


def test_a_contended_item_is_written_in_the_end(client, table, imitate):
    others = [f"b{number};r;1" for number in range(12)]

    @imitate
    def overtake(operation, _):
        if operation == "UpdateItem" and others:
            table.put_item(Item={"id": 1, "rv_prev": [others.pop()]})

    with client.request():
        table.update_item(Key={"id": 1}, AttributeUpdates={"n": {"Action": "ADD", "Value": 1}})
    assert (table.get_item(Key={"id": 1})["Item"]["n"], others) == (1, [])


@pytest.mark.usefixtures("s3")
async def test_a_probe_finds_credentials_that_come_late(moto_place, monkeypatch):
    monkeypatch.setattr("boto3.DEFAULT_SESSION", None)
    with monkeypatch.context() as patch:
        patch.setattr(CredentialResolver, "load_credentials", lambda _: None)
        url = moto_place["endpoint_url"]
        probe = S3Probe(connect("s3", f"s3://posts?region=us-east-1&url={url}"))
    with pytest.raises(ProbeError, match="credentials"):
        await probe.check()
    assert await probe.check() == ()
    await probe.close()


@pytest.mark.parametrize("status", [400, 403])
async def test_an_unreadable_object_is_no_outage(bucket_calls, imitate, status):
    refused = "secret"

    @imitate
    def refuse(_, options):
        if options["Key"].startswith(refused):
            raise refusal(str(status), status)

    probe, secret = S3Probe(bucket_calls), PendingBranch("secret", b"secret")
    result = await probe.find_many([secret])
    assert (set(result.failed), result.reports[0].error) == ({"secret"}, None)
    refused = ""
    assert (await probe.find_many([secret])).reports[0].error


async def test_objects_are_found_before_their_markers(s3, bucket_calls):
    names = [f"b{number}" for number in range(16)]
    for name in names:
        s3.put_object(Bucket="posts", Key=name, Metadata={S3_BRANCHES: f"{name};r;1"})
    pending = [PendingBranch(name, name.encode()) for name in names]
    result = await S3Probe(bucket_calls).find_many([*pending, PendingBranch("unregistered")])
    assert (result.visible, result.absent) == (set(names), {"unregistered"})


async def test_the_lifecycle_rule_takes_the_form_of_the_others(s3, bucket_calls):
    old = {"ID": "logs", "Status": "Enabled", "Prefix": "logs/", "Expiration": {"Days": 30}}
    s3.put_bucket_lifecycle_configuration(Bucket="posts", LifecycleConfiguration={"Rules": [old]})
    await prepare_bucket(bucket_calls)
    rules = s3.get_bucket_lifecycle_configuration(Bucket="posts")["Rules"]
    assert [rule["Prefix"] for rule in rules] == ["logs/", S3_MARKER_PREFIX]
    assert rules[1]["Expiration"]["Days"] > 14


def test_all_requests_of_a_write_have_the_options_that_a_bucket_demands(client, s3, imitate):
    sent = []
    imitate(lambda _, options: sent.append(options.items()))
    access = {"RequestPayer": "requester", "ExpectedBucketOwner": "123456789012"}
    demanded = {**access, "ServerSideEncryption": "aws:kms", "ACL": "bucket-owner-full-control"}
    shim = S3Shim(client, s3, "posts", "posts", regions=["us"])
    with client.request():
        shim.write("a", b"", StorageClass="GLACIER", **demanded)
        with pytest.raises(ValueError, match="SSE-C"):
            shim.write("a", b"", SSECustomerKey="k" * 32)
        with pytest.raises(NotSupported, match="SSE-C"):
            s3.put_object(Bucket="posts", Key="a", SSECustomerKey="k" * 32)
    head, marker, _ = sent
    assert access.items() <= head
    assert demanded.items() <= marker
    assert "StorageClass" not in dict(marker)


def test_a_writer_that_may_only_put_its_objects_is_tracked(client, s3, imitate, rendezvous_server):
    @imitate
    def forbid(operation, options):
        if operation == "HeadObject" or options["Key"] != "a":
            raise refusal("AccessDenied", 403)

    with client.request():
        s3.put_object(Bucket="posts", Key="a")
    (branch_id,) = rendezvous_server.open_branches()
    assert branch_id in s3.get_object(Bucket="posts", Key="a")["Metadata"][S3_BRANCHES]


def test_full_metadata_leaves_the_branch_open(client, s3, rendezvous_server, caplog):
    metadata = {"a": "x" * (METADATA_BYTES_MAX - 1)}
    with client.request():
        s3.put_object(Bucket="posts", Key="a", Metadata=metadata)
    assert s3.head_object(Bucket="posts", Key="a")["Metadata"] == metadata
    assert rendezvous_server.open_branches()[0] in caplog.text


def test_a_small_upload_is_repeated_after_a_conflict(client, s3, imitate):
    @imitate
    def overtake(_, options):
        if "IfNoneMatch" in options:
            s3.put_object(Bucket="posts", Key="a", Body=b"other")

    with client.request():
        s3.upload_fileobj(BytesIO(b"cat"), "posts", "a")
    assert s3.get_object(Bucket="posts", Key="a")["Body"].read() == b"cat"


@pytest.mark.usefixtures("table")
def test_lists_copies_and_partiql_wait(client, s3, moto_place):
    tables = boto3.client("dynamodb", **moto_place)
    with client.request():
        s3.put_object(Bucket="posts", Key="a")
        assert s3.list_objects_v2(Bucket="posts", Prefix="b")["KeyCount"] == 0
        for read in (
            lambda: s3.list_objects_v2(Bucket="posts"),
            lambda: s3.list_object_versions(Bucket="posts", Prefix="a/b"),
            lambda: s3.copy_object(Bucket="posts", Key="b", CopySource="posts/a"),
            lambda: s3.copy({"Bucket": "posts", "Key": "a"}, "posts", "b"),
            lambda: tables.execute_statement(Statement='SELECT "from x" FROM "posts"'),
        ):
            with pytest.raises(DeadlineExceeded):
                read()


@pytest.mark.parametrize("method", ["list_objects", "list_objects_v2", "list_object_versions"])
def test_lists_have_no_markers(client, s3, rendezvous_server, method):
    def listed(**options):
        pages = s3.get_paginator(method).paginate(Bucket="posts", **options)
        parts = ("Contents", "Versions", "CommonPrefixes")
        found = [one for page in pages for part in parts for one in page.get(part, ())]
        return [one.get("Key") or one["Prefix"] for one in found]

    with client.request():
        for key in ("a1", "a2", "z"):
            s3.put_object(Bucket="posts", Key=key)
        rendezvous_server.become_visible("posts")
        assert listed() == listed(Delimiter="/") == ["a1", "a2", "z"]
        assert listed(PaginationConfig={"PageSize": 1}) == ["a1", "a2", "z"]
        assert s3.list_objects_v2(Bucket="posts")["KeyCount"] == 3
        assert len(listed(Prefix=S3_MARKER_PREFIX)) == 2


def test_a_server_without_conditional_writes_takes_an_instrumented_write(client, s3, imitate):
    @imitate
    def refuse(_, options):
        if options.keys() & {"IfMatch", "IfNoneMatch"}:
            raise refusal("NotImplemented", 501)

    with client.request():
        for body in (b"first", b"second"):
            s3.put_object(Bucket="posts", Key="a", Body=body)
        with pytest.raises(ClientError, match="NotImplemented"):
            s3.put_object(Bucket="posts", Key="a", IfNoneMatch="*")
    found = s3.get_object(Bucket="posts", Key="a")
    assert found["Body"].read() == b"second"
    assert len(found["Metadata"][S3_BRANCHES].split(",")) == 2


@pytest.mark.parametrize("module", ["pynamodb.models", "boto3"])
def test_a_process_is_instrumented_also_if_it_never_imports_boto3(
    module, tmp_path, rendezvous_server
):
    rules = tmp_path / "rules.toml"
    rules.write_text('[[dynamodb]]\nservice = "posts"\nregions = ["us"]\n', encoding="utf-8")
    program = f"import {module}, sys; assert 'rendezvous_raft.instrument.dynamodb' in sys.modules"
    run = ["run", "--endpoints", rendezvous_server.address, "--rules", rules, sys.executable]
    subprocess.run([sys.executable, "-m", "rendezvous_raft", *run, "-c", program], check=True)
