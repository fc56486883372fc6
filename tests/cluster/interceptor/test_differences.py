"""What the replicas compare of an answer, and what a report shows of it."""

from __future__ import annotations

import gzip
import zlib
from types import SimpleNamespace

import pytest
from django.utils.text import compress_string

from rendezvous_raft.cluster.interceptor.differences import Sample, excerpts, request_line
from rendezvous_raft.cluster.interceptor.messages import Answer
from rendezvous_raft.cluster.interceptor.verdict import Verdict

pytestmark = pytest.mark.slow  # it needs Django


def content(body, headers=b"", **options):
    return Answer(200, b"OK", headers, body).content(with_validators=True, **options)


def shown(one, other):
    return excerpts({"a": Sample(200, one), "b": Sample(201, other)})


def test_answers_are_compared_after_decompression():
    text = b"always the same " * 100
    assert content(compress_string(text, max_random_bytes=100)) == text
    assert content(gzip.compress(text[:9], mtime=1) + gzip.compress(text[9:], 1)) == text
    assert content(zlib.compress(text), b"Content-Encoding: deflate\r\n") == text
    assert content(zlib.compress(text, wbits=-15), b"Content-Encoding: deflate\r\n") == text
    assert content(b"", b"Content-Encoding: deflate\r\n") == b""
    assert content(gzip.compress(bytes(10**7)), bytes_max=5) == bytes(5)
    cut = gzip.compress(text)[:-9]
    assert content(cut) == cut
    assert content(b"b", b"Date: today\r\nLocation: /1\r\n") == b"Location: /1\r\nb"


def test_a_report_shows_the_first_bytes_that_differ():
    page = b"x " * 500 + b"<p>Queries took %b</p>"
    found = shown(page % b"27.8ms", page % b"28.1ms")
    assert found["a"].startswith("status 200, at byte 1017: ")
    assert found["a"].endswith("<p>Queries took 27.8ms</p>'")
    assert found["b"].endswith("<p>Queries took 28.1ms</p>'")
    assert shown(b"same", b"same") == {"a": "status 200", "b": "status 201"}
    assert "\x1b" not in shown(b"\x1b[2J\xff", b"")["a"]


@pytest.mark.parametrize(
    ("page", "secret"),
    [
        ('{"password": "letmein", "at": N}', "letmein"),
        ('{"at": N, "api_key": "abcd"}', "abcd"),
        ("at N token=opensesame", "opensesame"),
        ("at N topsecret", "topsecret"),
        ('<input name="csrftoken" value="N4711">', "4711"),
        ("Authorization: Bearer opensesame N", "opensesame"),
        ("id 9f86d081884c7d659a2feaa0c55ad015N", "d0"),
        ("4111111111111111 at N", "4111"),
        ("at N " + "." * 26 + " abcdGh3Jk9LmQ2", "abcd"),
    ],
)
def test_a_report_hides_secrets(page, secret):
    found = shown(*(page.replace("N", digit).encode() for digit in "12"))
    assert [("***" in text, secret in text) for text in found.values()] == [(True, False)] * 2


def test_a_request_is_named_without_its_secrets():
    assert request_line(b"GET /u/cal/1.ics?key=a HTTP/1.1\r\nCookie: b") == "GET /u/cal/1.ics"
    assert request_line(b"PUT http://u:p@h/reset/9f86d081884c7d659a2f HTTP/1.1") == "PUT /reset/***"


@pytest.mark.parametrize(
    ("other", "verdict"),
    [("catching up", "none, because no replica serves"), (None, "deterministically in 5 requests")],
)
async def test_the_verdict_names_replicas_that_are_out_of_service(other, verdict):
    def stand_in(url, problem):
        async def fetch_state():
            return {"command_version": 2, "compared_index": 5, "problem": problem}

        return SimpleNamespace(url=url, fetch_state=fetch_state)

    judge = Verdict([stand_in("http://a", "the worker has ended"), stand_in("http://b", other)])
    await judge.collect()
    assert judge.lines()[0] == "http://a is out of service: the worker has ended"
    assert verdict in judge.lines()[-1]
