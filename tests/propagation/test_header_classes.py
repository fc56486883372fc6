"""Every function that reads headers finds the same context, whichever library holds them."""

from __future__ import annotations

import email
import email.policy
import http.client
import io
import urllib.request
import wsgiref.headers

import grpc
import multidict
import pytest

from rendezvous_raft import RendezvousContext, current_context, use_context
from rendezvous_raft.propagation import find_context, update_context

NAME = "Rendezvous-Context"
FIRST, SECOND, FOREIGN = "1;r=r1;v=7;q=a", "1;r=r1;v=9;q=b", "1;r=r2;v=3"


def on_the_wire(pairs):
    return "".join(f"{name}: {value}\r\n" for name, value in pairs).encode() + b"\r\n"


CLASSES = {
    "http.client": lambda pairs: http.client.parse_headers(io.BytesIO(on_the_wire(pairs))),
    "email": lambda pairs: email.message_from_bytes(on_the_wire(pairs), policy=email.policy.HTTP),
    "wsgiref": wsgiref.headers.Headers,
    "grpc.aio": lambda pairs: grpc.aio.Metadata(*pairs),
    "aiohttp": multidict.CIMultiDict,
}


def after_update(headers, on_dropped):
    with use_context(RendezvousContext("r1", min_revision=1)):
        update_context(headers, on_dropped=on_dropped)
        return current_context()


@pytest.fixture(params=[RendezvousContext.from_headers, find_context, after_update])
def read(request):
    """Returns the branches that one of the functions finds in headers, and what it has dropped."""

    def read(headers):
        dropped = []
        context = request.param(headers, on_dropped=dropped.append)
        return set(context.unacknowledged if context else ()), dropped

    return read


@pytest.mark.parametrize("make", [*CLASSES.values(), list, iter], ids=[*CLASSES, "list", "iter"])
def test_all_context_headers_count(read, make):
    assert read(make([])) == read(make([("To", "someone")])) == (set(), [])
    assert read(make([("Host", "shop"), (NAME, FIRST)])) == ({"a"}, [])
    assert read(make([(NAME, FIRST), ("Host", "shop"), (NAME, SECOND)])) == ({"a", "b"}, [])
    baggage = RendezvousContext.decode(FIRST).to_headers(baggage="")["baggage"]
    assert read(make([("baggage", baggage), ("baggage", "user=ann")])) == ({"a"}, [])


@pytest.mark.parametrize("name", CLASSES)
def test_contexts_of_two_requests_count_as_damaged(read, name):
    assert read(CLASSES[name]([(NAME, FOREIGN), (NAME, FIRST)]))[1] == ["malformed"]


def test_white_space_around_a_value_does_not_count(read):
    assert read(CLASSES["http.client"]([(NAME, f"\r\n {FIRST} \t")])) == ({"a"}, [])


def test_a_request_of_urllib_has_its_context(read):
    request = urllib.request.Request("http://127.0.0.1/", headers={NAME: FIRST})
    assert read(request.headers) == read(request.header_items()) == ({"a"}, [])


def test_a_kafka_producer_may_append_the_context_of_another_request():
    headers = [(NAME, FOREIGN.encode()), (NAME, FIRST.encode())]
    assert find_context(headers) == RendezvousContext.decode(FIRST)


@pytest.mark.parametrize("wrong", [7, FIRST, [NAME], [(NAME, FIRST, "")]])
def test_what_is_no_headers_is_reported_and_raises_nothing(read, wrong):
    assert read(wrong)[1] == ["shape"]


def test_none_has_no_context(read):
    assert read(None) == (set(), [])


def test_a_wsgi_environment_gives_its_context():
    sent = RendezvousContext("post-1")
    environ = {"wsgi.version": (1, 0), "HTTP_RENDEZVOUS_CONTEXT": sent.encode()}
    assert RendezvousContext.from_headers(environ) == sent
