"""Runs a Django shop under `rendezvous run` and `opentelemetry-instrument`, and collects its spans.

The rules are those of `rendezvous init`. `scripts/pictures trace` draws the same traces.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import requests
from support.browsers import PAGE_HEADERS
from support.waiting import until_sync

from rendezvous_raft.operations.admin.rules import plan_rules
from rendezvous_raft.operations.admin.servers import parse_server

AGENTS = Path(sys.prefix) / "agents"
SETTINGS = """
import os
from urllib.parse import urlsplit

from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

def database(url):
    url = urlsplit(url)
    place = {"HOST": url.hostname, "PORT": url.port, "USER": url.username, "NAME": url.path[1:]}
    return {"ENGINE": "django.db.backends.postgresql", "CONN_MAX_AGE": None, **place}

SECRET_KEY, ALLOWED_HOSTS, ROOT_URLCONF = "test", ["127.0.0.1"], "shop"
DATABASES = {"default": database(os.environ["PRIMARY"]), "replica": database(os.environ["REPLICA"])}

lines = {"out": open("spans", "a"), "formatter": lambda span: span.to_json(indent=None) + "\\n"}
provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(ConsoleSpanExporter(**lines)))
trace.set_tracer_provider(provider)
"""
SHOP = """
import os
import psycopg
from django.core.wsgi import get_wsgi_application
from django.db import connections
from django.http import JsonResponse
from django.urls import path

driver = psycopg.connect(os.environ["REPLICA"], autocommit=True)

def order(request, n):
    if request.method == "POST":
        connections["default"].cursor().execute("INSERT INTO items VALUES (%s, 0)", [n])
    query = "SELECT 1 FROM items WHERE id = %s", [n]
    if "driver" in request.GET:  # A stream cannot fall back, and has to wait.
        return JsonResponse({"found": bool(list(driver.cursor().stream(*query)))})
    cursor = connections["replica"].cursor()
    cursor.execute(*query)
    return JsonResponse({"found": bool(cursor.fetchall())})

urlpatterns = [path("orders/<int:n>", order)]
application = get_wsgi_application()
"""
_IS_CHECKING = "SELECT 1 FROM pg_stat_activity WHERE usename = 'app' AND query LIKE '%shop-0%'"


class TracedShop(ExitStack):
    """The shop on the `Servers` of `sql_rig.py`, whose replica gets changes only when told to."""

    def __init__(self, servers, directory):
        super().__init__()
        self._servers, self._spans, self._browser = servers, directory / "spans", requests.Session()
        urls, rules = list(servers.urls.values()), directory / "rendezvous-rules.toml"
        text = plan_rules(rules, list(map(parse_server, urls)), standalone=True, service="shop")
        rules.write_text(text.addition)
        (directory / "settings.py").write_text(SETTINGS)
        (directory / "shop.py").write_text(SHOP)
        listener = self.enter_context(socket.create_server(("127.0.0.1", 0)))
        self._url = f"http://127.0.0.1:{listener.getsockname()[1]}/orders/"
        variables = {
            "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
            "PYTHONPATH": os.pathsep.join([str(directory), str(AGENTS)]),
            "DJANGO_SETTINGS_MODULE": "settings",
            "RENDEZVOUS_REGION": "us",
            "PRIMARY": urls[0],
            "REPLICA": urls[1],
        }
        command = "rendezvous run opentelemetry-instrument gunicorn shop"
        command += " --no-control-socket --timeout 120 --bind"
        process = subprocess.Popen(
            [*command.split(), f"fd://{listener.fileno()}"],
            cwd=directory,
            env=os.environ | variables,
            pass_fds=[listener.fileno()],
        )
        self.callback(process.wait)
        self.callback(process.terminate)
        self.enter_context(self._browser)
        self._browser.headers.update(PAGE_HEADERS)

    def trace_of(self, method, path):
        """Returns whether a page has found its order, and the spans of its trace."""

        def spans():
            lines = self._spans.read_text().split("\n")[:-1] if self._spans.exists() else []
            return list(map(json.loads, lines))

        def pages():
            return [one for one in spans() if one["kind"] == "SpanKind.SERVER"]

        count = len(pages())
        answer = self._browser.request(method, self._url + path, timeout=120).json()
        until_sync(lambda: len(pages()) > count, timeout_s=None)
        trace_id = pages()[-1]["context"]["trace_id"]
        return answer["found"], [one for one in spans() if one["context"]["trace_id"] == trace_id]

    def trace_with_lag(self, method, path, meanwhile=lambda: None):
        """Does the same, and resumes the replication once the page has missed its marker."""
        with ThreadPoolExecutor(1) as thread:
            page = thread.submit(self.trace_of, method, path)
            until_sync(lambda: self._servers.sql(_IS_CHECKING, region="us"), timeout_s=None)
            meanwhile()
            self._servers.replicate()
            return page.result()
