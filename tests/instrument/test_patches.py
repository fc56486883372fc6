"""An application cannot see the patches, and runs without an adapter that cannot load."""

from __future__ import annotations

import asyncio
import json
import os
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, ContextVar
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import pytest

from rendezvous_raft import RendezvousContext, current_context, use_context
from rendezvous_raft.instrument.patching import versions
from rendezvous_raft.instrument.patching.patcher import (
    Always,
    Library,
    LibraryPatcher,
    takes_any_call,
)
from rendezvous_raft.instrument.propagate import ContextInstrumentor, Propagation
from rendezvous_raft.propagation import asgi, wsgi

HERE = Path(__file__).parent
visits = ContextVar("visits", default=0)


def python(*arguments, **variables):
    command, environ = [sys.executable, *map(str, arguments)], os.environ | variables
    done = subprocess.run(command, env=environ, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout, done.stderr


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_every_patch_looks_like_its_function_and_takes_its_calls():
    output, errors = python(HERE / "walk_patches.py")
    assert "does not instrument" not in errors
    assert json.loads(output)["differences"] == []
    assert json.loads(output)["patches"] > 250


def test_the_manual_has_the_supported_versions():
    page = (HERE.parents[1] / "docs" / "instrumentation.md").read_text()
    section = page.partition("## Supported versions")[2].partition("\n## ")[0]
    assert dict(re.findall(r"`([\w.-]+)` (\d+\.\d+)", section)) == versions.OLDEST


class Mailer(LibraryPatcher):
    """Instruments a made-up library of three modules."""

    def libraries(self):
        hook = Always(lambda original, box, words: original(box, words.upper()))
        return {"mailer": Library("1", {f"mailer_{one}:Box.send": hook for one in "abc"})}


@pytest.fixture
def load(tmp_path, monkeypatch):
    def write_and_import(letter, source="class Box:\n def send(self, text): return text"):
        (tmp_path / f"mailer_{letter}.py").write_text(source)
        monkeypatch.syspath_prepend(tmp_path)
        import_module(f"mailer_{letter}")
        return sys.modules.pop(f"mailer_{letter}")

    mailer = Mailer(()).instrument()
    yield write_and_import
    mailer.uninstrument()


def test_a_call_uses_the_names_of_the_library_and_gets_its_errors(load):
    kind = load("a").Box
    assert kind().send(text="hi") == kind.send(text="hi", self=kind()) == "HI"
    with pytest.raises(TypeError, match=r"Box.send\(\) missing .* 'text'"):
        kind().send()


def test_a_kept_method_runs_no_hook_after_uninstrument(tmp_path, monkeypatch):
    """A hook that takes any call has no wrapper that could notice its removal."""

    class Shouter(LibraryPatcher):
        def libraries(self):
            hook = takes_any_call(lambda original, box, text: original(box, text.upper()))
            return {"shouter": Library("1", {"shouter:Box.send": Always(hook)})}

    (tmp_path / "shouter.py").write_text("class Box:\n def send(self, text): return text")
    monkeypatch.syspath_prepend(tmp_path)
    patcher = Shouter(()).instrument()
    try:
        kept = import_module("shouter").Box().send
        assert kept("hi") == kept(text="hi") == "HI"
    finally:
        patcher.uninstrument()
        del sys.modules["shouter"]
    assert kept("hi") == "hi"


@pytest.mark.parametrize(
    "changed",
    [
        "",
        "class Box: ...",
        "class Box:\n def send(self, sender, text): ...",
        "from _socket import socket as Box",  # immutable
        "def __getattr__(name): raise (ValueError if name == 'Box' else AttributeError)(name)",
    ],
)
def test_an_adapter_that_fails_halfway_leaves_no_patch(changed, load, caplog):
    first = load("a").Box()
    kept = first.send
    assert kept("hi") == "HI"
    load("b", changed)
    assert [kept("hi"), first.send("hi"), load("c").Box().send("hi")] == ["hi"] * 3
    assert not hasattr(first.send, "__wrapped__")
    assert caplog.text.count("does not instrument mailer") == 1


@pytest.mark.slow
@pytest.mark.timeout(180)
@pytest.mark.parametrize(("version", "cause"), [("0.1", "too old"), ("99.0", "Error")])
def test_an_application_runs_with_unsupported_drivers(version, cause, tmp_path):
    libraries = ["psycopg", "pymongo", "redis", "sqlalchemy"]
    for name in libraries:  # Empty modules stand in for these versions.
        (tmp_path / f"{name}.py").touch()
        (record := tmp_path / f"{name}-{version}.dist-info").mkdir()
        (record / "METADATA").write_text(f"Name: {name}\nVersion: {version}\n")
    (rules := tmp_path / "rules.toml").write_text(
        'standalone = true\n[[receive]]\nlibraries = ["flask"]\n[[redis]]\nservice = "a"\n'
        '[[mongodb]]\nservice = "b"\n[[postgres]]\nservice = "c"\nwhen_late = "primary"\n'
    )
    variables = {"PYTHONPATH": str(tmp_path), "RENDEZVOUS_AUTO_RULES": str(rules)}
    application = sys.executable, "-c", f"import {', '.join(libraries)}"
    _, errors = python("-m", "rendezvous_raft", "run", *application, **variables)
    assert sorted(re.findall(rf"does not instrument (\w+): .*{cause}", errors)) == libraries

    check = (
        "import json, pathlib, sys; from rendezvous_raft.instrument import automatic;"
        "checks = automatic.check_adapters(pathlib.Path(sys.argv[1]));"
        "print(json.dumps({one.library: one.problem for one in checks}))"
    )
    problems = json.loads(python("-c", check, rules, **variables)[0])
    assert all(cause in problems[name] for name in libraries)
    assert problems["flask"] == problems["psycopg2"] == ""


def visit():
    visits.set(visits.get() + 1)
    return current_context().request_id


def test_wsgi_runs_each_step_in_the_context_of_the_server():
    def parts():
        try:
            with use_context(RendezvousContext("inner")):
                yield visit()
                yield visit()
            yield visit()
        finally:
            visit()

    def serve():
        app = wsgi.ContextMiddleware(lambda *_: visit() and parts())
        body = app({"HTTP_RENDEZVOUS_CONTEXT": "1;r=outer"}, None)
        for expected in ("inner", "inner", "outer"):
            assert (next(body), current_context()) == (expected, None)
        body.close()
        return visits.get(), current_context()

    assert Context().run(serve) == (5, None)


async def test_asgi_runs_in_the_context_of_the_server():
    async def app(*_):
        visit()

    async def serve():
        scope = {"type": "http", "headers": [(b"rendezvous-context", b"1;r=r")]}
        await asgi.ContextMiddleware(app)(scope, None, None)
        return visits.get(), current_context()

    assert await asyncio.create_task(serve()) == (1, None)


def test_the_thread_of_a_pool_keeps_its_own_variables():
    def serve():
        visits.set(100)
        with ThreadPoolExecutor(1) as pool, use_context(RendezvousContext("r")):
            return [pool.submit(step).result() for step in (visit, visit, visits.get)]

    threads = ContextInstrumentor([Propagation(clients=["threads"])]).instrument()
    try:
        assert Context().run(serve) == ["r", "r", 2]
    finally:
        threads.uninstrument()


def test_a_pool_of_interpreters_gets_the_function_itself(monkeypatch, request):
    class Pool(ThreadPoolExecutor):
        """Stands in for the class of Python 3.14, which pickles the function."""

    module = SimpleNamespace(InterpreterPoolExecutor=Pool)
    monkeypatch.setitem(sys.modules, "concurrent.futures.interpreter", module)
    monkeypatch.setattr(ThreadPoolExecutor, "submit", lambda _, *call, **options: (call, options))
    threads = ContextInstrumentor([Propagation(clients=["threads"])]).instrument()
    request.addfinalizer(threads.uninstrument)
    with use_context(RendezvousContext("r")):
        assert Pool().submit(int, "7", base=8) == ((int, "7"), {"base": 8})
