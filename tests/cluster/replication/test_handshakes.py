"""Handshakes between nodes, of this version and of versions before the cluster identity."""

from __future__ import annotations

from dataclasses import fields
from typing import Any

import pytest

from rendezvous_raft.cluster.replication.raft.links.handshakes import (
    NOT_LISTED,
    Handshake,
    check_version,
    decode_handshake,
    decode_invitation,
    encode_handshake,
    encode_invitation,
)
from rendezvous_raft.cluster.replication.raft.links.messages import (
    HANDSHAKE_BYTES_MAX,
    FrameError,
    FrameReader,
    encode_frame,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import Birth, Epoch
from rendezvous_raft.protocol.limits import EXPIRY_LIMITS, LIMIT_RANGES
from rendezvous_raft.tls.protection import Protection

NUMBER_MAX = 2**64 - 1
HANDSHAKE = Handshake(
    name="b",
    address="10.0.2.10:7602",
    birth=Birth(7, may_bootstrap=False),
    identity=0x9F3A51C07BE2D486,
    is_member=False,
    leader_term=3,
    epoch=Epoch(4, 5),
    receiver_directory=6,
    heard=(8, Epoch(9, 10)),
    listed=11,
    absent=12,
    proposal=13,
    answering=True,
    command_version=14,
    state_bytes_max=15,
    expiry=(17, 18),
    protection=Protection("rendezvous", True, False, True, "audit", True, 16, "ab", ("client",)),
)
"""Every field differs from its default."""


def received(handshake: Handshake = HANDSHAKE, *, kind: str = "hello") -> dict[str, Any]:
    """Returns a handshake for `a` as it arrives there."""
    message = encode_handshake(handshake, cluster_id="rendezvous", receiver="a", kind=kind)
    (arrived,) = FrameReader(HANDSHAKE_BYTES_MAX).feed(encode_frame(message))
    return arrived


def read(message: dict[str, Any], *, kind: str = "hello") -> Handshake:
    return decode_handshake(message, cluster_id="rendezvous", receiver="a", kind=kind)


@pytest.mark.parametrize("kind", ["hello", "welcome", "noted", "refused"])
def test_a_handshake_arrives_as_it_was_sent(kind: str) -> None:
    default = Handshake("b", "b:1")
    for field in fields(Handshake):
        if field.name not in ("name", "address", "weakness"):
            assert getattr(HANDSHAKE, field.name) != getattr(default, field.name), field.name
    assert read(received(kind=kind), kind=kind) == HANDSHAKE
    assert read(received(default, kind=kind), kind=kind) == default


def test_a_node_that_is_not_listed_learns_it() -> None:
    assert read({**received(), "seat": NOT_LISTED}).receiver_directory == NOT_LISTED


@pytest.mark.parametrize("value", [None, 1, "x", {}, ["x", 1], [1, -1], [1, True]])
def test_the_limits_of_expiry_are_a_list_of_numbers_of_any_length(value: object) -> None:
    with pytest.raises(FrameError, match="expiry"):
        read({**received(), "expiry": value})


@pytest.mark.parametrize("key", sorted({*received()} - {"version", "expiry"}))
def test_a_field_with_another_type_or_range_is_refused(key: str) -> None:
    valid = received()[key]
    for value in (None, -2, 1.0, 1, True, "x", b"x", [], {}, [1], ["x", 1], [1, -1], [1, 1, True]):
        if type(value) is not type(valid) or value == -2 or isinstance(valid, list):
            with pytest.raises(FrameError, match="handshake contains"):
                read({**received(), key: value})


@pytest.mark.parametrize("key", sorted({*received()} - {"protection", "expiry", "size_version"}))
def test_a_field_that_is_missing_is_refused(key: str) -> None:
    message = received()
    del message[key]
    with pytest.raises(FrameError, match="release before" if key == "identity" else "handshake"):
        read(message)


@pytest.mark.parametrize(
    ("changed", "error"),
    [
        ({"cluster": "other"}, "expected"),
        ({"to": "c"}, "expected"),
        ({"version": 2}, "expected"),
        ({"type": "welcome"}, "expected"),
        ({"from": "a"}, "own name"),
        ({"from": "b\n"}, "contains"),
        ({"address": "nowhere"}, "invalid address 'nowhere'"),
        ({"address": "b:65536"}, "invalid address"),
    ],
)
def test_a_handshake_for_somebody_else_is_refused(changed: dict[str, Any], error: str) -> None:
    with pytest.raises(FrameError, match=error):
        read({**received(), **changed})


def test_the_longest_handshake_fits() -> None:
    """Settings allow names of 64 characters. A host name in DNS has at most 253."""
    number = NUMBER_MAX
    longest = Handshake(
        name="b" * 64,
        address=f"{'h' * 253}:65535",
        birth=Birth(number),
        identity=number,
        leader_term=number,
        epoch=Epoch(number, number),
        receiver_directory=number,
        heard=(number, Epoch(number, number)),
        listed=number,
        absent=number,
        proposal=number,
        command_version=number,
        expiry=tuple(LIMIT_RANGES[name][1] for name in EXPIRY_LIMITS),
        protection=Protection(
            "c" * 64, True, True, True, "enforce", True, number, "d" * 8, ("client", "monitor")
        ),
    )
    message = encode_handshake(longest, cluster_id="c" * 64, receiver="a" * 64, kind="refused")
    (arrived,) = FrameReader(HANDSHAKE_BYTES_MAX).feed(encode_frame(message))
    found = decode_handshake(arrived, cluster_id="c" * 64, receiver="a" * 64, kind="refused")
    assert found == longest


def test_an_invitation_contains_the_members() -> None:
    (arrived,) = FrameReader().feed(encode_frame(encode_invitation(b"members")))
    assert decode_invitation(arrived) == b"members"


@pytest.mark.parametrize(
    "message",
    [
        {"type": "invitation"},
        {"type": "invitation", "membership": "text"},
        {"type": "append", "membership": b"members"},
    ],
)
def test_anything_but_an_invitation_is_refused(message: dict[str, Any]) -> None:
    with pytest.raises(FrameError, match="only an invitation"):
        decode_invitation(message)


@pytest.mark.parametrize(
    ("changed", "step"),
    [
        ({"commands": 6}, "b runs a release before .* Upgrade every member to .* or stop all"),
        ({"commands": 7}, "up to version 7, but the cluster uses version 8; upgrade b to"),
    ],
)
def test_a_peer_that_cannot_apply_the_commands_learns_what_to_do(changed, step) -> None:
    with pytest.raises(FrameError, match=step):
        check_version(read(received() | changed), floor=7, in_use=8)


def test_a_peer_takes_part_without_size_version() -> None:
    message = received()
    del message["size_version"]
    assert read(message) == read(received())


@pytest.mark.parametrize(("knows", "in_use"), [(7, 1), (7, 7), (8, 7), (8, 8), (9, 8)])
def test_the_previous_release_takes_part_until_a_newer_version_is_active(knows, in_use) -> None:
    check_version(read(received() | {"commands": knows}), floor=7, in_use=in_use)
