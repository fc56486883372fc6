"""Errors and results travel between processes, as from a worker of a pool to its parent."""

from __future__ import annotations

import copy
import dataclasses
import inspect
import pickle
from collections.abc import Callable
from typing import Any

import pytest
from fake_node import one_of_each_error

import rendezvous_raft
from rendezvous_raft import RendezvousContext, RendezvousError


def pickled(value: Any) -> Any:
    return pickle.loads(pickle.dumps(value))  # noqa: S301 (our own bytes)


COPIES: list[Callable[[Any], Any]] = [pickled, copy.copy, copy.deepcopy]
VALUES = [
    cls(**{field.name: f"a {field.name}" for field in dataclasses.fields(cls)})
    for name in rendezvous_raft.__all__
    if inspect.isclass(cls := getattr(rendezvous_raft, name)) and dataclasses.is_dataclass(cls)
    if cls.__module__.rpartition(".")[2] in {"results", "arguments", "descriptions"}
]


@pytest.mark.parametrize("copied", COPIES)
@pytest.mark.parametrize("error", one_of_each_error(), ids=lambda error: error.code)
def test_an_error_says_the_same_in_another_process(
    copied: Callable[[Any], Any], error: RendezvousError
) -> None:
    error.definite, error.cluster_identity = not error.definite, "0123456789abcdef"
    error.add_note("retry with the id b1")
    again = copied(error)
    assert type(again) is type(error)
    assert str(again) == str(error)
    assert vars(again) == vars(error)


@pytest.mark.parametrize("copied", COPIES)
def test_values_are_the_same_in_another_process(copied: Callable[[Any], Any]) -> None:
    context = RendezvousContext("r1", "mail", 7, ("b1",), "0123456789abcdef")
    assert len(VALUES) > 25
    for value in (*VALUES, context):
        assert copied(value) == value
