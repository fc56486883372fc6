#!/usr/bin/env python3
"""Measures the state machine alone, in this process, with one branch in each request.

python scripts/bench_machine.py --requests 100000
"""

from __future__ import annotations

import argparse
import gc
import time
from collections.abc import Iterator
from contextlib import contextmanager

from rendezvous_raft.core import snapshot
from rendezvous_raft.core.commands import NewBranch, RegisterBranches
from rendezvous_raft.core.machine import StateMachine
from rendezvous_raft.replication.codec import decode_entry, encode_command
from rendezvous_raft.replication.entries import encode_entry
from rendezvous_raft.types import BranchId, BranchKind, CommandId, Region, RequestId, Service, Tag


def measure(requests: int) -> None:
    """Prints how long each step takes for so many requests."""
    encoded = [encode_command(_registration(number)) for number in range(requests)]
    entries = [encode_entry(b"bench", 1, encoded[at : at + 64]) for at in range(0, requests, 64)]
    machine = StateMachine()
    gc.disable()  # the collector of a node skips the state, too
    with _timed("decode the registrations"):
        commands = [command for entry in entries for command in decode_entry(entry).commands]
    with _timed("apply them"):
        for command in commands:
            machine.apply(command)
    del commands
    with _timed("a garbage collection that includes the state"):
        gc.collect()
    with _timed("copy the state at the start of a snapshot"):
        capture = snapshot.Capture(machine)
    rows, loading = list(capture.rows()), snapshot.Loading()
    capture.close()
    with _timed("load the rows of a snapshot"):
        for row in rows:
            loading.add(row)
    with _timed("rebuild its queues"):
        loading.finish()
    with _timed("free the state that it replaces"):
        del capture, machine


def _registration(number: int) -> RegisterBranches:
    branch = NewBranch(
        BranchId(f"post-storage-{number:032x}"),
        Service("post-storage"),
        Tag(""),
        BranchKind.REGIONAL,
        (Region("eu"), Region("us")),
    )
    request_id = RequestId(f"req-{number:032x}")
    return RegisterBranches(CommandId(number.to_bytes(12)), request_id, (branch,), number)


@contextmanager
def _timed(step: str) -> Iterator[None]:
    began_s = time.perf_counter()
    yield
    print(f"{step}: {(time.perf_counter() - began_s) * 1000:.0f} ms")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--requests", type=int, default=100_000, help="size of the state")
    measure(parser.parse_args().requests)
