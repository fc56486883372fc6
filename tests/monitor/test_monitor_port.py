"""Who gets ids and writes from a monitor's HTTP port. The monitor and the callers are stand-ins."""

from __future__ import annotations

from dataclasses import dataclass
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import aiohttp
import pytest
from aiohttp.test_utils import make_mocked_request

from rendezvous_raft.base.observability.status_port import serving
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.monitor.ports import Selection
from rendezvous_raft.monitor.settings import MonitorConfig
from rendezvous_raft.monitor.status_page import StatusPage, StatusSources

SELECTION = Selection(service="shop", region="eu")
WATCH = {"service": "shop", "region": "eu", "probe": {"kind": "redis", "endpoints": ["redis://a"]}}
BROWSER = {"User-Agent": "Mozilla/5.0"}


@dataclass
class Shown:
    """Stands for the statistics of a monitor, and for one of its pending branches."""

    request_id: str = ""
    ready: bool = True
    next_probe_in_s: float = 0


def page_with(checkpoints=None, **settings):
    monitor = SimpleNamespace(
        selection=SELECTION, statistics=Shown, pending=lambda **_: [Shown("checkout-7")]
    )
    certificates = SimpleNamespace(current=list, warnings=list)
    sources = StatusSources([monitor], Mock(), Mock(), {}, certificates, {SELECTION: checkpoints})
    tls = {"tls_cert": settings.pop("tls_cert", "")}
    return StatusPage(sources, MonitorConfig(watch=[WATCH], **settings).model_copy(update=tls))


def request(peer, headers):
    return make_mocked_request("GET", "/", {"Host": "127.0.0.1"} | headers).clone(remote=peer)


@pytest.mark.parametrize(
    ("peer", "headers", "certificate", "is_shown"),
    [
        ("127.0.0.1", {}, "", True),
        ("10.0.1.5", {}, "", False),
        ("127.0.0.1", {"X-Forwarded-For": "10.0.1.5"}, "", False),
        ("127.0.0.1", {}, "monitor.pem", False),
    ],
)
async def test_ids_are_shown_only_where_a_node_would_show_them(
    peer, headers, certificate, is_shown
):
    response = await page_with(tls_cert=certificate).statusz(request(peer, headers))
    assert (response.status, "checkout-7" in response.text) == (200, is_shown)


@pytest.mark.parametrize(
    ("peer", "headers", "may_write"),
    [
        ("127.0.0.1", BROWSER, True),
        ("::ffff:10.0.2.5", {"Host": "rendezvous"}, True),
        ("127.0.0.1", {"Host": "shop.example"}, True),  # Envoy
        ("10.0.1.5", {}, False),
        ("127.0.0.1", {"Sec-Fetch-Site": "cross-site"}, False),
        ("127.0.0.1", {"Host": "news.example"} | BROWSER, False),
    ],
)
async def test_only_a_listed_proxy_causes_a_write(peer, headers, may_write):
    checkpoints = AsyncMock(**{"wait.return_value": None})
    response = await page_with(checkpoints, fresh_from=["10.0.2.0/24"]).fresh(
        request(peer, headers)
    )
    assert (response.status, checkpoints.wait.await_count) == ((200, 1) if may_write else (403, 0))


async def test_the_status_refuses_a_foreign_name_and_the_probe_does_not():
    async with (
        serving(page_with().application(), Address("127.0.0.1", 0)) as port,
        aiohttp.ClientSession(f"http://127.0.0.1:{port}", headers={"Host": "news.example"}) as http,
        http.get("/statusz") as status,
        http.get("/livez") as probe,
    ):
        assert (status.status, probe.status) == (403, 200)
