"""The workload `scaling`: posts at a changing rate, with gateways, Prometheus and a scaler."""

from __future__ import annotations

from chaos.workloads.scaling.workload import ScalingWorkload

__all__ = ["ScalingWorkload"]
