"""The workload `social`: the application of `rendezvous bench social`, and its own faults."""

from __future__ import annotations

from chaos.workloads.social.workload import SocialWorkload

__all__ = ["SocialWorkload"]
