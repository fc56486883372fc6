"""The settings of pretix, with three additions that the plain run has too."""

from __future__ import annotations

import sys

from django.db import connections
from pretix.settings import *  # noqa: F403
from pretix.settings import DATABASE_ROUTERS, DATABASES


class TasksReadTheReplica:
    """Added routing, as in docs/routing.md. The pages use only the routing of pretix."""

    def db_for_read(self, *_, **__):
        return "default" if connections["default"].in_atomic_block else "replica"


class NoMigrations(dict):
    """Lets Django create the tables from the models, and skip more than 300 migrations."""

    def __contains__(self, _application):
        return True

    def __missing__(self, _application):
        return None


if "worker" in sys.argv:
    DATABASE_ROUTERS.insert(0, TasksReadTheReplica())
MIGRATION_MODULES = NoMigrations()
# The number of connections must not depend on the speed of the machine.
CELERY_DB_REUSE_MAX = 1_000
for database in DATABASES.values():
    database["CONN_MAX_AGE"] = None
