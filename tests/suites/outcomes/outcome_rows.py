"""The incidents and the set-ups, and which of their combinations each table shows."""

from __future__ import annotations

import math
from typing import NamedTuple

from outcome_application import SetUp
from outcome_crowds import CROWD_WORK
from outcome_servers import ANSWER_S, Incident
from outcome_work import RARE_WORK, UNNAMED_WORK, WORK

from rendezvous_raft.base.proofs.lost_writes import Relation
from rendezvous_raft.errors import UnknownName
from rendezvous_raft.tracking.read_source import AbsenceReason, MissingTable

END_S = 100
"""When the long incidents end, so that the last two pieces of a stream show the recovery."""


def lag(lag_s):
    return lambda committed_s: min(committed_s + lag_s, max(END_S, committed_s) + 0.01)


def stall(*periods):
    return lambda committed_s: next(
        (end_s for start_s, end_s in periods if start_s <= committed_s < end_s), committed_s + 0.01
    )


def answers_in(answer_s):
    return lambda now_s: answer_s if now_s < END_S else ANSWER_S


INCIDENTS = {
    "none": Incident("none; the replica lags by 10 ms"),
    "short_lag": Incident("the replica lags by 1.2 s", lag(1.2)),
    "steady_lag": Incident("the replica lags by a steady 4 s", lag(4)),
    "one_stall": Incident("the replica stands still once, for 3.4 s", stall((0, 3.4))),
    "stuck_replica": Incident("the replica is stuck", stall((0, END_S))),
    "slow_primary": Incident(
        "the primary takes 0.8 s for each answer, and the replica lags by 0.5 s",
        lag(0.5),
        primary_s=answers_in(0.8),
    ),
    "silent_primary": Incident(
        "the primary does not answer Rendezvous, and the replica lags by 0.5 s",
        lag(0.5),
        primary_s=answers_in(math.inf),
    ),
    "lost_write": Incident("failovers lose every tenth write", accident="lost"),
    "killed_writer": Incident("every tenth writer dies before its commit", accident="killed"),
    "no_cluster": Incident("no node answers", node_s=answers_in(math.inf)),
}

GENERATED = SetUp("generated rules")
FALLBACK = SetUp("generated rules, fallback, cluster", can_fall_back=True, has_cluster=True)
RAISE = SetUp('"raise", cluster', raises=True, has_cluster=True)
RAISE_FALLBACK = SetUp('"raise", fallback', raises=True, can_fall_back=True)
SET_UPS = (GENERATED, FALLBACK, RAISE, RAISE_FALLBACK)
"""Any two of the three choices occur in all their combinations."""


class Row(NamedTuple):
    """A kind of work in an incident."""

    work: str
    incident: Incident
    set_up: SetUp


def rows(incident, set_ups, work):
    """Returns all combinations. Only a task that can fail is delivered again."""
    return [
        Row(one, incident, set_up)
        for set_up in set_ups
        for one in work
        if set_up.raises or "deliveries" not in one
    ]


def failing(error):
    return lambda now_s: error("the check has failed") if now_s < END_S else None


OPEN = "task of an open transaction"


def rare(*beginnings):
    return [one for one in RARE_WORK if one.startswith(beginnings) and one != OPEN]


NONE, SHORT_LAG, STEADY_LAG, _, STUCK, SLOW, SILENT, LOST, _, NO_CLUSTER = INCIDENTS.values()
PATIENT = SetUp("primary_after = 1, fallback", can_fall_back=True, rule=(("primary_after", 1),))
WAITS = SetUp('when_late = "wait", cluster', has_cluster=True, rule=(("when_late", "wait"),))
DISTRUST = SetUp("trust_connection = false", has_cluster=True, rule=(("trust_connection", False),))
PAGE, CALL, TASK = "page that reads its write", "call with a 1 s timeout", "task each second"
WAITING = [PAGE, "page 2.5 s after the write", TASK]
UNNAMED = rare("page after a lost", "call with a damaged", "page with 3")
NEVER = stall((0, math.inf))

RARE_ROWS = [
    *rows(NONE, [GENERATED, FALLBACK], ["read of a parallel write", "page in its own transaction"]),
    *rows(NONE, [GENERATED], [*UNNAMED, "server without requests"]),
    *rows(NONE, [RAISE], [*rare("websocket", "fresh read of"), OPEN]),
    *rows(NONE, [RAISE_FALLBACK], [OPEN]),
    *rows(SHORT_LAG, [GENERATED], rare("task after", "starting", "script", "page with a")),
    *rows(SHORT_LAG, [GENERATED], ["websocket", "work during the response"]),
    *rows(SHORT_LAG, [FALLBACK], [*rare("page with 10", "call that"), *UNNAMED]),
    *rows(SHORT_LAG, [PATIENT, DISTRUST], [PAGE, "page with 10 queries"]),
    *rows(STEADY_LAG, [GENERATED], rare("task", "bystander")),
    *rows(STUCK, [GENERATED], rare("task", "bystander", "page with 10", "4 pages", "call with")),
    *rows(STUCK, [RAISE], rare("4 pages, 25", "page with 10", "call that")),
    *rows(STUCK, [WAITS], ["4 pages, 25 s apart"]),
    *rows(SLOW, [FALLBACK], ["call with a 5 s timeout", "fresh call with a timeout"]),
    *rows(SILENT, [GENERATED, FALLBACK], [*UNNAMED, "fresh call with a timeout"]),
    *rows(LOST, [GENERATED, FALLBACK], ["4 pages, 1 s apart"]),
    *rows(LOST, [GENERATED], ["scheduler"]),
    *rows(NO_CLUSTER, [FALLBACK, WAITS], rare("call with 3", "call that")),
]
"""The rare kinds of work, in the incidents that matter to them."""

RARE_INCIDENTS = [
    (Incident("the replica lags by 80 ms", lag(0.08)), [GENERATED, RAISE, PATIENT], ["websocket"]),
    (Incident("the replica lags by 1.8 s", lag(1.8)), [RAISE], ["page that writes again"]),
    (Incident("a login to the primary takes 4 s", login_s=4), [GENERATED], ["fresh read"]),
    (Incident("a login to the primary hangs for 30 s", login_s=30), [GENERATED], ["fresh read"]),
    (
        Incident(
            "no node answers, and the replica lags by 1.2 s", lag(1.2), node_s=NO_CLUSTER.node_s
        ),
        [FALLBACK, RAISE],
        ["read of a parallel write"],
    ),
    (Incident("the nodes restart", refuses_connections=True), [RAISE], [CALL]),
    (Incident("the replica lags by 20 s", lag(20)), [GENERATED], WAITING),
    (Incident("the replica lags by 80 s", lag(80)), [GENERATED], WAITING),
    (Incident("the replica stalls twice", stall((0, 3.4), (20, 23.4))), [GENERATED], [TASK]),
    (
        Incident("the replica is stuck, and the primary is silent", NEVER, answers_in(math.inf)),
        [GENERATED, FALLBACK],
        [PAGE, "4 pages, 1 s apart"],
    ),
    (
        Incident(
            "the replica is stuck, and the primary is silent from the sixth second on",
            NEVER,
            lambda now_s: ANSWER_S if now_s < 6 else math.inf,
        ),
        [GENERATED],
        [PAGE, "bystander, shares the pool"],
    ),
    (
        Incident("the replica lags by 1.2 s, and some writes are lost", lag(1.2), accident="lost"),
        [GENERATED],
        [PAGE, "task from a queue"],
    ),
    (
        Incident("every tenth writer dies behind a pooler", accident="killed", is_provable=False),
        [GENERATED, RAISE],
        ["task from a queue"],
    ),
    (
        Incident(
            "after an unfenced failover, every tenth write goes to the other primary",
            accident="elsewhere",
            relation=Relation.OTHER,
        ),
        [GENERATED, FALLBACK, RAISE],
        [PAGE, "task from a queue"],
    ),
    (
        Incident(
            "the supposed primary is a writable replica, which lacks every tenth write",
            accident="elsewhere",
            relation=Relation.UNKNOWN,
            refuses_checkpoints=True,
        ),
        [GENERATED, RAISE],
        ["task from a queue"],
    ),
    (
        Incident(
            "writes are lost, and the user may not write markers",
            accident="lost",
            refuses_checkpoints=True,
        ),
        [GENERATED, FALLBACK, RAISE],
        ["4 pages, 1 s apart", "task from a queue"],
    ),
    (
        Incident("the user may not write checkpoints", refuses_checkpoints=True),
        [GENERATED, FALLBACK],
        ["fresh read", "script", "API client without a cookie"],
    ),
    (
        Incident("the replica has no marker table", check_error=failing(MissingTable)),
        [GENERATED, FALLBACK, RAISE],
        [PAGE],
    ),
    (Incident("marker checks fail", check_error=failing(OSError)), [GENERATED, RAISE], [PAGE]),
    (
        Incident("the connection allows no check", lag(1.2), check_error=failing(RuntimeError)),
        [GENERATED, RAISE],
        [PAGE],
    ),
    (Incident("the replica is a restored copy", NEVER, is_detached=True), [GENERATED], [PAGE]),
    (
        Incident("a pooler has a second replica, which is stuck", is_pooled=True),
        [GENERATED],
        [PAGE],
    ),
    (
        Incident("the read goes to another shard", NEVER, origin="servers/other"),
        [GENERATED],
        ["read of an old row"],
    ),
    (
        Incident("the replica's markers have expired", NEVER, absence=AbsenceReason.DELETED),
        [GENERATED],
        ["read of an old row"],
    ),
    (
        Incident("Redis may hold other data", NEVER, absence=AbsenceReason.PROBABLY_FOREIGN),
        [GENERATED],
        ["read of an old row"],
    ),
    (
        Incident("the replica does not say what it holds", lag(1.2), origin=""),
        [GENERATED, RAISE],
        [PAGE, CALL],
    ),
    (
        Incident("the rule's service is mistyped", node_error=UnknownName("no such service")),
        [FALLBACK, RAISE],
        ["call that reads S3", CALL],
    ),
    (
        Incident(
            "no node answers for 5 s, and then each answer takes 0.22 s",
            node_s=lambda now_s: math.inf if now_s < 5 else 0.22,
        ),
        [RAISE],
        [TASK],
    ),
]
"""Each has the set-ups and the kinds of work that show its rule."""

CAN_FALL_BACK = SetUp("generated rules, fallback", can_fall_back=True)
CROWD_INCIDENTS = [
    (Incident("the replica lags by 0.3 s", lag(0.3)), [GENERATED, CAN_FALL_BACK]),
    (STUCK, [GENERATED, CAN_FALL_BACK]),
    (Incident("the primary is 80 ms away", primary_s=answers_in(0.08)), [CAN_FALL_BACK]),
    (Incident("the primary takes 0.4 s for an answer", primary_s=answers_in(0.4)), [CAN_FALL_BACK]),
    (Incident("the primary does not answer", primary_s=answers_in(math.inf)), [CAN_FALL_BACK]),
    (Incident("the primary is down", is_primary_down=True), [CAN_FALL_BACK]),
    (Incident("the primary takes no writes", refuses_checkpoints=True), [CAN_FALL_BACK]),
]
WITHOUT_US = SetUp("without Rendezvous", rule=(("servers", ("nowhere:1",)),))

TABLES = {
    "crowds": [row for one in CROWD_INCIDENTS for row in rows(*one, CROWD_WORK)],
    **{
        name: rows(one, [FALLBACK, RAISE] if one is NO_CLUSTER else SET_UPS, WORK)
        for name, one in INCIDENTS.items()
    },
    "unnamed_writes": [
        *rows(NONE, [GENERATED], UNNAMED_WORK),
        *rows(SHORT_LAG, [GENERATED, FALLBACK], UNNAMED_WORK),
    ],
    "unnamed_writes_in_trouble": [
        *rows(STUCK, [GENERATED, FALLBACK], UNNAMED_WORK),
        *rows(SILENT, [FALLBACK], UNNAMED_WORK),
    ],
    "rare_work": [row for row in RARE_ROWS if row.incident not in (STEADY_LAG, STUCK)],
    "rare_work_in_steady_lag": [row for row in RARE_ROWS if row.incident is STEADY_LAG],
    "rare_work_on_a_stuck_replica": [row for row in RARE_ROWS if row.incident is STUCK],
    "rare_incidents": [row for one in RARE_INCIDENTS for row in rows(*one)],
}
"""The rows of each file."""
