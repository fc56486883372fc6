"""The table of datastores, and probes of other packages."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from pkgutil import resolve_name

import pytest

from rendezvous_raft.base.settings.datastores import DATASTORES
from rendezvous_raft.base.settings.loader import ConfigError
from rendezvous_raft.monitor.settings import load_monitor_config

pytestmark = pytest.mark.slow


@pytest.fixture
def package(tmp_path, monkeypatch):
    """Installs the example of the guide, with some wrong entry points."""
    guide = (Path(__file__).parents[3] / "docs/datastores/others.md").read_text("utf-8")
    (tmp_path / "folder_probe.py").write_text(re.search(r"(?s)```python\n(.*?)```", guide)[1])
    info = tmp_path / "folder-1.dist-info"
    info.mkdir()
    (info / "METADATA").write_text("Name: folder\nVersion: 1\n")
    (info / "entry_points.txt").write_text(
        "[rendezvous_probe]\nfolder = folder_probe:FolderSettings\n"
        "broken = absent:Settings\nodd = json:loads\nredis = json:loads\n"
    )
    monkeypatch.syspath_prepend(tmp_path)
    return tmp_path


@pytest.mark.parametrize("kind", DATASTORES)
def test_the_parts_belong_to_their_kind(kind):
    datastore = DATASTORES[kind]
    assert resolve_name(datastore.probe).model_fields["kind"].default == kind


@pytest.mark.parametrize(("branch", "result"), [("b1", "visible"), ("b2", "absent")])
def test_the_probe_of_the_guide(package, branch, result):
    (package / "b1").touch()
    flags = f"monitor probe {branch} --service s --region us --datastore Folder --set directory=."
    said = subprocess.run(
        [sys.executable, "-m", "rendezvous_raft", *flags.split()],
        cwd=package,
        env={**os.environ, "PYTHONPATH": str(package)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result in said.stdout, said.stderr


@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("broken", "absent:Settings cannot be loaded"),
        ("odd", "not a subclass"),
        ("Redis", "probe.endpoints: Field required"),
        ("couch", '"folder"'),
    ],
)
def test_a_wrong_probe_is_named(package, kind, message):
    watch = {"service": "s", "region": "us", "probe": {"kind": kind}}
    with pytest.raises(ConfigError, match=message):
        load_monitor_config(overrides={"watch": [watch]})
