"""The settings of Django. The addresses come from the environment."""

from __future__ import annotations

import os
import secrets
from urllib.parse import unquote, urlsplit

from django.db import connections


def _database(variable: str) -> dict[str, object]:
    url = urlsplit(os.environ[variable])
    return {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": url.hostname,
        "PORT": url.port,
        "USER": unquote(url.username or ""),
        "PASSWORD": unquote(url.password or ""),
        "NAME": url.path.lstrip("/"),
        "CONN_MAX_AGE": 60,
    }


class ReplicaRouter:
    """Sends writes and transactions to the primary, and all other reads to the replica."""

    def db_for_read(self, *_: object, **__: object) -> str:
        """Returns the alias to read. No replica has the writes of an open transaction."""
        return "default" if connections["default"].in_atomic_block else "replica"

    def db_for_write(self, *_: object, **__: object) -> str:
        """Returns the alias of the primary."""
        return "default"

    def allow_relation(self, *_: object, **__: object) -> bool:
        """Lets an object from the replica refer to one from the primary: the data is the same."""
        return True

    def allow_migrate(self, alias: str, *_: object, **__: object) -> bool:
        """Migrates only the primary. The replica receives its tables."""
        return alias == "default"


DATABASES = {"default": _database("PRIMARY_URL"), "replica": _database("REPLICA_URL")}
DATABASE_ROUTERS = [ReplicaRouter()]
DEFAULT_AUTO_FIELD = "django.db.models.BigAutoField"
INSTALLED_APPS = ["blog"]
ROOT_URLCONF = "blog.views"
ALLOWED_HOSTS = ["127.0.0.1"]
SECRET_KEY = secrets.token_hex()  # the blog signs nothing
