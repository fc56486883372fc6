"""The Raft engine behind the `Replicator` port.

`RaftReplicator` connects the parts: the log on disk, the links to other members, the Raft rules and
the local replica. It is the host of the rules, and it answers clients when their commands are
applied. Events of the loop drive it (`turns.py`). There is no polling, and no thread except the one
that waits for the disk. `local_membership.py` opens the data directory and gets it into the
cluster.
"""

from __future__ import annotations

import asyncio
import math
import random
import secrets
from collections.abc import AsyncGenerator, Callable, Sequence
from concurrent.futures import Executor
from dataclasses import replace
from pathlib import Path
from typing import Generic

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.entries import encode_entry
from rendezvous_raft.cluster.replication.group_commit import Batch, GroupCommit
from rendezvous_raft.cluster.replication.load_reports import LoadReports
from rendezvous_raft.cluster.replication.machines import (
    CodecError,
    CommandT,
    MachineKind,
    MachineT,
    ResultT,
)
from rendezvous_raft.cluster.replication.observer import EngineObserver
from rendezvous_raft.cluster.replication.parked_reports import ParkedReports
from rendezvous_raft.cluster.replication.raft.client_relay import ClientRelay
from rendezvous_raft.cluster.replication.raft.gatekeeper import Gatekeeper
from rendezvous_raft.cluster.replication.raft.leadership_transfer import (
    transfer_leadership,
    wait_for_successor,
)
from rendezvous_raft.cluster.replication.raft.links import wire
from rendezvous_raft.cluster.replication.raft.links.handshakes import Handshake, check_version
from rendezvous_raft.cluster.replication.raft.links.messages import FrameError
from rendezvous_raft.cluster.replication.raft.links.port import Links, MakeLinks
from rendezvous_raft.cluster.replication.raft.links.tcp import TcpLinks
from rendezvous_raft.cluster.replication.raft.local_membership import LocalMembership, Storage
from rendezvous_raft.cluster.replication.raft.log.durable_log import SEGMENT_BYTES, DurableLog
from rendezvous_raft.cluster.replication.raft.log.files import (
    DiskFull,
    FileLayer,
    RealFiles,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import (
    Owner,
)
from rendezvous_raft.cluster.replication.raft.log.snapshots import SnapshotFile
from rendezvous_raft.cluster.replication.raft.member_changes import (
    before_the_change,
    change_members,
    check_remaining_majority,
)
from rendezvous_raft.cluster.replication.raft.preferred_leader import PreferredLeader
from rendezvous_raft.cluster.replication.raft.read_barriers import EarlyReads, ReadBarriers
from rendezvous_raft.cluster.replication.raft.rules.peer_directory import Addresses
from rendezvous_raft.cluster.replication.raft.rules.raft import (
    Raft,
)
from rendezvous_raft.cluster.replication.raft.shared_limits import SharedLimits
from rendezvous_raft.cluster.replication.raft.slow_disk import SlowDisk
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import (
    DEFAULT_POLICY,
    SnapshotPolicy,
    Snapshots,
)
from rendezvous_raft.cluster.replication.raft.state_checks import StateChecks
from rendezvous_raft.cluster.replication.raft.status import (
    Condition,
    cluster_status,
    why_behind,
    why_cut_off,
    why_proposals_wait,
)
from rendezvous_raft.cluster.replication.raft.turns import Turns, halt_on_error
from rendezvous_raft.cluster.replication.replica import Replica
from rendezvous_raft.protocol.consensus import (
    Clock,
    ClusterStatus,
    Load,
    SnapshotInfo,
    SnapshotPart,
    Submitted,
)
from rendezvous_raft.protocol.limits import NodeLimits, RaftTimers
from rendezvous_raft.protocol.membership import (
    MemberConfig,
    Membership,
    MembershipChange,
    RemoveMember,
)
from rendezvous_raft.types import NodeName, RequestId, Revision

EPOCH_INTERVAL_S = 60.0
"""How often a running member counts up its epoch. A copy of its directory that is older than this
is recognised."""
ELECTIONS_MAX = 2
"""After so many election timeouts without a leader, a node refuses proposals at once. Until then it
keeps them for the next leader."""
REFUSED_PAUSE_S = 0.05
"""How long a batch waits after a node refused it because it is no longer the leader."""


class RaftReplicator(Generic[MachineT, CommandT, ResultT]):
    """Implements `Replicator` for one member of a cluster, which may be the only one.

    Args:
        machine: the kind of state machine that it replicates.
        self_name: the member that this process is.
        members: the initial members, including this one. After the bootstrap, the log decides who
            the members are, and these entries only say where they may be reached.
        cluster_id: name of the cluster. Members of other clusters are refused.
        data_dir: directory for the log, the vote and the snapshots.
        timers: heartbeat interval and election timeout.
        limits: limits of this node.
        clock: the time.
        observer: receives facts for metrics.
        joining: whether a new data directory only joins an existing cluster, and never bootstraps
            one.
        listen: where to listen for other members; by default the address in `members`.
        segment_bytes: size of a log file. Two are allocated in advance.
        files: the file system; the real one by default.
        rng: randomness for timeouts and ids; unpredictable by default.
        executor: runs the disk syncs; a thread of its own by default.
        make_links: makes the links to other members; `TcpLinks` by default.
        snapshot_policy: when to take snapshots.
        preference: moves the leadership to preferred regions; by default it stays where it is.
        ready_lag_max: how many committed entries a member that serves may have left to apply.
    """

    identity = 0
    """See `Replicator.identity`."""

    _reported_leader: str | None = None
    _leader_lost_at_s = math.inf
    _halt_listener: Callable[[str], None] | None = None

    # Parts that exist once the files are open
    _store: DurableLog
    _snapshots: Snapshots
    _links: Links

    # Parts that exist while this directory is admitted
    _raft: Raft
    _relay: ClientRelay
    _turns: Turns
    _checks: StateChecks
    _slow_disk: SlowDisk
    _gatekeeper: Gatekeeper
    _epoch_due_s: float
    _first_addresses: dict[NodeName, str]
    """The addresses in the log when this process began to take part."""

    def __init__(
        self,
        *,
        machine: MachineKind[MachineT, CommandT, ResultT],
        self_name: NodeName,
        members: Sequence[MemberConfig],
        cluster_id: str,
        data_dir: Path,
        timers: RaftTimers,
        limits: NodeLimits,
        clock: Clock,
        observer: EngineObserver,
        joining: bool = False,
        listen: str | None = None,
        segment_bytes: int = SEGMENT_BYTES,
        files: FileLayer | None = None,
        rng: random.Random | None = None,
        executor: Executor | None = None,
        make_links: MakeLinks = TcpLinks,
        snapshot_policy: SnapshotPolicy = DEFAULT_POLICY,
        preference: PreferredLeader | None = None,
        ready_lag_max: int = 10_000,
    ) -> None:
        self._listed = Membership(()).with_members(members)
        """The members in the settings."""
        self._self = next(member for member in members if member.name == self_name)
        self._listen = listen or self._self.raft_address
        self._cluster_id = cluster_id
        self._limits = limits
        self._clock = clock
        self._observer = observer
        self._rng = rng or random.Random(secrets.randbits(64))  # noqa: S311 (not for secrets)
        self._timers = timers
        self._run = self._rng.getrandbits(48)
        """Identifies this process in its handshakes."""
        self._origin = self._rng.randbytes(8)
        """Identifies this run of this node in the entries that it proposes."""
        self._make_links = make_links
        self._snapshot_policy = snapshot_policy
        self._preference = preference
        self._lag_max = ready_lag_max
        self._replica = Replica(machine=machine, origin=self._origin, clock=clock)
        self._commits = GroupCommit(
            self._submit, limits=limits, clock=clock, why_waiting=self._why_proposals_wait
        )
        self._reads = ReadBarriers(
            ask=self._ask_read,
            applied_index=lambda: self._raft.last_applied,
            clock=clock,
            observer=observer,
            run_id=self._origin,
        )
        self._parked = ParkedReports(clock)
        self._loads = LoadReports(clock)
        self._shared = SharedLimits(self_name, limits)
        self._condition = Condition()
        self._local_membership = LocalMembership(
            Storage(data_dir, files or RealFiles(), segment_bytes, executor),
            Owner(cluster_id, self_name, machine.name),
            self._listed,
            self._replica,
            joining=joining,
            rng=self._rng,
            halt=self.halt,
        )
        self._is_open = False
        self._running = False
        """Whether this node takes part in Raft."""

    @property
    def _kind(self) -> MachineKind[MachineT, CommandT, ResultT]:
        return self._replica.kind

    # The port

    @property
    def machine(self) -> MachineT:
        """See `Replicator.machine`."""
        return self._replica.visible

    @property
    def state_bytes(self) -> int:
        """See `Replicator.state_bytes`."""
        return self._kind.size_bytes(self.machine)

    @property
    def state_bytes_max(self) -> int:
        """See `Replicator.state_bytes_max`."""
        return self._shared.state_bytes_max

    @property
    def last_turn_s(self) -> float:
        """When the last turn began, in monotonic seconds; for liveness checks.

        A node that is not admitted, or has diverged, takes no turns. A restart would not help it,
        so it returns the present.
        """
        takes_turns = self._running and self._condition.diverged is None
        return self._turns.last_s if takes_turns else self._clock.monotonic_s()

    @property
    def cut_off(self) -> str | None:
        """See `Replicator.cut_off`."""
        if self._condition.halted is not None:
            return f"this node has halted: {self._condition.halted}"
        if not self._running:
            return "this node is not a member of a cluster yet"
        return why_cut_off(self._raft, self._store, self._lag_max)

    def set_halt_listener(self, halted: Callable[[str], None]) -> None:
        """See `Replicator.set_halt_listener`."""
        self._halt_listener = halted

    def set_listener(
        self, listener: Callable[[Sequence[ResultT]], None], state_replaced: Callable[[], None]
    ) -> None:
        """See `Replicator.set_listener`."""
        self._replica.set_listener(listener, state_replaced)

    async def open(self) -> None:
        """See `Replicator.open`.

        Raises:
            StorageError: the files are damaged, or belong to another node; nothing was changed.
        """
        self._store = self._local_membership.open_log()
        self._snapshots = Snapshots(
            self._store,
            self._replica,
            self._clock,
            self._observer,
            self._snapshot_policy,
            self._condition,
        )
        try:
            self._local_membership.restore(self._snapshots)
            self._links = self._make_links(
                name=self._self.name,
                cluster_id=self._cluster_id,
                machine=self._kind.name,
                check_peer=self._check_version,
                listen=self._listen,
                positions=self._store,
                on_message=self._on_message,
                on_connected=self._on_connected,
                on_handshake=self._on_handshake,
                on_lost=self._on_lost,
                rng=self._rng,
            )
            await self._links.open()
        except BaseException:
            await self._store.close()
            raise
        self._is_open = True
        if self._self.raft_address.endswith(":0"):
            self._self = replace(self._self, raft_address=self._links.address)
        if self._store.metadata.is_member:
            self._become_member()
        else:
            self._links.set_peers(self._addresses(self._listed))
            self._local_membership.join(
                self._self,
                self._links,
                run=self._run,
                limits=self._limits,
                admitted=self._become_member,
            )

    def _become_member(self) -> None:
        """Takes part in Raft as the member for which this directory is admitted."""
        journal = self._local_membership.journal
        self.identity = self._store.metadata.identity
        self._raft = Raft(
            name=self._self.name,
            birth=self._store.metadata.birth,
            log=journal,
            links=self._links,
            timers=self._timers,
            clock=self._clock.monotonic_s,
            rng=self._rng,
            host=self,
            run=self._run,
            addresses=self._own_addresses(),
        )
        self._relay = ClientRelay(
            self._raft,
            self._origin,
            on_refused=self._on_refused,
            on_hurry=self._commits.hurry,
            on_parked=self._parked.add,
            on_load=self._loads.add,
        )
        self._snapshots.attach(journal, self._raft, self._reads.applied, self._links.refuse)
        interval_s = self._snapshot_policy.check_interval_s
        self._checks = StateChecks(self._raft, self._replica, self._condition, interval_s)
        self._slow_disk = SlowDisk(self._raft, self._transfer, self._condition)
        self._early_reads = EarlyReads(self._raft)
        self._turns = Turns(
            raft=self._raft,
            store=self._store,
            apply=lambda payload: self._replica.apply_entry(payload, self._commits),
            apply_other=self._checks.applied,
            applied=self._on_applied,
            idle=self._idle,
            slice_s=self._limits.apply_slice_ms_max / 1000,
            clock=self._clock,
            observer=self._observer,
        )
        self._epoch_due_s = self._clock.monotonic_s() + EPOCH_INTERVAL_S
        self._first_addresses = {m.name: m.raft_address for m in journal.membership.members}
        self._store.start(self._on_synced, self._on_disk_failed)
        self._running = True
        self._links.set_peers(self._addresses(journal.membership))
        self._gatekeeper = Gatekeeper(
            self._self,
            self._store,
            self._raft,
            run=self._run,
            limits=self._shared,
            state_bytes=lambda: self.state_bytes,
            lost_membership=self.lost_membership,
            call=self._links.repeat_handshakes,
        )
        if self._store.metadata.diverged:
            self.diverged(self._store.metadata.diverged)
            return
        self._links.set_handshake_policy(self._gatekeeper)
        self._turns.take()

    def _stop_turns(self) -> None:
        self._turns.stop()
        self._checks.stop()
        self._slow_disk.stop()

    async def close(self) -> None:
        """See `Replicator.close`."""
        await self._local_membership.stop_reopening()
        await self._close_parts()

    async def _close_parts(self) -> None:
        if not self._is_open:
            return
        self._is_open = self._running = False
        if not self._local_membership.is_pending:
            self._stop_turns()
        if self._preference is not None:
            self._preference.stop()
        await self._links.close()
        self._commits.fail_all(
            errors.Draining("the node has stopped; nothing was proposed"),
            errors.OutcomeUnknown(
                "the node stopped while the command was in flight; it may still be applied"
            ),
        )
        await self._snapshots.close()
        await self._store.close()

    async def propose(
        self, command: CommandT, *, deadline_s: float, may_delay: bool = False
    ) -> ResultT:
        """See `Replicator.propose`."""
        return await self.submit(command, deadline_s=deadline_s, may_delay=may_delay).answer

    def submit(
        self, command: CommandT, *, deadline_s: float, may_delay: bool = False, parts: int = 1
    ) -> Submitted[ResultT]:
        """See `Replicator.submit`."""
        if self._condition.halted is not None:
            raise errors.NotReady(f"the node has halted: {self._condition.halted}")
        self._local_membership.refuse_beside_cluster()
        if self._running and (self._store.read_only is not None or self._is_cut_off()):
            raise self._why_proposals_wait()
        may_delay = may_delay and self._kind.may_delay
        return self._commits.submit(
            command, deadline_s, encode=self._kind.encode_command, may_delay=may_delay, parts=parts
        )

    @property
    def delay_s(self) -> float:
        """See `Replicator.delay_s`."""
        return self._commits.delay_s if self._kind.may_delay else 0.0

    def hurry(self) -> None:
        """See `Replicator.hurry`."""
        self._commits.hurry()
        if self._running and self._condition.halted is None and self._kind.may_delay:
            self._relay.ask_to_hurry()

    async def read_barrier(self, *, deadline_s: float) -> None:
        """See `Replicator.read_barrier`."""
        self._local_membership.refuse_beside_cluster()
        if not self._local_membership.is_pending:
            self._check_running()
        await self._reads.wait(deadline_s, lambda: self._raft.leader if self._running else None)

    async def wait_applied(self, revision: Revision, *, deadline_s: float) -> None:
        """See `Replicator.wait_applied`."""
        await self._replica.wait_applied(revision, deadline_s)

    def status(self) -> ClusterStatus:
        """See `Replicator.status`."""
        return cluster_status(
            self.machine.revision,
            self._self,
            self._listed,
            self._raft if self._running else None,
            self._links if self._running else None,
            condition=self._condition,
            read_only=self._store.read_only if self._running else None,
            identity=self.identity,
            waiting=self._local_membership.why_waiting()
            if self._local_membership.is_pending
            else None,
            log_size_bytes=self._store.log_size_bytes if self._running else 0,
            preference=self._preference,
            adopted_limits=self._shared.adopted,
            cut_off=self.cut_off,
            behind=why_behind(self._raft, self._lag_max) if self._running else None,
            pending_sync_s=self._store.pending_s if self._running else 0.0,
            proposal_bytes=self._commits.size_bytes,
        )

    async def take_snapshot(self) -> SnapshotInfo:
        """See `Replicator.take_snapshot`."""
        self._check_running()
        try:
            return await self._snapshots.take()
        except DiskFull as error:
            raise errors.ReadOnly(
                f"this node cannot write to its disk now; nothing was changed: {error}"
            ) from error

    def save_snapshot(self) -> AsyncGenerator[SnapshotPart]:
        """See `Replicator.save_snapshot`."""
        self._check_running()
        return self._snapshots.save()

    def silent_members(self) -> tuple[NodeName, ...]:
        """See `Replicator.silent_members`."""
        return self._local_membership.silent_members()

    async def bootstrap_without(self, absent: Sequence[NodeName], *, deadline_s: float) -> None:
        """See `Replicator.bootstrap_without`."""
        await self._local_membership.bootstrap_without(
            absent, timeout_s=deadline_s - self._clock.monotonic_s()
        )

    async def transfer_leadership(self, target: NodeName | None, *, deadline_s: float) -> NodeName:
        """See `Replicator.transfer_leadership`."""
        self._check_running()
        preferred = None
        if self._preference is not None:
            moved_to = await self._preference.finish()
            if moved_to is not None and target is None:
                return moved_to
            self._check_running()
            if target == self._raft.name and self._raft.is_leader:
                self._raft.mark_chosen()
                return self._raft.name
            preferred = self._preference.best_successor(self._raft)
        successor = await wait_for_successor(self._raft, target or preferred, deadline_s)
        self._check_running()
        await self._transfer(successor, deadline_s, chosen=target is not None)
        return successor

    async def _transfer(
        self, successor: NodeName, deadline_s: float, *, chosen: bool = False
    ) -> None:
        try:
            await transfer_leadership(self._raft, successor, deadline_s, chosen=chosen)
        finally:
            self._commits.wake()

    async def change_membership(self, change: MembershipChange, *, deadline_s: float) -> None:
        """See `Replicator.change_membership`."""
        self._check_running()
        if isinstance(change, RemoveMember) and change.name == self._self.name:
            if self._raft.is_leader:
                check_remaining_majority(self._raft, change.name)
            with before_the_change():
                await self.transfer_leadership(None, deadline_s=deadline_s)
        await change_members(self._raft, change, deadline_s)

    def report_parked(self, request_ids: Sequence[RequestId]) -> None:
        """See `Replicator.report_parked`."""
        may_send = request_ids and self._running and not self._condition.halted
        if may_send and self._relay.report_parked(request_ids):
            self._observer.asked_leader("parked")

    def parked_elsewhere(self) -> tuple[RequestId, ...]:
        """See `Replicator.parked_elsewhere`."""
        return self._parked.recent()

    @property
    def apply_delay_s(self) -> float:
        """See `Replicator.apply_delay_s`."""
        return self._turns.apply_delay_s if self._running else 0.0

    def space_entries(self, interval_s: float) -> None:
        """See `Replicator.space_entries`."""
        self._commits.interval_s = interval_s

    def report_load(self, load: Load) -> None:
        """See `Replicator.report_load`."""
        if self._running and self._condition.halted is None:
            self._relay.report_load(load)

    def loads_elsewhere(self) -> dict[NodeName, Load]:
        """See `Replicator.loads_elsewhere`."""
        return self._loads.recent()

    def _check_running(self) -> None:
        if self._condition.halted is not None or not self._running:
            if self._local_membership.is_pending:
                raise self._local_membership.not_a_member_yet()
            raise errors.NotReady(self._condition.halted or "the node is not running")

    # Proposals and reads on their way to the leader

    def _submit(self, batch: Batch) -> bool:
        """Appends a batch to the log if this node leads, else forwards it to the leader.

        Returns False if neither is possible. The batch is then certainly in no log.
        """
        if not self._running or self._condition.halted is not None:
            return False
        if not self._raft.log.takes_entries:
            return False  # this node could not apply the entry, so its clients would get no answer
        taken = True  # after an unexpected error, the batch may be in a log
        with halt_on_error(self.halt):
            entry = encode_entry(self._origin, batch.sequence, batch.commands())
            if self._raft.is_leader:
                taken = self._relay.append(entry)
            else:
                taken = self._relay.forward(batch.sequence, entry)
                if taken:
                    self._observer.asked_leader("proposals")
            if taken:
                self._observer.entry_made(batch.count)
        return taken

    def _on_refused(self, sequence: int) -> None:
        """Puts a refused batch back into the queue."""
        self._commits.returned(sequence)
        asyncio.get_running_loop().call_later(REFUSED_PAUSE_S, self._commits.wake)

    def _is_cut_off(self) -> bool:
        """Returns whether there is no leader, and a new one would have been elected long ago."""
        patience_s = ELECTIONS_MAX * self._timers.election_max_s
        return self._clock.monotonic_s() - self._leader_lost_at_s > patience_s

    def _why_proposals_wait(self) -> errors.RendezvousError:
        if self._local_membership.is_pending:
            return self._local_membership.not_a_member_yet()
        return why_proposals_wait(
            self._self.name,
            self._raft.leader if self._running else None,
            halted=self._condition.halted,
            read_only=self._store.read_only if self._running else None,
        )

    def _resend(self) -> None:
        """Sends the batches and reads in flight again if they may be lost, and then the others."""
        if self._relay.adopt_leader():
            self._commits.resend()
        self._commits.wake()
        self._reads.ask_again()

    def _ask_read(self, read_id: int) -> None:
        if self._running and self._condition.halted is None:
            with halt_on_error(self.halt):
                asked = self._early_reads.request(read_id)
                if asked and not self._raft.is_leader:
                    self._observer.asked_leader("read_index")
        self.wake()

    # Events of the disk and the links

    def _on_message(self, peer: NodeName, message: wire.Message) -> None:
        """Passes a message to the Raft rules. Raises `FrameError` if it is refused."""
        if message["type"] == "forward" and self._raft.is_leader and peer in self._raft.peers:
            # Every node halts at an entry that it cannot decode, and again after each restart.
            try:
                self._replica.check_entry(message["payload"])
            except CodecError as error:
                raise FrameError(f"the forwarded commands cannot be read: {error}") from error
        if message["type"] == "read":
            self._early_reads.receive(peer, message)
        else:
            self._raft.receive(peer, message)

    def _on_applied(self) -> None:
        self._early_reads.release()
        self._reads.applied()

    def _on_synced(self) -> None:
        with halt_on_error(self.halt):
            self._observer.synced(self._store.sync_seconds)
            self._links.release()
        if self._running and self._raft.awaits_disk:
            self.wake()

    def _on_disk_failed(self, error: BaseException) -> None:
        """Halts the node: after a failed sync, nobody knows what is on disk."""
        self._condition.disk_failed = True
        self.halt(f"the log could not be synced: {error}")

    def _check_version(self, peer: Handshake) -> None:
        in_use = self._kind.version_in_use(self.machine)
        check_version(peer, floor=self.command_version_min, in_use=in_use)

    def _on_handshake(self, handshake: Handshake) -> None:
        name = NodeName(handshake.name)
        self._raft.record_handshake(name, handshake.birth, handshake.command_version)
        self._relay.connection_replaced(name)
        self._shared.hear(handshake)
        self._shared.agree(self._raft.membership)

    def _on_lost(self, peer: NodeName) -> None:
        self._raft.peer_lost(peer)
        if peer not in self._raft.peers:
            self._shared.forget(peer)

    def _on_connected(self, peer: NodeName) -> None:
        with halt_on_error(self.halt):
            self._raft.peer_connected(peer)
            self._say_presence_to(peer)
            self._relay.connection_replaced(peer)
            if peer == self._raft.leader:
                self._resend()
        self.wake()

    # Addresses and epochs

    def _own_addresses(self) -> Addresses:
        own = self._self
        return Addresses(own.raft_address, own.grpc_address, own.http_address)

    def _say_presence_to(self, peer: NodeName) -> None:
        self._raft.send_presence(peer, self._own_addresses(), self._store.metadata.epoch)

    def _addresses(self, membership: Membership) -> dict[NodeName, tuple[str, ...]]:
        """Returns where to dial the other members, the newest information first.

        The settings were read when the process started. An address that came into the log since is
        newer.
        """
        addresses = {}
        for member in membership.members:
            listed = self._listed.find(member.name)
            found = [member.raft_address]
            if listed is not None:
                is_newer = (
                    self._running and self._first_addresses.get(member.name) != member.raft_address
                )
                found.insert(1 if is_newer else 0, listed.raft_address)
            if member.name != self._self.name:
                addresses[member.name] = tuple(dict.fromkeys(found))
        return addresses

    def _idle(self) -> None:
        """Does what is not urgent, at the end of each whole turn."""
        self._raft.measure_delays()
        self._snapshots.take_if_due()
        self._snapshots.verify_if_due()
        self._checks.poll()
        self._slow_disk.poll()
        self._gatekeeper.review_unadmitted(self._links.refuse)
        if self._preference is not None:
            self._preference.poll(self._raft, self._transfer)
        if self._clock.monotonic_s() >= self._epoch_due_s:
            self._epoch_due_s = self._clock.monotonic_s() + EPOCH_INTERVAL_S
            self._store.amend(epoch=self._store.metadata.epoch + 1)
            for peer in self._raft.peers:
                self._say_presence_to(peer)
        if not self._store.metadata.identity:
            committed = self._raft.log.membership_at(self._raft.commit_index)
            if committed.identity:
                self.identity = committed.identity
                self._store.amend(identity=committed.identity)

    # The host of the rules; see `raft.Host`

    @property
    def command_version(self) -> int:
        """The highest version of commands that this node can apply."""
        return self._kind.command_version

    @property
    def command_version_min(self) -> int:
        """The highest version of commands of the previous release."""
        return self._kind.command_version_min

    def wake(self) -> None:
        """Schedules a turn at the end of this loop iteration."""
        if self._running:
            self._turns.wake()

    def call_soon(self, callback: Callable[[], None]) -> None:
        """Calls back at the end of this loop iteration."""

        def guarded() -> None:
            with halt_on_error(self.halt):
                callback()

        asyncio.get_running_loop().call_soon(guarded)

    async def next_turn(self, deadline_s: float) -> None:
        """Blocks until a turn has ended, or until the deadline."""
        await self._turns.next_turn(deadline_s)

    def halt(self, reason: str) -> None:
        """Stops the node for good: it sends no more votes, answers or proposals."""
        if self._condition.halted is None:
            self._links.silence()
            self._stop_serving(reason)

    def diverged(self, reason: str) -> None:
        """Halts the node, also after a restart. It keeps its files, and tells other members why."""
        if self._condition.halted is not None:
            return
        self._store.amend(diverged=reason)
        self._condition.diverged = told = f"{self._self.name} has diverged: {reason}"
        # This handshake names no directories, so it ends no receiver's membership.
        own = Handshake(self._self.name, self._self.raft_address, identity=self.identity)
        self._links.withdraw(own, told)
        self._raft.withdraw()
        self._stop_serving(
            f"{told}; its files are kept; run `rendezvous server rejoin` to continue with the"
            " cluster's data, or `rendezvous cluster recover` to continue with this member's"
        )

    def _stop_serving(self, reason: str) -> None:
        self._condition.halted = reason
        if self._running:
            self._stop_turns()
        self._commits.fail_all(
            errors.NotReady(f"the node has halted: {reason}"),
            errors.OutcomeUnknown(f"the node has halted: {reason}"),
        )
        if self._halt_listener is not None:
            self._halt_listener(reason)

    def leader_changed(self) -> None:
        """Sends the batches in flight to the new leader."""
        leader = self._raft.leader
        self._reads.leader_changed(self._raft.commit_index)
        if leader != self._reported_leader:
            self._reported_leader = leader
            self._leader_lost_at_s = self._clock.monotonic_s() if leader is None else math.inf
            self._observer.leader_changed()
        if leader is not None and self._running:
            asyncio.get_running_loop().call_soon(self._resend)
        self.wake()

    def membership_changed(self) -> None:
        """Connects to new members and disconnects from removed ones."""
        self._condition.not_a_member = False
        if self._running:
            self._links.set_peers(self._addresses(self._raft.membership))
            self._shared.agree(self._raft.membership)

    def not_a_member(self) -> None:
        """Notes for the status that the leader does not know this node."""
        self._condition.not_a_member = True

    def epoch_heard(self, peer: NodeName, counter: int) -> None:
        """Remembers the newest run of a member's directory."""
        self._gatekeeper.presence(peer, counter)

    def lost_membership(self, reason: str) -> None:
        """Stops to act as the member, and asks the cluster to let this directory in again."""
        if not self._running or self._condition.halted is not None:
            return
        if not self._store.metadata.identity:
            self.halt(f"{reason}; run `rendezvous server rejoin`")
            return
        self._running = False
        self._stop_turns()
        self._links.silence()
        self._local_membership.give_up(reason, close_node=self._close_parts, open_node=self.open)

    def needless_election(self) -> None:
        """Counts an election that this node started although its leader was reachable."""
        self._condition.needless_elections += 1
        self._observer.elected_without_need()

    def read_confirmed(self, read_id: int, index: int) -> None:
        """Lets the readers of a read index continue once `index` is applied."""
        self._reads.confirmed(read_id, index)

    def read_refused(self, read_id: int) -> None:
        """Does nothing, because readers ask again until they have an index."""

    def relay(self, sender: NodeName, message: wire.ClientMessage) -> None:
        """Handles a message that a member sent on behalf of its clients."""
        self._relay.receive(sender, message)

    def newest_snapshot(self) -> SnapshotFile | None:
        """Returns the newest snapshot, if there is one that is not known to be damaged."""
        return self._snapshots.newest_sound

    def snapshot_chunk(self, snapshot: SnapshotFile, offset: int) -> wire.Chunk | None:
        """Returns a chunk of a snapshot as message fields, or None if the file is gone."""
        return self._snapshots.chunk(snapshot, offset)

    def snapshot_received(self, leader: NodeName, message: wire.InstallSnapshot) -> None:
        """Stores a chunk of a snapshot that the leader sent."""
        self._snapshots.receive(leader, message)
