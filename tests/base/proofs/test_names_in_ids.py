"""The id of a write names its server and its session, and no random id seems to."""

from __future__ import annotations

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft.base.proofs.names import Namer, Writer, name_of, writer_of
from rendezvous_raft.protocol import horizon
from rendezvous_raft.protocol.ids import IdFactory
from rendezvous_raft.protocol.shard_map import is_generated, request_id_in, with_hint

NOW_MS = 1_800_000_000_000
SERVER = name_of("a", "shop")


@given(session=st.none() | st.integers(1, 2**32 - 1), shard=st.sampled_from(["", "b"]))
def test_the_names_and_the_time_survive_the_hint_at_a_shard(session, shard):
    request_id = request_id_in(shard, "01KDE5R2AB007XK3M9QZ2WDH4T") if shard else ""
    branch_id = "shop-" + with_hint(Namer(SERVER, session).ulid(NOW_MS), request_id)
    assert is_generated(branch_id)
    assert (writer_of(branch_id), horizon.time_ms(branch_id)) == ((SERVER, session), NOW_MS)


@pytest.mark.parametrize("session", [7, None])
def test_the_writes_of_one_connection_have_different_ids_although_the_clock_stands(session):
    namer = Namer(SERVER, session)
    assert len({namer.ulid(NOW_MS)[:-3] for _ in range(2_000)}) == 2_000


def test_a_session_that_does_not_fit_is_not_named():
    assert writer_of("shop-" + Namer(SERVER, 2**32 + 7).ulid(NOW_MS)) == (SERVER, None)


def test_a_server_with_an_unknown_fact_has_no_name():
    assert (name_of("a", ""), name_of(None, "shop")) == ("", "")


def test_random_ids_name_nothing():
    ids = IdFactory(now_ms=lambda: NOW_MS, chance=random.Random(1).randbytes)
    assert {writer_of(ids.branch_id("shop")) for _ in range(5_000)} == {Writer()}


@pytest.mark.parametrize("text", ["", "post-1", "x'--" + "0" * 26, "shop-" + "U" * 26])
def test_a_chosen_id_names_nothing(text):
    assert writer_of(text) == Writer()
