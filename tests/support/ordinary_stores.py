"""The datastores of the lab, whose applications and monitors have the rights that the manual names.

The stores themselves, and the tests that prepare or break them, remain administrators.
"""

from __future__ import annotations

from rendezvous_raft.lab.stores import redis
from rendezvous_raft.monitor.settings import WatchConfig
from support.redis_users import as_user, user_options


class _Monitored:
    """Gives probes the user `monitor`. A subclass has `url(region, user="app")`."""

    def probe_settings(self, region):
        return {**super().probe_settings(region), "endpoints": [self.url(region, "monitor")]}

    def make_probe(self, region):
        watch = WatchConfig(service="any", region=region, probe=self.probe_settings(region))
        return watch.probe.build()


class RedisStore(_Monitored, redis.RedisStore):
    def url(self, region, user="app"):
        return as_user(user, self.server(region).url)

    async def _start_server(self, region, options):
        return await super()._start_server(region, (*options, *user_options()))
