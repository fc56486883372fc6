"""The metadata store as a state machine of the engines."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields

from rendezvous_raft.cluster.core import snapshot
from rendezvous_raft.cluster.core.commands import COVERAGE_VERSION, Command
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.results import Applied
from rendezvous_raft.cluster.replication import codec
from rendezvous_raft.cluster.replication.machines import METADATA_STORE, MachineKind, Row, Summary

PART_BYTES = 16 * 1024 * 1024
"""The estimated memory of the requests that members compare at a time: about 10,000 small ones."""


@dataclass(frozen=True, slots=True)
class RequestReport:
    """A request in a snapshot."""

    request_id: str
    branches: int
    open_branches: int
    services: tuple[str, ...]
    at_ms: int


class MetadataStore(MachineKind[StateMachine, Command, Applied]):
    """Connects `core` and `codec.py` to an engine."""

    name = METADATA_STORE
    command_version = codec.COMMAND_VERSION
    command_version_min = COVERAGE_VERSION
    may_delay = True
    # Without a method in between, because these run for every command.
    encode_command = staticmethod(codec.encode_command)  # pyright: ignore[reportAssignmentType]
    decode_command = staticmethod(codec.command_from)  # pyright: ignore[reportAssignmentType]

    def empty(self) -> StateMachine:
        """Returns a store without requests."""
        return StateMachine()

    def apply(self, machine: StateMachine, commands: Sequence[Command]) -> list[Applied]:
        """Applies the commands. The store removes duplicates by command id."""
        apply = machine.apply
        return [apply(command) for command in commands]

    def capture(self, machine: StateMachine) -> snapshot.Capture:
        """Captures the state without copying its requests."""
        return snapshot.Capture(machine)

    def size_bytes(self, machine: StateMachine) -> int:
        """Returns the estimated memory of the requests and of the remembered ids."""
        return machine.state.size_bytes

    def count_parts(self, machine: StateMachine) -> int:
        """Returns the number of parts of about `PART_BYTES`."""
        return machine.state.bytes_of_requests // PART_BYTES + 1

    def capture_part(self, machine: StateMachine, part: int, parts: int) -> snapshot.PartCapture:
        """Captures a part without copying the others."""
        return snapshot.PartCapture(machine, part, parts)

    def loading(self) -> snapshot.Loading:
        """Begins to read a snapshot, and to verify its digest."""
        return snapshot.Loading()

    def version_in_use(self, machine: StateMachine) -> int:
        """Returns the version that the last `ActivateVersion` named."""
        return machine.state.version

    def describe(self, command: Command) -> Mapping[str, object]:
        """Returns the fields of a command, with its id in hexadecimal."""
        shown = {field.name: getattr(command, field.name) for field in fields(command)}
        return {**shown, "command_id": command.command_id.hex()}

    def summarize(self, machine: StateMachine, last_row: Row, *, requests: bool) -> Summary:
        """Returns the cluster time and the digests, and a `RequestReport` for each request."""
        state = machine.state
        return Summary(
            format_version=snapshot.FORMAT_VERSION,
            time_ms=state.time_ms,
            digest=str(last_row[2]),
            state_digest=snapshot.digest(state),
            requests=tuple(
                RequestReport(
                    request.request_id,
                    len(request.branches),
                    len(request.open_branches),
                    tuple(sorted({str(branch.service) for branch in request.branches})),
                    request.at_ms,
                )
                for request in (state.requests.values() if requests else ())
            ),
        )


STORE = MetadataStore()
