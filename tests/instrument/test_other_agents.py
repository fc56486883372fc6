"""`rendezvous run` starts beside monitoring agents, in either order."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]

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


def output(directory, launchers, program):
    rules = "standalone = true\n[[receive]]\nstart_requests = true\n"
    (directory / "rendezvous-rules.toml").write_text(rules)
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
