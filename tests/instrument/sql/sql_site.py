"""A site of Django that knows nothing of Rendezvous, and a browser. It prints what pages show.

Its arguments are the driver, and the URLs of the primary and of a replica that is stuck.
"""
# ruff: noqa: D106, DJ008, E402

from __future__ import annotations

import json
import sys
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
from django.db import connections, models
from django.http import JsonResponse
from django.urls import path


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
        }
        for alias, url in zip(("default", "replica"), map(urlsplit, urls), strict=True)
    },
)
application = get_wsgi_application()


class Item(models.Model):
    id, n = models.IntegerField(primary_key=True), models.IntegerField()

    class Meta:
        app_label, db_table = "site", "items"


def page(request):
    if request.method == "POST":
        Item.objects.create(id=1, n=0)
    with connections["replica"].cursor() as cursor:
        cursor.execute("SELECT count(*) FROM items")
        seen = {"cursor": cursor.fetchone()[0]}
    seen["router"] = Item.objects.count()
    seen["using"] = len(Item.objects.using("replica").all())
    seen["iterator"] = len(list(Item.objects.iterator()))
    return JsonResponse(seen)


urlpatterns = [path("", page)]


def visit(method, cookies):
    environ = {"REQUEST_METHOD": method, "HTTP_COOKIE": "; ".join(cookies)}
    environ |= {"HTTP_SEC_FETCH_DEST": "document", "HTTP_SEC_FETCH_SITE": "same-origin"}
    setup_testing_defaults(environ)

    def start(_, headers):
        cookies.extend(value.partition(";")[0] for name, value in headers if name == "set-cookie")

    body = application(environ, start)
    try:
        return json.loads(b"".join(body))
    finally:
        body.close()


jar = []
seen = {"writer": visit("POST", jar), "after the redirect": visit("GET", jar)}
seen |= {"visitor": visit("GET", []), "has gRPC": "grpc" in sys.modules}
sys.stdout.write(json.dumps(seen))
