"""Compares the states of the members while they serve, one part at a time.

1. The leader appends a `Check`, which names a part of the state.
2. Each member captures that part when it applies the entry, and computes a digest in short slices.
3. Followers add the digest to their acknowledgements.
4. If digests differ, the leader repeats the check. If they differ again, it appends a `Verdict`.
5. Each member that applies the verdict and has another digest stops, also the leader.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from contextlib import suppress
from typing import Any

import msgpack

from rendezvous_raft.cluster.replication.machines import Capture
from rendezvous_raft.cluster.replication.raft.log.files import DiskFull
from rendezvous_raft.cluster.replication.raft.log.payloads import Check, Verdict, note_in
from rendezvous_raft.cluster.replication.raft.rules.raft import Raft
from rendezvous_raft.cluster.replication.raft.status import Condition
from rendezvous_raft.cluster.replication.raft.turns import halt_on_error
from rendezvous_raft.cluster.replication.replica import Replica
from rendezvous_raft.protocol.consensus import REST_S
from rendezvous_raft.types import NodeName

SLICE_S = 0.001
"""How long a digest keeps the event loop busy at a time."""
REST_FACTOR = 40
"""A pause is so many times longer than the slice before it, so a digest takes 2.5 % of the time."""
REST_S_MAX = 0.5
"""A slice also looks long if the whole process was paused."""
_DIGEST_BYTES = 8


class StateChecks:
    """The comparisons of one member, as a leader and as a follower.

    Args:
        raft: the member.
        replica: its state.
        condition: counts the comparisons.
        interval_s: the pause between two checks.
    """

    def __init__(
        self, raft: Raft, replica: Replica[Any, Any, Any], condition: Condition, interval_s: float
    ) -> None:
        self._raft = raft
        self._replica = replica
        self._condition = condition
        self._interval_s = interval_s
        self._due_s = raft.clock() + interval_s
        self._part = -1
        """The part of the last check. The next leader continues from there."""
        self._task: asyncio.Task[None] | None = None
        self._asked: tuple[int, int] | None = None
        """Term and index of the check that this leader has not judged yet."""
        self._is_repeated = False

    def stop(self) -> None:
        """Abandons the digest in progress."""
        if self._task is not None:
            self._task.cancel()

    # Every member

    def applied(self, index: int, payload: bytes) -> None:
        """Handles an entry without commands, while the state is the one at this entry."""
        raft, kind = self._raft, self._replica.kind
        match note_in(payload):
            case Check(version, part, parts):
                self._part = part
                # Nobody waits for the earlier checks in a log that is applied after a restart.
                is_current = index >= raft.log.check_index
                if is_current and version == kind.check_version and part < parts:
                    self.stop()
                    capture = kind.capture_part(self._replica.machine, part, parts)
                    raft.report_state({"checked": index, "digest": 0})
                    self._task = asyncio.get_running_loop().create_task(self._report(capture))
                    self._task.add_done_callback(lambda _task: capture.close())
            case Verdict(checked, digest, has_majority):
                own = raft.state_report
                if own and own["checked"] == checked and own["digest"] not in (0, digest):
                    others = (
                        "a majority of the voters"
                        if has_majority
                        else "the leader, and no majority says which one is right"
                    )
                    raft.host.diverged(f"the state at entry {checked} is not that of {others}")

    async def _report(self, capture: Capture) -> None:
        raft = self._raft
        with halt_on_error(raft.host.halt):
            try:
                digest = await self._digest_of(capture)
            except OSError:  # a machine may keep bytes in a file; the next check tries again
                raft.report_state({})
                self._asked = None
            else:
                raft.report_state({**raft.state_report, "digest": digest})
            self._due_s = raft.clock() + self._interval_s

    async def _digest_of(self, capture: Capture) -> int:
        """Returns the sum of the rows' hashes, which does not depend on their order. Never 0."""
        clock, pack, total = self._raft.clock, msgpack.Packer().pack, 0
        await asyncio.sleep(REST_S)  # the capture has used this slice
        began_s = clock()
        for row in capture.rows():
            total += int.from_bytes(hashlib.blake2b(pack(row), digest_size=_DIGEST_BYTES).digest())
            if (busy_s := clock() - began_s) >= SLICE_S:
                await asyncio.sleep(min(busy_s * REST_FACTOR, REST_S_MAX))
                began_s = clock()
        return total % (1 << 8 * _DIGEST_BYTES) or 1

    # The leader

    def poll(self) -> None:
        """Begins or judges a check. It is called in every turn, and mostly does nothing."""
        raft = self._raft
        if not raft.is_leader or raft.successor is not None:
            return
        if self._asked is not None and self._asked[0] == raft.term:
            own = raft.state_report
            if own and own["checked"] == self._asked[1] and own["digest"]:
                self._judge(self._asked[1], own["digest"])
        elif raft.clock() >= self._due_s and raft.peers and raft.has_committed_in_term:
            self._ask(is_repeated=False)

    def _ask(self, *, is_repeated: bool) -> None:
        raft, kind = self._raft, self._replica.kind
        self._due_s, self._is_repeated = raft.clock() + self._interval_s, is_repeated
        parts = kind.count_parts(self._replica.machine)
        part = self._part if is_repeated else self._part + 1
        if self._append(Check(kind.check_version, part % parts, parts)):
            self._asked = (raft.term, raft.log.last_index())

    def _judge(self, index: int, own: int) -> None:
        """Compares the digests, once the members that can answer have done so."""
        raft = self._raft
        digests = {p: one.digest for p, one in raft.progress.items() if one.checked == index}
        if any(self._is_awaited(peer, digests.get(peer)) for peer in raft.peers):
            return
        self._asked = None
        self._condition.state_checks += any(digests.values())
        if set(digests.values()) <= {0, own}:
            return
        if not self._is_repeated:
            self._ask(is_repeated=True)
            return
        votes = Counter([own, *filter(None, map(digests.get, raft.voters))])
        digest, count = votes.most_common(1)[0]
        has_majority = count >= raft.quorum
        self._append(Verdict(index, digest if has_majority else own, int(has_majority)))

    def _is_awaited(self, peer: NodeName, digest: int | None) -> bool:
        """Returns whether a follower still computes its digest, or may still begin to."""
        if digest:
            return False
        is_working = digest is not None and self._raft.is_reachable(peer)
        return is_working or self._raft.clock() < self._due_s

    def _append(self, note: Check | Verdict) -> bool:
        raft = self._raft
        with suppress(DiskFull):
            raft.propose_note(note)
            raft.host.wake()
            return True
        return False
