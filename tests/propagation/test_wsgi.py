"""The WSGI middleware with Flask and Django, under gunicorn with threads."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from io import BytesIO
from pathlib import Path
from wsgiref.util import FileWrapper, setup_testing_defaults
from wsgiref.validate import validator

import httpx
import pytest
import requests
from flask import Flask, Response, request, stream_with_context
from prometheus_client import REGISTRY
from web_servers import (
    check_that_waits_cover,
    documented,
    gunicorn_server,
    run_documented,
)

from rendezvous_raft import Client, RendezvousContext, current_context, use_context
from rendezvous_raft.context import fold_revision
from rendezvous_raft.propagation import context_headers, update_context
from rendezvous_raft.propagation.wsgi import ContextMiddleware

pytestmark = pytest.mark.slow


DJANGO_SETTINGS = """
from django.http import HttpResponse
from django.urls import path
from rendezvous_raft import Client

SECRET_KEY = "tests"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = __name__
rendezvous = Client.from_env()


def write_post(request):
    return HttpResponse(rendezvous.register_branch("posts", regions=["eu"]).branch_id)


urlpatterns = [path("posts", write_post)]
"""


def test_a_write_in_a_thread_of_gunicorn_belongs_to_the_request(
    client: Client, tmp_path: Path
) -> None:
    (tmp_path / "flask_app.py").write_text(documented("Flask"))
    call_with_requests = run_documented("HTTP clients", 1)["call"]
    with (
        run_documented("HTTP clients", 2)["http"] as http,
        gunicorn_server(tmp_path, "flask_app:app") as url,
        client.request(),
    ):
        first, second = call_with_requests(f"{url}/posts"), http.post(f"{url}/posts")
        check_that_waits_cover(client, first.text, second.text)


def test_a_write_in_django_belongs_to_the_request(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "site_settings")
    (tmp_path / "site_settings.py").write_text(DJANGO_SETTINGS)
    (tmp_path / "django_app.py").write_text(documented("Django"))
    with gunicorn_server(tmp_path, "django_app:application") as url, client.request():
        response = requests.get(f"{url}/posts", headers=context_headers(), timeout=30)
        update_context(response.headers)
        check_that_waits_cover(client, response.text)


def request_id() -> str:
    context = current_context()
    return "none" if context is None else context.request_id


def wsgi_client(app: Flask, **options: object) -> httpx.Client:
    """A client that also checks both sides of the middleware against the WSGI specification."""
    checked = validator(ContextMiddleware(validator(app.wsgi_app), **options))
    return httpx.Client(transport=httpx.WSGITransport(checked), base_url="http://test")


def test_a_streamed_response_belongs_to_the_request() -> None:
    app = Flask(__name__)
    closed = []

    @app.get("/")
    def stream() -> Response:
        response = Response(request_id() for _ in range(3))
        response.call_on_close(lambda: closed.append(request_id()))
        return response

    @app.get("/blocks")
    def stream_with_blocks() -> Response:
        def parts() -> Iterator[str]:
            yield f"{request.path} {request_id()}"
            with use_context(RendezvousContext("r0")):
                yield f" {request_id()}"
                yield f" {request_id()}"
            yield f" {request_id()}"

        return Response(stream_with_context(parts()))

    with wsgi_client(app) as http, use_context(RendezvousContext("of-the-server")):
        response = http.get("/blocks", headers={"rendezvous-context": "1;r=r1"})
        assert response.text == "/blocks r1 r0 r0 r1"
        assert http.get("/", headers={"rendezvous-context": "1;r=r1"}).text == "r1r1r1"
        assert http.get("/").text == "nonenonenone"
        http.head("/", headers={"rendezvous-context": "1;r=r2"})  # Nobody asks for the parts.
        assert request_id() == "of-the-server"
    assert closed == ["r1", "none", "r2"]


def test_a_response_returns_what_the_caller_does_not_know() -> None:
    app = Flask(__name__)

    @app.get("/")
    def write() -> str:
        fold_revision(9)
        return request_id()

    with wsgi_client(app) as http:
        response = http.get("/", headers={"baggage": "a=b,rendezvous=1%3Br%3Dr1%3Bv%3D5"})
        assert (response.text, response.headers["rendezvous-context"]) == ("r1", "1;r=r1;v=9")
        response = http.get("/", headers={"rendezvous-context": "1;r=r1;v=9"})
        assert "rendezvous-context" not in response.headers


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        ("", "malformed"),
        ("1;r=a,1;r=b", "malformed"),
        ("2;r=a", "version"),
        ("x" * 9999, "too_long"),
    ],
)
def test_a_header_that_cannot_be_read_is_counted_and_breaks_nothing(
    value: str, reason: str
) -> None:
    app = Flask(__name__)
    app.get("/")(request_id)
    reasons: list[str] = []
    with wsgi_client(app, on_dropped=reasons.append) as http:
        response = http.get("/", headers={"rendezvous-context": value})
    assert (response.status_code, response.text, reasons) == (200, "none", [reason])


def test_dropped_contexts_are_counted_if_the_application_has_prometheus_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def dropped(**options: object) -> float:
        with wsgi_client(Flask(__name__), **options) as http:
            before = REGISTRY.get_sample_value(*sample) or 0.0
            http.get("/", headers={"rendezvous-context": "unreadable"})
            return (REGISTRY.get_sample_value(*sample) or 0.0) - before

    sample = ("rendezvous_context_dropped_total", {"carrier": "http"})
    assert dropped() == 1
    monkeypatch.setitem(sys.modules, "prometheus_client", None)
    reasons: list[str] = []
    assert dropped(on_dropped=reasons.append) == 0
    assert reasons == ["malformed"]
    monkeypatch.undo()
    assert dropped() == 1


WITHOUT_METRICS = """
import sys
from rendezvous_raft.propagation.wsgi import ContextMiddleware
ContextMiddleware(lambda *_: [])({"HTTP_RENDEZVOUS_CONTEXT": "unreadable"}, print)
sys.exit("prometheus_client" in sys.modules)
"""


def test_a_request_does_not_import_prometheus_client():
    """With that library, each read pays for metrics that the application would never export."""
    subprocess.run([sys.executable, "-c", WITHOUT_METRICS], check=True, capture_output=True)


def test_a_file_wrapper_may_be_a_function():
    """A stand-in for that of uWSGI, which returns the file and later looks for the same object."""
    file, environ = BytesIO(b"x"), {"wsgi.file_wrapper": lambda file, size=0: file}
    setup_testing_defaults(environ)
    app = ContextMiddleware(lambda environ, _: environ["wsgi.file_wrapper"](file, 4096))
    assert app(environ, lambda *_: None) is file


def test_servers_recognise_files_and_lists() -> None:
    """They send a file without reading it, and know the length of a list."""
    environ: dict[str, object] = {"wsgi.file_wrapper": FileWrapper}
    setup_testing_defaults(environ)
    for body in (FileWrapper(BytesIO(b"x")), [b"x"]):
        app = ContextMiddleware(lambda environ, start_response, body=body: body)
        assert app(environ, lambda *_: lambda _: None) is body


@pytest.mark.parametrize("wrapper", [FileWrapper, lambda file, size=0: file])
def test_a_file_that_reads_a_datastore_is_read_within_the_request(wrapper):
    class Stored:
        def read(self, _):
            return current_context().request_id.encode()

    environ = {"wsgi.file_wrapper": wrapper, "HTTP_RENDEZVOUS_CONTEXT": "1;r=r1"}
    app = ContextMiddleware(lambda environ, _: environ["wsgi.file_wrapper"](Stored(), 4096))
    assert next(iter(app(environ, None))) == b"r1"


def test_a_body_keeps_its_length_and_bytes_stay_bytes():
    """Servers derive Content-Length from the first, and uWSGI accepts the second."""
    assert len(ContextMiddleware(lambda *_: {b"x"})({}, None)) == 1
    assert not hasattr(ContextMiddleware(lambda *_: iter([b"x"]))({}, None), "__len__")
    assert ContextMiddleware(lambda *_: b"x")({}, None) == b"x"


@pytest.mark.parametrize("is_computed", [False, True])
def test_a_response_that_claims_to_be_whole_still_runs_its_code_within_the_request(is_computed):
    """A stand-in for Django's `HttpResponse`, whose subclasses may compute their parts."""
    closed = []

    class Whole:
        streaming = False

        def __iter__(self):
            parts = (request_id().encode() for _ in range(2))
            return parts if is_computed else iter(list(parts))

        def close(self):
            closed.append(request_id())

    body = ContextMiddleware(lambda *_: Whole())({"HTTP_RENDEZVOUS_CONTEXT": "1;r=r1"}, None)
    assert list(body) == [b"r1", b"r1"]
    body.close()
    assert closed == ["r1"]
