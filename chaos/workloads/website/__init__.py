"""The workload `website`: an instrumented application, standalone and with the cluster."""

from __future__ import annotations

from chaos.workloads.website.workload import WebsiteWorkload

__all__ = ["WebsiteWorkload"]
