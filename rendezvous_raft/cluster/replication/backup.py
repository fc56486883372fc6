"""Copies the state of a node into snapshot chunks or a whole snapshot file, while the node runs."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing
from itertools import chain

from rendezvous_raft.cluster.replication.machines import AnyKind, Machine
from rendezvous_raft.cluster.replication.raft.log.payloads import membership_row
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFrame, encode_row_by_row
from rendezvous_raft.protocol.consensus import ROWS_AT_ONCE, SnapshotPart
from rendezvous_raft.protocol.maintenance import Pacer
from rendezvous_raft.protocol.membership import Membership


async def encode_state(
    kind: AnyKind, machine: Machine, membership: Membership, rows_at_once: int = ROWS_AT_ONCE
) -> AsyncGenerator[bytes]:
    """Yields the state at the first step, in the chunks of a snapshot file.

    The work yields to the callers of the node.
    """
    pacer = Pacer(rows_at_once)
    capture = kind.capture(machine)
    try:
        rows = chain((membership_row(membership),), capture.rows())
        for chunk in encode_row_by_row(rows, rows_at_once):
            is_slice_over = pacer.step()
            if chunk:
                yield chunk
                pacer.resume()
            if is_slice_over:
                await pacer.pause()
        await pacer.pause()
    finally:
        capture.close()


async def back_up(
    kind: AnyKind, machine: Machine, membership: Membership, frame: SnapshotFrame
) -> AsyncGenerator[SnapshotPart]:
    """Yields a snapshot file of the state at the first step. It needs no space on the disk."""
    revision = machine.revision
    async with aclosing(encode_state(kind, machine, membership)) as chunks:
        first = await anext(chunks)
        yield SnapshotPart(membership.identity, revision, frame.header + frame.add(first))
        async for chunk in chunks:
            yield SnapshotPart(membership.identity, revision, frame.add(chunk))
    yield SnapshotPart(membership.identity, revision, frame.end())
