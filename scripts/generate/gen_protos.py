#!/usr/bin/env python3
"""Generates `rendezvous_raft/_proto/` from `proto/`. With `--check`, fails if it is out of date.

Generated code needs gRPC and protobuf at least as new as its generator, and users of the SDK choose
their own versions. The generator is therefore pinned to the oldest release for Python 3.13, which
writes code for protobuf 5. It is installed apart from the development environment. To raise it,
also raise the lower bounds of grpcio and protobuf in pyproject.toml; scripts/test_sdk tests them.

That generator does not run on Python 3.14. There, this script runs it with an older Python of the
machine, and fails if it finds none.
"""

from __future__ import annotations

import argparse
import filecmp
import importlib.metadata
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
TARGET = ROOT / "rendezvous_raft" / "_proto"
TOOLS = ("grpcio-tools==1.66.2", "mypy-protobuf==5.1.0")
PYTHONS = ("3.13", "3.12", "3.11")
"""The Pythons that we support, and for which that grpcio-tools was released."""
PACKAGE = "rendezvous_raft._proto.rendezvous.v1"
PROTOS = ("types", "metadata_service", "admin_service")
COMPAT_PROTOS = ("main", "words23")
"""Only messages are generated for these: `server/compat/` registers their handlers itself."""
HEADER = "# pyright: basic, reportAttributeAccessIssue=false\n"
"""Silences what pyright says about generated code, in every editor that opens it."""
VERSION_CHECK = re.compile(
    r"from google.protobuf import runtime_version .*\n|_runtime_version.Validate\w+\([^)]*\)\n"
)
"""With this check, protobuf 6.30 warns at each import of code for protobuf 5, which it supports.
The lower bound in pyproject.toml already excludes the versions that are too old."""


def find_python() -> tuple[str, str]:
    """Returns the path and the version of a Python that can run the generator, or exits."""
    own = f"{sys.version_info.major}.{sys.version_info.minor}"
    if own in PYTHONS:
        return sys.executable, own
    for version in PYTHONS:
        for directory in os.get_exec_path():
            python = shutil.which(f"python{version}", path=directory)
            # pyenv has a program for each version, which fails unless that version is selected.
            if python and not subprocess.call([python, "-c", ""], stderr=subprocess.DEVNULL):
                return python, version
    raise SystemExit(
        f"nothing was compared or written: {TOOLS[0]} does not run on Python {own}. "
        f"Put one of these on the PATH: {', '.join(f'python{one}' for one in PYTHONS)}"
    )


def install_tools() -> tuple[str, Path]:
    """Returns a Python, and the directory with its pinned tools. The first call installs them."""
    python, version = find_python()
    packages: list[str] = [*TOOLS]
    options: list[str] = []
    if python != sys.executable:  # It lacks the packages of this environment, and maybe pip.
        packages.append(f"protobuf=={importlib.metadata.version('protobuf')}")
        options = ["--python-version", version, "--only-binary", ":all:", "--no-compile"]
    names = "-".join(package.replace("==", "-") for package in packages)
    tools = ROOT / "build" / f"{names}-python{version}"
    if not tools.is_dir():
        tools.parent.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=tools.parent) as scratch:
            # The directory gets its name last, so an interrupted installation is not used later.
            fresh = Path(scratch) / "tools"
            command = [sys.executable, "-m", "pip", "install", "-qq", "--no-deps", *options]
            subprocess.run([*command, "--target", str(fresh), *packages], check=True)
            try:
                fresh.rename(tools)
            except OSError:
                if not tools.is_dir():  # or another check has installed them meanwhile
                    raise
    return python, tools


def write_plugins(directory: Path, python: str) -> None:
    """Writes a program for each plugin to `directory`; protoc looks for plugins on the PATH."""
    for plugin, function in (("mypy", "main"), ("mypy_grpc", "grpc")):
        code = f"from mypy_protobuf.main import {function}; {function}()"
        program = directory / f"protoc-gen-{plugin}"
        program.write_text(f"#!/bin/sh\nexec {shlex.quote(python)} -c '{code}'\n")
        program.chmod(0o700)


def generate(out: Path) -> None:
    """Generates the whole package in `out`."""
    python, tools = install_tools()
    files = [f"rendezvous/v1/{name}.proto" for name in PROTOS]
    compat = [f"compat/{name}.proto" for name in COMPAT_PROTOS]
    command = [python, "-m", "grpc_tools.protoc", f"-I{ROOT / 'proto'}"]
    command += [f"-I{tools / 'grpc_tools' / '_proto'}"]
    messages = [f"--python_out={out}", f"--mypy_out=quiet:{out}"]
    services = [f"--grpc_python_out={out}", f"--mypy_grpc_out=quiet:{out}"]
    with tempfile.TemporaryDirectory() as plugins:
        write_plugins(Path(plugins), python)
        path = os.pathsep.join([plugins, os.environ.get("PATH", "")])
        environment = {**os.environ, "PATH": path, "PYTHONPATH": str(tools)}
        for run in (command + messages + services + files, command + messages + compat):
            subprocess.run(run, check=True, env=environment)
    for file in (out / name for name in tree(out)):
        text = VERSION_CHECK.sub("", file.read_text())
        text = re.sub(r"\bfrom rendezvous\.v1 import", f"from {PACKAGE} import", text)
        text = re.sub(r"\bimport rendezvous\.v1\.", f"import {PACKAGE}.", text)
        text = re.sub(r"(?<![\w./'\"])rendezvous\.v1\.(\w+_pb2)", rf"{PACKAGE}.\1", text)
        file.write_text(HEADER + text)
    for package in (out, out / "rendezvous", out / "rendezvous" / "v1", out / "compat"):
        (package / "__init__.py").write_text('"""Generated by scripts/generate/gen_protos.py."""\n')


def tree(directory: Path) -> list[str]:
    """Returns the paths of the generated files below `directory`, without caches."""
    files = (file for file in directory.rglob("*.py*") if "__pycache__" not in file.parts)
    return sorted(str(file.relative_to(directory)) for file in files)


def main() -> int:
    """Runs the command line. Returns the exit status: 1 if `--check` found a difference."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="compare, and write nothing")
    arguments = parser.parse_args()
    if not arguments.check:
        TARGET.mkdir(parents=True, exist_ok=True)
        generate(TARGET)
        return 0
    with tempfile.TemporaryDirectory() as scratch:
        generate(Path(scratch))
        wanted, found = tree(Path(scratch)), tree(TARGET)
        _, differing, missing = filecmp.cmpfiles(scratch, TARGET, wanted, shallow=False)
        stale = sorted({*differing, *missing, *(set(found) - set(wanted))})
    if stale:
        print(f"out of date, run scripts/format: {', '.join(stale)}", file=sys.stderr)
    return 1 if stale else 0


if __name__ == "__main__":
    sys.exit(main())
