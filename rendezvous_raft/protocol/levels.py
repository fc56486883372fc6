"""The reasons why a wait at a node gives less than a fresh read. Nodes and clients share them."""

from __future__ import annotations

import enum

LEVEL_HEADER = "rendezvous-level"
REASON_HEADER = "rendezvous-reason"
"""The headers in which `/v1/wait` returns the level, and why there was no checkpoint."""
REPORTS_MAX = 1_000
"""The checkpoints in one call of `ReportCheckpoints`."""
EXPLANATION_CHARS_MAX = 500
"""Of one report. A node cuts a longer explanation."""


class NoCheckpoint(enum.StrEnum):
    """The values of `checkpoint_reason`. They are also labels of a metric."""

    LAGGING = "lagging"
    GAVE_WAY = "gave_way"
    DISTANT_PRIMARY = "distant_primary"
    FAILED = "failed"
    NO_MONITOR = "no_monitor"
    UNSUPPORTED = "unsupported"
    NOT_ASKED = "not_asked"
    OLD_NODE = "old_node"
    """Only the SDK uses it, for an answer without a level."""


class NoOwnWrites(enum.StrEnum):
    """The values of `writes_reason`."""

    TIMEOUT = "timeout"
    NO_CONTEXT = "no_context"
    CONTEXT_LOST = "context_lost"
    CANNOT_KNOW = "cannot_know"
    UNKNOWN_NAME = "unknown_name"
    UNNAMED = "unnamed"
    OTHER_SERVICE = "other_service"
