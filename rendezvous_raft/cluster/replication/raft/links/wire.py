"""Every message between members, as a type. On the wire, each is a msgpack map with these keys.

The type checker compares senders and handlers with these types, and a receiver validates incoming
messages against them (`messages.py`, `handshakes.py`). A new field must be `NotRequired`, because
the previous release does not send it. The type checker accepts `get` with any key, so assign its
result to something that has a type.

Names follow the Raft paper and Ongaro's thesis where those have one. `term` is the sender's term.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal, NotRequired, TypedDict, get_origin, get_type_hints

from rendezvous_raft.cluster.replication.machines import ClusterFields
from rendezvous_raft.cluster.replication.raft.log.lineage import Tenure
from rendezvous_raft.types import NodeName

VoteKind = Literal["pre_vote", "vote"]
HandshakeKind = Literal["hello", "welcome", "noted", "refused"]

# Elections


class RequestVote(TypedDict):
    """Asks for a vote or a pre-vote (paper 5.2, thesis 9.6)."""

    type: VoteKind
    term: int
    """For a pre-vote and its reply: the term that the candidate would begin."""
    last_index: int
    last_term: int
    transfer: bool
    """Whether the leader asked for this election."""
    incarnation: NotRequired[int]
    """Upgrade from 0.11.0: the receiver's data directory. No receiver uses it."""
    lineage: NotRequired[Sequence[Tenure]]


class PreVoteReply(TypedDict):
    """Grants a pre-vote."""

    type: Literal["pre_vote_reply"]
    term: int
    rivals: NotRequired[list[NodeName]]
    """The other candidates that got a pre-vote from the sender."""


class RequestVoteReply(TypedDict):
    """Grants a vote."""

    type: Literal["vote_reply"]
    term: int
    last_index: NotRequired[int]
    """The end of the voter's log."""


class TimeoutNow(TypedDict):
    """Asks a follower to start an election (thesis 3.10)."""

    type: Literal["timeout_now"]
    term: int
    chosen: NotRequired[bool]
    """Whether an operator named the receiver."""


class Stale(TypedDict):
    """Tells the receiver of a newer term."""

    type: Literal["stale"]
    term: int


# Replication


class CommitFields(TypedDict):
    """What lets a follower commit."""

    commit: int
    """The leader's commit index."""
    durable: NotRequired[int]
    """How far the leader's log is on its disk. Only a paired follower gets it."""


class AppendEntries(CommitFields):
    """Replicates entries, or is a heartbeat (paper 5.3)."""

    type: Literal["append"]
    term: int
    round: int
    """The number of the leader's latest heartbeat. The reply repeats it."""
    prev_index: int
    prev_term: int
    entries: list[tuple[bytes, int]]
    """The payload and the term of each entry."""
    match: NotRequired[int]
    """The last entry that the follower has acknowledged. An old copy of its disk lacks it."""
    match_term: NotRequired[int]
    unheard: NotRequired[bool]
    """Whether the follower has been silent for an election timeout."""
    late: NotRequired[bool]
    """Whether entries reach the follower late."""
    lineage: NotRequired[Sequence[Tenure]]


class Commit(CommitFields):
    """Carries the commit index, and gets no reply."""

    type: Literal["commit"]
    term: int


class Candidacy(TypedDict, total=False):
    """Whether a follower in a preferred region could lead."""

    preference: int
    """The checksum of the follower's `preferred_leader_regions`."""
    can_lead: bool


class StateReport(TypedDict, total=False):
    """The digest of a follower's state at a log index."""

    checked: int
    digest: int
    """0 while the follower computes it."""


class AppendEntriesReply(Candidacy, StateReport):
    """Acknowledges or rejects entries."""

    type: Literal["append_reply"]
    term: int
    round: int
    prev_index: int
    ok: bool
    match: int
    """Up to where the logs agree; 0 if the reply acknowledges nothing."""
    hint: int
    """After a rejection: the index that the leader should try next."""
    pairs: NotRequired[bool]
    """Whether the follower commits by the field `durable`."""
    full_at: NotRequired[int]
    """The end of the follower's log, if its disk is full."""


class Chunk(TypedDict):
    """A part of a snapshot file."""

    index: int
    """The last entry that the snapshot contains. `snapshot_term` is the term of that entry."""
    snapshot_term: int
    offset: int
    size: int
    """Bytes of the whole file."""
    data: bytes


class InstallSnapshot(Chunk):
    """Carries one chunk of a snapshot (paper 7)."""

    type: Literal["snapshot"]
    term: int
    lineage: NotRequired[Sequence[Tenure]]


class InstallSnapshotReply(TypedDict):
    """Says how much of a snapshot has arrived."""

    type: Literal["snapshot_reply"]
    term: int
    round: int
    offset: int
    installed: int
    """Up to where the follower needs no snapshot; 0 while it needs the chunk at `offset`."""


# On behalf of clients


class ReadIndex(TypedDict):
    """Asks the leader for a read index (thesis 6.4)."""

    type: Literal["read"]
    term: int
    read_id: int


class ReadIndexReply(TypedDict):
    """Carries a read index, or 0 for a refusal."""

    type: Literal["read_reply"]
    term: int
    read_id: int
    index: int


class Forward(TypedDict):
    """Forwards a batch of commands to the leader."""

    type: Literal["forward"]
    term: int
    origin: bytes
    sequence: int
    payload: bytes


class ForwardRefused(TypedDict):
    """Says that a forwarded batch is in no log."""

    type: Literal["forward_refused"]
    term: int
    origin: bytes
    sequence: int


class Parked(TypedDict):
    """Names the requests with blocked waits on the sender."""

    type: Literal["parked"]
    term: int
    request_ids: list[str]


class Hurry(TypedDict):
    """Asks the receiver to delay no commands."""

    type: Literal["hurry"]
    term: int


class Busy(TypedDict):
    """Says how busy the sender is, so that the receiver can shed load for it."""

    type: Literal["busy"]
    term: int
    delay_ms: int
    waits_per_s: int
    shedding: bool


ClientMessage = Forward | ForwardRefused | Parked | Hurry | Busy
"""What `client_relay.py` handles."""

# Membership


class Join(TypedDict):
    """Asks the leader to admit a data directory."""

    type: Literal["join"]
    term: int
    name: str
    incarnation: int
    address: NotRequired[str]


class NotMember(TypedDict):
    """Says that the leader does not know the receiver."""

    type: Literal["not_member"]
    term: int
    known: int
    """The receiver's admitted data directory; 0 if there is none."""


class Presence(TypedDict):
    """Carries the sender's addresses and epoch."""

    type: Literal["presence"]
    term: int
    epoch: int
    raft_address: str
    grpc_address: str
    http_address: str


Message = (
    RequestVote
    | PreVoteReply
    | RequestVoteReply
    | TimeoutNow
    | AppendEntries
    | Commit
    | AppendEntriesReply
    | InstallSnapshot
    | InstallSnapshotReply
    | Stale
    | ReadIndex
    | ReadIndexReply
    | ClientMessage
    | Join
    | NotMember
    | Presence
)
"""What members send after the handshake."""
Kind = Literal[
    "append",
    "append_reply",
    "commit",
    "forward",
    "read",
    "read_reply",
    "pre_vote",
    "pre_vote_reply",
    "vote",
    "vote_reply",
    "timeout_now",
    "snapshot",
    "snapshot_reply",
    "join",
    "not_member",
    "presence",
    "forward_refused",
    "parked",
    "hurry",
    "busy",
    "stale",
]
"""The `type` of a `Message`."""

# The handshake. `handshakes.Handshake` explains the fields.

_From = TypedDict("_From", {"from": str})  # a keyword cannot name a field of a class


class Introduction(_From):
    """What a node says about itself."""

    address: str
    incarnation: int
    founding: bool
    """`Birth.may_bootstrap`."""
    answering: bool
    commands: int
    identity: int
    is_member: bool
    leader_term: int
    epoch: Sequence[int]
    seat: int
    """`Handshake.receiver_directory`."""
    heard: Sequence[int]
    listed: int
    absent: int
    proposal: int
    state_bytes_max: int
    size_version: NotRequired[int]
    """Upgrade from 0.11.0: always 2. Only that release looks for it."""
    expiry: NotRequired[Sequence[int]]
    protection: NotRequired[Sequence[object]]


class Refusal(TypedDict, total=False):
    """Why a node answers with `refused`."""

    reason: str
    diverged: bool
    """Whether the refusing node has halted because its history or state is not the cluster's."""


class HandshakeMessage(ClusterFields, Introduction, Refusal):
    """Opens a connection (`hello`), or answers that message."""

    type: HandshakeKind
    version: int
    to: str


class WrongMachine(TypedDict):
    """Refuses a caller that replicates another kind of state machine."""

    type: Literal["refused"]
    machine: str


class Invitation(TypedDict):
    """Sends the membership to a new data directory that the leader has admitted."""

    type: Literal["invitation"]
    membership: bytes


def fields_of(shape: type, *, required: bool) -> dict[str, type]:
    """Returns the required or the optional fields of a type above, without the field `type`.

    The values are the classes that msgpack decodes the fields to.
    """
    marked = get_type_hints(shape, include_extras=True)
    fields = {}
    for name, hint in get_type_hints(shape).items():
        # With postponed annotations, `__optional_keys__` misses `NotRequired`.
        is_optional = (
            get_origin(marked[name]) is NotRequired or name in vars(shape)["__optional_keys__"]
        )
        if name != "type" and is_optional != required:
            fields[name] = list if get_origin(hint) in (list, Sequence) else hint
    return fields
