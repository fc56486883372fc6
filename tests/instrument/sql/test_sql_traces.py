"""The spans of a real Django application, under OpenTelemetry's own launcher."""

from __future__ import annotations

import pytest
from sql_rig import using
from traced_shop import AGENTS, TracedShop

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long(reason="needs the monitoring agents, which .ci/run does not install"),
    pytest.mark.timeout(300),
]


@using(["psycopg"])
def test_a_wait_a_fallback_and_a_timeout_get_a_span_and_a_healthy_replica_none(rig, tmp_path):
    def outcomes(page):
        is_found, spans = page
        assert len(spans) < 10, "the marker checks of a wait must not flood the trace"
        own = [one for one in spans if one["name"].startswith("rendezvous")]
        for span in own:
            assert span["parent_id"] in [one["context"]["span_id"] for one in spans]
            assert span["attributes"].pop("rendezvous.request_id")
            assert span["attributes"].pop("rendezvous.service") == "shop"
            assert span["attributes"].pop("rendezvous.region") == "us"
            assert span["attributes"]["db.system.name"] == "postgresql"
        # A page view gets a span if its checkpoint takes 25 ms, as the first one of a process can.
        slow_checkpoint = {"rendezvous.outcome": "visible", "rendezvous.cause": "checkpoint"}
        own = [one for one in own if not slow_checkpoint.items() <= one["attributes"].items()]
        names = "rendezvous.outcome", "rendezvous.reason"
        return is_found, [list(filter(None, map(one["attributes"].get, names))) for one in own]

    if not AGENTS.exists():
        pytest.skip("the monitoring agents are not installed")
    with TracedShop(rig.servers, tmp_path) as shop:
        assert outcomes(shop.trace_with_lag("POST", "1?driver")) == (True, [["visible"]])
        assert outcomes(shop.trace_of("GET", "1")) == (True, [])
        assert outcomes(shop.trace_of("POST", "2")) == (True, [["fallback"]])
        rig.servers.replicate()
        assert outcomes(shop.trace_of("POST", "3?driver")) == (False, [["unproven", "timeout"]])
        rig.servers.replicate()
        assert outcomes(shop.trace_of("GET", "3?driver")) == (True, [])
