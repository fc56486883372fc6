"""A cluster that the previous release has installed keeps serving through the printed upgrade."""

from __future__ import annotations

import tomllib

import pytest
from printed_commands import GUIDE, Page
from private_network import ROOT, here
from shop_cluster import MEMBERS, Shop

from scripts.programs.hosts import PREVIOUS_RELEASE

pytestmark = pytest.mark.slow

VERSION = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]


@pytest.fixture
def old_shop(site):
    """The cluster of the previous release's guide, installed by that release."""
    archive = site.shared / "previous.tar"
    here("git", "-c", f"safe.directory={ROOT}", "archive", "--output", archive, PREVIOUS_RELEASE)
    site.operator.run("cd /site; tar --extract --one-top-level --file previous.tar")
    site.install_command("/site/previous")
    try:
        return Shop(site, Page(GUIDE.name, site.shared / "previous"))
    finally:
        site.install_command("/site/source")


def test_an_old_application_works_throughout_the_upgrade(old_shop, record_property):
    shop, operator = old_shop, old_shop.site.operator
    page, title = Page("docs/upgrading.md"), "Machines from `cluster create`"
    (health,) = page.commands(title)
    with shop.under_load(record_property, sdk="/site/previous") as load:
        shop.operate("rendezvous snapshot save cluster.backup")
        operator.run(page.inline(title, "rendezvous cluster create"))
        for upgraded, install in enumerate(GUIDE.commands("Install the machines")):
            assert [shop.status(name).version for name in MEMBERS].count(VERSION) == upgraded
            operator.run(install)
            operator.wait_for(f"shop/operator/env {health}")
            load.continues()
    assert not load.events("error")
    assert VERSION in shop.monitor.run("/opt/rendezvous/bin/rendezvous version")
    for command in GUIDE.commands("Connect an application"):
        operator.run(command)
