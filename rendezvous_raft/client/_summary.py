"""Lets one branch stand for more unconfirmed writes than a context can carry.

The sender names a new branch, the summary, in their place. It registers the summary only after the
cluster knows all of them. Nodes apply registrations in order, so a reader that has waited for the
summary knows the writes too. For the reader it is an ordinary unacknowledged branch.

`reports.py` calls `new_id` when a context is too long, and then runs `register` in a thread.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

from rendezvous_raft.base.system import Logger, clock
from rendezvous_raft.client import evidence
from rendezvous_raft.context import Session, use_session
from rendezvous_raft.context.value import SUMMARY_SERVICE
from rendezvous_raft.errors import RendezvousError, RequestNotFound
from rendezvous_raft.protocol.call_limits import REQUIRED_BRANCHES_MAX
from rendezvous_raft.protocol.ids import IdFactory, branch_prefix

PATIENCE_S = 90.0
"""How long the sender tries while the cluster is up."""
PAUSE_S = 0.2
"""The pause between two attempts."""

ClientCall = Callable[..., Any]
"""Calls the method of a client that the first argument names, and blocks for its result."""

_log = Logger(__name__)
_ids = IdFactory(now_ms=clock.time_ms)
_GENERATED = re.compile(r"(.+)-[0-9A-Z]{26}(?::.*)?")


def new_id(branch_ids: Iterable[str]) -> str:
    """Returns the id of a new summary of these branches.

    The summary's service name contains a hash of the branches' services. A node assumes that an
    old branch is closed if a younger branch of the same service was closed. Summaries of different
    datastores must not share a service, because one datastore proves nothing about another.
    """
    prefixes = sorted({found[1] for one in branch_ids if (found := _GENERATED.fullmatch(one))})
    digest = hashlib.blake2b(",".join(prefixes).encode(), digest_size=4).hexdigest()
    return _ids.branch_id(f"{SUMMARY_SERVICE}-{digest}")


def register(
    call: ClientCall,
    session: Session,
    summary: str,
    branch_ids: Sequence[str],
    pause: Callable[[float], None],
) -> None:
    """Blocks until the branches are registered, and then registers and closes their summary."""
    deadline_s = clock.monotonic() + PATIENCE_S
    problem = "some of the writes that it stands for are not registered"
    while clock.monotonic() < deadline_s:
        try:
            # A copy of the session, so that the request does not wait for its own summary.
            with use_session(Session(session.context)):
                if _are_registered(call, session, branch_ids):
                    service = summary.rpartition("-")[0]
                    call("register_branch", service, branch_id=summary, monitored=False)
                    call("close_branch", summary, all_regions=True)
                    return
        except RendezvousError as error:
            if evidence.is_temporary(error):
                raise  # see `reports.report`
            problem = str(error)
            if not error.retryable and not isinstance(error, RequestNotFound):
                break
        pause(PAUSE_S)
    evidence.count_dropped("failed", 1)
    _log.error("Readers wait for the branch %s until they time out: %s", summary, problem)


def _are_registered(call: ClientCall, session: Session, branch_ids: Sequence[str]) -> bool:
    # A branch leaves the session when it is confirmed, or when its write was rejected. Only the
    # cluster knows about the branches of other processes, and about an earlier summary.
    pending, prefix = set(session.writes.unacknowledged), branch_prefix(SUMMARY_SERVICE)
    left = [one for one in branch_ids if one in pending or one.startswith(prefix)]
    size = REQUIRED_BRANCHES_MAX
    return not any(
        call("describe_request", required_branches=left[at : at + size]).missing_branches
        for at in range(0, len(left), size)
    )
