"""These tests run only in the namespaces that scripts/hosts makes."""

from __future__ import annotations

import os
from collections import Counter
from pathlib import Path

import pytest
from private_network import LOG, Site
from shop_cluster import Shop

DIRECTORY = os.environ.get("HOSTS_DIRECTORY")
TEST_TIMEOUT_S = 2400
SITE = pytest.StashKey[Site]()
SHOP = pytest.StashKey[Shop | None]()

collect_ignore_glob = [] if DIRECTORY else ["test_*.py"]


@pytest.fixture(scope="session")
def _site(pytestconfig):
    if not DIRECTORY:
        pytest.fail("run this test with scripts/hosts", pytrace=False)
    try:
        site = pytestconfig.stash[SITE] = Site(Path(DIRECTORY))
    except AssertionError as error:
        pytest.exit(f"this machine cannot run the hosts: {error}", returncode=2)
    yield site
    site.close()


@pytest.fixture
def site(_site, pytestconfig):
    """The operator's machine with an empty working directory, and no other host."""
    pytestconfig.stash[SHOP] = None
    _site.clear()
    return _site


@pytest.fixture
def shop(_site, pytestconfig):
    """The healthy cluster of the guide. A test that passes leaves it healthy for the next one."""
    if not pytestconfig.stash.get(SHOP, None):
        _site.clear()
        pytestconfig.stash[SHOP] = Shop(_site)
    return pytestconfig.stash[SHOP]


@pytest.hookimpl(tryfirst=True)
def pytest_itemcollected(item):
    item.add_marker(pytest.mark.timeout(TEST_TIMEOUT_S))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    report = yield
    if report.failed and report.when != "teardown" and SITE in item.config.stash:
        journals = item.config.stash[SITE].journals()
        report.sections.append(("journals", journals))
        LOG.info("%s\n%s", report.longreprtext, journals)  # with log_cli, long before the summary
        item.config.stash[SHOP] = None
    return report


def pytest_terminal_summary(terminalreporter):
    """Prints what the tests have counted, and how long each part took."""
    if not DIRECTORY:
        return
    seconds = Counter()
    for outcome in ("", "passed", "failed", "error"):
        for report in terminalreporter.getreports(outcome):
            part = Path(report.fspath).stem.removeprefix("test_hosts_")
            seconds[part] += getattr(report, "duration", 0)
            for name, value in report.user_properties if report.when == "call" else ():
                terminalreporter.line(f"{report.head_line}: {name}: {value}")
    for part, total in seconds.items():
        terminalreporter.line(f"{total:5.0f} s  {part}")
