"""How a client is created: from arguments, and from the environment."""

from __future__ import annotations

import inspect

import pytest

from rendezvous_raft.client import AsyncClient, Client
from rendezvous_raft.client.transport import parse_endpoints
from rendezvous_raft.errors import InvalidArgument


def test_methods_take_at_most_one_positional_argument() -> None:
    """Two strings in a row are easily swapped. The exceptions read like a sentence."""
    more_than_one = {}
    for name, method in inspect.getmembers(Client, inspect.isfunction):
        if name.startswith("_"):
            continue
        parameters = list(inspect.signature(method).parameters.values())[1:]
        positional = [p.name for p in parameters if p.kind is p.POSITIONAL_OR_KEYWORD]
        if len(positional) > 1:
            more_than_one[name] = positional
    assert more_than_one == {
        "close_branch": ["branch_id", "region"],
        "subscribe": ["service", "region"],
    }


@pytest.mark.parametrize("cls", [AsyncClient, Client])
def test_the_environment_makes_a_client(cls: type[AsyncClient | Client]) -> None:
    client = cls.from_env(
        {
            "RENDEZVOUS_ENDPOINTS": "eu-1:7000, eu-2:7000,",
            "RENDEZVOUS_REGION": "eu",
            "RENDEZVOUS_TIMEOUT": "2.5",
        }
    )
    assert client.endpoints == ("eu-1:7000", "eu-2:7000")
    assert client.region == "eu"
    assert client._default_timeout_s == 2.5
    assert cls.from_env({"RENDEZVOUS_ENDPOINTS": "a:1"})._default_timeout_s == 10.0


@pytest.mark.parametrize(
    ("environ", "field"),
    [
        ({}, "RENDEZVOUS_ENDPOINTS"),
        ({"RENDEZVOUS_ENDPOINTS": " "}, "RENDEZVOUS_ENDPOINTS"),
        ({"RENDEZVOUS_ENDPOINTS": "a:1", "RENDEZVOUS_TIMEOUT": "soon"}, "RENDEZVOUS_TIMEOUT"),
        ({"RENDEZVOUS_ENDPOINTS": "a:1", "RENDEZVOUS_TIMEOUT": "0"}, "timeout"),
        ({"RENDEZVOUS_ENDPOINTS": "a"}, "endpoints"),
        ({"RENDEZVOUS_ENDPOINTS": "a:1", "RENDEZVOUS_TLS_CERT": "c.pem"}, "tls_ca"),
        ({"RENDEZVOUS_ENDPOINTS": "a:1", "RENDEZVOUS_TLS_CA": "/missing.pem"}, "tls_ca"),
    ],
)
def test_a_malformed_environment_is_refused_by_name(environ: dict[str, str], field: str) -> None:
    with pytest.raises(InvalidArgument) as caught:
        Client.from_env(environ)
    assert caught.value.details["field"] == field


def test_endpoints_come_as_text_or_sequence() -> None:
    assert parse_endpoints("a:1,b:2,a:1") == ("a:1", "b:2")
    assert parse_endpoints(["[::1]:1"]) == ("[::1]:1",)
    for malformed in (
        "", [], ["a"], ["a:x"], [":1"], "a:1,b", "a:0", "a:65536", "http://a:7600", "a:7600/",
        "::1:7600", "dns:///a:7600", "a b:1", "user@a:1",
    ):  # fmt: skip
        with pytest.raises(InvalidArgument, match=r"^endpoints: "):
            parse_endpoints(malformed)
