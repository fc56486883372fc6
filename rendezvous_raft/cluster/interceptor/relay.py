"""Fetches answers from other replicas, for forwarded clients and for the examples of differences.

Questions and answers travel through the log. So they are as well protected as the requests, and a
replica needs no further address of the others. The machine keeps none of them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any

import msgpack

from rendezvous_raft import errors
from rendezvous_raft.cluster.interceptor.commands import (
    PART_BYTES,
    Ask,
    Notice,
    Present,
    Rejoin,
    Result,
    RollCall,
    Tell,
    packed,
)
from rendezvous_raft.cluster.interceptor.differences import Sample
from rendezvous_raft.cluster.interceptor.log import Log
from rendezvous_raft.cluster.interceptor.messages import Answer

if TYPE_CHECKING:
    from rendezvous_raft.cluster.interceptor.delivery import Delivery
    from rendezvous_raft.cluster.interceptor.settings import ReplicaConfig

CALL_S = 0.25
"""Time between two roll calls of a replica that forwards."""
MISSED_CALLS_MAX = 4
"""A replica that has missed more gets no forwarded clients."""
GONE_CALLS = 20
"""A replica that has missed so many counts as lost. Only committed calls count, so a caller that
is cut off itself takes nobody for lost."""
ASK_AGAIN_S = 5.0
SAMPLES_S = 2.0
"""How long an example waits for the answers of the other replicas."""
POLL_S = 0.05


class Relay:
    """Asks and answers the other replicas."""

    def __init__(self, config: ReplicaConfig, log: Log, delivery: Delivery) -> None:
        self._config, self._log, self._delivery = config, log, delivery
        self._calls = 0
        self._present: dict[str, tuple[int, bool]] = {}
        """By replica: `_calls` when it was last heard, and whether it served."""
        self._is_called = False
        self._asked: dict[tuple[int, bool], list[_Replies]] = {}
        self._telling: set[Ask] = set()
        self._tasks: asyncio.TaskGroup | None = None

    @property
    def is_forwarding(self) -> bool:
        """Whether the clients of this replica get the answers of another copy."""
        return bool(self._log.differs_at) and not self._config.is_strict

    @property
    def source(self) -> str | None:
        """The replica whose answers they get, or None if none serves."""
        return next(filter(self._is_reliable, self._sound_voters()), None)

    async def answer(self, index: int, timeout_s: float) -> Answer | None:
        """Returns the answer to a request from a copy that serves, if that copy still has it.

        Raises:
            TimeoutError: as in `Delivery.reached`.
        """
        answer = None if self.is_forwarding else await self._delivery.reached(index, timeout_s)
        if answer is not None and not self.is_forwarding:
            return answer
        async with asyncio.timeout(timeout_s):
            while self.is_forwarding:
                if (source := self.source) is None:
                    await asyncio.sleep(POLL_S)
                elif replies := await self._ask(Ask(index, source), ASK_AGAIN_S):
                    fields = next(iter(replies.values()))
                    return Answer(*fields) if fields else None
            # The copy has healed, or taken over. A snapshot may have replaced its own answer.
            answer = await self._delivery.reached(index, timeout_s)
            if answer is None and (source := self.source):
                fields = (await self._ask(Ask(index, source), SAMPLES_S)).get(source)
                return Answer(*fields) if fields else None
            return answer

    async def samples(self, index: int) -> dict[str, Sample]:
        """Returns the beginnings of the other replicas' answers, as far as they have them."""
        replies = await self._ask(Ask(index, ""), SAMPLES_S)
        return {name: Sample(*fields) for name, fields in replies.items() if fields}

    def hear(self, results: Sequence[Result]) -> None:
        """Takes the notices among the results of applied commands. The engine calls it."""
        for notice in results:
            if not isinstance(notice, Notice) or self._tasks is None:
                continue
            sender, action = notice.sender, notice.action
            is_own = sender == self._log.replica
            match action:
                case RollCall():
                    self._calls += is_own
                    self._is_called |= not is_own
                case Present():
                    self._present[sender] = (self._calls, action.serves)
                case Ask() if not is_own and action.replica in {"", self._log.replica}:
                    if action not in self._telling:  # a large answer outlasts `ASK_AGAIN_S`
                        self._telling.add(action)
                        self._tasks.create_task(self._tell(action))
                case Tell() if not is_own:
                    for replies in self._asked.get((action.request, action.is_sample), ()):
                        replies.add(sender, b"".join((*notice.parts, action.end)))

    async def run(self) -> None:
        """Calls the roll while this replica forwards, and answers the others."""
        async with asyncio.TaskGroup() as tasks:
            self._tasks = tasks
            try:
                tasks.create_task(self._answer_calls())
                while True:
                    if self.is_forwarding:
                        with suppress(errors.RendezvousError):  # the next call follows
                            await self._log.propose(RollCall())
                            await self._take_over()
                    await asyncio.sleep(CALL_S if self.is_forwarding else POLL_S)
            finally:
                self._tasks = None

    async def _answer_calls(self) -> None:
        while True:
            await asyncio.sleep(POLL_S)
            if self._is_called:
                self._is_called = False
                with suppress(errors.RendezvousError):  # the next call follows
                    await self._log.propose(Present(not self._delivery.problem))

    async def _take_over(self) -> None:
        """Makes the local state the one that counts, if all machines with a better one are lost."""
        sound = self._sound_voters()
        is_alone = all(self._calls - heard >= GONE_CALLS for heard, _ in sound.values())
        if is_alone and self.is_forwarding and not self._delivery.problem:
            await self._log.propose(Rejoin(self._log.voters, " ".join(sound)))

    def _sound_voters(self) -> dict[str, tuple[int, bool]]:
        """Returns what is known about the other voters whose state does not differ."""
        left_out = {*self._log.history.diverged, self._log.replica}
        names = (name for name in self._log.voters.split() if name not in left_out)
        return {name: self._present.setdefault(name, (self._calls, False)) for name in names}

    async def _ask(self, ask: Ask, timeout_s: float) -> dict[str, Any]:
        """Returns the replies that arrive in time, by replica."""
        others = (one for one in self._log.engine.status().members if one.name != self._log.replica)
        replies = _Replies(1 if ask.replica else sum(one.connected for one in others))
        with self._listening(ask, replies), suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                try:
                    await self._log.propose(ask)
                except errors.RendezvousError:
                    await asyncio.sleep(CALL_S)
                    return {}
                while not ask.replica or self._is_reliable(ask.replica):
                    if (await asyncio.wait([replies.complete], timeout=CALL_S))[0]:
                        break
        return replies.by_replica

    def _is_reliable(self, name: str) -> bool:
        heard, serves = self._sound_voters().get(name, (0, False))
        return serves and self._calls - heard <= MISSED_CALLS_MAX

    @contextmanager
    def _listening(self, ask: Ask, replies: _Replies) -> Iterator[None]:
        key = (ask.request, not ask.replica)
        self._asked.setdefault(key, []).append(replies)
        try:
            yield
        finally:
            self._asked[key].remove(replies)
            if not self._asked[key]:
                del self._asked[key]

    async def _tell(self, ask: Ask) -> None:
        try:
            with suppress(TimeoutError, errors.RendezvousError):  # the question is repeated
                if content := await self._reply_to(ask):
                    starts = range(0, len(content), PART_BYTES)
                    parts = (content[at : at + PART_BYTES] for at in starts[:-1])
                    tell = Tell(ask.request, not ask.replica, content[starts[-1] :])
                    await self._log.propose(tell, parts)
        finally:
            self._telling.remove(ask)

    async def _reply_to(self, ask: Ask) -> bytes | None:
        delivery, is_sample = self._delivery, not ask.replica
        if delivery.problem and not (is_sample and delivery.kept(ask.request)):
            return None  # this also ignores the old questions in the log after a restart
        answer = await delivery.reached(ask.request, 2 * self._config.app_timeout_s)
        if is_sample:
            return packed(answer and delivery.sample_of(answer))
        return None if self._log.differs_at else packed(answer)


class _Replies:
    """The replies to one question."""

    def __init__(self, count: int) -> None:
        self.by_replica: dict[str, Any] = {}
        self.complete: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._count = count

    def add(self, sender: str, content: bytes) -> None:
        self.by_replica[sender] = msgpack.unpackb(content)
        if len(self.by_replica) >= self._count and not self.complete.done():
            self.complete.set_result(None)
