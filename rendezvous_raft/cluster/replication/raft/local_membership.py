"""Opens this node's data directory, and makes the directory a member of a cluster.

Raft assumes that a member never forgets a vote or an entry. A member's name cannot promise that,
because its disk can be replaced. So the membership names one data directory for each member, by a
random number. That directory is *admitted*, and the engine runs Raft only on an admitted directory.

For example, `n2` restarts with its files, and is still admitted. If `n2` starts with an empty disk,
the new directory has a new number, and waits until the leader admits it (`bootstrap.py`). If `n2`
starts from an old disk image, a peer tells it so (`gatekeeper.py`). The node then gives up its
membership, takes a new number, and reopens its files like a new process.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Executor
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.machines import (
    MachineKind,
)
from rendezvous_raft.cluster.replication.raft.bootstrap import Bootstrap
from rendezvous_raft.cluster.replication.raft.links.port import Links
from rendezvous_raft.cluster.replication.raft.log.durable_log import DurableLog, Recovered
from rendezvous_raft.cluster.replication.raft.log.files import (
    DiskFull,
    FileLayer,
    StorageError,
    disk_full_as_refusal,
)
from rendezvous_raft.cluster.replication.raft.log.metadata import (
    Birth,
    Epoch,
    Owner,
    check_identity,
    new_directory_number,
)
from rendezvous_raft.cluster.replication.raft.log.payloads import membership_row
from rendezvous_raft.cluster.replication.raft.log.snapshots import encode_snapshot
from rendezvous_raft.cluster.replication.raft.rules.journal import Journal
from rendezvous_raft.cluster.replication.raft.rules.raft import (
    TERM_JUMP_MAX,
)
from rendezvous_raft.cluster.replication.raft.snapshot_transfer import (
    Snapshots,
)
from rendezvous_raft.cluster.replication.raft.turns import halt_on_error
from rendezvous_raft.cluster.replication.replica import Replica
from rendezvous_raft.protocol.limits import NodeLimits
from rendezvous_raft.protocol.membership import (
    MemberConfig,
    Membership,
)
from rendezvous_raft.types import NodeName

REOPEN_PAUSE_S = 1.0
"""How long a node that lost its membership waits after a shortage kept it from opening its
files."""

_Step = Callable[[], Awaitable[None]]


class Storage(NamedTuple):
    """Where and how a node keeps its files. `RaftReplicator` explains the fields."""

    data_dir: Path
    files: FileLayer
    segment_bytes: int
    executor: Executor | None


class LocalMembership:
    """Gains and gives up the membership of this node's data directory.

    Call `open_log`, then `restore`, and then `join` if the directory is not admitted yet.

    Args:
        storage: the files.
        owner: the cluster and the member that the files must belong to.
        listed: the members in the settings.
        replica: receives the stored state.
        joining: whether a new directory only joins a cluster, and never bootstraps one.
        rng: randomness for the number of a directory.
        halt: stops the node after an unexpected error.
    """

    journal: Journal
    """The log with which the Raft rules start."""
    _store: DurableLog
    _recovered: Recovered
    _snapshots: Snapshots

    def __init__(
        self,
        storage: Storage,
        owner: Owner,
        listed: Membership,
        replica: Replica[Any, Any, Any],
        *,
        joining: bool,
        rng: random.Random,
        halt: Callable[[str], None],
    ) -> None:
        self._storage = storage
        self._owner = owner
        self._listed = listed
        self._replica = replica
        self._joining = joining
        self._rng = rng
        self._halt = halt
        self._bootstrap: Bootstrap | None = None
        self._is_admitted = asyncio.Event()
        self._why_lost: str | None = None
        self._reopening: asyncio.Task[None] | None = None
        self._is_closing = asyncio.Event()

    @property
    def _kind(self) -> MachineKind[Any, Any, Any]:
        return self._replica.kind

    # Opening

    def open_log(self) -> DurableLog:
        """Opens the files, or creates them. The caller closes the result.

        Raises:
            StorageError: the files are damaged, or belong to another node; nothing was changed.
        """
        self._store, self._recovered = DurableLog.open(
            self._storage.data_dir,
            self._owner,
            files=self._storage.files,
            segment_bytes=self._storage.segment_bytes,
            executor=self._storage.executor,
            birth=Birth(new_directory_number(self._rng), may_bootstrap=not self._joining),
        )
        return self._store

    def restore(self, snapshots: Snapshots) -> None:
        """Loads the state and the log. Raises `StorageError` if they belong to another cluster."""
        self._snapshots = snapshots
        recovered, metadata = self._recovered, self._store.metadata
        membership, data_dir = self._listed, self._storage.data_dir
        if recovered.snapshot is not None:
            membership = self._snapshots.restore(recovered.snapshot)
        elif self._replica.machine.revision:
            self._replica.replace(self._kind.empty())  # reopened: read the log again
        journal = Journal(self._store, recovered, membership)
        check_identity(journal.membership.identity, metadata.identity, data_dir)
        if recovered.term > journal.last_term() + TERM_JUMP_MAX:
            raise StorageError(
                f"{data_dir}: the stored term is {recovered.term}, but the log ends in term"
                f" {journal.last_term()}, and no elections lead there; run `rendezvous server"
                " rejoin`, or `rendezvous cluster recover` if a majority of the members says this"
            )
        has_data = recovered.term or recovered.entries or recovered.snapshot
        if has_data and not metadata.identity and not metadata.is_member:
            # The directory is from a version that knew no identities.
            own = journal.membership.find(NodeName(self._owner.node_name))
            if not metadata.birth.may_bootstrap and (
                own is None or own.incarnation != metadata.birth.incarnation
            ):
                raise StorageError(
                    f"{data_dir}: an older version had not finished joining the cluster"
                )
            self._store.amend(is_member=True)
        # The epoch must be on disk before another node hears it.
        self._store.amend(epoch=self._store.metadata.epoch + 1)
        self.journal = journal

    # Joining

    @property
    def is_pending(self) -> bool:
        """Whether the directory still waits to be admitted."""
        return self._bootstrap is not None

    def join(
        self,
        member: MemberConfig,
        links: Links,
        *,
        run: int,
        limits: NodeLimits,
        admitted: Callable[[], None],
    ) -> None:
        """Bootstraps a cluster, or waits until one admits this directory. Then calls `admitted`."""
        metadata = self._store.metadata
        self._bootstrap = Bootstrap(
            member,
            self._listed,
            self._owner.cluster_id,
            birth=metadata.birth,
            identity=metadata.identity,
            epoch=Epoch(metadata.epoch, run),
            problem_with=links.problem_with,
            has_news=links.repeat_handshakes,
            joined=partial(self._store_admission, admitted),
            command_version=self._kind.command_version,
            state_bytes_max=limits.state_bytes_max,
        )
        links.set_handshake_policy(self._bootstrap)
        self._bootstrap.bootstrap_if_agreed()

    def _store_admission(
        self, admitted: Callable[[], None], membership: Membership, birth: Birth
    ) -> bool:
        """Stores that this directory is admitted, and starts Raft."""
        with halt_on_error(self._halt):
            try:
                if self._store.metadata.identity:
                    self._store.amend(birth=birth, is_member=True)
                else:
                    with contextlib.closing(self._kind.capture(self._kind.empty())) as empty:
                        rows = chain((membership_row(membership),), empty.rows())
                        self._snapshots.newest = self._store.initialize(
                            membership.identity, birth, encode_snapshot(rows)
                        )
                    self.journal = Journal(self._store, self._recovered, membership)
            except DiskFull:
                return False
            self._bootstrap = self._why_lost = None
            self._is_admitted.set()
            admitted()
        return True

    def why_waiting(self) -> str:
        """Returns why the directory is not admitted, for operators."""
        reasons = [self._why_lost] if self._why_lost else []
        if self._bootstrap is not None:
            reasons.append(self._bootstrap.why_waiting())
        return "; ".join(reasons)

    def refuse_beside_cluster(self) -> None:
        """Raises `NotReady` if other nodes serve the cluster that this node wants to join.

        While a cluster is bootstrapped, calls wait as they do without a leader.
        """
        if self._bootstrap is not None and self._bootstrap.knows_cluster:
            raise self.not_a_member_yet()

    def not_a_member_yet(self) -> errors.NotReady:
        """Returns the error for a call that needs a member."""
        return errors.NotReady(f"this node is not a member of a cluster yet: {self.why_waiting()}")

    def silent_members(self) -> tuple[NodeName, ...]:
        """See `Replicator.silent_members`."""
        return tuple(map(NodeName, self._unfinished_bootstrap().silent()))

    async def bootstrap_without(self, absent: Sequence[NodeName], *, timeout_s: float) -> None:
        """See `Replicator.bootstrap_without`."""
        bootstrap = self._unfinished_bootstrap()
        bootstrap.bootstrap_without(absent)
        try:
            async with asyncio.timeout(timeout_s):
                await self._is_admitted.wait()
        except TimeoutError:
            bootstrap.wait_for_all()
            raise errors.OutcomeUnknown(
                "the members did not agree in time; another one may have created the cluster:"
                f" {bootstrap.why_waiting()}"
            ) from None

    def _unfinished_bootstrap(self) -> Bootstrap:
        if self._bootstrap is None:
            identity = self._store.metadata.identity
            raise errors.AlreadyExists(
                f"this node already belongs to cluster {identity:016x}; nothing was changed"
            )
        return self._bootstrap

    # Losing the membership

    def give_up(self, reason: str, *, close_node: _Step, open_node: _Step) -> None:
        """Gives the directory a new number, and restarts the node from its files in the background.

        What the old number promised no longer counts once the leader has replaced it. The log
        stays, so that the leader sends only what is missing.
        """
        self._why_lost = reason
        self._store.amend(
            birth=Birth(new_directory_number(self._rng), may_bootstrap=False), is_member=False
        )
        self._reopening = asyncio.get_running_loop().create_task(
            self._reopen(close_node, open_node)
        )

    async def stop_reopening(self) -> None:
        """Waits for a restart in progress, which makes no further attempt."""
        self._is_closing.set()
        if self._reopening is not None:
            await self._reopening

    async def _reopen(self, close_node: _Step, open_node: _Step) -> None:
        try:
            await close_node()
            while not await _opens(open_node) and not self._is_closing.is_set():
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._is_closing.wait(), REOPEN_PAUSE_S)
        except Exception as error:  # noqa: BLE001 (F8)
            self._halt(f"{type(error).__name__}: {error}")
        self._reopening = None


async def _opens(open_node: _Step) -> bool:
    """Opens the files and the port. Returns False if a shortage prevents it for now."""
    try:
        with disk_full_as_refusal("the node cannot open its files"):
            await open_node()
    except DiskFull:
        return False
    return True
