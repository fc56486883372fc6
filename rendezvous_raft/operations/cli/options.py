"""Options that several commands share: durations, the freshness of a read, the scope of a wait."""

from __future__ import annotations

import functools
import re
from collections.abc import Callable
from typing import Any, TypeVar

import click

from rendezvous_raft.client.descriptions import ScopeDescription
from rendezvous_raft.context import (
    CLUSTER_IDENTITY_PATTERN,
    RendezvousContext,
    use_context,
)
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.operations.cli.parameters import DURATION_S_MAX, seconds_of
from rendezvous_raft.types import Consistency

CALL_TIMEOUT_S = 10.0

_F = TypeVar("_F", bound=Callable[..., Any])


class DurationType(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.4
    """A duration such as `500ms`, `1m30s` or `5`. Its value is in seconds."""

    name = "duration"

    def __init__(self, seconds_max: float = DURATION_S_MAX) -> None:
        self._seconds_max = seconds_max

    def convert(
        self, value: str | float, param: click.Parameter | None, ctx: click.Context | None
    ) -> float:
        """Returns the duration in seconds. A number (a default) is already in seconds."""
        if isinstance(value, int | float):
            return float(value)
        try:
            return seconds_of(value, self._seconds_max)
        except ValueError as error:
            self.fail(str(error), param, ctx)


DURATION = DurationType()


class RevisionType(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.4
    """A revision as writes print it: `41@adb8f7af498ea512`, or just `41`.

    The part behind the `@` is the identity of the cluster. A restored or new cluster counts its
    revisions anew, so without the identity it could answer about a state that the caller never saw.
    """

    name = "revision"

    def convert(
        self, value: object, param: click.Parameter | None, ctx: click.Context | None
    ) -> tuple[int, str]:
        """Returns the revision, and the identity of its cluster. Empty: any cluster."""
        if isinstance(value, tuple):
            return value
        match = re.fullmatch(rf"(\d+)(?:@({CLUSTER_IDENTITY_PATTERN}))?", str(value))
        if match is None:
            self.fail(f"{value!r} is not a revision such as 41@adb8f7af498ea512 or 41", param, ctx)
        return int(match[1]), match[2] or ""


def revision_text(revision: int, cluster_identity: str) -> str:
    """Returns the revision of a write in the form that `--min-revision` accepts."""
    return f"{revision}@{cluster_identity}" if cluster_identity else str(revision)


timeout_option = click.option(
    "--timeout",
    type=DURATION,
    default=CALL_TIMEOUT_S,
    help="Give up after this time, such as 500ms or 1m30s.  [default: 10s]",
)
"""Adds `--timeout` for a call that answers at once."""


def freshness_options(command: _F) -> _F:
    """Adds `--consistency` (a `Consistency` or None) and `--min-revision` (an int or None).

    The command runs in a context with the identity of the cluster that the revision belongs to.
    """

    @functools.wraps(command)
    def in_cluster(*args: Any, min_revision: tuple[int, str] | None, **others: Any) -> Any:
        revision, cluster = min_revision or (None, "")
        if not cluster:
            return command(*args, min_revision=revision, **others)
        # A list of requests belongs to none, and uses any context.
        request_id = others.get("request_id", "any")
        try:
            context = RendezvousContext(request_id, cluster_identity=cluster)
        except InvalidArgument as error:
            raise click.UsageError(error.message) from None
        with use_context(context):
            return command(*args, min_revision=revision, **others)

    decorated: Any = click.option(
        "--min-revision",
        type=RevisionType(),
        metavar="REVISION",
        help="Answer only after the node has applied this revision. Copy it from the output of a"
        " write, such as 41@adb8f7af498ea512. Without the identity of the cluster behind the @, a"
        " cluster that was restored from a backup may answer too.",
    )(in_cluster)
    result: _F = click.option(
        "--consistency",
        type=click.Choice([consistency.value for consistency in Consistency]),
        callback=_consistency,
        help="linearizable: the answer includes every acknowledged write. session: it includes"
        " everything up to --min-revision. local: whatever this node has, possibly stale; works"
        " without a leader.  [default: session with --min-revision, otherwise linearizable]",
    )(decorated)
    return result


def _consistency(
    _ctx: click.Context, _param: click.Parameter, value: str | None
) -> Consistency | None:
    return Consistency(value) if value else None


def scope_options(*, has_waiter: bool) -> Callable[[_F], _F]:
    """Adds the options that select branches. The command gets them as `scope`.

    Args:
        has_waiter: Whether to add `--waiter-service`. A check does not have a waiting service.
    """

    def decorate(command: _F) -> _F:
        @functools.wraps(command)
        def with_scope(
            *args: Any,
            services: tuple[str, ...],
            region: str,
            tag: str,
            zone: str | None,
            wait_dependencies: bool,
            waiter_service: str = "",
            **others: Any,
        ) -> Any:
            scope = ScopeDescription(services, region, tag, zone, waiter_service, wait_dependencies)
            return command(*args, scope=scope, **others)

        decorated: Any = with_scope
        for option in reversed(_scope_options() + (_waiter_option(),) * has_waiter):
            decorated = option(decorated)
        result: _F = decorated
        return result

    return decorate


def _scope_options() -> tuple[Callable[[Any], Any], ...]:
    return (
        click.option(
            "--service",
            "services",
            multiple=True,
            metavar="NAME",
            help="Only branches of this service. Repeatable.  [default: all services]",
        ),
        click.option(
            "--region",
            default="",
            metavar="NAME",
            help="Only branches that are open in this region, where you want to read."
            "  [default: any region]",
        ),
        click.option(
            "--tag",
            default="",
            metavar="TAG",
            help="Only branches with this tag. Needs exactly one --service.",
        ),
        click.option(
            "--zone",
            metavar="ZONE",
            help="Ignore branches of this zone, the reader's own. '' is the root zone."
            "  [default: ignore none]",
        ),
        click.option(
            "--wait-dependencies",
            is_flag=True,
            help="Also include services that depend on those of --service, directly or not.",
        ),
    )


def _waiter_option() -> Callable[[Any], Any]:
    return click.option(
        "--waiter-service",
        default="",
        metavar="NAME",
        help="Service that waits. Services that are blocked waiting for it are ignored, so that"
        " two services never wait for each other.",
    )
