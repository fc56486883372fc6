"""A node proposes no field that an older member cannot decode, because that member would halt."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import msgpack
import pytest
from support.field_variants import BLOCKERS, BRANCH, BRANCH_FIELDS, CLOSE, SCOPE, names_of, variant

from chaos.benches.virtual_time import settle
from rendezvous_raft.cluster.core.commands import BeginWait, CloseBranches
from rendezvous_raft.cluster.node.calls import BranchClosing, BranchRegistration
from rendezvous_raft.cluster.replication.codec import COMMAND_VERSION, encode_command
from rendezvous_raft.cluster.replication.store import STORE
from rendezvous_raft.errors import RendezvousError


@pytest.mark.parametrize("version", range(STORE.command_version_min, COMMAND_VERSION + 1))
async def test_a_field_waits_until_all_members_know_it(bench, version):
    """Until then, the node may refuse the call or leave the field out."""
    bench.engine.command_version = bench.engine.machine.state.version = version
    bench.opened(BRANCH, *BLOCKERS)
    for name in BRANCH_FIELDS:
        new = replace(variant(BRANCH, name), branch_id=name)
        for count in 1, 2:
            batch = [BranchRegistration("r1", (new,), caller="shop")] * count
            list(bench.node.begin_registrations(batch, bench.deadline_s))
            await settle()
    for name in names_of(CLOSE):
        closing = BranchClosing((variant(CLOSE, name),), caller="shop")
        with suppress(RendezvousError):
            await bench.node.close_branches(closing, deadline_s=bench.deadline_s)
    for name in names_of(SCOPE):
        with suppress(RendezvousError):
            await bench.wait(variant(SCOPE, name), timeout_s=1)
    proposed = bench.engine.proposed
    assert "tag" in bench.engine.machine.state.branches
    assert {CloseBranches, BeginWait} <= set(map(type, proposed))
    assert [one for one in proposed if msgpack.unpackb(encode_command(one))[0] > version] == []
