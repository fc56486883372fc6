"""The decisions of the scaler, and the file with the ceilings."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rendezvous_raft.operations.admin.scaling.ceilings import Ceilings
from rendezvous_raft.operations.admin.scaling.policy import Policy, Shards, Step, decide

POLICY = Policy(
    ceiling=200,
    target=0.5,
    hysteresis=0.2,
    minimum=1,
    maximum=4,
    cool_down_s=60,
    shrink_after_s=300,
)
"""One shard suffices up to a load of 100. Two shards become one at a total load of 80."""
ADD_1, ADD_2, RETIRE_1 = Step("add", "auto1"), Step("add", "auto2"), Step("retire", "auto1")


def step(loads, *, rested_s=math.inf, spare_s=math.inf, retired=(), idle=(), **changes):
    """Returns the scaler's next step for the load of each shard. A load of None is unknown.

    `idle` names the shards that take no new requests, and `changes` overrides fields of `POLICY`.
    `retired` names former shards. `rested_s` is the time since the last step, and `spare_s` says
    how long a shard has been spare.
    """
    shards = Shards(loads, [name for name in loads if name not in idle], [*loads, *retired])
    return decide(replace(POLICY, **changes), shards, rested_s=rested_s, spare_s=spare_s).step


@pytest.mark.parametrize(
    ("loads", "more", "expected"),
    [
        ({"home": 100}, {}, None),
        ({"home": 101}, {}, ADD_1),
        ({"home": 101}, {"rested_s": 59}, None),
        ({"home": 101}, {"retired": ["auto9", "auto10", "s77"]}, Step("add", "auto11")),
        ({"home": 9_999}, {"maximum": 1}, None),
        ({"home": 9_999, "s2": 0}, {"maximum": 2, "idle": ["s2"]}, None),
        ({"home": None}, {"minimum": 2}, ADD_1),
        ({"home": 201, "auto1": None}, {}, ADD_2),
        ({"home": 41, "auto1": 40}, {}, None),
        ({"home": 40, "auto1": 40}, {}, RETIRE_1),
        ({"home": 40, "auto1": 40}, {"spare_s": 299}, None),
        ({"home": 40, "auto1": 40}, {"rested_s": 59}, None),
        ({"home": 0, "auto1": 0}, {"minimum": 2}, None),
        ({"home": 500, "auto1": 500}, {"maximum": 1}, RETIRE_1),
        ({"home": 0, "s2": 0}, {}, None),
        ({"home": 0, "auto10": 0, "auto9": 0}, {}, Step("retire", "auto10")),
    ],
)
def test_decision(loads, more, expected):
    assert step(loads, **more) == expected


@given(st.lists(st.none() | st.floats(0, 500), max_size=6), st.integers(0, 6), st.integers(1, 4))
def test_missing_metrics_never_retire_a_shard(others, place, maximum):
    loads = [*others[:place], None, *others[place:]]
    names = ["home", *(f"auto{number}" for number in range(1, len(loads)))]
    found = step(dict(zip(names, loads, strict=True)), maximum=maximum)
    assert found is None or found.action == "add"


@given(st.floats(0, 600), st.lists(st.floats(0.81, 1), min_size=20, max_size=20), st.integers(1, 6))
def test_noise_within_the_hysteresis_never_reverses_a_step(load, noise, count):
    """The total load varies by less than 20 %, so the scaler may add or retire, but never both."""
    names, actions = ["home", *(f"auto{number}" for number in range(1, count))], set()
    for factor in noise:
        if found := step(dict.fromkeys(names, load * factor / len(names))):
            actions.add(found.action)
            if found.action == "add":
                names.append(found.shard)
            else:
                names.remove(found.shard)
    assert len(actions) <= 1
    assert 1 <= len(names) <= POLICY.maximum


@pytest.mark.parametrize(("load", "reason"), [(0, "the minimum is 2"), (250, "the load needs 3")])
def test_an_added_shard_has_its_real_reason(load, reason):
    shards = Shards({"home": load}, ["home"], ["home"])
    assert decide(replace(POLICY, minimum=2), shards, rested_s=math.inf, spare_s=0).reason == reason


def test_the_ceilings_are_read_as_written(tmp_path):
    (file := tmp_path / "c.toml").write_text(Ceilings(9_000.2, monitor=7).as_toml(), "utf-8")
    assert Ceilings.read(file) == Ceilings(shard=9_000, gateway=None, monitor=7)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("gateway = 1", "shard: is missing"),
        ("shards = 1", "shards: no such ceiling"),
        *((f"shard = {bad}", "above 0") for bad in ("0", "-1", "nan", "inf", "true", "'9'")),
    ],
)
def test_a_wrong_ceiling_is_named(tmp_path, text, problem):
    (file := tmp_path / "c.toml").write_text(text, "utf-8")
    with pytest.raises(ValueError, match=problem):
        Ceilings.read(file)
