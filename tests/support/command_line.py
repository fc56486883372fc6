"""Runs `rendezvous` in the process of the test."""

from __future__ import annotations

import shlex
from collections.abc import Callable

from click.testing import CliRunner, Result

from rendezvous_raft.operations.cli.app import app

Invoke = Callable[..., Result]
"""Runs a command line, given as one string, or in parts."""


def invoke(line, *more, env=None, answer="", session=None):
    """Runs a command line. `answer` is its input, and `session` replaces how it connects."""
    return CliRunner().invoke(
        app,
        [*shlex.split(line), *more],
        obj=session,
        env=env,
        prog_name="rendezvous",
        catch_exceptions=False,
        input=answer,
    )
