"""Branch ids of the original Rendezvous, called bids, and the branches that they name.

A bid has the form `<own part>:<request id>` and is split at the first colon. The id of a native
branch, one that was registered through the native API, need not have this form. Clients of the
originals see such a branch as `<branch id>:<request id>`, where both ids may contain colons.

The functions that look for a branch first take a bid for a branch id. Only if no branch has that id
do they try every colon as the separator of a native branch id and its request id.
"""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
import re
from typing import TYPE_CHECKING, Any

from rendezvous_raft import errors
from rendezvous_raft.base.settings.node import COMPAT_NAME_LENGTH_MAX
from rendezvous_raft.cluster.core.commands import KEYED_ID_BYTES
from rendezvous_raft.cluster.core.results import CloseOutcome
from rendezvous_raft.cluster.node.calls import BranchClosing
from rendezvous_raft.cluster.server.api.authorization import close_as_permitted
from rendezvous_raft.cluster.server.api.fields import check_id
from rendezvous_raft.cluster.server.api.rpcs import IDEMPOTENCY_KEY
from rendezvous_raft.cluster.server.compat import refusals
from rendezvous_raft.protocol.limits import ID_ALPHABET, ID_BYTES_MAX, StateLimits
from rendezvous_raft.types import BranchId, CommandId, RequestId

if TYPE_CHECKING:
    from collections.abc import Iterator

    from rendezvous_raft.cluster.core.results import BranchesRegistered, RequestRegistered
    from rendezvous_raft.cluster.node.calls import NumberedRegistration
    from rendezvous_raft.cluster.node.node import Node
    from rendezvous_raft.cluster.server.api.rpcs import Call
    from rendezvous_raft.types import Revision

BID_BYTES_MAX = 2 * ID_BYTES_MAX + 1
"""Longest bid of a branch: the two ids of a native branch, and the colon between them."""
_NUMBER_DIGITS = len(str(StateLimits().branches_per_request_max))
_REQUEST_NUMBER_DIGITS = (
    ID_BYTES_MAX - 2 * (COMPAT_NAME_LENGTH_MAX + len("rv__")) - len(":") - _NUMBER_DIGITS
)
"""Digits left for n in an id `rv_<name>_<k>:rv_<name>_<n>` if the node has the longest name."""
_BID = re.compile(f"{ID_ALPHABET}{{1,{BID_BYTES_MAX}}}").fullmatch


# The text format


def check_request_id(rid: str, prefix: str) -> RequestId:
    """Returns the valid request id of a write. If it is empty, the state will choose one.

    Raises:
        InvalidArgument: it is not an id, or so long that the ids of its branches would be too long.
    """
    if rid:
        check_id(rid, "rid")
        check_id(f"{prefix}_{'9' * _NUMBER_DIGITS}:{rid}", "rid with the bid before it")
    return RequestId(rid)


def own_part(bid: str, rid: str, prefix: str) -> BranchId:
    """Returns the part of a new branch's id that the client chose: up to the first colon.

    Raises:
        InvalidArgument: it is not an id, or too long together with the request id. If the state
            will choose the request id, the longest one that it could choose counts.
    """
    if not bid:
        return BranchId("")  # the state will choose the id
    own = check_id(bid.partition(":")[0], "bid")
    rid = rid or f"{prefix}_{'9' * _REQUEST_NUMBER_DIGITS}"
    check_id(f"{own}:{rid}", "bid with the rid behind it")
    return BranchId(own)


def check_bid(bid: str, field: str) -> str:
    """Returns a valid bid of an existing branch.

    The length must be limited before the bid is split at each colon or becomes part of a proposal.

    Raises:
        InvalidArgument: it is empty or too long, or has a character that no id has.
    """
    if _BID(bid):
        return bid
    if not bid:
        raise errors.InvalidArgument.for_field(field, "must not be empty")
    size = len(bid.encode("utf-8", "surrogatepass"))
    if size > BID_BYTES_MAX:
        error = errors.InvalidArgument.for_field(
            field, f"at most {BID_BYTES_MAX} bytes are allowed, not {size}"
        )
        error.details["limit"] = str(BID_BYTES_MAX)
        raise error
    raise errors.InvalidArgument.for_field(field, f"only {ID_ALPHABET} are allowed")


def full_bid(bid: str, rid: str, field: str) -> BranchId:
    """Returns the valid bid of a branch that may be given without its request id.

    Raises:
        InvalidArgument: as `check_bid`, for the bid with the request id.
    """
    return BranchId(check_bid(bid if ":" in bid or not bid else f"{bid}:{rid}", field))


# Retries


def command_id_of(call: Call, place: str) -> CommandId | None:
    """Returns the command id for every attempt of a call, or None without an idempotency key.

    Raises:
        InvalidArgument: the key is not a valid id.
    """
    key = call.idempotency_key()
    if key is None:
        return None
    check_id(key, IDEMPOTENCY_KEY)
    return _keyed_id(f"{key} compat {place}".encode())


def _keyed_id(seed: bytes) -> CommandId:
    return CommandId(hashlib.sha256(seed).digest()[:KEYED_ID_BYTES])


def _second_command_id(first: CommandId | None) -> CommandId | None:
    """Returns the id of the command that a call proposes when its first one found no branch.

    It differs from the first one, and is the same in every attempt of the call.
    """
    return None if first is None else _keyed_id(first)


# Branches by their bid


def _native_ids(bid: str) -> Iterator[tuple[BranchId, RequestId]]:
    """Yields the branch id and request id before and behind each colon of a valid bid.

    Leaves out pairs in which a part is too long to be an id.
    """
    for at, character in enumerate(bid):
        if character == ":" and at <= ID_BYTES_MAX and len(bid) - at - 1 <= ID_BYTES_MAX:
            yield BranchId(bid[:at]), RequestId(bid[at + 1 :])


def _native_branch(bid: str, node: Node) -> BranchId | None:
    """Returns the id of the native branch that is shown under this bid, if the node knows one."""
    for branch_id, request_id in _native_ids(bid):
        if node.request_of(branch_id) == request_id:
            return branch_id
    return None


def _is_known(bid: str, node: Node) -> bool:
    """Returns whether the node knows a branch that has this bid as its id or is shown under it."""
    return node.request_of(BranchId(bid)) is not None or _native_branch(bid, node) is not None


def has_rid(request: Any, call: Call) -> bool:
    """Returns whether a second attempt to register a request would not register another one."""
    return bool(request.rid or call.idempotency_key())


def has_bid(request: Any, call: Call) -> bool:
    """Returns whether a second attempt to register branches would not register others."""
    return bool(getattr(request, "bid", "") or call.idempotency_key())


def request_of(bid: str, message: str) -> str:
    """Returns the request id in a bid.

    Raises:
        InternalError: there is no colon between two parts; the message is `message`.
    """
    if ":" not in bid[1:-1]:
        raise refusals.unreadable_bid(message)
    return bid.partition(":")[2]


async def register_below_parent(
    node: Node, registration: NumberedRegistration, *, deadline_s: float
) -> RequestRegistered | BranchesRegistered:
    """Registers branches that share a parent, which may be a native branch.

    Raises:
        BranchNotFound: the parent is unknown.
    """
    try:
        result, _ = await node.register_numbered(registration, deadline_s=deadline_s)
    except errors.BranchNotFound:
        native = _native_branch(registration.branches[0].parent_branch_id, node)
        if native is None:
            raise
        branches = [
            dataclasses.replace(new, parent_branch_id=native) for new in registration.branches
        ]
        second = dataclasses.replace(
            registration,
            branches=tuple(branches),
            command_id=_second_command_id(registration.command_id),
        )
        result, _ = await node.register_numbered(second, deadline_s=deadline_s)
    return result


async def close_one(
    node: Node, closing: BranchClosing, call: Call, *, deadline_s: float
) -> tuple[CloseOutcome, Revision]:
    """Closes the one branch in `closing`, which may be a native branch.

    Raises:
        PermissionDenied: the caller may not close it.
    """
    (close,) = closing.closes
    result, at, refusals = await close_as_permitted(node, closing, call, deadline_s)
    if result.outcomes[0] is CloseOutcome.BRANCH_UNKNOWN:
        native = _native_branch(close.branch_id, node)
        if native is not None:
            second = BranchClosing(
                (dataclasses.replace(close, branch_id=native),),
                command_id=_second_command_id(closing.command_id),
            )
            result, at, refusals = await close_as_permitted(node, second, call, deadline_s)
    if refusals:
        raise refusals.pop(0)
    return result.outcomes[0], at


async def await_known(node: Node, bid: BranchId, *, deadline_s: float) -> bool:
    """Blocks until this node knows the branch with this bid. Returns False at the deadline.

    Which colon separates the ids of a native branch is unknown until the branch is registered, so
    this waits for every possible branch id at once.
    """
    if _is_known(bid, node):
        return True
    candidates = dict.fromkeys((bid, *(branch_id for branch_id, _ in _native_ids(bid))))
    waits = [
        asyncio.ensure_future(node.await_registered((candidate,), deadline_s=deadline_s))
        for candidate in candidates
    ]
    try:
        for registered in asyncio.as_completed(waits):
            # A native branch with a candidate's id may belong to another request than the bid says.
            if await registered and _is_known(bid, node):
                return True
        return False
    finally:
        for wait in waits:
            wait.cancel()
        await asyncio.gather(*waits, return_exceptions=True)
