from __future__ import annotations

import os
import re
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.limits import ID_ALPHABET, ID_BYTES_MAX

ULID = r"[0-9A-HJKMNP-TV-Z]{26}"


def test_ids_have_the_documented_form() -> None:
    ids = IdFactory()
    assert re.fullmatch(ULID, ids.request_id())
    assert re.fullmatch(rf"post-storage-{ULID}", ids.branch_id("post-storage"))


@given(st.text())
def test_any_service_makes_a_legal_branch_id(service: str) -> None:
    assert re.fullmatch(rf"{ID_ALPHABET}{{1,{ID_BYTES_MAX}}}", IdFactory().branch_id(service))


def test_ids_differ_within_a_millisecond() -> None:
    # semantics: G2.4
    ids = IdFactory(now_ms=lambda: 7)
    assert len({ids.request_id() for _ in range(1_000)}) == 1_000


def test_ids_that_are_made_together_are_whole_and_differ_from_all_others() -> None:
    ids, made = IdFactory(now_ms=lambda: 7), []
    for count in (1, 47, 2, 20, 1_000, 0, 3) * 10:
        prefixes = [f"s{place}-" for place in range(count)]
        together = ids.branch_ids(prefixes)
        assert [re.sub(f"{ULID}$", "", one) for one in together] == prefixes
        made += [ids.request_id(), *(one[-26:] for one in together)]
    assert len(set(made)) == len(made)


def test_time_in_ids_never_goes_back() -> None:
    clock = iter([50, 40, 30, 60])
    ids = IdFactory(now_ms=lambda: next(clock), chance=bytes)
    made = [ids.request_id() for _ in range(4)]
    assert made[0] == made[1] == made[2] < made[3]


def test_the_encoding_is_that_of_ulids() -> None:
    ids = IdFactory(now_ms=lambda: 1_469_918_176_385, chance=lambda size: b"\x1d" * size)
    assert ids.request_id() == "01ARYZ6S41" + "X" * 16


@pytest.mark.parametrize("is_fork", [True, False], ids=["fork", "restored image"])
def test_a_copy_of_the_process_repeats_no_id(monkeypatch, is_fork) -> None:
    """A deep copy stands in for the memory. Neither kind of copy has to run Python's hooks."""
    now_ms = 7
    original = IdFactory(now_ms=lambda: now_ms)
    original.request_id()
    copy = deepcopy(original)
    taken = original.request_id()
    if is_fork:
        monkeypatch.setattr(os, "getpid", lambda: -1)
    else:
        now_ms = 6  # the time in the id stays 7
    assert copy.request_id() != taken


def test_threads_get_different_ids() -> None:
    ids = IdFactory(now_ms=lambda: 7)
    with ThreadPoolExecutor(8) as threads:
        made = threads.map(lambda _: {ids.request_id() for _ in range(5_000)}, range(8))
    assert len(set().union(*made)) == 40_000
