"""Declares the commands that must work without click.

`run`, `init` and `doctor` run in the environment of the application, which may have any version of
click, or none. So `parser.py` reads their command lines with argparse.

All that `run` loads delays the application's start. So these modules use no dataclasses, and import
what only errors or other commands need inside their functions.
"""

from __future__ import annotations

from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar

from rendezvous_raft.operations.cli.parameters import CONNECTION_OPTIONS, OUTPUT_OPTIONS, Parameter

if TYPE_CHECKING:
    from rendezvous_raft.operations.cli.session import Session

SHARED_OPTIONS = CONNECTION_OPTIONS | OUTPUT_OPTIONS


class Command:
    """A command line. A subclass has an attribute for each parameter, and its help as docstring.

    Args:
        given: The value of each parameter and shared option that a flag or a variable has set.
        flags: The names of those that a flag has set.
        base: The session that the shared options change. Tests replace its client.
    """

    epilog: ClassVar[str]

    def __init__(
        self, given: dict[str, Any], flags: frozenset[str], base: Session | None = None
    ) -> None:
        self.given, self._flags, self._base = given, flags, base
        for name, one in self.parameters().items():
            setattr(self, name, given.get(name, one.default))

    @classmethod
    def parameters(cls) -> dict[str, Parameter]:
        """Returns the parameters by the names of their attributes."""
        return {name: one for name, one in vars(cls).items() if isinstance(one, Parameter)}

    @cached_property
    def session(self) -> Session:
        """The values of the shared options."""
        from dataclasses import replace  # noqa: PLC0415

        from rendezvous_raft.operations.cli.session import Session  # noqa: PLC0415

        session = replace(self._base or Session(), flags=self._flags.intersection(SHARED_OPTIONS))
        for name in SHARED_OPTIONS.keys() & self.given:
            session = session.with_option(name, self.given[name])
        return session

    def execute(self) -> int:
        """Does the work and prints it. Returns the exit status, or raises `OperationFailed`."""
        raise NotImplementedError


def parameter(*values: Any, **named: Any) -> Any:
    """Returns a `Parameter` for an attribute of a `Command`, which has the type of its value."""
    return Parameter(*values, **named)
