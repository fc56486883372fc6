"""Every page and heading that the package cites is in the wheel, and messages say where."""

from __future__ import annotations

import ast
import io
import re
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder

from rendezvous_raft.operations.admin.creation import installed_wheel

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]
CITATION = re.compile(
    r'(?:"(?P<heading>[^"]+)" in )?(?<![\w/.-])'
    r"(?P<page>(?:docs/|deploy/(?=[\w/]*README))[\w/-]*(?:\.[a-z]+)?)(?:#(?P<anchor>[\w-]+))?"
)


@pytest.fixture(scope="module")
def site(tmp_path_factory) -> Path:
    """The directory into which the wheel is unpacked, as an installer does it."""
    directory = tmp_path_factory.mktemp("site-packages")
    (wheel,) = WheelBuilder(str(ROOT)).build(directory=str(directory), versions=["standard"])
    with zipfile.ZipFile(wheel) as packed:
        packed.extractall(directory)
    return directory


def texts_of(package: Path):
    """Yields each file with each of its strings and docstrings."""
    for file in package.rglob("*.*"):
        if file.suffix in {".py", ".html", ".js", ".json", ".sh", ".service"}:
            source = file.read_text(encoding="utf-8")
            if file.suffix != ".py":
                yield file, source
            elif "docs/" in source or "deploy/" in source:
                for node in ast.walk(ast.parse(source)):
                    if isinstance(node, ast.Constant) and isinstance(node.value, str):
                        yield file, node.value


def anchor_of(heading: str) -> str:
    return re.sub(r"[^\w\- ]", "", heading.strip().lower()).replace(" ", "-")


def leads_somewhere(citation: re.Match, manual: Path) -> bool:
    page = manual / citation["page"]
    if citation["page"].endswith("/") or not page.exists():  # cite a page in one literal string
        return False
    if anchor := citation["anchor"] or anchor_of(citation["heading"] or ""):
        text = re.sub(r"(?ms)^```.*?^```", "", page.read_text(encoding="utf-8"))
        return anchor in map(anchor_of, re.findall(r"(?m)^#+ (.*)", text))
    return True


def test_the_wheel_has_every_cited_page_and_heading(site):
    package = site / "rendezvous_raft"
    found = [(file, one) for file, text in texts_of(package) for one in CITATION.finditer(text)]
    assert len(found) > 25
    broken = [(f.name, one[0]) for f, one in found if not leads_somewhere(one, package / "manual")]
    assert broken == []


def test_every_link_of_the_installed_manual_leads_to_an_installed_page_and_heading(site):
    manual, links, dead = site / "rendezvous_raft/manual", 0, []
    for page in manual.rglob("*.md"):
        text = re.sub(r"(?ms)^```.*?^```", "", page.read_text(encoding="utf-8"))
        for path, anchor in re.findall(r"\]\((?!\w+:)([^)#]*)#?([^)]*)\)", text):
            target, links = (page.parent / path).resolve() if path else page, links + 1
            link = {"page": str(target), "anchor": anchor, "heading": ""}
            if not (target.is_relative_to(manual) and leads_somewhere(link, manual)):
                dead.append((page.name, path, anchor))
    assert links > 600
    assert dead == []
    index = (manual / "docs/index.md").read_text(encoding="utf-8")
    assert "(../CHANGELOG.md)" in index
    assert "(`ARCHITECTURE.md` in the repository)" in index


@pytest.mark.parametrize(
    ("text", "is_right"),
    [
        ("docs/console.md#get-access", True),
        ("docs/console.md#none", False),
        ('"None" in docs/console.md', False),
        ("docs/none.md", False),
    ],
)
def test_the_check_notices_a_wrong_citation(site, text, is_right):
    assert leads_somewhere(CITATION.search(text), site / "rendezvous_raft/manual") == is_right


MESSAGES = """
import logging, sys
from rendezvous_raft.operations.admin.findings import Finding
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.operations.cli.session import Session, print_error
from rendezvous_raft.instrument.request.holds import NEEDS_CLUSTER
from rendezvous_raft.base.observability import logs
from rendezvous_raft.base.system import Logger

sys.stderr = sys.stdout
logging.basicConfig(format="%(message)s")
Logger("rendezvous_raft.a").warning("%d%%: see docs/sdk.md#a-b. %s", 5, "Or docs/zones.md.")
Logger("rendezvous_raft.a").warning("GET /docs/sdk.md and docs/mine.md")
print(NEEDS_CLUSTER, Finding("failed", "a", "b", "see docs/datastores").next)
Session().note("see docs/browsers.md")
print_error(Session(), code="", message="", effect="", next_step="see docs/recovery.md")
logs.configure_logs(level="info", style="json")
logs.get_logger().warning("event", next="see docs/security.md")
for words in ([], ["server", "run"], ["run"]):
    app([*words, "--help"], standalone_mode=False)
app(["init", "--standalone", "unknown://127.0.0.1/a"])
"""


def test_logs_errors_findings_and_help_name_the_installed_file(site):
    done = subprocess.run(
        [sys.executable, "-c", MESSAGES], cwd=site, capture_output=True, text=True, check=False
    )
    output = done.stdout.replace(str(site / "rendezvous_raft/manual"), "MANUAL")
    for expected in (
        "5%: see docs/sdk.md#a-b (MANUAL/docs/sdk.md). Or docs/zones.md (MANUAL/docs/zones.md).",
        "GET /docs/sdk.md and docs/mine.md\n",
        "(MANUAL/deploy/README.md) see docs/datastores (MANUAL/docs/datastores)",
        *(f"(MANUAL/docs/{page}.md)" for page in ("browsers", "recovery", "security")),
        *(f" MANUAL/docs/{page}.md\n" for page in ("index", "configuration", "instrumentation")),
        " MANUAL/deploy/README.md\n",
        "for others, see docs/datastores (MANUAL/docs/datastores)",
    ):
        assert expected in output, done.stderr


def test_the_wheel_that_a_checkout_packs_for_a_cluster_has_the_same_pages(site):
    built = (file for file in (site / "rendezvous_raft/manual").rglob("*") if file.is_file())
    with zipfile.ZipFile(io.BytesIO(installed_wheel()[1])) as packed:
        names = [name for name in packed.namelist() if name.startswith("rendezvous_raft/manual/")]
        pages = {name: packed.read(name) for name in names}
    assert pages == {file.relative_to(site).as_posix(): file.read_bytes() for file in built}
