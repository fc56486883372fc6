"""The faults of the cluster. Workloads add those of their own processes."""

from __future__ import annotations

from chaos.faults import links, machines, members, processes

CLUSTER_FAULTS = (*processes.FAULTS, *links.FAULTS, *machines.FAULTS, *members.FAULTS)
