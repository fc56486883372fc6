"""Says where the pages are that a message cites, so that its reader needs no checkout.

A message cites a page by its path in the repository, and may add an anchor. The wheel has these
pages in `rendezvous_raft/manual`. Logs, errors, findings and help texts pass through `locate`,
which adds the path of the installed file. In a checkout, nothing is added.
"""

from __future__ import annotations

import logging
import os
import re

# ruff: noqa: PTH110, PTH118, PTH120 - pathlib would slow down every start of the SDK
DIRECTORY = os.path.join(os.path.dirname(os.path.dirname(os.path.dirname(__file__))), "manual")
"""Exists only where a wheel was installed. `admin/manual_pages.py` says what it contains."""
_CITATION = r"(?<![\w/.-])((?:docs|deploy)/[\w/-]+(?:\.[a-z]+)?)(?:#[\w-]+)?"


def locate(text: str) -> str:
    """Returns a text in which the path of the installed file follows each cited page."""

    def with_path(citation: re.Match[str]) -> str:
        path = os.path.join(DIRECTORY, citation[1])
        is_due = os.path.exists(path) and f"({path})" not in text
        return f"{citation[0]} ({path})" if is_due else citation[0]

    return re.sub(_CITATION, with_path, text) if "docs" in text or "deploy" in text else text


def cited_files(text: str) -> list[str]:
    """Returns the paths of the installed files that a text cites."""
    paths = (os.path.join(DIRECTORY, page) for page in dict.fromkeys(re.findall(_CITATION, text)))
    return list(filter(os.path.exists, paths))


def locate_in_record(record: logging.LogRecord) -> bool:
    """A filter for loggers, which applies `locate` to the message and its arguments."""
    if type(record.msg) is str and not (record.args and "%" in DIRECTORY):
        record.msg = locate(record.msg)
    if type(record.args) is tuple:
        record.args = tuple(locate(one) if type(one) is str else one for one in record.args)
    return True
