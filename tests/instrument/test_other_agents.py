"""`rendezvous run` starts beside monitoring agents, in either order."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

OURS = [sys.executable, "-m", "rendezvous_raft", "run"]
OPENTELEMETRY = [str(Path(sys.executable).with_name("opentelemetry-instrument"))]
QUIET = {f"OTEL_{kind}_EXPORTER": "none" for kind in ("TRACES", "METRICS", "LOGS")}
APPLICATION = """
import flask

app = flask.Flask("shop")

@app.get("/")
def page():
    from rendezvous_raft import current_context
    return f"context {current_context() is not None}"

print(app.test_client().get("/").text, hasattr(app, "_is_instrumented_by_opentelemetry"))
"""


def output(directory, launchers, program, more_rules=""):
    rules = "standalone = true\n[[receive]]\nstart_requests = true\n"
    (directory / "rendezvous-rules.toml").write_text(rules + more_rules)
    command = [*launchers, sys.executable, "-c", program]
    done = subprocess.run(
        command, cwd=directory, env=os.environ | QUIET, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.parametrize(
    "launchers", [OURS + OPENTELEMETRY, OPENTELEMETRY + OURS], ids=["ours first", "ours last"]
)
def test_both_launchers_instrument_the_application(tmp_path, launchers):
    assert output(tmp_path, launchers, APPLICATION) == "context True True\n"


def test_an_import_hook_of_wrapt_is_called_too(tmp_path):
    program = (
        "import wrapt\nwrapt.register_post_import_hook(lambda _: print('called'), 'flask')\n"
        f"import wave\n{APPLICATION}\nprint(type(flask.__spec__.loader).__name__)"
    )
    assert output(tmp_path, OURS, program) == "called\ncontext True False\nSourceFileLoader\n"


CHAINING_AGENT = """
import importlib.machinery, importlib.util, os, sys
print("agent")
others = [entry for entry in sys.path if entry != os.path.dirname(__file__)]
if spec := importlib.machinery.PathFinder.find_spec("sitecustomize", others):
    spec.loader.exec_module(importlib.util.module_from_spec(spec))
"""


def test_a_launcher_may_pass_its_own_environment_and_run_the_hidden_module(tmp_path):
    """A stand-in for the launchers of other agents."""
    (tmp_path / "agent").mkdir()
    (tmp_path / "agent" / "sitecustomize.py").write_text(CHAINING_AGENT)
    launcher = (
        "import os, sys\npath = os.path.abspath('agent') + ':' + os.environ['PYTHONPATH']\n"
        "os.execve(sys.argv[1], sys.argv[1:], {**os.environ, 'PYTHONPATH': path})"
    )
    program = "import os, sys; print('rendezvous_raft' in sys.modules, os.getenv('PYTHONPATH'))"
    seen = output(tmp_path, [*OURS, sys.executable, "-c", launcher], program)
    assert seen.startswith("agent\nTrue ")
    assert seen.endswith(f"startup:{tmp_path / 'agent'}\n")


@pytest.mark.parametrize("replacement", ["def Flask(): pass", "class Flask: pass"])
def test_a_class_that_an_agent_has_replaced_is_reported_once(tmp_path, replacement):
    program = (
        f"import flask, logging, sys\n{replacement}\nflask.Flask = Flask\n"
        "logging.basicConfig(stream=sys.stdout, format='%(message)s')\n"
        "from rendezvous_raft.instrument.receive import ReceiverInstrumentor\n"
        "ReceiverInstrumentor().instrument(), ReceiverInstrumentor().instrument()"
    )
    (line,) = output(tmp_path, [], program).splitlines()
    assert line.startswith("Rendezvous does not instrument flask: ")
    assert "__main__.Flask stands in the place of the library's class" in line


def test_a_process_without_a_library_of_the_rules_does_not_scan_the_installed_packages(tmp_path):
    program = "import sys; print({'importlib.metadata', 'asyncio', 'ssl'} & set(sys.modules))"
    rules = "[[propagate]]\nclients = ['celery', 'httpx']\nhosts = ['localhost']\n"
    assert output(tmp_path, OURS, program, rules) == "set()\n"


def test_celery_can_patch_the_process_before_anything_is_instrumented(tmp_path):
    program = (
        "import celery, sys\nprint({'asyncio', 'grpc', 'ssl'} & set(sys.modules))\n"
        "from celery.result import AsyncResult\nfrom celery.app.trace import build_tracer\n"
        "print(hasattr(AsyncResult.get, '__wrapped__'), hasattr(build_tracer, '__wrapped__'))"
    )
    rules = "[[propagate]]\nclients = ['celery']\n"
    assert output(tmp_path, OURS, program, rules) == "set()\nTrue True\n"


def test_a_module_that_an_agent_unloads_is_instrumented_again(tmp_path):
    """`import ddtrace.auto` does this."""
    program = """
import concurrent.futures.thread, importlib, sys, flask
del sys.modules["concurrent.futures.thread"]
from concurrent.futures.thread import ThreadPoolExecutor
patch = flask.Flask.__call__
importlib.reload(flask)
print(hasattr(ThreadPoolExecutor.submit, "__wrapped__"), flask.Flask.__call__ is patch)
"""
    rules = "[[propagate]]\nclients = ['threads']\n"
    assert output(tmp_path, OURS, program, rules) == "True True\n"
