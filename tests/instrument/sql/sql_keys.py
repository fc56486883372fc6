"""A site of Django that checks keys on a replica, and never connects to its primary.

Its arguments are `fork` or `gevent`, and the URLs of both servers. It revokes each key past the
hooks, uses it at once without a cookie, and prints the statuses.
"""
# ruff: noqa: E402

from __future__ import annotations

import sys
from pkgutil import resolve_name

how, *urls = sys.argv[1:]
if how == "gevent":
    resolve_name("gevent.monkey:patch_all")()

import json
import os
from concurrent.futures import ThreadPoolExecutor
from urllib.parse import urlsplit
from wsgiref.util import setup_testing_defaults

from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpResponse
from django.urls import re_path
from psycopg import pq

from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.tracking.checkpoints import checkpoint_queue as checkpoints

checkpoints.ANSWER_S = 60.0  # for a busy machine
settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["*"],
    DEBUG_PROPAGATE_EXCEPTIONS=True,
    DATABASES={
        alias: {
            "ENGINE": "django.db.backends.postgresql",
            "HOST": url.hostname,
            "PORT": url.port,
            "USER": url.username,
            "NAME": url.path[1:],
        }
        for alias, url in zip(("default", "replica"), map(urlsplit, urls), strict=True)
    },
)
application = get_wsgi_application()


def check(request):
    with connections["replica"].cursor() as cursor:
        cursor.execute("SELECT 1 FROM items WHERE id = %s", [request.GET["key"]])
        return HttpResponse(status=200 if cursor.fetchone() else 403)


urlpatterns = [re_path("", check)]


def revoke_and_use(key, path="/api/key"):
    stranger = pq.PGconn.connect(urls[0].encode())
    assert not stranger.exec_(b"DELETE FROM items WHERE id = %d" % key).error_message
    stranger.finish()
    environ, statuses = {"PATH_INFO": path, "QUERY_STRING": f"key={key}"}, []
    environ["HTTP_SEC_FETCH_SITE"] = "none"  # Any other caller would take a checkpoint anyway.
    setup_testing_defaults(environ)
    application(environ, lambda status, _: statuses.append(status[:3])).close()
    return statuses[0]


seen = {"/api/key": [revoke_and_use(0)], "/other": [revoke_and_use(0, "/other")]}
if how == "fork":
    if not (child := os.fork()):
        os._exit(revoke_and_use(1) != "403" or bool(reads_without_evidence()))
    assert os.waitpid(child, 0)[1] == 0
with ThreadPoolExecutor(4) as pool:
    seen["/api/key"] += pool.map(revoke_and_use, range(1, 20))
sys.stdout.write(json.dumps(seen | {"counted": reads_without_evidence()}))
