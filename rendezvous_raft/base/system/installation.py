"""Knows the versions in this installation, and builds the command that adds an extra to it.

The package is on no index. So the command names the place that it was installed from, which
installers record in `direct_url.json` (PEP 610). It also names this Python, because the `pip` on
the PATH may belong to another environment.
"""

from __future__ import annotations

import json
import platform
import shlex
import sys
from importlib.metadata import Distribution, PackageNotFoundError, distributions, version
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import unquote, urlsplit

NAME = "rendezvous-raft"


def install_command(extras: str) -> str:
    """Returns a shell command that installs extras, such as `"monitor,redis"`."""
    installed = next(iter(distributions(name=NAME)), None)
    return shlex.join([*_installer(installed), *_requirement(installed, extras)])


def installed_versions() -> dict[str, str]:
    """Returns the versions of Python, of this package and of its main dependencies, if present."""
    versions = {"python": platform.python_version()}
    for package in ("rendezvous-raft", "grpcio", "protobuf", "pysyncobj", "redis"):
        try:
            versions[package] = version(package)
        except PackageNotFoundError:
            continue
    return versions


def _installer(installed: Distribution | None) -> list[str]:
    if find_spec("pip"):
        return [sys.executable, "-m", "pip", "install"]
    if installed and (installed.read_text("INSTALLER") or "").strip() == "uv":
        return ["uv", "pip", "install", "--python", sys.executable]
    return ["pip", "--python", sys.executable, "install"]


def _requirement(installed: Distribution | None, extras: str) -> list[str]:
    if installed is None:  # it runs from a checkout
        return [f"{Path(__file__).parents[3]}[{extras}]"]
    origin = json.loads(installed.read_text("direct_url.json") or "{}")
    url = origin.get("url", "")
    inside = f"#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else ""
    path = Path(unquote(urlsplit(url).path)) if url.startswith("file:") else None
    if not url or (path and not path.exists()):
        # The installed package satisfies this, so the installer fetches only the dependencies.
        return [f"{NAME}[{extras}]=={installed.version}"]
    if repository := origin.get("vcs_info"):
        url = url.replace("file:///", "file://localhost/")  # pip 23 demands a host
        return [f"{NAME}[{extras}] @ {repository['vcs']}+{url}@{repository['commit_id']}{inside}"]
    if path is None or inside:
        return [f"{NAME}[{extras}] @ {url}{inside}"]
    editable = ["--editable"] if origin.get("dir_info", {}).get("editable") else []
    return [*editable, f"{path}[{extras}]"]
