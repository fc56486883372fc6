"""Each parser of text returns a value or raises its documented error, whatever the text is.

The texts are valid examples with pieces removed, repeated and inserted. Raft frames, log entries
and snapshots have such tests in tests/cluster/replication.
"""

from __future__ import annotations

import random
import re
from contextlib import suppress
from functools import partial
from urllib.parse import urlencode

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft._proto.rendezvous.v1 import metadata_service_pb2 as pb
from rendezvous_raft.base.settings import inputs, urls
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.cluster.replication.raft.links.messages import split_address
from rendezvous_raft.cluster.server.api import convert, fields, json_api
from rendezvous_raft.cluster.server.compat import bids
from rendezvous_raft.context import RendezvousContext, Session, baggage
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument.sql.language.statements import describe
from rendezvous_raft.propagation.cookie import BrowserCookie
from rendezvous_raft.propagation.messages import find_context
from rendezvous_raft.propagation.shared_caches import sharing_of
from rendezvous_raft.protocol import counters, horizon, markers, shard_map
from rendezvous_raft.protocol.hooks import HookQuery
from rendezvous_raft.shims.dynamodb_expressions import enclose

ID = "posts-01J8ZQ4X5T6V7W8X9Y0Z1A2B3C"
CONTEXT = f"1;r=r1;z=a%20b;v=7;c=0123456789abcdef;q={ID},b;m=pg%2F1!{ID}!c,!d;u=likes-;e=o!f;x=g"
COOKIES = BrowserCookie(secret="s" * 32, timeout_s=1, max_age_s=86_400)
COOKIE = COOKIES.extend("", RendezvousContext.decode(CONTEXT), is_secure=False).partition(";")[0]
TOKEN = COOKIE.partition("=")[2]
URL = "postgresql+psycopg://me:p%40@s@[::1]:5432,db:1/shop?user=a@b&password=x#y"
SQL = (
    "use `a`; /* a /* b */ */ WITH x AS (DELETE FROM \"t\") SELECT f($a$b$a$, E'\\'', %(n)s, $1)"
    " -- c\n; set local a.b = 1; /*!5 xa commit 'x', 0x1 */; # d\ncommit prepared 'x'"
)
ODD = [*"\0\n \t%\\'\"@:;,=&![]{}()-_.0e²٣İ\udcff", "%ff", "9" * 30, "1e999", "null"]


def read_context(text):
    if (context := RendezvousContext.decode(text)) and context.fits:
        assert RendezvousContext.decode(context.encode()) == context


def read_headers(text):
    if context := RendezvousContext.from_headers(
        [("rendezvous-context", one) for one in text.split()]
    ):
        assert len(context.encode()) <= 2_048


def read_baggage(text):
    RendezvousContext.from_headers({"baggage": text})
    assert baggage.find(baggage.merged(text, ["1;r=new"])) in {"1;r=new", ""}


def read_cookie(text):
    session = Session(RendezvousContext("r2"))
    COOKIES.receive(text, session)
    assert TOKEN in text or session.needs.earlier is None


def read_id(text):
    horizon.may_be_covered([text], 0)
    counters.counter_of(text, "rv:")
    shard_map.with_hint(text, text)
    shard_map.is_generated(text)
    assert fields.are_ids([fields.check_id(text, "id")])


def read_duration(text):
    assert 0 <= inputs.parse_seconds(text) < float("inf")


def read_address(text):
    assert 0 <= Address.parse(text).port < 65_536


def read_json(message_class, text):
    json_api._parse(text.encode(errors="surrogateescape"), message_class())


NEVER = ()
PARSERS = {
    "context": (read_context, NEVER, CONTEXT),
    "context-headers": (read_headers, NEVER, f"{CONTEXT} 1;r=r1;m=o!h"),
    "baggage": (read_baggage, NEVER, "a=b;c, rendezvous = 1%3Br%3Dr1;p ,d=e"),
    "cookie": (read_cookie, NEVER, f"a=b; {COOKIE}; c"),
    "token": (lambda text: read_cookie(COOKIES.with_tokens("", text)), NEVER, f"{TOKEN}, a.b"),
    "message": (
        find_context,
        NEVER,
        '{"Records":[{"body":"{\\"rid\\":\\"r\\",\\"rv_acsl\\":\\":0\\"}","Metadata":{"a":[1]}}]}',
    ),
    "cache-control": (
        lambda text: sharing_of("GET", [("cache-control", text)]),
        NEVER,
        'max-age=60, s-maxage="1", no-cache="a,b"',
    ),
    "expires": (
        lambda text: sharing_of("GET", [("expires", text)]),
        NEVER,
        "Wed, 21 Oct 2037 07:28:00 +0100",
    ),
    "postgresql": (partial(describe, is_mysql=False), NEVER, SQL),
    "mysql": (partial(describe, is_mysql=True), NEVER, SQL),
    "dynamodb-condition": (enclose, NEVER, "(a = :b) AND (size(#c) > :d)"),
    "locator": (
        lambda text: markers.decode_dynamodb_item(text.encode(errors="surrogateescape")),
        ValueError,
        markers.encode_dynamodb_item("t", {"a": {"B": b"b"}, "c": {"N": "1"}}).decode(),
    ),
    "url": (urls.normalize_url, ValueError, URL),
    "masking": (urls.hide_passwords, NEVER, f"{URL} redis://:a"),
    "list": (inputs.parse_list, ValueError, f"[a=redis://b, {URL}]"),
    "quoted-list": (inputs.parse_list, ValueError, "[\"a\", ['b']]"),
    "duration": (read_duration, ValueError, "1.5 min 30s"),
    "address": (read_address, ValueError, "[::1]:7600"),
    "raft-address": (split_address, ValueError, "a.example:7602"),
    "id": (read_id, InvalidArgument, ID),
    "bid": (lambda text: bids.full_bid(text, "r", "bid"), InvalidArgument, "rv_n1_1:r"),
    "page-token": (convert.page_position, InvalidArgument, "12"),
    "hook": (HookQuery.parse, InvalidArgument, "service=a&service=%62&timeout=1s&path=/?a&b"),
    "json-write": (
        partial(read_json, pb.RegisterBranchesRequest),
        InvalidArgument,
        '{"branches":[{"regions":["eu"],"locator":"YQ==","monitored":true}]}',
    ),
    "json-read": (
        partial(read_json, pb.WaitRequestRequest),
        InvalidArgument,
        '{"timeout":"1.5s","minRevision":7,"consistency":1,"scope":{}}',
    ),
}


def pieces_of(text):
    return re.findall(r"\w+|.", text, re.DOTALL)


def changed(example, rng):
    pieces = pieces_of(example)
    others = pieces + ODD
    for _ in range(rng.randint(1, 3)):
        start = rng.randint(0, len(pieces))
        part = slice(start, start + rng.choice([0, 1, 1, 4]))
        pieces[part] = rng.choice([[], pieces[part] * rng.choice([2, 40]), [rng.choice(others)]])
    return "".join(pieces)


@pytest.mark.parametrize("name", PARSERS)
def test_any_text_gives_a_value_or_the_documented_error(name, seed):
    parse, error, example = PARSERS[name]
    parse(example)
    rng = random.Random(seed)
    for _ in range(500):
        with suppress(error):
            parse(changed(example, rng))


@pytest.mark.parametrize(
    ("name", "start", "piece"),
    [
        ("masking", "", "://:"),
        ("hook", "timeout=", "://:"),
        ("address", "", "://:"),
        ("mysql", "use a; ", "$use"),
        ("quoted-list", '["a",', "["),
        ("baggage", "rendezvous", ", "),
    ],
)
def test_a_parser_gets_through_a_long_repetition(name, start, piece):
    """A parser with quadratic time would need an hour, and so would exceed the suite's timeout."""
    parse, error, _ = PARSERS[name]
    with suppress(error):
        parse(start + piece * 300_000 + "a")


@given(st.integers(0, 4), st.integers(0, 59_999), st.lists(st.text(min_size=1), unique=True))
def test_a_hook_reads_what_a_proxy_sends(minutes, ms, services):
    text = urlencode({"timeout": f"{minutes}m {ms}ms", "service": services}, doseq=True)
    query = HookQuery.parse(f"{text}&path=/?service=other")
    assert (round(query.timeout_s * 1_000), [*query.services]) == (minutes * 60_000 + ms, services)


@given(st.text(min_size=1, max_size=100))
def test_baggage_keeps_any_text(text):
    assert baggage.find(baggage.merged("my-rendezvous=a, b=rendezvous=c", [text])) == text
