"""Defines the limits of calls, which clients and nodes share. `limits.py` exports them too.

They stand apart from the limits of nodes, whose classes would slow down each start of the SDK.

This module also defines the text of an id, including its ULID. The SDK writes that text, and the
state machine reads it, so a change would alter replicated results.
"""

from __future__ import annotations

import re
from functools import lru_cache

ID_BYTES_MAX = 128
"""Bytes of a request or branch id. Fits a UUID, a ULID with a prefix, or a path."""
ULID_DIGITS = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"
"""They sort as their values do, so times can be compared as text."""
NAMING_DIGITS = "YZ"
"""After the time, either digit says that an id names its server. `proofs/names.py` has the form."""
ULID_LENGTH = 26
TIME_LENGTH = 10
"""The first digits of a ULID, which are the milliseconds since the epoch."""
ULID_PATTERN = f"0[1-3][{ULID_DIGITS}]{{24}}"
"""A ULID of the years 2004 to 2109. The cluster takes any other text for a chosen id."""
GENERATED_ID = "-[0-7][0-9A-HJKMNP-TV-Z]{25}$"
"""Finds the end of an id that has a time. Python, SQL and MongoDB read it in the same way."""
ID_ALPHABET = r"[A-Za-z0-9_.:/@-]"
"""Characters allowed in ids. All are safe in URLs, metric exemplars, SQL text and Redis keys."""
NODE_NAME_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9_.-]{0,63}$"
"""Names of nodes."""
NAME_BYTES_MAX = 128
"""UTF-8 bytes of a service, region, tag or zone."""
LOCATOR_BYTES_MAX = 512
"""Bytes of a branch's locator, such as a bucket and a key."""
BRANCHES_PER_CALL_MAX = 1_000
"""Branches in one RegisterBranches call, closes in one CloseBranches call, and items in one batch
of an Execute stream."""
REGIONS_PER_CALL_MAX = 16_384
"""Regions of all branches of one registration together. Every member applies a registration at
once, and reading 100,000 names takes long enough to cause an election."""
REPORTS_MAX = 1_000
"""The checkpoints in one call of `ReportCheckpoints`."""
EXPLANATION_CHARS_MAX = 500
"""Of one report. A node cuts a longer explanation."""
REQUIRED_BRANCHES_MAX = 64
"""Ids in `required_branches` of one wait."""
SCOPE_SERVICES_MAX = 64
"""Services in the scope of one wait or check."""
SUBSCRIPTION_TAGS_MAX = 64
"""Tags in the filter of one subscription."""
OPEN_BRANCHES_SHOWN_MAX = 10
"""Open branches listed in the result of a wait that timed out."""
PAGE_SIZE_MAX = 1_000
"""Requests on one page of ListRequests."""
PAGE_SIZE_DEFAULT = 100
COMMAND_BYTES_MAX = 512 * 1024
"""Bytes of one encoded command."""
GRPC_MESSAGE_BYTES_MAX = 1024 * 1024
"""Bytes of one gRPC message, in either direction."""
GRPC_WINDOW_BYTES = 4 * GRPC_MESSAGE_BYTES_MAX
"""Bytes that a connection carries before its receiver must acknowledge them, as by default."""
PENDING_MAX = 1_000_000
"""Open branches that one monitor keeps in memory. The service keeps the others until there is
room. New branches may exceed this limit by a tenth."""
CONTEXT_BYTES_MAX = 2_048
"""Bytes of an encoded context. Leaves room in an SQS attribute and in gRPC headers."""
CONTEXT_BRANCHES_MAX = 16
"""Branch ids in a context whose registration is not acknowledged yet."""
DEADLINE_SPREAD = 0.01
"""Registrations share the latest of their deadlines if these differ by at most this part of the
timeout. A client gives each item the time that it has left, so they are rarely equal."""
CLOCK_SKEW_MS_MAX = 600_000
"""Difference between the clocks of a writer and a node above which the SDK warns."""
BAGGAGE_BYTES_MAX = 8_192
"""Bytes of a W3C `baggage` header. Services may drop a larger one."""
SHARDS_MAX = 64
"""Shards that have not retired. Every monitor keeps a stream to each."""
SHARD_ENDPOINTS_MAX = 16
"""Addresses of one shard in the map."""
SHARD_NOTE_BYTES_MAX = 4_096
"""Bytes of the note in which a scaler keeps its state."""
BRANCHES_PER_REQUEST_MAX = 10_000
"""Branches of one request."""
WAIT_TIMEOUT_MS_MAX = 300_000
"""Longest timeout of a wait, unless the settings of a node name another one."""

_DIGIT_PAIRS = [first + second for first in ULID_DIGITS for second in ULID_DIGITS]
_TO_BASE_32 = bytes(
    b"0123456789abcdefghijklmnopqrstuv?"[ULID_DIGITS.find(chr(byte))] for byte in range(256)
)


@lru_cache(maxsize=256)  # Successive ids differ only in their last digits.
def as_digits(number: int, length: int = TIME_LENGTH) -> str:
    """Returns a number, such as a time in milliseconds, as a ULID has it.

    Example:
        >>> as_digits(33, 3)
        '011'
    """
    last = _DIGIT_PAIRS[number & 1023]
    return as_digits(number >> 10, length - 2) + last if length > len(last) else last[2 - length :]


def ulid_time_ms(ulid: str) -> int:
    """Returns the time that a ULID begins with. Raises `ValueError` for other characters."""
    return int(ulid[:TIME_LENGTH].encode().translate(_TO_BASE_32) or b"0", 32)


@lru_cache(maxsize=1_024)  # expiry asks for each branch
def branch_prefix(service: str) -> str:
    """Returns what new branch ids of a service begin with. The rest of the id has no `-`.

    Characters of the service that an id may not contain become `_`. A long service is cut.
    """
    allowed = re.sub(ID_ALPHABET.replace("[", "[^", 1), "_", service)
    return allowed[: ID_BYTES_MAX - ULID_LENGTH - 1] + "-"


def window_options(grpc_version: str) -> tuple[tuple[str, int], ...]:
    """Returns the gRPC options that fix the window of a connection.

    By default, gRPC follows messages with a ping to measure whether a larger window would help. On
    a connection with few messages, such as that of a worker, this doubles the packets. grpcio
    before 1.74 needs the pings, because it otherwise keeps a window of 64 kB.
    """
    if [*map(int, re.findall(r"\d+", grpc_version))] < [1, 74]:
        return ()
    return (
        ("grpc.http2.bdp_probe", 0),
        ("grpc.http2.lookahead_bytes", GRPC_WINDOW_BYTES),
        ("grpc.http2.max_frame_size", GRPC_WINDOW_BYTES),
    )
