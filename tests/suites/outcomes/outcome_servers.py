"""Stand-ins for a primary, its replica and a node of the cluster, in virtual time.

An `Incident` says how they behave. Its times count from the start of a row's work.
"""

from __future__ import annotations

import itertools
import math
from collections import defaultdict
from collections.abc import Callable
from copy import copy
from dataclasses import dataclass
from types import SimpleNamespace

from chaos.benches.virtual_time import BEGIN_S, advance, now_s
from rendezvous_raft.base.proofs.lost_writes import Relation
from rendezvous_raft.base.system import clock
from rendezvous_raft.client.checks import wait_margin_s
from rendezvous_raft.context import current_session
from rendezvous_raft.errors import DeadlineExceeded, Unavailable
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.markers import BESIDE
from rendezvous_raft.tracking.read_source import AbsenceReason, NoCheckpoint
from rendezvous_raft.types import Verdict

ORIGIN = "servers/shop"
ANSWER_S = 0.001
"""The round trip to a healthy server."""

_numbers = itertools.count()


def elapsed_s():
    return now_s() - BEGIN_S


def new_ulid(age_s=0):
    return f"{horizon.as_digits(clock.time_ms() - age_s * 1000)}{next(_numbers):016}"


@dataclass(frozen=True)
class Incident:
    """What goes wrong. By default, nothing does, and the replica lags by 10 ms."""

    description: str
    arrival_s: Callable[[float], float] = lambda committed_s: committed_s + 0.01
    """When the replica gets a write."""
    primary_s: Callable[[float], float] = lambda _: ANSWER_S
    """How long the primary takes for each answer to Rendezvous."""
    node_s: Callable[[float], float] = lambda _: ANSWER_S
    """How long a node takes for each answer."""
    is_provable: bool = True
    """Whether the primary can tell that a writer's session is gone. Behind a pooler, it cannot."""
    accident: str = ""
    """What happens to every tenth write: it is "lost" after its commit, "killed" before it, or
    committed "elsewhere", on a primary that the reader does not reach."""
    relation: Relation = Relation.SUCCESSOR
    """What the reader's primary is to the server that took such a write."""
    check_error: Callable[[float], Exception | None] = lambda _: None
    """What a marker check on the replica raises."""
    is_detached: bool = False
    """Whether the replica is a restored copy, and says that it follows no primary."""
    origin: str = ORIGIN
    """The database that the replica says it holds."""
    absence: AbsenceReason | None = None
    """Why the replica says that a marker is missing, if it knows more than its origin."""
    is_pooled: bool = False
    """Whether a pooler sends every other read to a second replica, which is stuck."""
    login_s: float = 0
    """Until when checkpoints hang in a login, whatever their timeout."""
    refuses_checkpoints: bool = False
    is_primary_down: bool = False
    """Whether the primary refuses connections at once."""
    node_error: Exception | None = None
    """What a node answers to a wait."""
    refuses_connections: bool = False
    """Whether the nodes are down for the first second."""


class Database:
    """A primary and a replica. Rows and markers are both plain keys."""

    def __init__(self, incident):
        self.incident, self.name = incident, f"replica-{next(_numbers)}:5432/shop"
        self.arrivals_s = {}
        """The keys on the primary, each with the time at which the replica gets it."""
        self.records = defaultdict(list)
        """The markers of each API client's writes."""
        self.abandoned = set()
        """The markers of writers whose sessions are gone."""
        self.elsewhere, self.released = set(), set()
        """The rows on another primary, and the markers that readers have written on this one."""
        self.primary_statements = self.replica_statements = 0

    def commit(self, *keys):
        self.arrivals_s.update(dict.fromkeys(keys, self.incident.arrival_s(elapsed_s())))

    def on_replica(self, keys):
        return [one for one in keys if self.arrivals_s.get(one, math.inf) <= elapsed_s()]

    def on_primary(self, keys):
        return [one for one in keys if one in self.arrivals_s]

    async def ask_primary(self, timeout_s):
        """Takes the time of one of Rendezvous's statements, or raises `TimeoutError`."""
        self.primary_statements += 1
        answer_s = self.incident.primary_s(elapsed_s())
        if self.incident.is_primary_down:
            await advance(ANSWER_S)
            raise NoCheckpoint("the connection was refused")
        await advance(min(answer_s, timeout_s))
        if answer_s > timeout_s:
            raise TimeoutError("the primary has not answered in time")


class Node:
    """An asynchronous client of a cluster, whose monitors close a branch when it has arrived."""

    region = "eu"

    def __init__(self, database):
        self._database = database
        self.branches = defaultdict(list)
        """The branch ids of each request."""
        self.calls = 0

    async def describe_request(self, *, timeout, **_):
        await self._answer(timeout)
        branches = [
            SimpleNamespace(
                branch_id=one,
                service="shop",
                regions=[SimpleNamespace(region=self.region)],
                locator=BESIDE + ORIGIN.encode(),
                writer="",
                verdict=Verdict.CLOSED if self._database.on_replica([one]) else Verdict.HOLDS,
            )
            for one in self.branches[current_session().request_id]
        ]
        return SimpleNamespace(
            branches=branches, missing_branches=[], next_page_token="", revision=2
        )

    async def wait_request(self, *, timeout, **_):
        await self._answer(timeout + wait_margin_s(timeout))
        if error := self._database.incident.node_error:
            raise copy(error)
        arrivals_s, branches = (
            self._database.arrivals_s,
            self.branches[current_session().request_id],
        )
        left_s = max([0, *(arrivals_s.get(one, math.inf) - elapsed_s() for one in branches)])
        await advance(min(left_s + ANSWER_S, timeout))
        if left_s > timeout:
            raise DeadlineExceeded("a branch is still open", details={"evidence": "timeout"})
        return SimpleNamespace(revision=2)

    async def check_request(self, _request_id, *, timeout):
        await self._answer(timeout)

    async def _answer(self, timeout_s):
        self.calls += 1
        if self._database.incident.refuses_connections and elapsed_s() < 1:
            raise Unavailable("the connection was refused")
        answer_s = self._database.incident.node_s(elapsed_s())
        await advance(min(answer_s, timeout_s))
        if answer_s > timeout_s:
            raise DeadlineExceeded("no node has answered")
