"""The handshake: what two nodes tell each other when a connection opens, after any TLS handshake.

The node that dialed sends a `hello`. The other one answers with its own handshake:

- `welcome`: the caller may send messages on this connection;
- `noted`: the caller, or the answering node, is not admitted to the cluster yet. The connection
  ends;
- `refused`, with the reason. The connection ends.

A member that hears from a new directory that its cluster has admitted sends an `invitation` with
the members of the cluster after `noted`. Both sides refuse a peer that is too old.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import astuple, dataclass, replace
from typing import cast

from rendezvous_raft.cluster.replication.machines import (
    METADATA_STORE,
    cluster_fields,
    other_machine,
)
from rendezvous_raft.cluster.replication.raft.links import wire
from rendezvous_raft.cluster.replication.raft.links.messages import (
    Frame,
    FrameError,
    is_node_name,
    split_address,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import NO_EPOCH, UNNAMED, Birth, Epoch
from rendezvous_raft.protocol.compatibility import PREVIOUS_RELEASE, RELEASE
from rendezvous_raft.tls.protection import Protection

HANDSHAKE_VERSION = 1
NOT_LISTED = -1
"""The value of `Handshake.receiver_directory` if the receiver is no member."""
_FIELDS = wire.fields_of(wire.Introduction, required=True)
_OPTIONAL_FIELDS = wire.fields_of(wire.HandshakeMessage, required=False)
_INVITATION_FIELDS = wire.fields_of(wire.Invitation, required=True)
_NUMBER_MAX = 2**64 - 1


class OtherMachine(FrameError):
    """The peer replicates another kind of state machine."""


@dataclass(frozen=True, slots=True)
class Handshake:
    """One node's half of a handshake: who the node is, and what it knows about the receiver."""

    name: str
    address: str
    """Where other members can dial it, host:port."""
    birth: Birth = UNNAMED
    """Its data directory."""
    identity: int = 0
    """The identity of its cluster; 0 if it has none yet."""
    is_member: bool = True
    """Whether its directory is admitted, so that it takes part in Raft."""
    leader_term: int = 0
    """The term in which it leads the cluster, so that it knows who the members are; 0 if it does
    not lead."""
    epoch: Epoch = NO_EPOCH
    """The run of its directory."""
    receiver_directory: int = 0
    """The number of the receiver's admitted directory (`seat` on the wire); 0 if it is not known,
    and `NOT_LISTED` if the receiver is no member."""
    heard: tuple[int, Epoch] = (0, NO_EPOCH)
    """The number of a directory of the receiver, and the newest epoch that was heard from it."""
    listed: int = 0
    """A new directory: a hash of the names in its settings, and of who votes."""
    absent: int = 0
    """A new directory: the members without which an operator wants to bootstrap the cluster, as
    bits. Bit 0 is the first name in the sorted list."""
    proposal: int = 0
    """A new directory: the identity that it proposes; 0 if it has not heard every member."""
    answering: bool = False
    """Whether it calls only to answer a member that it does not know."""
    command_version: int = 1
    """The highest version of commands that it can apply."""
    state_bytes_max: int = _NUMBER_MAX
    """How large the state may get before it no longer fits into the memory of this node."""
    expiry: tuple[int, ...] = ()
    """Its values of `EXPIRY_LIMITS`."""
    protection: Protection | None = None
    """Its settings for TLS, roles and revocation."""
    weakness: str = ""
    """Why its protection falls short of the receiver's. The receiver fills this in."""


def encode_handshake(
    handshake: Handshake,
    *,
    cluster_id: str,
    receiver: str,
    kind: wire.HandshakeKind = "hello",
    machine: str = METADATA_STORE,
) -> wire.HandshakeMessage:
    """Returns a handshake as a message."""
    cluster = cluster_fields(cluster_id, machine)
    message: wire.HandshakeMessage = {
        "type": kind,
        "version": HANDSHAKE_VERSION,
        "cluster": cluster["cluster"],
        "to": receiver,
        "from": handshake.name,
        "address": handshake.address,
        "incarnation": handshake.birth.incarnation,
        "founding": handshake.birth.may_bootstrap,
        "answering": handshake.answering,
        "commands": handshake.command_version,
        "state_bytes_max": handshake.state_bytes_max,
        # Upgrade from 0.11.0: it refuses a member without this field as too old.
        "size_version": 2,
        "identity": handshake.identity,
        "is_member": handshake.is_member,
        "leader_term": handshake.leader_term,
        "epoch": handshake.epoch,
        "seat": handshake.receiver_directory,
        "heard": (handshake.heard[0], *handshake.heard[1]),
        "listed": handshake.listed,
        "absent": handshake.absent,
        "proposal": handshake.proposal,
    }
    if machine != METADATA_STORE:
        message["machine"] = cluster["machine"]
    if handshake.expiry:
        message["expiry"] = handshake.expiry
    if handshake.protection:
        # Without names and `cluster_id`, because a handshake must fit into a kilobyte.
        message["protection"] = astuple(handshake.protection)[1:]
    return message


def decode_handshake(
    frame: Frame,
    *,
    cluster_id: str,
    receiver: str,
    kind: wire.HandshakeKind = "hello",
    machine: str = METADATA_STORE,
) -> Handshake:
    """Reads a handshake.

    Raises:
        FrameError: the message is not such a handshake, or is for another cluster or member.
        OtherMachine: it is from another kind of state machine.
    """
    if (other := frame.get("machine", METADATA_STORE)) != machine:
        raise OtherMachine(f"the peer {other_machine(other, machine)}")
    if frame.get("type") == kind and "identity" not in frame:
        raise _too_old("the peer")
    expected = (kind, HANDSHAKE_VERSION, cluster_fields(cluster_id, machine)["cluster"], receiver)
    found = tuple(frame.get(key) for key in ("type", "version", "cluster", "to"))
    if found != expected:
        raise FrameError(f"the handshake contains {found!r}, expected {expected!r}")
    message = check_handshake(frame)
    name, address = message["from"], message["address"]
    if not is_node_name(name):
        raise FrameError(f"the handshake contains {name!r:.100} for 'from'")
    if name == receiver:
        raise FrameError(f"the caller has this member's own name, {name!r}")
    try:
        split_address(address)
    except ValueError:
        raise FrameError(f"{name!r} sent the invalid address {address!r:.100}") from None
    handshake = _read_fields(message)
    protection: Sequence[object] | None = message.get("protection")
    if protection is None:
        return handshake
    return replace(handshake, protection=_read_protection(cluster_id, protection))


def check_version(peer: Handshake, *, floor: int, in_use: int) -> None:
    """Raises `FrameError`, with the upgrade step, if a peer cannot apply the cluster's commands.

    Args:
        peer: its handshake.
        floor: the highest version of commands of the previous release.
        in_use: the version that the cluster has activated.
    """
    if peer.command_version < floor:
        raise _too_old(peer.name)
    if peer.command_version < in_use:
        raise FrameError(
            f"{peer.name} knows commands up to version {peer.command_version}, but the cluster uses"
            f" version {in_use}; upgrade {peer.name} to {RELEASE}"
        )


def _too_old(name: str) -> FrameError:
    return FrameError(
        f"{name} runs a release before {PREVIOUS_RELEASE}. Upgrade every member to"
        f" {PREVIOUS_RELEASE} first, or stop all members and start them with {RELEASE}"
        " (docs/upgrading.md)"
    )


def check_handshake(frame: Frame) -> wire.HandshakeMessage:
    """Returns a frame as a handshake.

    Raises:
        FrameError: a field is missing, or has another type.
    """
    for key, kind in (_FIELDS | _OPTIONAL_FIELDS).items():
        if key in _FIELDS or key in frame:
            _check_field(key, frame.get(key), kind)
    return cast("wire.HandshakeMessage", frame)


def _read_protection(cluster_id: str, fields: object) -> Protection:
    match fields:
        case [
            bool(grpc),
            bool(raft),
            bool(http),
            str(authorization),
            bool(has_list),
            int(count),
            str(digest),
            [*roles],
            *_,  # of later versions
        ] if all(isinstance(role, str) for role in roles):
            names = tuple(map(str, roles))
            return Protection(
                cluster_id, grpc, raft, http, authorization, has_list, count, digest, names
            )
    raise FrameError(f"the handshake contains {fields!r:.100} for 'protection'")


def _read_fields(message: wire.Introduction) -> Handshake:
    epoch, heard = message["epoch"], message["heard"]
    if len(epoch) != 2 or len(heard) != 3:
        raise FrameError(f"the handshake contains the epochs {epoch!r} and {heard!r}")
    for number in (*epoch, *heard):
        _check_field("epoch", number, int)
    expiry: Sequence[int] = message.get("expiry", [])
    for number in expiry:
        _check_field("expiry", number, int)
    return Handshake(
        message["from"],
        message["address"],
        Birth(message["incarnation"], may_bootstrap=message["founding"]),
        identity=message["identity"],
        is_member=message["is_member"],
        leader_term=message["leader_term"],
        epoch=Epoch(*epoch),
        receiver_directory=message["seat"],
        heard=(heard[0], Epoch(*heard[1:])),
        listed=message["listed"],
        absent=message["absent"],
        proposal=message["proposal"],
        answering=message["answering"],
        command_version=message["commands"],
        state_bytes_max=message["state_bytes_max"],
        expiry=tuple(expiry),
    )


def _check_field(key: str, value: object, kind: type) -> None:
    # `type` and not `isinstance`, because a bool is an int to Python.
    fits = type(value) is kind
    if fits and isinstance(value, int):
        fits = (NOT_LISTED if key == "seat" else 0) <= value <= _NUMBER_MAX
    if not fits:
        raise FrameError(f"the handshake contains {value!r} for {key!r}")


def encode_invitation(membership: bytes) -> wire.Invitation:
    """Returns the invitation of a new directory as a message.

    Args:
        membership: the members, as `encode_membership` writes them.
    """
    return {"type": "invitation", "membership": membership}


def decode_invitation(frame: Frame) -> bytes:
    """Returns the membership in an invitation. Raises `FrameError` for any other message."""
    fits = all(type(frame.get(key)) is kind for key, kind in _INVITATION_FIELDS.items())
    if frame["type"] != "invitation" or not fits:
        raise FrameError(
            "only an invitation can follow the handshake of a node that is not admitted"
        )
    return cast("wire.Invitation", frame)["membership"]
