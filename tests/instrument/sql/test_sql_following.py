"""Which positions prove that a standby of PostgreSQL follows a primary."""

from __future__ import annotations

import pytest

from rendezvous_raft.instrument.sql.following import PROOF_S, Position, Proof, Unrelated


def at(lsn, **others):
    return Position("7/shop", "started", "receiver", 1, 1_000, lsn)._replace(**others)


@pytest.mark.parametrize(
    ("before", "primary", "after", "holds"),
    [
        (at(50), at(50), at(50), True),
        (at(40), at(50), at(60), True),
        (at(40), at(50, standbys=[40]), at(40), True),
        (at(40), at(50), at(45), False),
        (at(40), at(50, standbys=[30]), at(40), False),
        (at(40), at(50), at(60, process="another standby"), False),
    ],
)
def test_a_standby_has_to_pass_a_position_of_the_primary(before, primary, after, holds):
    assert Proof().holds(before, primary, after, 0) is holds


@pytest.mark.parametrize(
    "standby", [at(50, data="8/shop"), at(50, timeline=2), at(50, checkpoint_s=1_001), at(51)]
)
def test_a_standby_with_more_than_the_primary_is_unrelated(standby):
    with pytest.raises(Unrelated):
        Proof().holds(standby, at(50), standby, 0)


def test_a_distant_standby_reaches_an_earlier_position():
    proof = Proof()
    assert not proof.holds(at(40), at(50), at(40), 0)
    assert proof.holds(at(50), at(90), at(50), 1)


@pytest.mark.parametrize(
    ("standby", "now_s", "holds"),
    [
        (at(70), PROOF_S - 1, True),
        (at(70), PROOF_S + 1, False),
        (at(70, receiver="of another primary"), 1, False),
        (at(60, receiver=""), 3_600, True),
        (at(60, process="restarted"), 1, False),
    ],
)
def test_a_proof_lasts_briefly_or_while_the_standby_receives_nothing(standby, now_s, holds):
    proof = Proof()
    assert proof.holds(at(40), at(50), at(60), 0)
    assert proof.holds(standby, at(90), standby, now_s) is holds
