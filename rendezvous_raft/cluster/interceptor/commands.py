"""The commands in the log of a replicated service, and their encoding."""

from __future__ import annotations

import enum
from collections.abc import Callable, Iterable
from typing import NamedTuple, TypeAlias, cast, get_args, get_type_hints

import msgpack

from rendezvous_raft.cluster.replication.machines import CodecError

VERSION = 2
"""The newest version of the commands. It begins with `Activate`, and has all actions after it."""
PART_BYTES = 256 * 1024
"""Half of what the engine allows for one command."""


class Order(NamedTuple):
    """Gives an HTTP request the next index."""

    time_ms: int
    seed: int
    key: bytes
    """Digest of the client's `Idempotency-Key`; empty without one."""
    fingerprint: bytes
    """Digest of what must be equal when the key comes again."""
    key_ttl_ms: int
    end: bytes
    """The bytes of the request after those in the parts."""


class Part(NamedTuple):
    """Carries bytes for the `Order`, `Snapshot` or `Tell` with the same number."""

    position: int
    content: bytes


class Snapshot(NamedTuple):
    """Declares that its parts are the state of the application after a request."""

    after: int


class Report(NamedTuple):
    """Carries the digests of a replica's answers to consecutive requests."""

    first: int
    digests: bytes
    voters: str
    """The names of the voting members, separated by spaces."""


class Reset(NamedTuple):
    """Withdraws the reports of a replica, because its application starts again."""


class Skip(NamedTuple):
    """Removes a request that no majority has answered."""

    request: int


class Activate(NamedTuple):
    """Turns on a version of the commands that all members know."""

    version: int


class Settle(NamedTuple):
    """Decides the answers up to a request without the votes that are still missing."""

    request: int
    voters: str


class Crash(NamedTuple):
    """Says that the application has died or hung while it executed a request."""

    request: int
    voters: str


class Heal(NamedTuple):
    """Asks for a snapshot of the current state, for a copy that differs."""


class Rejoin(NamedTuple):
    """Declares that the state of a copy that has differed counts again."""

    voters: str
    lost: str
    """Empty if the copy has healed. Otherwise it takes over from these replicas."""


class RollCall(NamedTuple):
    """Asks the other replicas whether they serve."""


class Present(NamedTuple):
    """Answers a `RollCall`."""

    serves: bool


class Ask(NamedTuple):
    """Asks a replica for its answer to a request. An empty name asks all for a sample."""

    request: int
    replica: str


class Tell(NamedTuple):
    """Answers an `Ask`."""

    request: int
    is_sample: bool
    end: bytes
    """The bytes after those in the parts."""


Action: TypeAlias = (Order | Part | Snapshot | Report | Reset | Skip) | (
    Activate | Settle | Crash | Heal | Rejoin | RollCall | Present | Ask | Tell
)
_ACTIONS: tuple[Callable[..., Action], ...] = get_args(Action)
"""The position is the code of an action in the log."""
_TYPES = [(int, str, int, int, int, int, *get_type_hints(action).values()) for action in _ACTIONS]


class Command(NamedTuple):
    """An action, with what the machine needs to apply it only once."""

    replica: str
    run: int
    """Random id of the process."""
    number: int
    floor: int
    """The process waits for no command with a lower number."""
    parts: int
    """How many parts were sent before."""
    action: Action


class Outcome(enum.Enum):
    """What a command did."""

    DONE = enum.auto()
    REFUSED = enum.auto()
    DUPLICATE = enum.auto()
    """The command was applied before, or its process has given it up."""
    KEY_REUSED = enum.auto()


class Result(NamedTuple):
    """The outcome of a command, and the index of the request after an `Order`."""

    outcome: Outcome
    request: int = 0


class Notice(Result):
    """The result of a command that is meant for the other interceptors, and not for the state."""

    sender: str
    action: Action
    parts: Iterable[bytes]


def encode(command: Command) -> bytes:
    """Returns a command as one msgpack array."""
    code = _ACTIONS.index(type(command.action))
    return packed((code, *command[:-1], *command.action))


def packed(plain: object) -> bytes:
    """Returns a value in msgpack."""
    return cast("bytes", msgpack.packb(plain))


def decode(plain: object) -> Command:
    """Returns the command for an unpacked array. Raises `CodecError`."""
    if isinstance(plain, tuple) and plain and type(plain[0]) is int:
        code, *fields = plain
        if 0 <= code < len(_ACTIONS) and tuple(map(type, plain)) == _TYPES[code]:
            return Command._make((*fields[:5], _ACTIONS[code](*fields[5:])))
    raise CodecError("not a command of a replicated service that this version knows")
