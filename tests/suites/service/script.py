"""Performs the lines of an example: calls by clients, time, and faults.

    version 7                               as the first line: not the newest version of commands
    calls travel alone                      from here on, no call uses `Execute`
    n1: open b1 service=post request=r1     a call to a node (see `operations`); also within=2, its
                                            deadline in seconds
    n1: cancel wait request=r1 timeout=30   the client cancels the oldest call with this line
    n1: pause subscribe media us            the subscriber stops reading
    n1: resume subscribe media us           it reads again
    0.5 s pass
    the leader stops committing
    the leader commits 2 entries
    the leader commits again
    n2 leads with 1 uncommitted entry       a new leader keeps the oldest of these, the rest is lost
    n1 stops applying
    n1 applies 2 entries
    n1 catches up
    n1 installs a snapshot
    n1 takes a snapshot
    n1 is cut off / n1 is connected
    n1 crashes / n1 shuts down / n1 starts
    all faults end
    the end                                 all faults end, all clients leave, nothing may be left

Actions that are joined by ` & ` happen at the same time. After each line, everything happens that
takes no time, and then everything is judged.
"""

from __future__ import annotations

from judge import Judge
from nodes import PULSE_S, Call
from operations import operation_of
from world import World

from chaos.semantics.lines import LineError, take_options

ENOUGH_S = 4 * PULSE_S
"""The time after which an old fault has no effects any more."""


class Script:
    """A world that does what lines say, and its judge."""

    def __init__(self) -> None:
        self.world = World()
        self.judge = Judge(self.world)

    def perform(self, line: str) -> None:
        """Performs a line, and judges what follows from it.

        Raises:
            LineError: the line cannot be understood, or not performed in this state.
            Violation: a property does not hold.
        """
        if line == "the end":
            self._end()
            return
        self._judge(max(self._begin(action) for action in line.split(" & ")))

    def _judge(self, seconds: float) -> None:
        self.world.settle(seconds)
        self.judge.look()
        self.world.step += 1

    def _begin(self, action: str) -> float:
        """Begins an action. Returns how many seconds pass."""
        world, log = self.world, self.world.log
        node, is_call, call = action.partition(": ")
        if is_call:
            self._call(node, call)
            return 0.0
        match action.split():
            case ["version", version]:
                log.command_version = int(version)
                return PULSE_S  # until the leader activates it
            case ["calls", "travel", "alone"]:
                world.uses_streams = False
            case [seconds, "s", "pass"]:
                return float(seconds)
            case ["the", "leader", "stops", "committing"]:
                log.holding = True
            case ["the", "leader", "commits", "again"]:
                log.holding = False
                log.commit()
            case ["the", "leader", "commits", count, _]:
                log.commit(int(count))
            case ["all", "faults", "end"]:
                self._end_faults()
            case [name, "starts"] if name in world.lives and not world.lives[name].alive:
                world.restart(name)
            case [name, *words] if name in world.lives and world.lives[name].alive:
                self._change(name, words)
            case _:
                raise LineError(f"not understood, or not possible now: {action}")
        return 0.0

    def _call(self, name: str, text: str) -> None:
        life = self.world.lives[name]
        if not life.alive:
            raise LineError(f"{name} is down")
        verb, _, rest = text.partition(" ")
        match verb:
            case "cancel":
                self.world.cancel(self._find(name, rest))
            case "pause":
                self.world.pause(self._find(name, rest, is_paused=False))
            case "resume":
                self.world.resume(self._find(name, rest, is_paused=True))
            case _:
                words = text.split()
                within = take_options(words, "within").get("within")
                deadline_s = None if within is None else float(within)
                self.world.call(name, operation_of(" ".join(words)), deadline_s)

    def _find(self, name: str, text: str, *, is_paused: bool | None = None) -> Call:
        for call in self.world.calls:
            is_meant = call.in_progress and call.name == name and str(call.operation) == text
            if is_meant and is_paused in (None, call.gate is not None):
                return call
        raise LineError(f"no such call is in progress: {name}: {text}")

    def _change(self, name: str, words: list[str]) -> None:
        """Changes a node that is alive."""
        world, log, life = self.world, self.world.log, self.world.lives[name]
        engine = life.engine
        match words:
            case ["leads", "with", kept, "uncommitted", _]:
                log.elect(name, kept=int(kept))
            case ["stops", "applying"]:
                engine.lagging = True
            case ["applies", count, _]:
                engine.post(lambda: engine.advance(int(count)))
            case ["catches", "up"]:
                engine.lagging = False
                engine.post(engine.advance)
            case ["installs", "a", "snapshot"]:
                if log.is_connected(name):
                    engine.lagging = False
                    engine.post(engine.install)
            case ["takes", "a", "snapshot"]:
                life.loop.post(lambda: life.loop.create_task(life.node.take_snapshot()))
            case ["is", "cut", "off"]:
                log.cut(name)
            case ["is", "connected"]:
                log.heal(name)
            case ["crashes"]:
                world.crash(name)
            case ["shuts", "down"]:
                world.stop(name)
            case _:
                raise LineError(f"not understood: {name} {' '.join(words)}")

    def _end_faults(self) -> None:
        world, log = self.world, self.world.log
        for name, life in world.lives.items():
            if not life.alive:
                world.restart(name)
        for name, life in world.lives.items():
            life.engine.lagging = False
            log.heal(name)
            life.engine.post(life.engine.advance)
        log.holding = False
        log.commit()
        for stream in world.streams:
            world.resume(stream)

    def _end(self) -> None:
        """Ends all faults, and then all calls. Nothing may be left of either."""
        self._end_faults()
        self._judge(ENOUGH_S)
        for call in self.world.calls:
            if call.in_progress:
                self.world.cancel(call)
        self._judge(ENOUGH_S)
        self.judge.look_at_the_end()
