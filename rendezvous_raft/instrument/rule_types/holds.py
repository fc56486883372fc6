"""The fields for holds, which the rules of `[[propagate]]` and `[[receive]]` share."""

from __future__ import annotations

from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument.rule import is_name_list
from rendezvous_raft.protocol.policies import check_timeout

TIMEOUT_S = 5.0
"""The default timeout of a request's holds, so that a stuck replica cannot block it for ever."""
WHY_CLUSTER = "only monitors see the replicas of all regions"


def check_fields(is_on: object, field: str, patterns: object, timeout: float) -> None:
    """Raises `InvalidArgument` for a mistake in the patterns of a hold or in `hold_timeout`."""
    check_timeout("hold_timeout", timeout)
    if patterns is None:
        return
    if not (is_name_list(patterns) and patterns):
        raise InvalidArgument.for_field(field, "must be a list of one or more patterns")
    if not is_on:
        raise InvalidArgument.for_field(field, "needs hold = true")
