"""Checks of the properties that the service must have, and counts of what the examples did."""

from __future__ import annotations

import functools
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field


class Violation(AssertionError):
    """A property does not hold. Each property has a subclass, which shortening must reproduce."""


@functools.cache
def _violation_of(prop: str) -> type[Violation]:
    return type(prop, (Violation,), {})


@dataclass
class Tally:
    """What the examples of this process did."""

    examples: int = 0
    rules: Counter[str] = field(default_factory=Counter)
    """How often each rule was taken."""
    checked: Counter[str] = field(default_factory=Counter)
    """How often each property was checked."""
    meaningful: Counter[str] = field(default_factory=Counter)
    """How many of these checks could have failed."""
    seen: Counter[str] = field(default_factory=Counter)
    """How often calls ended in each way, and other events of interest."""
    after_example: Callable[[], None] = lambda: None

    def clear(self) -> None:
        """Sets all counts to zero."""
        self.examples = 0
        for counts in (self.rules, self.checked, self.meaningful, self.seen):
            counts.clear()


TALLY = Tally()


def check(prop: str, holds: bool, what: object = "", *, meaningful: bool = True) -> None:
    """Counts a check of a property.

    Args:
        prop: the property as a sentence.
        holds: whether it holds here.
        what: the facts for the error message.
        meaningful: whether it could have failed here.

    Raises:
        Violation: it does not hold.
    """
    TALLY.checked[prop] += 1
    TALLY.meaningful[prop] += meaningful
    if not holds:
        raise _violation_of(prop)(f"{prop}: {what}")
