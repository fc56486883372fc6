"""Runs programs with the package of a release, which comes from the git history.

    def test_an_old_service_passes_the_context_on(released):
        answer = released(PREVIOUS).answer("-c", PROGRAM, endpoints)

`CURRENT` runs them with the package of this checkout. Both use today's dependencies.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import pytest

from scripts.checks.check_releases import ROOT, MissingRelease, check_out

PATIENCE_S = 90
_GROUP = re.compile(r"(?<=rendezvous_raft\.)(base|cluster|operations)\.")


@dataclass(frozen=True)
class Version:
    name: str
    tree: Path

    @contextmanager
    def python(self, *arguments, variables=None, **pipes):
        """Runs Python with this version's code, and kills it at the end of the block."""
        own = {"PYTHONPATH": str(self.tree), "PYTHONDONTWRITEBYTECODE": ""}
        if self.tree == ROOT:  # Python finds it anyway, and the variables would prevent a fork.
            own = {}
        if not (self.tree / "rendezvous_raft" / "cluster").exists():  # up to 0.11.0
            arguments = [_GROUP.sub("", str(one)) for one in arguments]
        with subprocess.Popen(
            [sys.executable, *map(str, arguments)],
            cwd=self.tree,
            env={**os.environ, **(variables or {}), **own},
            text=True,
            **pipes,
        ) as process:
            try:
                yield process
            finally:
                process.kill()

    def answer(self, *arguments, variables=None):
        """Returns the JSON that `python ARGUMENTS` prints. The program must succeed."""
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE}
        with self.python(*arguments, variables=variables, **pipes) as process:
            output = process.communicate(timeout=PATIENCE_S)[0]
        assert process.returncode == 0, f"{self.name} failed with {arguments}: {output}"
        return json.loads(output)

    def command(self, line, *arguments):
        """Returns the answer of `rendezvous LINE`, which must succeed."""
        return self.answer("-m", "rendezvous_raft", *line.split(), *arguments, "-o", "json")


CURRENT = Version("current", ROOT)


@pytest.fixture(scope="session")
def released(tmp_path_factory, pytestconfig):
    """A function that returns the `Version` of a release. Without the history, it skips."""
    # The workers share each copy, so that Python compiles it only once.
    base = tmp_path_factory.getbasetemp()
    shared = base.parent if hasattr(pytestconfig, "workerinput") else base

    @cache
    def version_of(release):
        tree = shared / f"release-{release}"
        try:
            with tree.with_suffix(".lock").open("w") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                if not tree.exists():
                    copy = tmp_path_factory.mktemp(release)
                    check_out(release, copy)
                    copy.rename(tree)
        except MissingRelease as error:
            (pytest.fail if os.environ.get("CI") == "true" else pytest.skip)(str(error))
        return Version(release, tree)

    return version_of
