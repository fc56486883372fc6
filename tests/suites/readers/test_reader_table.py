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

from rendezvous_raft.context import CONTEXT_HEADER
from rendezvous_raft.protocol import horizon
from rendezvous_raft.system import clock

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


def run_row(site, caller, readers, region="us"):
    """Returns the outcome of each reader. In `us`, a wait without evidence is tried again later."""
    item = uuid4().hex

    def ask(name, timeout_s):
        try:
            if name in SERVICES:
                level, is_found = ask_service(site, name, headers, item)
            else:
                level = WAITS[name](site, region, headers, timeout_s)
                is_found = site.replica_has(item)
        except Exception:  # noqa: BLE001 - any error is an outcome
            _log.exception("%s has failed", name)
            return FAILED
        if not is_found and level != NONE and (level == FRESH or caller not in MAY_GIVE_WAY):
            return SILENT
        return FRESH if level == FRESH else COUNTED

    def are_settled():
        refused = [name for name in readers if name in WAITS and outcomes[name] == COUNTED]
        outcomes.update({name: ask(name, RECOVERY_S) for name in refused})
        return all(outcomes[name] != COUNTED for name in refused)

    with site.lagging():
        headers = CALLERS[caller](site, item)
        _log.warning("%s: %s", caller, headers.get(CONTEXT_HEADER))  # shown after a failure
        assert site.primary_has(item)
        assert not site.replica_has(item)
        outcomes = {name: ask(name, SHORT_S) for name in readers}
    if region == "us":
        with suppress(WaitedInVain):
            until_sync(are_settled, timeout_s=RECOVERY_S)
    return outcomes


def block(site, heading, readers, region):
    """Returns the lines for all callers."""
    rows = {f"  {one}": run_row(site, one, readers, region).values() for one in CALLERS}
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
    assert {SILENT, FAILED}.isdisjoint(text.split()), f"\n{text}"
    golden(TABLE, text)


@pytest.mark.parametrize("caller", ["API client, Node.js gateway", "API client without a cookie"])
def test_a_sample_agrees_with_the_table(site, caller):
    readers = [*WAITS, "Node.js"]
    assert run_row(site, caller, readers) == {one: stored_row(caller)[one] for one in readers}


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
