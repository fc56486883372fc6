"""Names the task queues that Rendezvous knows, and warns of those that carry no context.

A task without a context costs a checkpoint, and may read stale data from DynamoDB or S3. So a
process logs a warning when it imports a queue that the rules leave out. `automatic.py` loads this
module at the start of every process. The names are kept apart from `tasks/`, which loads only when
a process needs it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import partial

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.system import Logger
from rendezvous_raft.instrument.patching.imports import after_import
from rendezvous_raft.instrument.patching.versions import installed_version

COVERED = {
    "celery": ("celery",),
    "rq": ("rq",),
    "dramatiq": ("dramatiq",),
    "huey": ("huey",),
    "arq": ("arq",),
    "django-tasks": ("django.tasks", "django_tasks"),
}
"""The name of each queue in the rules, and the modules whose import shows that it is in use."""
MODULES = (
    *("rq.callbacks", "rq.job", "rq.worker.base"),
    *("dramatiq.broker", "dramatiq.brokers.redis", "dramatiq.message"),
    *(
        "dramatiq.rate_limits.barrier",
        "dramatiq.results.backend",
        "dramatiq.results.backends.redis",
    ),
    *("huey.api", "huey.serializer", "huey.signals"),
    *("arq.connections", "arq.jobs", "arq.worker"),
    *(
        "django.tasks.base",
        "django_tasks.base",
        "django_tasks_db.backend",
        "django_tasks_db.models",
    ),
    "django_tasks_db.management.commands.db_worker",
)
"""The modules that `tasks/` patches, apart from Celery's. Importing one starts the patching.

Listing only their packages is not enough. If one of these modules imports a driver, the patching
starts while the module is half imported. `after_import` waits for the rest of that import only if
it knew the module's name beforehand.
"""

_log = Logger(__name__)


def warn_after_import(tables: Mapping[str, object]) -> None:
    """Arranges one warning for each imported queue whose tasks get no context by these rules."""
    entries = tables.get("propagate")
    rules = entries if isinstance(entries, list) else ()
    sending = {str(name) for rule in rules for name in _clients(rule)}
    for name, modules in COVERED.items():
        for module in () if name in sending else modules:
            after_import(module, partial(_warn_of_missing_rule, name))


def installed(names: Iterable[str]) -> list[str]:
    """Returns those of the packages that are installed. Imports none."""
    return [name for name in names if installed_version(name)]


def warn_not_covered(what: str) -> None:
    """Says once that the tasks of a queue, or of one of its settings, get no context."""
    _log.warn_once(
        "Rendezvous does not cover %s, so its tasks get no context, and each takes a checkpoint."
        " To avoid that, pass the context yourself; see docs/workers.md",
        what,
    )


def _clients(entry: object) -> Iterable[object]:
    """Returns the `clients` of a `[[propagate]]` entry. `automatic.py` validates the entry."""
    for key, names in entry.items() if isinstance(entry, dict) else ():
        if inputs.find_keyword(key, ["clients"]) == "clients":
            return names if isinstance(names, list) else inputs.parse_list(str(names))
    return ()


def _warn_of_missing_rule(name: str) -> None:
    _log.warn_once(
        "Rendezvous sends no context with the tasks of %s, so each of them takes a checkpoint."
        ' Add "%s" to `clients` in [[propagate]]',
        name,
        name,
    )
