"""Injects faults into a simulated cluster and repairs them.

A fault counts as effective only if it changed something: a process was killed, a message was
delayed or lost, or a call failed. To add a kind of fault, write a method `_do_KIND` and add the
name to `profile.FAULTS`.

Such a method returns True if its fault has taken effect at once. If the effect shows only later,
the method returns False, and the fault is counted when the effect is seen.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from typing import Any

from chaos.simulation.host import Host
from chaos.simulation.judge import Judge
from chaos.simulation.network import Network
from chaos.simulation.operator import Operator
from chaos.simulation.profile import Profile
from chaos.simulation.scheduler import Scheduler
from chaos.simulation.trace import Trace
from rendezvous_raft import errors
from rendezvous_raft.cluster.replication.raft.tools.new_cluster import SavedState

CALLS = ("fsync_dir", "write", "create", "allocate", "rename", "unlink")
"""File operations that can fail, besides `fdatasync`."""


class Faults:
    """Injects random faults until `heal` is called.

    A fault lasts about as long as an election timeout.
    """

    def __init__(
        self,
        scheduler: Scheduler,
        network: Network,
        hosts: Sequence[Host],
        profile: Profile,
        judge: Judge,
        rng: random.Random,
        trace: Trace,
        lost_everything: Callable[[], None],
        recover: Callable[[Host, SavedState], None],
    ) -> None:
        self.started: dict[str, int] = {}
        """Number of injected faults, by kind."""
        self.effective: dict[str, int] = {}
        """Number of these that had an effect."""
        self._scheduler = scheduler
        self._network = network
        self._hosts = hosts
        self._profile = profile
        self._rng = rng
        self._trace = trace
        self.operator = Operator(
            scheduler,
            hosts,
            profile,
            judge,
            rng,
            trace,
            self._took_effect,
            lost_everything,
            recover,
        )
        self._healed = False
        self._election_s = profile.timers.election_max_s

    def begin(self) -> None:
        """Schedules the first fault."""
        if self._profile.faults:
            self._network.replays = self._profile.replays
            self._schedule_next()

    def heal(self) -> None:
        """Ends all faults, repairs links and disks, and starts every process that is down."""
        self._healed = True
        self.operator.end()
        self._trace.note("world", "heals")
        self._network.restore_all()
        for host in self._hosts:
            if host.clone is not None:
                host.clone.is_absent = True
                host.clone.kill(power=False)
            host.disk.free()
            host.disk.stalled_until_s = 0.0
            host.resume()
            if host.process is not None and host.process.halted is not None:
                host.kill(power=False)
            host.start()

    def restart_halted(self) -> None:
        """Restarts processes that have halted. The simulation calls this periodically."""
        for host in self._hosts:
            process = host.process
            if process is not None and process.halted is not None and not process.loop.stopped:
                if process.engine.status().diverged:
                    continue  # only an operator can help
                host.halts += 1
                self._trace.note(host.name, "halted", process.halted.encode())
                self._kill(host, power=self._rng.random() < 0.3)

    def do(self, kind: str) -> None:
        """Injects one fault of a kind now."""
        self._trace.note("world", "fault", kind.encode())
        self.started[kind] = self.started.get(kind, 0) + 1
        make: Callable[[], bool] = getattr(self, f"_do_{kind}")
        if make():
            self._took_effect(kind)

    def _took_effect(self, kind: str) -> None:
        self.effective[kind] = self.effective.get(kind, 0) + 1

    def _schedule_next(self) -> None:
        pause_s = self._rng.expovariate(1.0 / self._profile.fault_interval_s)
        self._scheduler.after(pause_s, self._next)

    def _next(self) -> None:
        if not self._healed:
            self.do(self._rng.choice(self._profile.faults))
            self._schedule_next()

    def _duration_s(self) -> float:
        """Returns a random duration, which may be shorter or longer than an election."""
        return self._election_s * self._rng.choice((0.2, 0.8, 1.5, 4.0)) * self._rng.random()

    # Choosing targets

    def _any(self) -> Host:
        return self._rng.choice(self._hosts)

    def _leader(self) -> Host:
        leaders = [host for host in self._hosts if host.is_leader]
        return self._rng.choice(leaders) if leaders else self._any()

    def _some(self, count: int) -> list[Host]:
        return self._rng.sample(list(self._hosts), count)

    # Processes and machines

    def _kill(self, host: Host, *, power: bool) -> bool:
        if host.process is None:
            return False
        host.kill(power=power)
        self._scheduler.after(self._duration_s(), host.start)
        return True

    def _do_kill(self) -> bool:
        return self._kill(self._any(), power=False)

    def _do_kill_leader(self) -> bool:
        return self._kill(self._leader(), power=False)

    def _do_kill_all(self) -> bool:
        """Kills all processes. It counts only if every host that has ever started was running."""
        lived = [host for host in self._hosts if host.starts]
        return sum(self._kill(host, power=False) for host in lived) == len(lived)

    def _do_power_loss(self) -> bool:
        return self._kill(self._any(), power=True)

    def _do_power_loss_majority(self) -> bool:
        hosts = self._some(len(self._hosts) // 2 + 1)
        return sum(self._kill(host, power=True) for host in hosts) > 0

    def _do_power_loss_all(self) -> bool:
        return sum(self._kill(host, power=True) for host in self._hosts) > 0

    def _stop(self, host: Host) -> bool:
        if not host.is_up:
            return False
        host.stop()
        self._scheduler.after(self._duration_s(), host.resume)
        return True

    def _do_stop(self) -> bool:
        return self._stop(self._any())

    def _do_stop_leader(self) -> bool:
        return self._stop(self._leader())

    # The network

    def _cut(self, kind: str, pairs: Sequence[tuple[Host, Host]], seconds: float) -> bool:
        """Cuts links for a while. The fault is effective if a message was delayed.

        That shows only when the links are restored, so the result is always False. Half of the cuts
        also break the connections on these links at their end.
        """
        held = self._network.counts.held
        for sender, receiver in pairs:
            self._network.cut(sender.name, receiver.name)
        breaks = self._rng.random() < 0.5

        def restore() -> None:
            if self._network.counts.held > held:
                self._took_effect(kind)
            for sender, receiver in pairs:
                if breaks:
                    self._network.break_between(sender.name, receiver.name)
                self._network.restore(sender.name, receiver.name)

        self._scheduler.after(seconds, restore)
        return False

    def _isolate(self, kind: str, host: Host) -> bool:
        others = [other for other in self._hosts if other is not host]
        pairs = [pair for other in others for pair in ((host, other), (other, host))]
        return self._cut(kind, pairs, self._duration_s())

    def _do_isolate(self) -> bool:
        return self._isolate("isolate", self._any())

    def _do_isolate_leader(self) -> bool:
        return self._isolate("isolate_leader", self._leader())

    def _do_cut_one_way(self) -> bool:
        host = self._leader() if self._rng.random() < 0.5 else self._any()
        others = [other for other in self._hosts if other is not host]
        chosen = self._rng.sample(others, self._rng.randint(1, len(others)))
        inward = self._rng.random() < 0.5
        pairs = [(other, host) if inward else (host, other) for other in chosen]
        return self._cut("cut_one_way", pairs, self._duration_s())

    def _do_partition(self) -> bool:
        one = self._some(self._rng.randint(1, len(self._hosts) - 1))
        other = [host for host in self._hosts if host not in one]
        pairs = [pair for a in one for b in other for pair in ((a, b), (b, a))]
        return self._cut("partition", pairs, self._duration_s())

    def _do_bridge(self) -> bool:
        """Splits the machines into two groups that both reach only one machine in the middle."""
        shuffled = self._some(len(self._hosts))
        half = (len(shuffled) - 1) // 2
        one, other = shuffled[1 : 1 + half], shuffled[1 + half :]
        pairs = [pair for a in one for b in other for pair in ((a, b), (b, a))]
        return self._cut("bridge", pairs, self._duration_s())

    def _do_flap(self) -> bool:
        """Cuts the link between two machines several times, each for half an election timeout."""
        a, b = self._some(2)
        for turn in range(self._rng.randint(2, 6)):
            begin_s = turn * self._election_s
            pairs = ((a, b), (b, a))
            self._scheduler.after(begin_s, self._cut, "flap", pairs, self._election_s / 2)
        return False

    def _do_move_address(self) -> bool:
        """Gives the address of a member to another cluster, whose member has the same name."""
        host = self._any()
        machines = [machine for each in self._hosts for machine in (each, each.namesake)]
        if host.namesake is None or not all(each and each.has_data for each in machines):
            return False  # a new directory cannot know yet to which cluster it belongs
        # Either only the member's address moves, or the two machines swap their addresses.
        pairs = [(host, host.namesake), (host.namesake, host)]
        for old, new in pairs[: self._rng.choice((1, 2))]:
            self._network.move_address(old.machine, new.machine)
            self._scheduler.after(
                self._duration_s() * 4, self._network.move_address, old.machine, old.machine
            )
        for other in self._hosts:
            if other is not host:
                self._network.break_between(host.machine, other.machine)
        return True

    def _do_slow_link(self) -> bool:
        a, b = self._some(2)
        link = self._network.link(a.name, b.name)
        link.slow_by_s = self._rng.choice((0.1, 0.5, 2.0)) * self._election_s

        def restore() -> None:
            link.slow_by_s = 0.0

        self._scheduler.after(self._duration_s() * 2, restore)
        return True

    def _do_narrow_link(self) -> bool:
        a, b = self._some(2)
        link = self._network.link(a.name, b.name)
        link.width = self._rng.choice((2_000.0, 8_000.0))

        def restore() -> None:
            link.width = 0.0

        self._scheduler.after(self._duration_s() * 2, restore)
        return True

    def _do_break_connection(self) -> bool:
        a, b = self._some(2)
        return self._network.break_between(a.name, b.name) > 0

    def _do_break_all(self) -> bool:
        """Breaks all connections of one machine."""
        host = self._any()
        others = [other for other in self._hosts if other is not host]
        return sum(self._network.break_between(host.name, o.name) for o in others) > 0

    # Disks and clocks

    def _do_disk_stall(self) -> bool:
        self._any().disk.stall(self._duration_s())
        return True

    def _do_sync_fails(self) -> bool:
        host = self._any()
        if host.process is not None:
            host.disk.fail_next("fdatasync")
        return False  # the disk counts it when a call fails

    def _do_call_fails(self) -> bool:
        """Makes one of the next file operations fail, of a random kind."""
        host = self._any()
        failed = host.disk.failed_calls
        if host.process is not None:
            host.disk.fail_next(self._rng.choice(CALLS))

        def count() -> None:
            if host.disk.failed_calls > failed:
                self._took_effect("call_fails")

        self._scheduler.after(self._election_s, count)
        return False

    def _do_disk_full(self) -> bool:
        host = self._any()
        disk, full = host.disk, host.disk.full_calls
        disk.fill(self._rng.choice((0, 5_000, 40_000)))

        def free() -> None:
            if disk.full_calls > full:
                self._took_effect("disk_full")
            disk.free()

        self._scheduler.after(self._duration_s() * 2, free)
        return False

    def _do_wall_jump(self) -> bool:
        self._any().wall_jump_ms += self._rng.choice((-86_400_000, -1000, 1000, 86_400_000))
        return True

    # Actions of operators

    def _do_snapshot(self) -> bool:
        host = self._any()
        if host.is_up:
            engine = host.running.engine
            host.run(engine.take_snapshot, lambda task: self._ended("snapshot", task))
        return False

    def _do_change_members(self) -> bool:
        self.operator.change_members()
        return False  # counted when the change is committed

    def _do_rejoin(self) -> bool:
        return self.operator.rejoin()

    def _do_empty(self) -> bool:
        return self.operator.empty()

    def _do_put_back(self) -> bool:
        self.operator.copy_directory()
        return False  # counted when the copy is put back

    def _do_clone(self) -> bool:
        self.operator.copy_directory(clone=True)
        return False  # counted when the clone starts

    def _do_relist(self) -> bool:
        return self.operator.relist()

    def _do_transfer(self) -> bool:
        host = self._leader()
        if host.is_up:
            engine, loop = host.running.engine, host.running.loop
            deadline_s = loop.time() + 2 * self._election_s
            host.run(
                lambda: engine.transfer_leadership(None, deadline_s=deadline_s),
                lambda task: self._ended("transfer", task),
            )
        return False

    def _ended(self, kind: str, task: asyncio.Task[Any]) -> None:
        """Counts the action if it succeeded. Documented errors are allowed, others are raised."""
        error = task.exception()
        if error is None:
            self._took_effect(kind)
        elif not isinstance(error, errors.RendezvousError | OSError):
            raise error
