"""Under load, hosts reboot and regions lose each other. `Shop.under_load` checks every post."""

from __future__ import annotations

import re
from contextlib import contextmanager

import pytest

from rendezvous_raft.errors import RendezvousError

pytestmark = pytest.mark.slow

REGIONS = {"eu": "10.0.1.", "us": "10.0.2.", "ap": "10.0.3."}


@contextmanager
def cut_off(site, region):
    """Drops the packets between a region and the others. The application reaches all regions.

    Each host drops what arrives, so a sender gets neither an error nor a reset.
    """
    own = REGIONS[region]
    for host in site.hosts.values():
        beyond = set(REGIONS.values()) - {own} if host.address.startswith(own) else {own}
        networks = ", ".join(f"{prefix}0/24" for prefix in beyond)
        host.run(f"""
            nft add table ip cut
            nft 'add chain ip cut arriving {{ type filter hook input priority 0; }}'
            nft 'add rule ip cut arriving ip saddr {{ {networks} }} counter drop'
        """)
    yield
    rules = [
        host.run("nft list table ip cut; nft delete table ip cut") for host in site.hosts.values()
    ]
    assert re.search(r"packets [1-9]", "".join(rules)), "no packet was dropped"


@pytest.mark.parametrize("abruptly", [False, True], ids=["orderly", "abruptly"])
def test_the_host_of_the_leader_reboots(shop, record_property, abruptly):
    shop.make_leader("eu-1")  # the application and the monitor are connected to this member
    term = shop.status("eu-1").term
    with shop.under_load(record_property) as load:
        shop.members["eu-1"].reboot(abruptly=abruptly)
        load.continues()
    assert shop.status("eu-1").term > term


def test_the_host_of_the_monitor_reboots(shop, record_property):
    with shop.under_load(record_property) as load:
        shop.monitor.reboot()
    assert not load.events("error")


# The only monitor is in eu. While that region is cut off, writes succeed but no wait can end.
@pytest.mark.parametrize(("region", "progress"), [("us", "fresh"), ("eu", "acknowledged")])
def test_the_region_of_the_leader_is_cut_off(shop, record_property, region, progress):
    leader = f"{region}-1"
    shop.make_leader(leader)
    with shop.under_load(record_property) as load, cut_off(shop.site, region):
        with shop.client(leader) as client, pytest.raises(RendezvousError):
            client.register_request(timeout=5)
        load.continues(progress, 8)
        assert shop.status("ap-1").leader not in ("", leader)
        shop.operate("! rendezvous check health")
