"""Alembic leaves the table of markers alone, also without `rendezvous run`."""

from __future__ import annotations

import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from rendezvous_raft.base.system import alembic_plugin
from rendezvous_raft.operations.admin import libraries
from rendezvous_raft.operations.admin.standalone import read_rules, set_up

COMPARE = """
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata
from alembic.migration import MigrationContext

engine, models = sa.create_engine("sqlite://"), sa.MetaData()
with engine.connect() as connection:
    for name in ("rendezvous_branches", "obsolete", "filtered"):
        connection.exec_driver_sql(f"CREATE TABLE {name} (id integer)")
    options = {"include_name": lambda name, *_: name != "filtered"}
    context = MigrationContext.configure(connection, opts=options)
    print(*(change[-1].name for change in compare_metadata(context, models)))
    sa.Table("rendezvous_branches", models, *(sa.Column(one, sa.Integer) for one in ("id", "new")))
    print(*(change[-1].name for change in compare_metadata(context, models)))
engine.dispose()
"""


@pytest.mark.slow
def test_autogenerate_skips_only_our_table_and_only_without_a_model(tmp_path):
    pytest.importorskip("alembic", "1.18")
    # The metadata of an editable installation may be older than the checkout.
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    [(name, module)] = project["entry-points"]["alembic.plugins"].items()
    (installed := tmp_path / "rendezvous_raft-0.dist-info").mkdir()
    (installed / "entry_points.txt").write_text(f"[alembic.plugins]\n{name} = {module}\n")
    said = subprocess.check_output([sys.executable, "-Werror", "-c", COMPARE], cwd=tmp_path)
    assert said.splitlines() == [b"obsolete", b"obsolete new"]


def test_alembic_1_18_can_iterate_over_the_plugin():
    assert list(alembic_plugin) == [alembic_plugin]


@pytest.mark.slow
@pytest.mark.parametrize(("version", "warns"), [("1.9.4", True), ("1.18.0", False)])
def test_an_alembic_without_plugins_is_named(version, warns, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    real = libraries.metadata.version
    monkeypatch.setattr(
        libraries.metadata, "version", lambda name: version if name == "alembic" else real(name)
    )
    done = set_up(["postgresql://127.0.0.1/shop"], service=None, patterns=(), apply_schema=False)
    findings, _ = read_rules(Path("rendezvous-rules.toml"))
    assert ("include_name" in str(done.notes)) is ("include_name" in str(findings)) is warns
