"""The settings that `rendezvous init` gives a rule, and what reads under them cost and report."""

from __future__ import annotations

import tomllib
from collections import Counter
from pathlib import Path

from rendezvous_raft.base.system import clock, once
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import parse_server
from rendezvous_raft.tracking import backoff
from rendezvous_raft.tracking.reads import read_wait


def generated_file():
    """Returns the tables of a new rules file for the database `shop`."""
    server = parse_server("postgresql://127.0.0.1/shop")
    text = plan_rules(Path(__file__).with_name("absent.toml"), [server], standalone=True).addition
    return tomllib.loads(text)


def generated():
    """Returns the fields of a new rule that decide its reads."""
    (rule,) = generated_file()["postgres"]
    return {name: rule[name] for name in ("when_late", "primary_after", "timeout", "on_timeout")}


def fix_backoffs(monkeypatch, pause_s):
    """Gives every further back-off this length, so that the machine's speed does not matter."""
    monkeypatch.setattr(backoff, "COST_FACTOR", 1e9)
    monkeypatch.setattr(backoff, "PAUSE_S_MAX", pause_s)


class Costs:
    """Counts the pauses of reads, the reads without evidence, and the warnings from now on."""

    def __init__(self, monkeypatch, caplog):
        self.pauses = 0
        self._patch, self._log = monkeypatch, caplog
        self._before, pause = Counter(reads_without_evidence()), read_wait.ReadWait._pause

        def count(*arguments):
            self.pauses += 1
            return pause(*arguments)

        monkeypatch.setattr(read_wait.ReadWait, "_pause", count)
        once.forget()

    @property
    def counted(self):
        return Counter(reads_without_evidence()) - self._before

    @property
    def warnings(self):
        return [one.getMessage() for one in self._log.records if one.name.startswith("rendezvous")]

    def age_writes(self, seconds):
        """Moves the wall clock of readers ahead."""
        now = clock.time
        self._patch.setattr(clock, "time", lambda: now() + seconds)
