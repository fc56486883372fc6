"""Defines `fresh()`, a block whose reads see everything that was committed before it began.

Applications use it for reads that must see the writes of other requests. Entering the block only
records its start in the session, the state of the current request. A read of a replica then commits
a *checkpoint*, a write without data, on the primary. Once the replica has the checkpoint, it also
has all earlier commits (`tracking/checkpoints/checkpoint_queue.py`).
"""

from __future__ import annotations

from collections.abc import Callable
from inspect import isasyncgenfunction, isgeneratorfunction
from typing import ParamSpec, TypeVar

from rendezvous_raft.context import DecoratingBlock, current_session, use_session
from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument.request.incoming import new_request

_ParametersT = ParamSpec("_ParametersT")
_ResultT = TypeVar("_ResultT")


class _Fresh(DecoratingBlock):
    def __enter__(self) -> None:
        self._using = use_session((current_session() or new_request()).fresh_from_now())
        self._using.__enter__()

    def __exit__(self, *_: object) -> None:
        self._using.__exit__()

    def __call__(
        self, function: Callable[_ParametersT, _ResultT]
    ) -> Callable[_ParametersT, _ResultT]:
        if isgeneratorfunction(function) or isasyncgenfunction(function):
            raise InvalidArgument(
                "@fresh() cannot decorate a generator, whose body runs after the call has returned;"
                " put `with fresh():` around its reads"
            )
        return super().__call__(function)

    async def __aenter__(self) -> None:
        self.__enter__()

    async def __aexit__(self, *_: object) -> None:
        self.__exit__()


def fresh() -> _Fresh:
    """Lets the reads in the block see all that was committed before it began, whoever wrote it.

    Works with `with`, with `async with` and as a decorator, also outside of a request. Entering
    sends nothing. The first read of each replica commits a checkpoint on its primary, and then
    follows its rule as it does for a write of the request. Each block has its own time limit.
    """
    return _Fresh()
