"""What access control does during one gRPC call: rules, quotas, closes, audit, an early end."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from functools import cached_property, partial
from itertools import compress, starmap
from typing import TYPE_CHECKING, Any

from rendezvous_raft.cluster.core.results import BranchesClosed, CloseOutcome
from rendezvous_raft.cluster.server.access.closes import CloseRights, needed_for
from rendezvous_raft.cluster.server.access.quotas import Quota
from rendezvous_raft.cluster.server.access.roles import Permission
from rendezvous_raft.cluster.server.access.rules import Rule, targets_of
from rendezvous_raft.errors import OutcomeUnknown, Overloaded, RendezvousError, Unauthenticated
from rendezvous_raft.tls.identity import ClientRole

if TYPE_CHECKING:
    from rendezvous_raft.cluster.core.commands import Close
    from rendezvous_raft.cluster.core.model import Branch
    from rendezvous_raft.cluster.node.calls import BranchClosing
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.access.control import Access
    from rendezvous_raft.cluster.server.access.roles import Caller
    from rendezvous_raft.types import Revision


class Permit:
    """One gRPC call of a caller whose certificate was valid when the call began.

    Raises:
        Unauthenticated: the certificate is revoked or has expired.
    """

    def __init__(self, access: Access, caller: Caller, peer: str, action: str) -> None:
        self.access = access
        self.caller = caller
        self.peer = peer
        self.action = action
        self._has_rate = Quota.RATE in access.quotas.limits
        self.stored_name = "" if access.mode == "off" else caller.signature
        """The name that the cluster stores with the caller's branches and closes."""
        access.check_validity(self.caller, action=action, peer=self.peer)

    def admits_freely(self, permission: Permission) -> bool:
        """Returns whether `admit` would accept every such call, and count none against a rate."""
        return permission in self.caller.permissions and not self._has_rate

    def admit(self, rule: Rule, action: str, request: Any) -> None:
        """Raises `PermissionDenied` or `Overloaded` unless a call or an item may begin."""
        caller = self.caller
        if rule.permission not in caller.permissions and not (
            rule.also and rule.also(caller, request)
        ):
            targets = partial(targets_of, request)
            refusal = self.access.deny(
                caller, rule.needed, action=action, peer=self.peer, targets=targets
            )
            if refusal is not None:
                raise refusal
        if self._has_rate and (count := rule.items(request) if rule.items else 1):
            self.spend(count, action)

    def spend(self, count: int, action: str) -> None:
        """Counts calls against the caller's rate. Raises `Overloaded` if it is too high."""
        if self._has_rate:
            self._within_quota(partial(self.access.quotas.spend, self.caller.name, count), action)

    def _within_quota(self, use: Callable[[], None], action: str) -> None:
        try:
            use()
        except Overloaded as error:
            self.access.refused(self.caller, error, "quota", action=action, peer=self.peer)
            raise

    async def holding(self, quota: Quota, action: str, work: Callable[[], Awaitable[Any]]) -> Any:
        """Counts the work against a quota while it lasts."""
        quotas, name = self.access.quotas, self.caller.name
        self._within_quota(partial(quotas.hold, quota, name), action)
        try:
            return await work()
        finally:
            quotas.release(quota, name)

    async def recorded(self, rule: Rule, action: str, request: Any, work: Awaitable[Any]) -> Any:
        """Writes an administrative call to the audit log when it has ended."""
        outcome = "cancelled"
        try:
            response = await work
            outcome = "ok"
        except Exception as error:
            outcome = error.code if isinstance(error, RendezvousError) else "internal"
            raise
        finally:
            access = self.access
            is_allowed = access.mode == "off" or rule.permission in self.caller.permissions
            if access.audit is not None:
                access.audit.record(
                    self.caller,
                    action,
                    "allowed" if is_allowed else "would_refuse",
                    outcome=outcome,
                    peer=self.peer,
                    targets=partial(targets_of, request),
                    is_limited=rule.permission is not Permission.ADMINISTER,
                )
        return response

    async def while_valid(self, work: Awaitable[Any], *, writes: bool) -> Any:
        """Cancels the work when the certificate is revoked or expires. See `cut_off`."""
        timeout, causes = asyncio.timeout(None), list[Unauthenticated]()

        def end(cause: Unauthenticated) -> None:
            causes.append(cause)
            timeout.reschedule(0)

        try:
            async with timeout:
                self.access.watch(self.caller, end)
                try:
                    return await work
                finally:
                    self.access.unwatch(end)
        except TimeoutError:
            if not causes:
                raise
        raise self.ended(causes[0], writes=writes)

    def ended(self, cause: Unauthenticated, *, writes: bool) -> RendezvousError:
        """Audits that this call is cut off, and returns its error."""
        error = cut_off(cause, writes=writes)
        why = cause.details["cause"]
        self.access.refused(self.caller, error, why, action=self.action, peer=self.peer)
        return error

    @cached_property
    def _rights(self) -> CloseRights | None:
        """None if no close of this caller needs a check."""
        caller, access = self.caller, self.access
        # Under `audit`, a caller whose role sends no closes is on record already.
        is_checked = access.mode != "off" and Permission.CLOSE in caller.permissions
        is_operator = ClientRole.OPERATOR in caller.roles
        return CloseRights(caller) if is_checked and not is_operator else None

    async def close(
        self, node: Node, closing: BranchClosing, deadline_s: float
    ) -> tuple[BranchesClosed, Revision, dict[int, RendezvousError]]:
        """Closes what the caller may close. Also returns the refusals, by their index."""
        rights, enforces = self._rights, self.access.enforces
        is_routine = all(starmap(self._is_of_monitor, node.samples_of(closing.closes)))
        guarded = replace(
            closing,
            guard=rights if enforces else None,
            caller=("" if is_routine else self.stored_name) + closing.caller,
        )
        try:
            result, at = await node.close_branches(guarded, deadline_s=deadline_s)
        except (RendezvousError, asyncio.CancelledError) as error:
            if not (is_routine or getattr(error, "definite", False)):
                self._audit_ends(node, closing.closes, "unknown")
            raise
        if not (is_routine or self._gets_own_line(closing.closes, node)):
            closed = (outcome is CloseOutcome.CLOSED for outcome in result.outcomes)
            self._audit_ends(node, compress(closing.closes, closed), "ok")
        refusals: dict[int, RendezvousError] = {}
        if rights is None or (enforces and _REFUSED not in result.outcomes):
            return result, at, refusals
        for index, close in enumerate(closing.closes):
            branch = node.branch(close.branch_id)
            is_suspect = not enforces or result.outcomes[index] is _REFUSED
            if is_suspect and rights.allows(close, branch) is False:
                refusal = self._deny_close(close, node)
                if refusal is not None:
                    refusals[index] = refusal
        return result, at, refusals

    def release(self, node: Node, closes: Sequence[Close]) -> dict[int, RendezvousError]:
        """Releases what the caller may close (R6.5). Returns the refusals, by their index."""
        rights, refusals = self._rights, dict[int, RendezvousError]()
        node.release(closes, rights if self.access.enforces else None)
        for index, close in enumerate(closes):
            if rights is not None and rights.allows(close, node.branch(close.branch_id)) is False:
                refusal = self._deny_close(close, node)
                if refusal is not None:
                    refusals[index] = refusal
        # Readers get past these branches, as they do during a close whose outcome is unknown.
        self._audit_ends(node, (c for i, c in enumerate(closes) if i not in refusals), "unknown")
        return refusals

    def _deny_close(self, close: Close, node: Node) -> RendezvousError | None:
        return self.access.deny(
            self.caller,
            needed_for(close, node.branch(close.branch_id)),
            action=f"{self.action.partition('/')[0]}/CloseBranch",
            peer=self.peer,
            targets=partial(_targets_of_close, close),
        )

    def _is_of_monitor(self, close: Close, branch: Branch | None) -> bool:
        """Returns whether the caller sends this close as the monitor of its branch."""
        caller = self.caller
        if close.all_regions or not caller.services:
            return False
        is_own_service = branch is None or branch.service in caller.services
        return is_own_service and (not close.region or close.region in caller.regions)

    def _gets_own_line(self, closes: Sequence[Close], node: Node) -> bool:
        """Returns whether the line of the call says all: it is an operator's, or `would_refuse`."""
        audit, rights = self.access.audit, self._rights
        if len(closes) != 1 or audit is None or not audit.has_room(self.caller.name):
            return False
        if rights is None:
            return ClientRole.OPERATOR in self.caller.roles
        return rights.allows(closes[0], node.branch(closes[0].branch_id)) is False

    def _audit_ends(self, node: Node, closes: Iterable[Close], outcome: str) -> None:
        """Records each branch that the caller has ended in place of a monitor or its writer."""
        audit = self.access.audit
        if audit is None:
            return
        for close in closes:
            branch, targets = node.branch(close.branch_id), _targets_of_close(close)
            if branch is not None:
                if not branch.monitored and branch.writer in {"", self.stored_name}:
                    continue  # the usual end of a branch that no monitor watches
                targets |= {"request_id": branch.request_id, "service": branch.service}
                targets["writer"] = branch.writer
            if not self._is_of_monitor(close, branch):
                audit.branch_ended(
                    self.caller, self.action, targets, peer=self.peer, outcome=outcome
                )


_REFUSED = CloseOutcome.REGION_NOT_OF_BRANCH
"""The outcome of a close that the guard has refused, among others."""


def _targets_of_close(close: Close) -> dict[str, str]:
    where = {"all_regions": "True"} if close.all_regions else {"region": close.region}
    return {"branch_id": close.branch_id, **where}


def cut_off(cause: Unauthenticated, *, writes: bool) -> RendezvousError:
    """Returns the error of a call in progress whose certificate has become invalid.

    It is retryable, because the client may have loaded a new certificate since the call began.
    """
    if writes:
        message = f"{cause.message}. The write may have happened"
        return OutcomeUnknown(message, details=cause.details)
    error = Unauthenticated(cause.message, details=cause.details)
    error.retryable = True
    return error
