"""The contract that holds imports to the table in ARCHITECTURE.md."""

from __future__ import annotations

from pathlib import Path

import grimp
import pytest

from scripts.checks.import_table import violations

pytestmark = pytest.mark.slow


PAGE = (Path(__file__).parents[3] / "ARCHITECTURE.md").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("module", "imported", "allowed"),
    [
        ("shims.redis", "rendezvous_raft.client", True),
        ("shims.redis", "rendezvous_raft.errors", True),
        ("shims.redis", "redis", True),
        ("shims.redis", "rendezvous_raft.cluster.node.ports", False),
        ("instrument.redis", "rendezvous_raft.cluster.server.build", False),
        ("cluster.server.build", "rendezvous_raft.cluster.replication.local", True),
        ("cluster.server.http", "rendezvous_raft.cluster.replication.local", False),
        ("cluster.server.http", "rendezvous_raft", False),
        ("cluster.replication.codec", "rendezvous_raft.cluster.core.commands", True),
        ("cluster.replication.local", "rendezvous_raft.cluster.core.commands", False),
        ("client.sync", "requests", False),
        ("client.sync", "rendezvous_raft.tls.authority", False),
        ("context", "json", True),
        ("context", "grpc", False),
        ("operations.cli.demo", "rendezvous_raft.lab.trial", False),
        ("operations.cli.demo", "rendezvous_raft.testing", False),
        ("unlisted", "json", False),
    ],
)
def test_only_what_the_table_names_may_be_imported(module, imported, allowed):
    graph = grimp.ImportGraph()
    graph.add_module("rendezvous_raft")
    graph.add_import(importer=f"rendezvous_raft.{module}", imported=imported)

    assert len(violations(graph, PAGE)) == (0 if allowed else 1)
