"""Keeps the import paths of released versions working, for modules that have moved.

The package asks this module only after an import of one of its modules has failed.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType

_PACKAGE = "rendezvous_raft"
_STORES = ("dynamodb", "embedded", "geo", "mongodb", "redis", "replicated", "reusable", "s3", "sql")
_PLACES = {
    **{
        name: f"protocol.{name}"
        for name in ("consensus", "limits", "markers", "membership", "shard_map")
    },
    **{name: f"settings.{name}" for name in ("datastores", "inputs", "urls")},
    **{name: f"system.{name}" for name in ("host_names", "installation", "listening", "syncing")},
    **{f"devcluster.{name}_store": f"lab.stores.{name}" for name in _STORES},
    "bench": "lab",
    "bench.load": "admin.load",
    "cli.bench": "lab.commands.bench",
    "cli.bench_cluster": "lab.commands.cluster",
    "cli.demo": "lab.commands.demo",
    "cli.trials": "lab.commands.trials",
    "client._detours": "client._rerouting",
    "client._ids": "protocol.ids",
    "client.holdings": "client.queue_budget",
    "config": "settings.addresses settings.loader settings.node",
    "devcluster.dev_store": "devcluster.store",
    "devcluster.store_process": "lab.stores.process",
    "devcluster.stores": "lab.stores",
    "devcluster.stores.dev": "devcluster.store",
    "instrument.arrivals": "instrument.request.incoming",
    "instrument.cluster": "instrument.request.cluster_client",
    "instrument.freshness": "instrument.request.fresh_block",
    "instrument.holds": "instrument.request.holds",
    "instrument.http_clients": "instrument.transports.http_clients",
    "instrument.imports": "instrument.patching.imports",
    "instrument.kafka": "instrument.transports.kafka",
    "instrument.mongodb_calls": "instrument.mongodb.calls",
    "instrument.mongodb_markers": "instrument.mongodb.markers",
    "instrument.mongodb_upstream": "instrument.mongodb.checkpoint_writer",
    "instrument.outside": "instrument.outside_requests",
    "instrument.patcher": "instrument.patching.patcher",
    "instrument.queues": "instrument.warnings.unsupported_queues",
    "instrument.redis_commands": "instrument.redis.commands",
    "instrument.redis_connection": "instrument.redis.borrowed_connection",
    "instrument.redis_markers": "instrument.redis.markers instrument.redis.primary_history"
    " instrument.redis.server_role",
    "instrument.redis_upstream": "instrument.redis.checkpoint_writer",
    "instrument.signatures": "instrument.patching.function_proxy",
    "instrument.sql.adapters.django": "instrument.sql.adapters.django_fallback",
    "instrument.sql.adapters.sqlalchemy": "instrument.sql.adapters.sqlalchemy_fallback",
    "instrument.sql.adapters.sqlalchemy_orm": "instrument.sql.adapters.sqlalchemy_unflushed",
    "instrument.sql.aliases": "instrument.sql.connection.database_aliases",
    "instrument.sql.aside": "instrument.sql.connection.internal_statements",
    "instrument.sql.catalog": "instrument.sql.language.catalog",
    "instrument.sql.diagnostics": "instrument.sql.language.mysql_diagnostics",
    "instrument.sql.dialects": "instrument.sql.language.dialects",
    "instrument.sql.factories": "instrument.sql.connection.login_factories",
    "instrument.sql.following": "instrument.sql.connection.replication_proof",
    "instrument.sql.link": "instrument.sql.connection.driver_interface",
    "instrument.sql.logins": "instrument.sql.pool.refused_logins",
    "instrument.sql.lookout": "instrument.sql.marker_check",
    "instrument.sql.moved_cursor": "instrument.sql.fallback.cursor",
    "instrument.sql.notes": "instrument.sql.connection.marker_table",
    "instrument.sql.prepared": "instrument.sql.connection.two_phase",
    "instrument.sql.primaries": "instrument.sql.connection.known_primaries",
    "instrument.sql.primary": "instrument.sql.fallback.read",
    "instrument.sql.privileges": "instrument.sql.connection.no_write_proof",
    "instrument.sql.progress": "instrument.sql.fallback.slow_query_checks",
    "instrument.sql.room": "instrument.sql.pool.connection_budget",
    "instrument.sql.settings": "instrument.sql.pool.session_settings",
    "instrument.sql.state": "instrument.sql.connection.transaction_state",
    "instrument.sql.statements": "instrument.sql.language.statements",
    "instrument.sql.tracked": "instrument.sql.connection.tracked_connection",
    "instrument.sql.twin": "instrument.sql.pool.primary_connection",
    "instrument.sql.twins": "instrument.sql.pool.primary_pool",
    "instrument.sql.upstream": "instrument.sql.checkpoint_writer",
    "instrument.sql.views": "instrument.sql.pool.mysql_view_functions",
    "instrument.threads": "instrument.transports.threads",
    "instrument.uncovered": "instrument.warnings.unsupported_libraries",
    "instrument.unmatched": "instrument.warnings.unmatched_patterns",
    "instrument.versions": "instrument.patching.versions",
    "instrument.work": "instrument.request.work",
    "propagation.caching": "propagation.shared_caches",
    "propagation.drops": "propagation.dropped_contexts",
    "propagation.headers": "propagation.header_limits",
    "propagation.nesting": "propagation.nested_applications",
    "propagation.receipts": "propagation.cookie_delivery",
    "propagation.stamps": "propagation.cookie_overwrites",
    "replicate": "interceptor",
    "replication.raft.founding": "replication.raft.bootstrap",
    "replication.raft.links.greetings": "replication.raft.links.handshakes",
    "replication.raft.seat": "replication.raft.local_membership",
    "scaling": "admin.scaling",
    "tracking.budgets": "tracking.wait_budget",
    "tracking.closes": "tracking.close_waits",
    "tracking.demands": "tracking.required_checkpoints",
    "tracking.flavors": "tracking.sync_async",
    "tracking.lasting": "tracking.script_session",
    "tracking.looks": "tracking.marker_checks",
    "tracking.lost_markers": "tracking.lost_writes",
    "tracking.needs": "tracking.required_writes",
    "tracking.origins": "tracking.database_identity",
    "tracking.outages": "tracking.cluster_outages",
    "tracking.problems": "tracking.missing_evidence",
    "tracking.retries": "tracking.marker_retries",
    "tracking.silence": "tracking.primary_liveness",
    "tracking.sources": "tracking.read_source",
    "tracking.starts": "tracking.startup_reads",
}
"""Where a module or package is today. A module that was split has several places."""


def places_of(path: str) -> list[str]:
    """Returns today's paths for the dotted path of a release. Empty if it has not moved."""
    old, rest = path.removeprefix(f"{_PACKAGE}."), ""
    while old and old not in _PLACES:
        old, _, last = old.rpartition(".")
        rest = f".{last}{rest}"
    return [f"{_PACKAGE}.{place}{rest}" for place in _PLACES.get(old, "").split()]


def find_moved(name: str) -> ModuleSpec | None:
    """Returns how to import a module by its old name, or None if no module had that name."""
    found = [spec for place in places_of(name) if (spec := find_spec(place))]
    if not found:
        return None
    is_package = found[0].submodule_search_locations is not None
    return ModuleSpec(name, _Alias(found), origin=found[0].origin, is_package=is_package)


class _Alias(Loader):
    """Loads an old name from today's modules, so that each class exists only once."""

    def __init__(self, targets: list[ModuleSpec]) -> None:
        self._names = [target.name for target in targets]

    def exec_module(self, module: ModuleType) -> None:
        targets = [import_module(name) for name in self._names]
        # An old package keeps its empty `__path__`, or Python would load its modules again.
        if len(targets) == 1 and not hasattr(module, "__path__"):
            sys.modules[module.__name__] = targets[0]
            return
        for target in targets:
            vars(module).update({k: v for k, v in vars(target).items() if not k.startswith("__")})

    def get_code(self, _name: str) -> CodeType:
        """Returns what `python -m` runs for the old name."""
        source = f"import runpy; runpy.run_module({self._names[0]!r}, run_name='__main__')"
        return compile(source, __file__, "exec")
