"""The service of the middleware examples, in Django. It knows nothing of Rendezvous."""

from __future__ import annotations

import os
from urllib.parse import urlsplit
from wsgiref.simple_server import make_server

import requests
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import HttpResponse
from django.urls import path


def item(request, name):
    """Writes or reads an item. The body is the context that has arrived."""
    is_write = request.method == "POST"
    query = "INSERT INTO items VALUES (%s)" if is_write else "SELECT id FROM items WHERE id = %s"
    with connections["default" if is_write else "replica"].cursor() as cursor:
        cursor.execute(query, [name])
        status = 201
        if not is_write:
            status = 200 if cursor.fetchall() else 404
    return HttpResponse(request.headers.get("rendezvous-context", ""), status=status)


def write_and_call(request, name):
    item(request, name)
    answer = requests.get(f"{request.GET['service']}/items/{name}", timeout=60)
    return HttpResponse(status=answer.status_code)


def call_and_read(request, name):
    requests.post(f"{request.GET['service']}/items/{name}", timeout=60).raise_for_status()
    return item(request, name)


def database(variable):
    url = urlsplit(os.environ[variable])
    place = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": url.path[1:]}
    return {"ENGINE": "django.db.backends.postgresql", **place}


urlpatterns = [
    path("items/<name>", item),
    path("write-and-call/<name>", write_and_call),
    path("call-and-read/<name>", call_and_read),
]

if __name__ == "__main__":
    settings.configure(
        ROOT_URLCONF=__name__,
        ALLOWED_HOSTS=["*"],
        DEBUG_PROPAGATE_EXCEPTIONS=True,
        DATABASES={"default": database("PRIMARY_URL"), "replica": database("REPLICA_URL")},
    )
    with make_server("127.0.0.1", 0, get_wsgi_application()) as server:
        print(f"http://127.0.0.1:{server.server_port}", flush=True)  # noqa: T201
        server.serve_forever()
