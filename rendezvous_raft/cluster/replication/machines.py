"""The interface between the engines and a state machine.

An engine knows bytes, snapshot rows and versions. One `MachineKind` tells it what they mean.

- **A command is applied at least once.** The engine sends a batch again after a change of leader,
  so the log can contain it twice. The machine must remove duplicates.
- **A restart applies commands again**, from the newest snapshot on, and a snapshot from the leader
  skips them. So `apply` must have no effect outside the machine.
- **The state is in memory**, and so is a whole encoded snapshot while the engine writes it.
"""

from __future__ import annotations

import dataclasses
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Generic, NotRequired, Protocol, TypeAlias, TypedDict, TypeVar

from rendezvous_raft.types import Revision

METADATA_STORE = "metadata"
"""The kind of machine of files and handshakes that name none."""

Row: TypeAlias = list[object]
"""One row of a snapshot: a text that names its kind, then values that msgpack can encode."""


class CodecError(ValueError):
    """The bytes are not a command or entry that this version can read."""


class Machine(Protocol):
    """The replicated state."""

    @property
    def revision(self) -> Revision:
        """The number of applied commands, including rejected and repeated ones."""
        ...


MachineT = TypeVar("MachineT", bound=Machine)
_MachineT_co = TypeVar("_MachineT_co", covariant=True)
CommandT = TypeVar("CommandT")
ResultT = TypeVar("ResultT")


class Capture(Protocol):
    """The state at one moment. The engine applies further commands between two rows."""

    def rows(self) -> Iterator[Row]:
        """Yields the rows. Each step must be quick, because it runs on the event loop."""
        ...

    def close(self) -> None:
        """Releases what the capture keeps."""
        ...


class Loading(Protocol[_MachineT_co]):
    """Builds a machine from the rows of a snapshot. The engine may drop it before `finish`."""

    def add(self, row: Row, /) -> None:
        """Adds the next row. Raises `ValueError` if it is damaged or out of place."""
        ...

    def finish(self) -> _MachineT_co:
        """Returns the machine. Raises `ValueError` if rows are missing."""
        ...


@dataclasses.dataclass(frozen=True, slots=True)
class Summary:
    """What `rendezvous snapshot inspect` shows of a state. Empty fields do not apply to it."""

    format_version: int = 1
    time_ms: int = 0
    digest: str = ""
    state_digest: str = ""
    requests: tuple[Any, ...] = ()


class MachineKind(ABC, Generic[MachineT, CommandT, ResultT]):
    """A kind of state machine, with its commands and snapshots."""

    name: str
    """Files and handshakes carry it. A directory or peer of another kind is refused."""
    command_version = 1
    """The highest version of commands that this software can apply."""
    command_version_min = 1
    """The highest version of the previous release. A member that knows less is refused, so a
    cluster activates this version even while members are absent."""
    may_delay = False
    """Whether the engine may hold back commands that nobody waits for."""
    check_version = 1
    """Members compare their states only if this is equal. Increase it whenever `capture_part` can
    yield other rows than an earlier release does after the same log."""

    @abstractmethod
    def empty(self) -> MachineT:
        """Returns the state before the first command."""

    @abstractmethod
    def encode_command(self, command: CommandT, /) -> bytes:
        """Returns a command as exactly one msgpack value."""

    @abstractmethod
    def decode_command(self, plain: object, /) -> CommandT:
        """Returns the immutable command for an unpacked msgpack value, whose arrays are tuples.

        The leader checks forwarded commands with it, so it must refuse whatever `apply` cannot
        handle.

        Raises:
            CodecError: the value is no command of this version.
        """

    @abstractmethod
    def apply(self, machine: MachineT, commands: Sequence[CommandT], /) -> list[ResultT]:
        """Applies the commands of one entry, and returns a result for each. Never raises."""

    @abstractmethod
    def capture(self, machine: MachineT, /) -> Capture:
        """Captures the current state for a snapshot."""

    @abstractmethod
    def loading(self) -> Loading[MachineT]:
        """Begins to read a snapshot. Offline tools call it too, so it changes no running state."""

    def size_bytes(self, machine: MachineT, /) -> int:
        """Returns the estimated memory that counts against `state_bytes_max`. Must be cheap."""
        del machine
        return 0

    def count_parts(self, machine: MachineT, /) -> int:
        """Returns in how many parts the members compare this state."""
        del machine
        return 1

    def capture_part(self, machine: MachineT, part: int, parts: int, /) -> Capture:
        """Captures one of so many parts of the state, to compare it with other members.

        All members must yield the same rows, in any order, whether they loaded a snapshot or
        applied the whole log. A member that yields other rows stops serving.
        """
        del part, parts
        return self.capture(machine)

    def load(self, rows: Iterable[Row]) -> MachineT:
        """Returns the machine for all rows of a snapshot. Raises `ValueError`."""
        loading = self.loading()
        for row in rows:
            loading.add(row)
        return loading.finish()

    def version_in_use(self, machine: MachineT, /) -> int:
        """Returns the highest version of commands that the cluster of this state may propose."""
        del machine
        return 1

    def describe(self, command: CommandT, /) -> Mapping[str, object]:
        """Returns the fields of a command for `rendezvous wal inspect`."""
        return {"command": repr(command)}

    def summarize(self, machine: MachineT, last_row: Row, /, *, requests: bool) -> Summary:
        """Describes a snapshot that was loaded; with `requests`, also each request in it."""
        del machine, last_row, requests
        return Summary()


AnyKind: TypeAlias = MachineKind[Any, Any, Any]


class ClusterFields(TypedDict):
    """The cluster of a file or handshake, and its kind of machine unless that is the default."""

    cluster: str
    machine: NotRequired[str]


def cluster_fields(cluster_id: str, machine: str) -> ClusterFields:
    """Returns the fields with which a file or handshake names its cluster and kind of machine.

    Stored files have the kind in both fields, unless it is the metadata store.
    """
    if machine == METADATA_STORE:
        return {"cluster": cluster_id}
    return {"cluster": f"{machine}:{cluster_id}", "machine": machine}


def cluster_in(fields: Mapping[str, Any]) -> tuple[str, str]:
    """Returns the name of the cluster and the kind of machine from `cluster_fields`."""
    if "machine" not in fields:
        return fields["cluster"], METADATA_STORE
    return fields["cluster"].removeprefix(f"{fields['machine']}:"), fields["machine"]


def other_machine(found: object, expected: str) -> str:
    """Returns the end of a sentence about a file or peer of another kind."""
    return (
        f"belongs to a state machine of kind {found!r:.100}, but this node runs {expected!r};"
        " each kind needs its own data directories and Raft addresses"
    )
