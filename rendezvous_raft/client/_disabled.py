"""What a client answers instead of a node while `RENDEZVOUS_DISABLED` is set.

Each answer lets the application go on as it would without Rendezvous. Ids stay unique, because an
application may store them with its data.
"""

from __future__ import annotations

from collections.abc import Iterable

from rendezvous_raft.base.system import clock
from rendezvous_raft.client import results
from rendezvous_raft.context import entered_session
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.types import ReadLevel, Status, WaitOutcome

NO_NODE = "rendezvous-is-disabled.invalid:7600"
"""The endpoint of a client without usable variables. The error of any other call shows it."""
CLOSED_BRANCH = results.CloseBranchResult(closed=True, already_closed=False, revision=0)
CHECKED = results.CheckResult(Status.CLOSED, tagged={}, regions={}, revision=0)
WAITED = results.WaitResult(
    outcome=WaitOutcome.IMMEDIATE,
    prevented_inconsistency=False,
    timed_out=False,
    blocked_for=0.0,
    revision=0,
    open_branches=(),
    known=False,
    level=ReadLevel.NONE,
)

_ids = IdFactory(now_ms=clock.time_ms)


def registered_request(request_id: str | None) -> results.RegisterRequestResult:
    """Returns the result of `register_request`."""
    return results.RegisterRequestResult(_request_id(request_id), created=True, revision=0)


def registered_branch(
    request_id: str | None, service: str, branch_id: str | None
) -> results.RegisterBranchResult:
    """Returns the result of `register_branch`."""
    branch_id = branch_id or _ids.branch_id(service)
    return results.RegisterBranchResult(
        _request_id(request_id), branch_id, already_existed=False, revision=0
    )


def registered_branches(
    request_id: str | None, branches: Iterable[tuple[str, str | None]]
) -> results.RegisterBranchesResult:
    """Returns the result of `register_branches`, for each branch's service and id."""
    branch_ids = tuple(given or _ids.branch_id(service) for service, given in branches)
    return results.RegisterBranchesResult(
        _request_id(request_id), branch_ids, already_existed=False, revision=0
    )


def closed_branches(closes: Iterable[object]) -> results.CloseBranchesResult:
    """Returns the result of `close_branches`."""
    closed = results.CloseResult(closed=True, already_closed=False, failure=None)
    return results.CloseBranchesResult(tuple(closed for _ in closes), revision=0)


def _request_id(given: str | None) -> str:
    session = entered_session()
    return given or (session.request_id if session else _ids.request_id())
