"""The id of a SQL write names its session, for the write's own database only."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.lost_writes import session_of, ulid_with_session
from rendezvous_raft.protocol.shard_map import is_generated, request_id_in, with_hint

NOW_MS = 1_800_000_000_000


@given(session=st.integers(1, 2**32 - 1), shard=st.sampled_from(["", "b"]))
def test_the_session_and_the_time_survive_the_hint_at_a_shard(session, shard):
    request_id = request_id_in(shard, "01KDE5R2AB007XK3M9QZ2WDH4T") if shard else ""
    branch_id = "shop-" + with_hint(ulid_with_session(NOW_MS, session, "a/shop"), request_id)
    assert is_generated(branch_id)
    assert (session_of(branch_id, "a/shop"), horizon.time_ms(branch_id)) == (session, NOW_MS)
    assert session_of(branch_id, "b/shop") is None


def test_the_writes_of_one_session_in_one_millisecond_have_different_ids():
    assert len({ulid_with_session(NOW_MS, 7, "a")[:-3] for _ in range(5_000)}) == 5_000


def test_random_ids_name_no_session():
    ids = IdFactory(now_ms=lambda: NOW_MS, chance=random.Random(1).randbytes)
    assert not any(session_of(ids.branch_id("shop"), "a") for _ in range(5_000))


@pytest.mark.parametrize("text", ["", "post-1", "x'--" + "0" * 26, "shop-" + "U" * 26])
def test_a_chosen_id_names_no_session(text):
    assert session_of(text, "a") is None
