"""Defines the base class of the instrumentors for datastores.

An *instrumentor* replaces the functions of one driver with *hooks*, which track writes and make
reads wait. `automatic.py` creates the instrumentor when the application imports the driver. Within
a `suppress()` block, the hooks are off.

`rule.py` selects the data, and `patching/patcher.py` replaces the functions of the driver.

To support another datastore, subclass `Instrumentor` and implement `hooks`. If the datastore's
replicas apply changes in order, start from `ordered.py`, as `redis/instrumentor.py` does.
`docs/instrumentation.md` shows how `rendezvous run` finds the subclass.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from contextlib import (
    ExitStack,
    contextmanager,
)
from functools import partial
from typing import TYPE_CHECKING, Any, ClassVar

from rendezvous_raft.base.system import once
from rendezvous_raft.base.system.callers import place_in_application
from rendezvous_raft.client import evidence
from rendezvous_raft.context import current_session
from rendezvous_raft.instrument.patching.patcher import (
    Always,
    Hook,
    Patcher,
)
from rendezvous_raft.instrument.request.cluster_client import is_standalone, use_clients
from rendezvous_raft.instrument.request.incoming import use_shards_of
from rendezvous_raft.instrument.rule import Rule, check_mode
from rendezvous_raft.instrument.warnings.unmatched_patterns import UnmatchedPatterns
from rendezvous_raft.protocol.off_switch import is_disabled
from rendezvous_raft.tracking.blocks import is_tracked, suppress
from rendezvous_raft.tracking.reads import observations, unprotected
from rendezvous_raft.tracking.reads.reader import Reader
from rendezvous_raft.tracking.sync_async import run_now

if TYPE_CHECKING:  # they load gRPC
    from rendezvous_raft.client import AsyncClient, Client
    from rendezvous_raft.shims.tracking import IsRejected


class NotSupported(Exception):
    """A write of configured data that cannot be tracked. Nothing was written.

    The message names a call that can be tracked. Under a rule that fails open, and within a
    `suppress` block, all calls are possible.
    """


class Instrumentor(Patcher):
    """Instruments the driver of a datastore in this process.

    Args:
        rules: Which data belongs to which service.
        client: The client for synchronous drivers. None: one with the settings of
            `Client.from_env`.
        async_client: The same, for asyncio.
        standalone: Whether to work without a cluster. The default is False if a client is given.
            Otherwise the variable `RENDEZVOUS_STANDALONE` decides.

    Raises:
        InvalidArgument: A setting of `Client.from_env` is missing or malformed, or a rule needs a
            cluster.
    """

    works_standalone: ClassVar[bool] = False
    """Whether readers can check for markers on their own connection, and so need no cluster."""
    # Using the driver in a call that arrived without a context increments
    # `rendezvous_reads_without_evidence_total`. Outside of requests, the hooks stay off.
    _counts_missing_contexts = _needs_request = True

    def __init__(
        self,
        rules: Iterable[Rule],
        *,
        client: Client | None = None,
        async_client: AsyncClient | None = None,
        standalone: bool | None = None,
    ) -> None:
        super().__init__(rules)
        if standalone is None:
            standalone = not (client or async_client) and is_standalone()
        for rule in () if is_disabled() else self.rules:
            self.check_rule(rule, standalone=standalone)
        standalone = standalone or is_disabled()
        if not standalone:
            from rendezvous_raft.client import AsyncClient, Client  # noqa: PLC0415 - loads gRPC

            client = client or Client.from_env()
            async_client = async_client or AsyncClient.from_env()
            # New requests are spread over the cluster's shards, which these clients discover.
            use_shards_of(client, async_client)
            use_clients(client, async_client)
        self._client: Any = None if standalone else client
        self._async_client: Any = None if standalone else async_client
        self.reader = Reader(self._client, self._async_client, self.rules)
        """Delays each read until the request's writes are known to be visible to that read."""
        self._unmatched = UnmatchedPatterns(self.rules, "patterns")

    def _patch(self, original: Hook, hook: Hook, patches: Sequence[object]) -> Hook:
        """Returns the replacement of a function.

        `rendezvous run --observe` only records what Rendezvous would do, so no hook may refuse a
        call in that mode.
        """
        if self.reader.observes:
            # An `Always` hook also runs outside of requests, so its wrapper must keep that type.
            kind = Always if isinstance(hook, Always) else partial
            hook = kind(_without_refusals, hook)
        return super()._patch(original, hook, patches)

    @classmethod
    def check_rule(cls, rule: Rule, *, standalone: bool) -> None:
        """Raises `InvalidArgument` if a rule cannot work in this mode, standalone or not."""
        check_mode(rule, standalone=standalone, works_standalone=cls.works_standalone)

    def uninstrument(self) -> None:
        """Restores the driver's functions, and reports the patterns that have matched nothing."""
        super().uninstrument()
        self._unmatched.report()

    def matching(self, names: Iterable[str]) -> list[Rule]:
        """Returns those of `active_rules` whose patterns match one of these names."""
        names = tuple(names)
        self._unmatched.note(names)
        if self.reader.observes and names and not self.works_standalone:
            # The report of `--observe` shows this table or bucket beside the next findings.
            observations.name_data(names[0].partition("/")[0])
        return [rule for rule in self.active_rules if any(map(rule.matches, names))]

    @property
    def active_rules(self) -> list[Rule]:
        """All rules, except for those of services whose writes the application tracks itself."""
        return [rule for rule in self.rules if not is_tracked(rule.service)]

    def refuse(self, names: Iterable[str], call: str, instead: str) -> bool:
        """Refuses a write that cannot be tracked, if a rule that fails closed matches a name.

        If only rules that fail open match, it increments `rendezvous_reads_without_evidence_total`
        and returns True. The caller then makes the call without tracking it.

        Args:
            names: The names of the data.
            call: What the application has called.
            instead: What it can do instead, as a sentence.

        Raises:
            NotSupported: There is such a rule. Nothing was written.
        """
        covered = [(rule, name) for name in names for rule in self.matching([name])]
        for rule, name in covered:
            self._refuse_under(rule, f"{call} of {name}", instead)
        if covered:
            self._count_untracked(covered[0][0], f"{call} cannot be tracked", instead)
        return bool(covered)

    def _refuse_under(self, rule: Rule, call: str, instead: str) -> None:
        """Raises `NotSupported` for a write that cannot be tracked, unless its rule fails open."""
        # Code outside of a request (`is_lasting`), such as a migration, is never refused.
        is_outside = (session := current_session()) is not None and session.is_lasting
        if not (rule.on_timeout == "proceed" or is_outside):
            raise NotSupported(
                f"nothing was written: {call} cannot be tracked, so readers of the service"
                f" {rule.service!r} would not wait for it. {instead} To make the call without"
                " tracking it, use `with rendezvous_raft.instrument.suppress():`, or set"
                ' on_timeout = "proceed" in the rule'
            )

    def _count_untracked(self, rule: Rule, cause: str, instead: str) -> None:
        """Reports a write that gets no marker, because later reads cannot know that they miss it.

        It increments `rendezvous_reads_without_evidence_total`, or adds to observe mode's report.
        Each cause logs one warning in an hour, so `cause` must not contain the name of an item.
        """
        if self.reader.observes:
            finding = observations.Finding.UNTRACKED
            observations.note(finding, rule.service, place_in_application(), cause)
        else:
            is_news = once.is_first(cause, rule.service, hourly=True)
            warning = f"a write to {rule.service!r} is unprotected: {cause}. {instead}"
            evidence.count(evidence.Reason.CANNOT_KNOW, warning if is_news else "")

    def wait(self, rules: Iterable[Rule]) -> None:
        """Waits until the data of these rules can be read.

        Raises:
            RendezvousError: The writes are not known to be visible, and the read does not fail
                open. See `Reader.wait`.
        """
        # This read cannot check for markers, so the monitors decide when it may go ahead.
        unprotected.note_read(rules := list(rules), is_replica=True)
        # The synchronous wait never suspends, so `run_now` needs no event loop to run it.
        run_now(self.reader.wait(rules, None, is_async=False))

    async def wait_async(self, rules: Iterable[Rule]) -> None:
        """Does the same as `wait`, without blocking the event loop."""
        unprotected.note_read(rules := list(rules), is_replica=True)
        await self.reader.wait(rules, None, is_async=True)

    @contextmanager
    def track(
        self, rules: Sequence[Rule], is_rejected: IsRejected, *, locator: bytes = b""
    ) -> Generator[list[str]]:
        """Tracks a write that the block executes. Yields the id of a branch for each rule.

        Args:
            rules: The rules for the data.
            is_rejected: Says whether an error of the driver proves that nothing was written.
            locator: The encoded key of the written item, by which the monitor finds the item.

        Raises:
            RendezvousError: See `WriteTracker.track`.
        """
        from rendezvous_raft.shims.tracking import WriteTracker  # noqa: PLC0415 - loads gRPC

        with ExitStack() as branches:
            branch_ids = [
                branches.enter_context(
                    WriteTracker(
                        self._client, rule.service, regions=rule.regions, tag=rule.tag
                    ).track(is_rejected, locator=locator)
                )
                for rule in rules
            ]
            with suppress():
                yield branch_ids


def _without_refusals(hook: Hook, original: Hook, /, *arguments: Any, **options: Any) -> Any:
    """Runs a hook. If the hook refuses the call, records that and makes the call untracked."""
    try:
        return hook(original, *arguments, **options)
    except NotSupported:
        observations.note(observations.Finding.REFUSED, "", place_in_application())
    with suppress():
        return original(*arguments, **options)
