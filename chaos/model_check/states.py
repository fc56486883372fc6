"""Saves and restores the state of live objects, without a list of their fields.

Every field counts as state, also a field that a later change adds. The exceptions are references
to other objects and to functions, and the fields that only timers and reports read. A restore
resets that last group, so the result of an event never depends on the order of the search.
"""

from __future__ import annotations

import enum
import io
import pickle  # tidy: allow unsafe-loading: loads only what this process has saved in memory
import random
from collections import deque
from collections.abc import Hashable, Iterator
from operator import attrgetter
from types import MappingProxyType
from typing import Any, Generic, TypeVar

from rendezvous_raft.cluster.replication.raft.rules.syncobj import RaftState

ValueT = TypeVar("ValueT", bound=Hashable)

_TIMERS_AND_REPORTS = frozenset(
    {
        "awaits_term",
        "bytes_added",
        "has_member_news",
        "lag",
        "leader_disconnected",
        "lost_leader",
        "timeouts",
    }
)
"""Fields that are not state, besides times, whose names end in `_s`. A name that is missing here
only makes the search larger."""


class Numbering(list[ValueT], Generic[ValueT]):
    """A list without duplicates. The search handles positions in it instead of large values."""

    def __init__(self) -> None:
        self._numbers: dict[ValueT, int] = {}

    def number(self, value: ValueT) -> int:
        """Returns the position of a value, and appends the value if it is new."""
        number = self._numbers.setdefault(value, len(self))
        if number == len(self):
            self.append(value)
        return number


class Layout:
    """Knows where some attributes of an owner, and the objects behind them, keep their state.

    The owner may replace these objects by new ones of the same classes, as a restart does.
    """

    def __init__(self, owner: object, *attributes: str) -> None:
        self._owner = owner
        self._seen = {id(owner)}
        paths = [path for name in attributes for path in self._fields_behind(name)]
        saved = [path for path in paths if _is_state(path)]
        reset = [path for path in paths if not _is_state(path)]
        self._read_state = attrgetter(*saved)
        self._initial = _encode(attrgetter(*reset)(owner))
        self._read_holders = attrgetter(*(path.rpartition(".")[0] for path in saved + reset))
        self._names = [path.rpartition(".")[2] for path in saved + reset]

    def save(self) -> bytes:
        """Returns the state. Equal bytes mean equal behaviour."""
        return _encode(self._read_state(self._owner))

    def restore(self, state: bytes) -> None:
        """Puts the objects back into a state that `save` returned."""
        values = pickle.loads(state) + pickle.loads(self._initial)  # noqa: S301
        # This is a loop of `setattr` calls that runs in C. The search spends much time here.
        deque(map(setattr, self._read_holders(self._owner), self._names, values), maxlen=0)

    def _fields_behind(self, path: str) -> Iterator[str]:
        """Yields the dotted paths of the fields of an object, and of its collaborators."""
        holder = attrgetter(path)(self._owner)
        if id(holder) in self._seen:
            return
        self._seen.add(id(holder))
        for name in _field_names(holder):
            value = getattr(holder, name)
            if _is_collaborator(value):
                yield from self._fields_behind(f"{path}.{name}")
            elif not _is_wiring(holder, value):
                if isinstance(value, dict | list | set | deque) and id(value) in self._seen:
                    raise TypeError(f"{path}.{name} is shared, and a restore would make two copies")
                self._seen.add(id(value))
                yield f"{path}.{name}"


def _field_names(holder: object) -> list[str]:
    """Returns the fields of an object, with those that still have the default of their class."""
    names = set(getattr(holder, "__dict__", ()))
    for kind in type(holder).__mro__:
        names.update(getattr(kind, "__slots__", ()))
        names.update(
            name
            for name, default in vars(kind).items()
            if not name.startswith(("__", "_abc_", "_is_protocol", "_is_runtime_protocol"))
            and not hasattr(default, "__get__")
        )
    return sorted(names)


def _is_collaborator(value: object) -> bool:
    """Returns whether a value is one of our mutable objects, whose fields are state too."""
    is_ours = type(value).__module__.startswith(("rendezvous_raft.", "chaos."))
    is_frozen = getattr(getattr(value, "__dataclass_params__", None), "frozen", False)
    return is_ours and not is_frozen and not isinstance(value, tuple | enum.Enum)


def _is_wiring(holder: object, value: object) -> bool:
    """Returns whether a field's value only connects objects, and so is not state."""
    if isinstance(holder, RaftState):  # the rules use none of PySyncObj's queues and clocks
        return not isinstance(value, int | str | None)
    return callable(value) or isinstance(value, random.Random | MappingProxyType)


def _is_state(path: str) -> bool:
    names = [name.lstrip("_") for name in path.split(".")]
    return not path.endswith("_s") and _TIMERS_AND_REPORTS.isdisjoint(names)


_CONSTANTS: Numbering[Hashable] = Numbering()


def _constant(number: int) -> Hashable:
    return _CONSTANTS[number]


class _Encoder(pickle.Pickler):
    def reducer_override(self, value: Any) -> Any:
        """Saves frozen values by number. That is fast, and the rules compare them with `is`."""
        if getattr(getattr(type(value), "__dataclass_params__", None), "frozen", False):
            return _constant, (_CONSTANTS.number(value),)
        return NotImplemented


def _encode(values: object) -> bytes:
    encoder = _Encoder(output := io.BytesIO())
    encoder.fast = True  # writes no back references, so equal values give equal bytes
    encoder.dump(values)
    return output.getvalue()
