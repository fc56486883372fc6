"""The workload `canary`: a few callers, monitors and an operator, under faults that last long."""

from __future__ import annotations

from chaos.workloads.canary.workload import CanaryWorkload

__all__ = ["CanaryWorkload"]
