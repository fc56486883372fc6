"""Names the markers that writers store with their data, and that monitors look for.

The shims write them and the probes read them, so both import this module.

Monitors of the original Rendezvous look for the *bid* of a branch, which ends with the id of the
request. With one of the compat layouts, a shim also stores the markers that they look for, and uses
bids as branch ids. So all monitors know a branch by the same id:

| | this project's monitors | monitors of the original |
|---|---|---|
| Redis | the key `rendezvous:<branch id>` | the same |
| PostgreSQL, MySQL | a row in `rendezvous_branches` | MySQL: the column `rv_bid` of the data |
| DynamoDB | the attribute `rv_prev`, a list | the index `rv_bid-index` of the attribute `rv_bid` |
| MongoDB | a document in `rendezvous_branches`, or the field `_rv`, a list | |
| S3 | the object `rendezvous/<quoted branch id>` | the object `rendezvous/<branch id>` |

The branch `words23` of the original uses `rdv_bid` instead of `rv_bid`.
"""

from __future__ import annotations

import enum
import json
from base64 import b64decode, b64encode
from collections.abc import Hashable, Mapping
from decimal import Decimal
from typing import Any, NamedTuple, Self
from urllib.parse import quote

from rendezvous_raft.errors import InvalidArgument

MARKER_PREFIX = "rendezvous:"
"""Redis: a marker is the key `rendezvous:<branch id>`, unless the writer chose another prefix."""
MARKER_TABLE = "rendezvous_branches"
"""PostgreSQL, MySQL, MariaDB: a marker is a row with the branch id in this table."""
RECORD = "caller"
"""Begins the id of a *record*: a marker that says that a certain API client has written."""
RECORDS_MAX = 16
"""How many of a caller's newest records a read needs. Parallel writes commit in any order."""
MARKER_TTL_DAYS = 15
"""How long a marker lasts. It must outlive its branch, which can be open for 14 days (V17)."""
DOCTOR_PREFIX = "rendezvous-doctor-"
"""What the ids of `rendezvous doctor` begin with. A monitor may register only such branches."""
CHECKPOINT_PREFIX = "rendezvous-checkpoint-"
"""What the markers begin with that a monitor writes for `/v1/fresh`. They have no branch."""
MARKER_TTL_S = MARKER_TTL_DAYS * 86_400
BRANCHES_PER_ITEM_MAX = 16
"""DynamoDB, MongoDB, S3: number of branches that an item lists."""
S3_MARKER_PREFIX = "rendezvous/"
"""S3: a marker is the object `rendezvous/<branch id>`. It contains the key of the data."""
S3_LIFECYCLE_RULE = {
    "ID": "rendezvous-markers",
    "Status": "Enabled",
    "Filter": {"Prefix": S3_MARKER_PREFIX},
    "Expiration": {"Days": MARKER_TTL_DAYS},
    "NoncurrentVersionExpiration": {"NoncurrentDays": 1},
}
"""S3: the rule that deletes old markers."""
S3_BRANCHES = "rendezvous-branches"
"""S3: the name of the metadata that lists the branches of an object."""
DYNAMODB_BRANCH = "rv_bid"
"""DynamoDB: the attribute with the branch that wrote an item last."""
DYNAMODB_BRANCHES = "rv_prev"
"""DynamoDB: the attribute that lists the branches of an item, including the last one."""
DynamoDbKey = Mapping[str, Mapping[str, str | bytes]]
"""DynamoDB: the key of an item, such as `{"id": {"S": "post-1"}}`."""
MONGODB_BRANCHES = "_rv"
"""MongoDB: the field that lists the branches of a document."""
MONGODB_WRITTEN_AT = "at"
"""MongoDB: the date in a document of the collection `MARKER_TABLE`, whose `_id` is the branch."""
MONGODB_INDEX = "_rv.id"
"""MongoDB: the field of the index with which monitors find branches."""
MONGODB_HORIZON_ALLOWED = "=horizon-allowed"
"""MongoDB: the `_id` of the document that does what `HORIZON_COMMENT` does in SQL."""
MARKER_TTL_S_MIN = 7_200
"""Readers expect the markers of the last hour on every replica."""
NO_CLUSTER = "Redis Cluster may store the data and its marker on different servers"
"""Why a cluster is not supported (B4)."""
BESIDE = b"beside:"
"""What the locator of a branch begins with if its marker follows the call. The origin follows."""
COUNTED = b"counted:"
"""The same for a marker that is a counter in Redis. See `protocol/counters.py`."""
NAMED = b"named:"
"""The locator of a shim's write whose id names its server. Monitors release only writes that have a
locator, because anybody can make them look for an invented id."""
WITHDRAWN = b"withdrawn:"
"""What the locator of a notice begins with. The id of a branch without a write follows."""
HORIZON_COMMENT = "Rendezvous: writers replace old markers by a horizon"
"""SQL: the comment of a table whose monitors understand `protocol/horizon.py`."""
POSTGRES_SCHEMA = (
    f"""CREATE TABLE IF NOT EXISTS {MARKER_TABLE} (
  branch_id text COLLATE "C" PRIMARY KEY,
  written_at timestamptz NOT NULL DEFAULT clock_timestamp()
)""",
    f"""CREATE INDEX IF NOT EXISTS {MARKER_TABLE}_written_at
  ON {MARKER_TABLE} (written_at)""",
    f"COMMENT ON TABLE {MARKER_TABLE} IS '{HORIZON_COMMENT}'",
)
"""The statements that create the table. Executing them again has no effect."""
MYSQL_SCHEMA = (
    f"""CREATE TABLE IF NOT EXISTS {MARKER_TABLE} (
  branch_id varchar(128) CHARACTER SET ascii COLLATE ascii_bin PRIMARY KEY,
  written_at timestamp(6) NOT NULL DEFAULT CURRENT_TIMESTAMP(6),
  KEY (written_at)
) ENGINE=InnoDB""",
    f"ALTER TABLE {MARKER_TABLE} COMMENT = '{HORIZON_COMMENT}'",
    # Nothing else tells a replica of MySQL from another shard. See `protocol/horizon.py`.
    f"""INSERT INTO {MARKER_TABLE} (branch_id, written_at)
SELECT CONCAT('=origin:00', LPAD(CONV(FLOOR(RAND() * 1e15), 10, 32), 10, '0')), '2037-12-31'
FROM DUAL WHERE NOT EXISTS (
  SELECT 1 FROM {MARKER_TABLE} WHERE branch_id BETWEEN '=origin:' AND '=origin:~'
)""",  # noqa: S608
)
POSTGRES_UNSAFE_TABLES = f"""
SELECT relname FROM pg_class WHERE relkind = 'r' AND relpersistence = 'u'
AND relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('{MARKER_TABLE}'))
ORDER BY relname"""  # noqa: S608 - a constant
"""Lists the tables beside the markers that are not replicated as a part of their transaction."""
MYSQL_UNSAFE_TABLES = """
SELECT table_name FROM information_schema.tables JOIN information_schema.engines USING (engine)
WHERE table_schema = DATABASE() AND transactions <> 'YES' ORDER BY table_name"""


def check_marker_ttl(ttl_s: object) -> float:
    """Returns the lifetime of markers.

    Raises:
        InvalidArgument: It is out of range.
    """
    if not isinstance(ttl_s, int | float) or not MARKER_TTL_S_MIN <= ttl_s <= MARKER_TTL_S:
        raise InvalidArgument.for_field(
            "marker_ttl", f"must be {MARKER_TTL_S_MIN} to {MARKER_TTL_S} seconds"
        )
    return ttl_s


def marker_key(branch_id: str, prefix: str = MARKER_PREFIX) -> str:
    """Returns the key that exists in Redis once the write of the branch is visible."""
    return prefix + branch_id


def record_prefix(caller: str) -> str:
    """Returns how the ids of a caller's records begin, in SQL and MongoDB. A ULID follows."""
    return f"{RECORD}{caller}-"


def stream_key(service: str, prefix: str = MARKER_PREFIX) -> str:
    """Returns the key of the stream in Redis that has an entry for each new marker of a service."""
    return f"{prefix}stream:{service}"


class Layout(enum.StrEnum):
    """Which markers writers store, and which ones monitors look for. See the top of this module."""

    DEFAULT = "default"
    COMPAT_MAIN = "compat-main"
    """As the branch `main` of the original Rendezvous. Choose it only while writers or monitors of
    the original use the same datastore."""
    COMPAT_WORDS23 = "compat-words23"
    """As the branch `words23` of the original Rendezvous."""

    @property
    def is_compat(self) -> bool:
        """Whether this is a layout of the original."""
        return self is not Layout.DEFAULT

    @property
    def bid_name(self) -> str:
        """The name of the column (MySQL), attribute (DynamoDB) or metadata (S3) with the branch."""
        return "rdv_bid" if self is Layout.COMPAT_WORDS23 else "rv_bid"


COMPAT_TTL_WARNING = (
    "writers of the original Rendezvous store markers that expire after 30 minutes, which is less"
    " than the lifetime of an open branch; if a monitor or the replication is down for longer, the"
    " branches of that time stay open until they expire; use the default layout as soon as possible"
)
"""Redis: what monitors cannot see in a compat layout (V17)."""
COMPAT_TABLE = "blobs-rendezvous"
"""MySQL, in a compat layout: the table whose rows have the data and its branch."""
COMPAT_OVERWRITE_WARNING = (
    "in the layouts of the original Rendezvous, an item names only the branch that wrote it last;"
    " if an overwrite comes before the monitor has found the earlier write, the branch of that"
    " write stays open until it expires; use the default layout as soon as possible"
)
"""MySQL, DynamoDB: what monitors cannot see in a compat layout (V12)."""
COMPAT_OBJECT_WARNING = (
    "writers of the original Rendezvous do not mark their objects, so any object with the key"
    " counts as visible, even the one that the write replaces; after an overwrite, readers may"
    " still get the old object; use the default layout as soon as possible"
)
"""S3: what monitors cannot see in a compat layout."""


def bid_of(branch_id: str, request_id: str) -> str:
    """Returns the id by which clients of the original know a branch."""
    suffix = f":{request_id}"
    return branch_id if branch_id.endswith(suffix) else branch_id + suffix


def dynamodb_index(layout: Layout = Layout.DEFAULT) -> dict[str, Any]:
    """Returns the definition of the index with which monitors find branches without a locator."""
    return {
        "IndexName": f"{layout.bid_name}-index",
        "KeySchema": [{"AttributeName": layout.bid_name, "KeyType": "HASH"}],
        "Projection": {"ProjectionType": "INCLUDE", "NonKeyAttributes": [DYNAMODB_BRANCHES]},
    }


class ListedBranch(NamedTuple):
    """A branch in the list that an item carries.

    Each overwrite copies the list and adds its own branch. So it hides no older branch (V12), and
    whoever sees a branch in the list sees its write or a later one.
    """

    branch_id: str
    request_id: str
    written_at_s: int
    """Unix time."""

    def __str__(self) -> str:
        return f"{self.branch_id};{self.request_id};{self.written_at_s}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Reads the text form.

        Raises:
            ValueError: It is malformed.
        """
        branch_id, request_id, written_at_s = text.split(";")
        return cls(branch_id, request_id, int(written_at_s))


def s3_marker_key(branch_id: str) -> str:
    """Returns the key of the marker object of a branch."""
    # Some servers normalize paths, so `/` and `..` must not appear in a name.
    return S3_MARKER_PREFIX + quote(branch_id, safe="").replace(".", "%2E")


def branch_id_of(entry: str) -> str:
    """Returns the branch id in the text form of a `ListedBranch`."""
    return entry.partition(";")[0]


def encode_dynamodb_item(table: str, key: DynamoDbKey) -> bytes:
    """Returns the locator of a branch that writes the item with this key."""
    texts = {
        name: {kind: _to_text(part) for kind, part in value.items()} for name, value in key.items()
    }
    item = {table: texts}
    return json.dumps(item, ensure_ascii=False, separators=(",", ":"), sort_keys=True).encode()


def decode_dynamodb_item(locator: bytes) -> tuple[str, DynamoDbKey]:
    """Returns the table and the key that a locator names.

    Raises:
        ValueError: It is not the locator of an item in DynamoDB.
    """
    try:
        ((table, key),) = json.loads(locator).items()
        return table, {
            name: {kind: b64decode(text) if kind == "B" else text for kind, text in value.items()}
            for name, value in key.items()
        }
    except (AttributeError, TypeError) as error:
        raise ValueError("not the key of an item") from error


def dynamodb_identity(key: DynamoDbKey) -> Hashable:
    """Returns a value that is equal for all spellings of a key, such as the numbers 5 and 5.0.

    Raises:
        ValueError: The key is malformed.
    """
    try:
        return frozenset(
            (name, kind, Decimal(str(part)) if kind == "N" else part)
            for name, value in key.items()
            for kind, part in value.items()
        )
    except (ArithmeticError, TypeError) as error:
        raise ValueError("not the key of an item") from error


def _to_text(part: str | bytes) -> str:
    return part if isinstance(part, str) else b64encode(part).decode()
