"""An application of Django that knows nothing of Rendezvous. It prints what its views have seen.

Its arguments are the driver, and the URLs of the primary and the replica. OpenTelemetry traces it.
"""
# ruff: noqa: D106, DJ008, E402

from __future__ import annotations

import json
import sys
from pathlib import Path
from pkgutil import resolve_name
from urllib.parse import urlsplit
from wsgiref.util import setup_testing_defaults

driver, *urls = sys.argv[1:]
if driver == "psycopg2":
    sys.modules["psycopg"] = None  # Django prefers it
if driver == "pymysql":
    resolve_name("pymysql:install_as_MySQLdb")()

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import models, transaction
from django.http import JsonResponse
from django.urls import path
from opentelemetry.sdk.trace import TracerProvider

TRACERS = {"psycopg": "Psycopg", "psycopg2": "Psycopg2", "pymysql": "PyMySQL"}
if driver in TRACERS:
    tracer = resolve_name(f"opentelemetry.instrumentation.{driver}:{TRACERS[driver]}Instrumentor")
    tracer().instrument(tracer_provider=TracerProvider(), skip_dep_check=True)


class Router:
    def db_for_read(self, *_, **__):
        return "replica"


settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASE_ROUTERS=[Router()],
    DATABASES={
        alias: {
            "ENGINE": f"django.db.backends.{url.scheme}",
            "HOST": url.hostname,
            "PORT": url.port,
            "USER": url.username,
            "NAME": url.path[1:],
            "ATOMIC_REQUESTS": alias == "default",
        }
        for alias, url in zip(("default", "replica"), map(urlsplit, urls), strict=True)
    },
)
application = get_wsgi_application()
seen = {}


class Item(models.Model):
    n = models.IntegerField(default=0)

    class Meta:
        app_label, db_table = "shop", "items"


def note(name, database="replica"):
    try:
        seen[name] = len(list(Item.objects.using(database).iterator()))
    except Exception as error:  # noqa: BLE001
        seen[name] = type(error).__name__


def atomic(_):
    with transaction.atomic():
        Item.objects.create(id=1)
    seen["before the commit"] = Item.objects.count()
    transaction.on_commit(lambda: note("on_commit"))
    transaction.on_commit(lambda: note("primary", "default"))
    transaction.on_commit(lambda: Item.objects.update(n=1))
    return JsonResponse({})


@transaction.non_atomic_requests
def plain(_):
    with transaction.atomic():
        Item.objects.create(id=2)
        transaction.set_rollback(True)
    note("rolled back")
    Item.objects.filter(id=1).update(n=2)
    note("autocommit")
    return JsonResponse({})


def repeated(_):
    """Finds its item, and writes nothing. Only this view needs a line: the recipe of the guide."""
    guide = (Path(__file__).parents[3] / "docs/datastores/sql.md").read_text(encoding="utf-8")
    exec(guide.split("```python\n")[1].partition("```")[0], recipe := {})  # noqa: S102
    recipe["place"](Item.objects, 1)
    note("get_or_create again")
    return JsonResponse({})


urlpatterns = [path("atomic", atomic), path("plain", plain), path("repeated", repeated)]
for view in ("/atomic", "/plain", "/repeated"):
    environ = {"PATH_INFO": view, "HTTP_SEC_FETCH_SITE": "none"}
    setup_testing_defaults(environ)
    application(environ, lambda *_: None).close()
sys.stdout.write(json.dumps(seen))
