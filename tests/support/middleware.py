"""Builds the example services of the middleware for Node.js and Go, in a copy of their folders.

`scripts/install/languages` installs the compilers and libraries.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
GO = ROOT / "build" / "go" / "usr"


def run(directory, *command, **variables):
    options = {"cwd": directory, "env": {**os.environ, **variables}, "capture_output": True}
    done = subprocess.run(command, text=True, check=False, **options)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Node:
    command = ("node", "shop.js")

    def __init__(self, root):
        modules = ROOT / "build" / "node-middleware" / "node_modules"
        if not modules.is_dir():
            pytest.skip("Express and pg are not installed; run scripts/install/languages")
        self.directory = root / "examples" / "node" / "middleware"
        without = shutil.ignore_patterns("node_modules")
        shutil.copytree(ROOT / "examples" / "node" / "middleware", self.directory, ignore=without)
        (self.directory / "node_modules").symlink_to(modules)

    def check(self):
        assert "tokens: two requests" in run(self.directory, "node", "rendezvous.test.js")

    def install(self, project, repository, *, is_url):
        """Builds the example in a project of its own, as the README says."""
        (project / "package.json").write_text('{"type": "module"}')
        source = [f"git+{repository.as_uri()}"] if is_url else ["--install-links", repository]
        run(project, "npm", "install", "--offline", *source, npm_config_cache=str(project / "npm"))
        for library in ("express", "pg"):
            (project / "node_modules" / library).symlink_to(
                self.directory / "node_modules" / library
            )
        program = (self.directory / "shop.js").read_text()
        (project / "shop.js").write_text(
            program.replace("./rendezvous.js", "rendezvous-middleware")
        )


class Go:
    """Uses the driver of Debian, which needs no module proxy."""

    command = ("./shop",)

    def __init__(self, root):
        driver = GO / "share" / "gocode" / "src" / "github.com" / "lib" / "pq"
        if not driver.is_dir():
            pytest.skip("Go and lib/pq are not installed; run scripts/install/languages")
        self.directory = root / "examples" / "go" / "middleware"
        shutil.copytree(ROOT / "examples" / "go" / "middleware", self.directory)
        (binaries,) = GO.glob("lib/go-*/bin")
        self._driver = f"-replace=github.com/lib/pq={driver}"
        self._variables = {
            "PATH": f"{binaries}:{os.environ['PATH']}",
            "GOPATH": str(root / "go"),
            "GOPROXY": "off",
            "GOFLAGS": "-modcacherw -buildvcs=false",
            "GOCACHE": str(GO.parent / "cache"),
            "CGO_ENABLED": "0",
        }
        run(self.directory, "go", "mod", "edit", self._driver, **self._variables)
        run(self.directory, "go", "build", "-o", "shop", ".", **self._variables)

    def check(self):
        assert run(self.directory, "gofmt", "-l", ".", **self._variables) == ""
        tested = run(self.directory, "go", "test", "-C", "rendezvous", "-v", **self._variables)
        assert "tokens/two_requests" in tested

    def install(self, project, repository, *, is_url):
        """Builds the example in a project of its own, as the README says."""
        folder = "examples/go/middleware/rendezvous"
        source = f"git.example.com/rendezvous.git/{folder}@main" if is_url else repository / folder
        # Git leads that URL to the local repository, and may use nothing but files.
        (project / "gitconfig").write_text(
            f'[url "{repository.as_uri()}"]\ninsteadOf = https://git.example.com/rendezvous\n'
            '[protocol]\nallow = never\n[protocol "file"]\nallow = always\n'
        )
        git = {"GIT_CONFIG_GLOBAL": str(project / "gitconfig"), "GOPRIVATE": "git.example.com"}
        shutil.copy(self.directory / "main.go", project)
        for arguments in (
            ("mod", "init", "example.com/shop"),
            ("mod", "edit", self._driver, f"-replace=rendezvous-raft/rendezvous={source}"),
            ("mod", "tidy"),
            ("build", "-o", "shop", "."),
        ):
            run(project, "go", *arguments, **self._variables, **git)
