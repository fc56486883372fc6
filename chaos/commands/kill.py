"""Kills real nodes with SIGKILL under load and checks all writes and the answers to all waits.

The attack starts a cluster, and writers and readers on every node. It then repeats one step: kill a
node, restart it, and wait until all nodes have caught up. Every second kill hits the leader. At the
end it kills all nodes at once, several times.

The answer to each wait and check is compared with the writes that were acknowledged at that time.
No wait may end while a branch in its scope is open, or stay blocked after all have been closed.

Some acknowledged writes are checked on every node during the run, and all of them at the end, when
the state digests of the nodes must also be equal. Each kill of a leader measures the failover: the
time from the signal to the first acknowledgement of a write that started after it.
"""

from __future__ import annotations

import itertools
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from chaos.judging.ledger import Ledger, Outcome
from chaos.judging.waits import Answers
from chaos.reporting.timeline import quantile
from chaos.running import harness, scenario
from chaos.workloads.api import ApiWorkload
from rendezvous_raft.devcluster.cluster import node_command
from rendezvous_raft.devcluster.topology import DevNode

WRITERS_PER_NODE = 8
"""Half of the writers know only their own node. The other half can use every node."""
READERS_PER_NODE = 4
OPERATIONS_PER_KILL_MIN = 20
"""Minimum of acknowledged operations per kill. With fewer, the run counts as invalid."""
WAITS_PER_KILL_MIN = 5
"""Minimum of waits per kill that an open branch blocked and its close released. With fewer, the run
counts as invalid."""
BUCKET_S = 0.1
BAR_WIDTH = 40
RULE_OF_THREE = 3
"""If n trials have no failure, the failure rate is at most 3/n with 95 % confidence."""


@dataclass(frozen=True, slots=True, kw_only=True)
class KillPlan:
    """The settings of one run."""

    seed: int
    data_dir: Path
    nodes: int = 3
    kills: int = 200
    all_kills: int = 20
    rate: float = 300.0
    """Highest number of operations per second, summed over all writers; 0 means no limit."""

    def command_line(self) -> str:
        """Returns the command that repeats the run."""
        return (
            f"python -m chaos kill --nodes {self.nodes} --kills {self.kills} "
            f"--all-kills {self.all_kills} --rate {self.rate:g} --seed {self.seed}"
        )


@dataclass(slots=True)
class KillResult:
    """The counts, times and violations of one run."""

    plan: KillPlan
    ledger: Ledger = field(default_factory=Ledger)
    answers: Answers = field(init=False)
    leader_kills: int = 0
    follower_kills: int = 0
    all_kills: int = 0
    proved_kills: int = 0
    """Number of processes whose exit status confirms the SIGKILL."""
    failovers_s: list[float] = field(default_factory=list)
    """One failover time per killed leader, in order."""
    recoveries_s: list[float] = field(default_factory=list)
    """One time per kill of all nodes, from their restart to the first acknowledged write."""
    seconds: float = 0.0
    checked_while_running: int = 0
    checked_at_the_end: int = 0
    digests: int = 0
    """Number of nodes that returned the same state digest at the same revision."""
    broken: str = ""
    """Why the run stopped early; empty if it completed."""

    def __post_init__(self) -> None:
        self.answers = Answers(self.ledger)

    def invalid(self) -> str:
        """Returns why the run proves nothing, or an empty string if it is valid."""
        kills = self.leader_kills + self.follower_kills + self.plan.nodes * self.all_kills
        if self.proved_kills < kills:
            return (
                f"{kills - self.proved_kills} of {kills} kills are not confirmed by an exit status"
            )
        if self.ledger.acknowledged < OPERATIONS_PER_KILL_MIN * kills:
            return f"only {self.ledger.acknowledged} operations were acknowledged in {kills} kills"
        if self.answers.woken_waits < WAITS_PER_KILL_MIN * kills:
            return (
                f"only {self.answers.woken_waits} waits were released by a close in {kills} kills"
            )
        return ""

    def verdict(self) -> str:
        """Returns `pass`, `fail` or `invalid`."""
        if self.broken or self.ledger.violations:
            return "fail"
        return "invalid" if self.invalid() else "pass"


async def run(
    plan: KillPlan,
    progress: Callable[[str], None],
    command: Callable[[DevNode, Path], Sequence[str]] = node_command,
) -> KillResult:
    """Runs the scenario `kill` with the plan's numbers of kills, and returns the result.

    Calls `progress` with a short text after each kill and each further step. `command` returns the
    command of a node; tests replace it. There are no proxies, which would add to the times.
    """
    singles = itertools.islice(itertools.cycle(("kill-leader", "kill-follower")), plan.kills)
    changes = {"faults": (*singles, *["kill-all"] * plan.all_kills), "repeat": False}
    workload = ApiWorkload(rate=plan.rate, writers=WRITERS_PER_NODE, readers=READERS_PER_NODE)
    whole = harness.Plan(
        name="kill",
        scenario=scenario.load("kill").model_copy(update=changes),
        seed=plan.seed,
        directory=plan.data_dir,
        nodes=plan.nodes,
        duration_s=math.inf,
        repeat_with=plan.command_line(),
        command=command,
    )
    done, started_s = harness.Run(whole, [workload], progress), time.monotonic()
    await done.run()
    result = KillResult(
        plan,
        leader_kills=done.proved.count("kill-leader"),
        follower_kills=done.proved.count("kill-follower"),
        all_kills=done.proved.count("kill-all"),
        seconds=time.monotonic() - started_s,
        checked_while_running=done.checked_while_running,
        checked_at_the_end=done.checked_at_the_end,
        digests=done.digests,
        broken=done.broken or done.aborted,
    )
    if done.stage and workload.answers:
        result.ledger, result.answers = done.stage.ledger, workload.answers
        result.failovers_s, result.recoveries_s = done.stage.failovers_s, done.stage.recoveries_s
        result.proved_kills = done.stage.nodes.proved_kills
    return result


# The report


def summary(result: KillResult) -> Iterator[str]:
    """Yields the lines of the report, beginning with the verdict."""
    ledger, plan = result.ledger, result.plan
    yield f"{result.verdict()}: {_reason(result)}"
    yield (
        f"seed {plan.seed}, {plan.nodes} nodes, {result.seconds:.0f} s; repeat with: "
        f"{plan.command_line()}"
    )
    yield (
        f"kills: {result.leader_kills} of a leader, {result.follower_kills} of a follower, "
        f"{result.all_kills} of all nodes; {result.proved_kills} processes exited with SIGKILL"
    )
    yield (
        "operations: "
        + ", ".join(f"{ledger.outcomes[o]} {o.value}" for o in Outcome)
        + (
            f"; {ledger.acknowledged / max(result.seconds, 0.001):.0f} acknowledged per second, "
            f"{ledger.repeated} of them sent twice"
        )
    )
    if ledger.errors:
        yield "errors: " + ", ".join(f"{n} {code}" for code, n in sorted(ledger.errors.items()))
    yield (
        f"checked: {result.checked_while_running} operations during the run and "
        f"{result.checked_at_the_end} at the end, on {plan.nodes} nodes; "
        f"{result.digests} nodes have equal digests"
    )
    answers = result.answers
    yield (
        f"waits: {answers.released} released, {answers.timed_out} timed out; "
        f"{answers.guarded_waits} of them could have ended falsely and {answers.woken_waits} late; "
        f"{answers.checks} checks, {answers.guarded_checks} with an open branch; "
        f"{answers.unanswered} waits and checks ended with an error"
    )
    yield from _times("failover after SIGKILL of the leader", result.failovers_s)
    yield from _bars(result.failovers_s)
    yield from _times("first write after a restart of all nodes", result.recoveries_s)
    yield from ledger.violations.descriptions


def _reason(result: KillResult) -> str:
    if result.broken:
        return result.broken
    if result.ledger.violations:
        return ", ".join(f"{n} {kind}" for kind, n in result.ledger.violations.counts.items())
    if result.invalid():
        return result.invalid()
    trials = result.leader_kills + result.follower_kills + result.all_kills
    return (
        f"0 lost, 0 duplicated, 0 waits released falsely or late in {trials} kills"
        f" (with 95 % confidence, at most {RULE_OF_THREE / trials:.1%} of such kills lose a write)"
        if trials
        else "no node was killed"
    )


def _times(title: str, seconds: Sequence[float]) -> Iterator[str]:
    if not seconds:
        return
    yield (
        f"{title} ({len(seconds)} measured): median {quantile(seconds, 0.5):.3f} s, "
        f"p95 {quantile(seconds, 0.95):.3f} s, worst {max(seconds):.3f} s"
    )


def _bars(seconds: Sequence[float]) -> Iterator[str]:
    counts = histogram(seconds)
    for bucket, count in counts.items():
        bar = "#" * math.ceil(BAR_WIDTH * count / max(counts.values()))
        yield f"  {bucket * BUCKET_S:4.1f} s  {bar} {count}"


def histogram(seconds: Sequence[float]) -> dict[int, int]:
    """Counts the values in each tenth of a second, including empty buckets between others."""
    if not seconds:
        return {}
    buckets = [int(one / BUCKET_S) for one in seconds]
    return {b: buckets.count(b) for b in range(min(buckets), max(buckets) + 1)}


def as_values(result: KillResult) -> dict[str, Any]:
    """Returns the result as values for JSON, with every measured time."""
    plan, ledger = result.plan, result.ledger
    return {
        "verdict": result.verdict(),
        "reason": _reason(result),
        "seed": plan.seed,
        "nodes": plan.nodes,
        "rate": plan.rate,
        "seconds": result.seconds,
        "leader_kills": result.leader_kills,
        "follower_kills": result.follower_kills,
        "all_kills": result.all_kills,
        "proved_kills": result.proved_kills,
        "operations": {outcome.value: n for outcome, n in ledger.outcomes.items()},
        "errors": ledger.errors,
        "repeated": ledger.repeated,
        "checked_while_running": result.checked_while_running,
        "checked_at_the_end": result.checked_at_the_end,
        "digests_equal": result.digests,
        "waits": {
            "released": result.answers.released,
            "timed_out": result.answers.timed_out,
            "guarded": result.answers.guarded_waits,
            "woken": result.answers.woken_waits,
            "checks": result.answers.checks,
            "guarded_checks": result.answers.guarded_checks,
            "unanswered": result.answers.unanswered,
        },
        "violations": ledger.violations.counts,
        "descriptions": ledger.violations.descriptions,
        "failovers_s": result.failovers_s,
        "recoveries_s": result.recoveries_s,
    }
