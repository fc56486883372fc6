"""The configuration of NetBox, with a replica and the router of docs/routing.md."""

from __future__ import annotations

import os
from urllib.parse import urlsplit


def _database(variable):
    url = urlsplit(os.environ[variable])
    address = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": url.path[1:]}
    return {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None, **address}


ALLOWED_HOSTS = ["127.0.0.1"]
DATABASES = {"default": _database("PRIMARY_URL"), "replica": _database("REPLICA_URL")}
DATABASE_ROUTERS = ["manual_router.ReplicaRouter"]
_redis = {"HOST": "127.0.0.1", "PORT": urlsplit(os.environ["REDIS_URL"]).port}
REDIS = {"tasks": _redis | {"DATABASE": 0}, "caching": _redis | {"DATABASE": 1}}
SECRET_KEY = "only-for-tests" * 4
API_TOKEN_PEPPERS = {1: SECRET_KEY}
CENSUS_REPORTING_ENABLED = False
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"stderr": {"class": "logging.StreamHandler"}},
    "root": {"handlers": ["stderr"], "level": "WARNING"},
}
