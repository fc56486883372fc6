"""What every reader of a context gets for every kind of caller. README.md explains the table."""

from __future__ import annotations

import json
import logging
import re
from contextlib import ExitStack, suppress
from pathlib import Path
from uuid import uuid4

import pytest
from reader_callers import CALLERS, MAY_GIVE_WAY, SHARED_CALLERS, WITHOUT_A_ROW
from reader_kinds import FRESH, NODE_WAITS, NONE, OWN_WRITES, SERVICES, WAITS, ask_service
from reader_site import PATIENCE_S, SERVICE, Site
from support.waiting import WaitedInVain, until_sync

from rendezvous_raft.base.system import clock
from rendezvous_raft.context import CONTEXT_HEADER
from rendezvous_raft.protocol import horizon

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("readers")]

HERE = Path(__file__).parent
TABLE = HERE / "table.txt"
VECTORS = json.loads((HERE.parents[2] / "docs" / "format-vectors.json").read_bytes())
COUNTED, FAILED, SILENT = "counted", "failed", "SILENT"
SHORT_S = 0.2
"""The timeout of a wait that must not succeed."""
RECOVERY_S = 30
"""How long a wait is repeated after the lag. That covers the recovery of the node's budget."""

_log = logging.getLogger(__name__)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with ExitStack() as stack:
        yield Site(stack, tmp_path_factory.mktemp("readers"))


class Row:
    """A caller has an item written while the replica lags, and each reader is asked for it."""

    def __init__(self, site, caller, readers, region):
        self._site, self._caller, self._region, self._item = site, caller, region, uuid4().hex
        with site.lagging():
            self._headers = CALLERS[caller](site, self._item)
            assert site.primary_has(self._item)
            assert not site.replica_has(self._item)
            self.cells = {name: self._ask(name, SHORT_S) for name in readers}
        # The report of a failed test shows the log.
        _log.warning("%s: %s, %s", caller, self._headers.get(CONTEXT_HEADER), self.cells)

    def repeat_waits(self):
        """Repeats the waits that had no evidence. Returns whether all have some."""
        refused = [name for name, cell in self.cells.items() if name in WAITS and cell == COUNTED]
        self.cells |= {name: self._ask(name, RECOVERY_S) for name in refused}
        return all(self.cells[name] != COUNTED for name in refused)

    def _ask(self, name, timeout_s):
        try:
            if name in SERVICES:
                level, is_found = ask_service(self._site, name, self._headers, self._item)
            else:
                level = WAITS[name](self._site, self._region, self._headers, timeout_s)
                is_found = self._site.replica_has(self._item)
        except Exception:  # noqa: BLE001 - any error is an outcome
            _log.exception("%s has failed", name)
            return FAILED
        is_promised = level == FRESH or (level == OWN_WRITES and self._caller not in MAY_GIVE_WAY)
        if is_promised and not is_found:
            return SILENT
        return FRESH if level == FRESH else COUNTED


def run(site, callers, readers, region="us"):
    """Returns the cells of each caller. In `us`, the lag then ends, and waits are repeated."""
    rows = {one: Row(site, one, readers, region) for one in callers}
    if region == "us":
        with suppress(WaitedInVain):
            until_sync(lambda: min(map(Row.repeat_waits, rows.values())), timeout_s=RECOVERY_S)
    return {caller: row.cells for caller, row in rows.items()}


def block(site, heading, readers, region):
    """Returns the lines for all callers."""
    rows = {f"  {one}": row.values() for one, row in run(site, CALLERS, readers, region).items()}
    return [
        f"{name:38}" + "".join(f"{one:>10}" for one in cells)
        for name, cells in {heading: readers, **rows}.items()
    ]


def stored_row(caller):
    """Returns the cells of a caller in the first block of the stored table."""
    heading, *rows = (re.split(r"  +", one.strip()) for one in TABLE.read_text().splitlines())
    return next(dict(zip(heading[1:], one[1:], strict=True)) for one in rows if one[0] == caller)


@pytest.mark.long(reason="starts five services for each row")
@pytest.mark.timeout(1_800)
def test_each_reader_gets_what_the_table_says(site, golden):
    lines = block(site, "the replica lags", [*WAITS, *SERVICES], "us")
    lines += ["", *block(site, "it is stuck, and has no checkpoints", [*WAITS], "ap")]
    text = "\n".join(lines) + "\n"
    # This promise comes first, so that `--rewrite` cannot accept a breach.
    assert {SILENT, FAILED}.isdisjoint(re.split(r"  +|\n", text)), f"\n{text}"
    golden(TABLE, text)


def test_a_sample_agrees_with_the_table(site):
    callers, readers = ["page after a redirect", "API client, Node.js gateway"], [*WAITS, "Node.js"]
    stored = {caller: {one: stored_row(caller)[one] for one in readers} for caller in callers}
    assert run(site, callers, readers) == stored


def test_each_common_kind_of_work_in_the_table_of_outcomes_has_a_row_or_a_reason():
    def kinds(*names):
        text = "".join((HERE.parent / "outcomes" / "tables" / one).read_text() for one in names)
        return set(re.findall(r"(?m)^  (\S.*?)  ", text))

    common = kinds("none.txt", "unnamed_writes.txt")
    assert common - SHARED_CALLERS.keys() == WITHOUT_A_ROW.keys()
    assert SHARED_CALLERS.keys() <= common | kinds("rare_work.txt")
    assert all(map(stored_row, CALLERS))


def levels(site, region, vector, timeout_s):
    """Returns the levels that the interfaces of a node report for the text of a vector."""
    # The markers get a recent time. Otherwise the horizon would prove them.
    text = vector["text"].replace("01KDE5R2A", horizon.as_digits(clock.time_ms())[:-1])
    return {one(site, region, {CONTEXT_HEADER: text}, timeout_s) for one in NODE_WAITS.values()}


def test_a_checkpoint_stands_in_for_each_damaged_context_of_the_vectors(site):
    damaged = [one for one in VECTORS["contexts"] if one["context"] is None]
    assert damaged
    for vector in damaged:
        assert levels(site, "us", vector, PATIENCE_S) == {FRESH}, vector["name"]
        assert levels(site, "ap", vector, PATIENCE_S) == {NONE}, vector["name"]


def test_without_a_checkpoint_a_node_reports_own_writes_only_if_a_vector_needs_none(site):
    reads = [one for one in VECTORS["reads"] if one["service"] == SERVICE]
    assert reads
    for vector in reads:
        if vector["ids"] or not vector["complete"]:
            assert levels(site, "ap", vector, SHORT_S) == {NONE}, vector["name"]
        else:
            assert levels(site, "ap", vector, SHORT_S) <= {NONE, OWN_WRITES}, vector["name"]
