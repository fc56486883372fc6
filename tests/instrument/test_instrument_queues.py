"""`shop/shop.py` under `rendezvous run`, with real workers and a replica of Redis that lags.

Stand-ins: the mock cluster of librdkafka for a broker of Kafka, and a loop for the monitor.
"""

from __future__ import annotations

import asyncio
import json
import os
import signal
import subprocess
import sys
import threading
from contextlib import contextmanager
from pathlib import Path

import confluent_kafka
import pytest
from redis import Redis
from rq.job import Job
from support.redis_markers import marked

from rendezvous_raft.instrument.tasks.rq import _name_of
from rendezvous_raft.lab.stores.redis import RedisStore

pytestmark = pytest.mark.slow

SHOP = Path(__file__).with_name("shop")
RULES = """
[[redis]]
service = "orders"
patterns = ["order:*"]
regions = ["us"]
timeout = 30

[[receive]]
start_requests = true
cookie = true
cookie_timeout = 30

[[propagate]]
clients = ["celery", "rq", "confluent-kafka", "aiokafka", "threads"]
"""


@pytest.fixture
async def environment(redis_server, rendezvous_server, tmp_path):
    kafka = confluent_kafka.Producer({"test.mock.num.brokers": 1, "log_level": 0})
    (broker,) = kafka.list_topics(timeout=30).brokers.values()
    with Redis.from_url(redis_server.admin_url) as queues:
        queues.flushdb()
    is_over = threading.Event()

    def close_visible(url):
        with Redis.from_url(url) as replica:
            while not is_over.wait(0.05):
                for branch_id in rendezvous_server.open_branches("orders"):
                    if marked(replica, [branch_id]):
                        rendezvous_server.client().close_branch(branch_id, "us")

    tmp_path.joinpath("rules.toml").write_text(RULES, encoding="utf-8")
    async with RedisStore(tmp_path, one_way_s=0.2) as store:
        monitor = threading.Thread(target=close_visible, args=[store.server("us").url])
        monitor.start()
        yield {
            **os.environ,
            "PRIMARY": store.server("eu").url,
            "REPLICA": store.server("us").url,
            "BROKER": redis_server.admin_url,
            "KAFKA": f"{broker.host}:{broker.port}",
            "RENDEZVOUS_AUTO_RULES": str(tmp_path / "rules.toml"),
            "RENDEZVOUS_COOKIE_SECRET": "only for this test",
            "RENDEZVOUS_ENDPOINTS": rendezvous_server.address,
            "RENDEZVOUS_REGION": "us",
        }
        is_over.set()
        monitor.join()


@contextmanager
def started(environment, *arguments, **options):
    runner = [
        sys.executable,
        "-m",
        "rendezvous_raft",
        "run",
        "--rules",
        environment["RENDEZVOUS_AUTO_RULES"],
    ]
    with subprocess.Popen(
        [*runner, sys.executable, *arguments], cwd=SHOP, env=environment, process_group=0, **options
    ) as process:
        try:
            yield process
        finally:
            if process.poll() is None:  # A graceful shutdown of RQ can take a minute.
                os.killpg(process.pid, signal.SIGKILL)


@pytest.mark.timeout(150)
@pytest.mark.parametrize(
    ("traced", "standalone"),
    [("", "true"), pytest.param("with OpenTelemetry", "false", marks=pytest.mark.long)],
)
async def test_every_reader_sees_the_write(traced, standalone, environment):
    environment |= {"TRACED": traced, "RENDEZVOUS_STANDALONE": standalone}
    celery = ["-m", "celery", "-q", "-A", "shop", "worker", "-c", "2", "--without-mingle"]
    rq = ["-c", "import shop, rq.cli; rq.cli.main()", "worker", "-q", "-u", environment["BROKER"]]
    parts = ["browser", "threads", "with_confluent", "with_aiokafka", "with_celery", "with_rq"]
    with (
        started(environment, *celery),
        started(environment, *rq),
        started(environment, "shop.py", *parts, stdout=subprocess.PIPE) as shop,
    ):
        output, _ = await asyncio.to_thread(shop.communicate, timeout=100)
    seen = json.loads(output)
    assert len(seen) == 26
    assert [way for way, is_seen in seen.items() if not is_seen] == []


def test_a_method_as_a_job_of_rq_has_the_name_of_its_module():
    functions = json.loads, json.JSONEncoder().encode, Redis.from_url
    names = [_name_of(Job.create(one, connection=Redis())) for one in functions]
    assert names == ["json.loads", "json.encoder.JSONEncoder.encode", "redis.client.Redis.from_url"]
