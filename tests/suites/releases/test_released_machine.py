"""Members of the previous release and of today reach the same state from the same log.

The rolling upgrade in `test_released_code.py` compares real members, but under a simple load.
"""

from __future__ import annotations

from dataclasses import replace

import msgpack
import pytest
from support.crowds import AT_MS, Crowds
from support.released import CURRENT

from rendezvous_raft.cluster.core import commands, snapshot
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.core.runs import Run
from rendezvous_raft.cluster.replication.codec import encode_command
from rendezvous_raft.cluster.replication.store import STORE
from scripts.checks.check_releases import PREVIOUS

pytestmark = pytest.mark.slow

REPLAY = """
import json, sys
import msgpack
from rendezvous_raft.cluster.core import snapshot
from rendezvous_raft.cluster.core.machine import StateMachine
from rendezvous_raft.cluster.replication.codec import decode_command

found = []
for log, rows in msgpack.unpackb(open(sys.argv[1], "rb").read()):
    machine = StateMachine()
    results = [repr(machine.apply(decode_command(one)).result) for one in log]
    compared = repr([*snapshot.PartCapture(machine, 0, 1).rows()])
    digests = [snapshot.digest(one.state) for one in (machine, snapshot.load(rows))]
    found.append([results, compared, digests])
print(json.dumps(found))
"""


def draw_log(seed):
    """Returns the commands of a cluster that has an old member, and the machine after them."""
    machine, log = StateMachine(), []
    crowds = Crowds(seed, machine.state)
    start = [
        commands.ActivateVersion(b"version", STORE.command_version_min),
        commands.BeginPast(b"past", "", AT_MS, AT_MS, 10),
    ]
    for step in range(40):
        command = start.pop(0) if start else crowds.draw(b"c%d" % step)
        if isinstance(command, commands.CloseBranches):  # Upgrade from 0.11.0: it has no `CloseRun`
            command = replace(command, closes=tuple(command.closes))
        machine.apply(command)
        log.append(encode_command(command))
    return log, machine.state


def test_runs_change_no_result_and_no_state_for_an_old_member(released, tmp_path):
    histories = [*map(draw_log, range(30))]
    assert any(type(s.requests.stored(one)) is Run for _, s in histories for one in s.requests)
    file = tmp_path / "histories"
    file.write_bytes(msgpack.packb([[log, [*snapshot.rows(state)]] for log, state in histories]))
    old, new = (one.answer("-c", REPLAY, file) for one in (released(PREVIOUS), CURRENT))
    assert old == new
    assert [digests for *_, digests in old] == [[snapshot.digest(s)] * 2 for _, s in histories]
