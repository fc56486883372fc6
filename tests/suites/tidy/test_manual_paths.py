"""The README names two ways to production, and each is short and complete."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path

import pytest

from tidy.text_rules import LINK
from tidy.tree import ROOT

PAGES_MAX = 5
WORDS_MAX = 800
"""For each page, so that joining two pages is no way to shorten a path."""
APPLICATION_STEPS = (
    "pip install",
    "rendezvous init",
    "rendezvous doctor",
    "rendezvous run --observe",
    "rendezvous run --metrics",
    "scrape_configs",
    "RENDEZVOUS_DISABLED=true",
)
CLUSTER_STEPS = (
    "rendezvous cluster create",
    "/install.sh",
    "job_name: rendezvous",
    "rendezvous monitor audit",
    "rendezvous snapshot save",
    "/uninstall.sh",
)
WAYS = {"Without a cluster": APPLICATION_STEPS, "With a cluster": APPLICATION_STEPS + CLUSTER_STEPS}


def pages_of(way: str) -> list[Path]:
    """Returns the pages that the first section of the README lists for a way."""
    section = (ROOT / "README.md").read_text(encoding="utf-8").split("\n## ")[1]
    (row,) = (line for line in section.splitlines() if line.startswith(f"| **{way}** |"))
    return [ROOT / link for link in LINK.findall(row.split(" | ")[-1])]


@pytest.mark.parametrize("way", WAYS)
def test_a_path_has_a_few_short_pages(way: str) -> None:
    words = {page: len(page.read_text(encoding="utf-8").split()) for page in pages_of(way)}
    assert 0 < len(words) <= PAGES_MAX
    assert max(words.values()) <= WORDS_MAX, f"move details to a reference page: {words}"


@pytest.mark.parametrize("way", WAYS)
def test_a_path_prints_the_command_of_every_step(way: str) -> None:
    text = "".join(page.read_text(encoding="utf-8") for page in pages_of(way))
    code = "".join(text.split("```")[1::2])
    assert [step for step in WAYS[way] if step not in code] == []


@pytest.mark.parametrize("way", WAYS)
def test_each_page_ends_with_a_link_to_the_next(way: str) -> None:
    steps = list(pairwise(pages_of(way)))
    assert steps
    for page, following in steps:
        (link,) = LINK.findall(page.read_text(encoding="utf-8").splitlines()[-1])
        assert (page.parent / link).resolve() == following
