"""Nodes for tests in which a busy machine must not look like the failure of a member."""

from __future__ import annotations

from rendezvous_raft.devcluster.cluster import node_command

TIMERS = ("RENDEZVOUS_TIMERS__ELECTION_MIN_MS=2000", "RENDEZVOUS_TIMERS__ELECTION_MAX_MS=3000")


def patient_node(node, config):
    """The `command` of a `DevCluster` whose nodes have long election timeouts."""
    return ["env", *TIMERS, *node_command(node, config)]
