"""A start under `rendezvous run` loads what it uses, and refuses what `load_rules` refuses."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from pkgutil import resolve_name

import pytest
from click.testing import CliRunner

from rendezvous_raft.errors import InvalidArgument
from rendezvous_raft.instrument import propagate, receive
from rendezvous_raft.instrument.automatic import INSTRUMENTORS, load_rules
from rendezvous_raft.instrument.rule_types import context
from rendezvous_raft.instrument.rules_file import DRIVERS, is_faultless
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.operations.cli.launch import environment_for

FILE = Path("rendezvous-rules.toml")
RULES = """
standalone = true
[[receive]]
start_requests = true
cookie = true
cookie_secret = "0123456789abcdef"
[[propagate]]
clients = ["celery", "requests"]
hosts = ["localhost"]
[[postgres]]
service = "shop"
[[redis]]
service = "posts"
"""
PRINT_MODULES = "print(*(name.removeprefix('rendezvous_raft.') for name in sys.modules))"


@pytest.fixture(autouse=True)
def _application(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    FILE.write_text(RULES)


def modules_after(program, environment=None):
    # Coverage and the environment's `.pth` files may have loaded modules already.
    command = [sys.executable, "-c", f"import sys\n{program}\n{PRINT_MODULES}"]
    plain = [sys.executable, "-c", f"import sys\n{PRINT_MODULES}"]
    loaded = subprocess.check_output(command, env=environment, text=True)
    return {*loaded.split()} - {*subprocess.check_output(plain, text=True).split()}


def modules_of_launcher(*command):
    return modules_after(
        "import os\nfrom rendezvous_raft.__main__ import main\n"
        f"sys.argv[1:] = 'run', '--region', 'eu', *{command!r}\n"
        f"os.execvpe = lambda *_: ({PRINT_MODULES}, sys.stdout.flush(), os._exit(0))\nmain()"
    )


def test_the_launcher_checks_the_rules_without_the_sdk_or_a_library():
    loaded = modules_of_launcher("true")
    assert "instrument.rule_types.redis" in loaded
    assert not loaded & {"asyncio", "click", "importlib.metadata", "logging", "redis", "ssl"}
    assert not loaded & {"client", "context", "instrument.automatic", "tracking"}


def test_the_launcher_leaves_the_check_only_to_a_python_that_will_make_it():
    Path("script").write_text(f"#!{sys.executable}\n")
    Path("script").chmod(0o755)
    Path("python").symlink_to(sys.executable)  # as in another environment
    for command in ([sys.executable, "app.py"], ["./script"]):
        assert "instrument.rule" not in modules_of_launcher(*command)
    for command in ([sys.executable, "-I", "app.py"], ["./python", "app.py"]):
        assert "instrument.rule" in modules_of_launcher(*command)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "status", "message"),
    [
        (RULES, 0, ""),
        ("", 0, "has no rules"),
        ("[[redis]", 2, "error: rendezvous-rules.toml: Expected"),
        ("[[postgres]]\nservice = 'a'", 2, "error: rendezvous-rules.toml: rule 1 of [[postgres]]"),
    ],
)
def test_a_python_application_starts_only_with_correct_rules(text, status, message):
    FILE.write_text(text)
    program = "import os, sys; print(sys.argv[1:], [v for v in os.environ if 'UNCHECKED' in v])"
    run = [sys.executable, "-m", "rendezvous_raft", "run", sys.executable, "-c", program, "--", "a"]
    done = subprocess.run(run, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout) == (status, "" if status else "['--', 'a'] []\n")
    assert message in done.stderr if message else not done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("path", ["", "first:second"])
def test_a_warning_about_the_rules_changes_no_variable_of_the_application(path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", path)
    program = "import os; print(sorted(os.environ.items()))"
    command = [sys.executable, "-m", "rendezvous_raft", "run", sys.executable, "-c", program]
    printed = []
    for text in ("[[receive]]", ""):
        FILE.write_text(text)
        printed.append(subprocess.run(command, capture_output=True, text=True, check=True))
    correct, empty = printed
    assert "has no rules" in empty.stderr
    assert empty.stdout == correct.stdout


@pytest.mark.parametrize("kind", ["pipe", "named pipe", "descriptor", "link to a descriptor"])
def test_rules_that_the_application_cannot_read_again_are_refused(kind, monkeypatch):
    monkeypatch.setattr(os, "execvpe", lambda *_: pytest.fail("the application has started"))
    reading, writing = os.pipe()
    os.close(writing)
    os.mkfifo("fifo")
    with os.fdopen(reading) as pipe, FILE.open() as file:
        descriptor = f"/dev/fd/{file.fileno()}"
        Path("link").symlink_to(descriptor)
        paths = {"pipe": f"/dev/fd/{pipe.fileno()}", "named pipe": "fifo", "descriptor": descriptor}
        arguments = ["--rules", paths.get(kind, "link"), sys.executable, "app.py"]
        result = CliRunner().invoke(app, ["run", *arguments])
    assert result.exit_code == 2
    assert "save the rules in a regular file" in result.output


def test_a_link_to_a_rules_file_is_accepted(monkeypatch):
    started = []
    monkeypatch.setattr(os, "execvpe", lambda *arguments: started.append(arguments))
    Path("link").symlink_to(FILE)  # as in a ConfigMap of Kubernetes
    CliRunner().invoke(app, ["run", "--rules", "link", sys.executable, "app.py"])
    assert started


def test_a_helper_process_only_reads_the_rules():
    loaded = modules_after("", environment_for(str(FILE), {}))
    assert "instrument.automatic" in loaded
    assert not loaded & {"context", "instrument.rule", "pathlib", "urllib.parse"}
    # Newer Pythons load these for `logging`.
    assert loaded & {"dataclasses", "inspect"} <= modules_after("import logging")


def test_a_standalone_application_loads_no_part_of_a_client():
    loaded = modules_after("import redis", environment_for(str(FILE), {}))
    assert "instrument.redis" in loaded
    assert not loaded & {"client.arguments", "client.results", "grpc", "protocol.limits"}


@pytest.mark.slow
def test_an_application_with_a_cluster_loads_the_descriptions_before_its_first_request():
    FILE.write_text("[[redis]]\nservice = 'posts'\nregions = ['eu']")
    environment = environment_for(str(FILE), {"RENDEZVOUS_ENDPOINTS": "127.0.0.1:1"})
    assert {"instrument.redis", "client.descriptions"} <= modules_after("import redis", environment)


def test_the_rules_know_the_libraries_that_have_hooks():
    assert tuple(propagate.CLIENTS) == context.SENDING
    assert tuple(receive.RECEIVERS) == context.RECEIVING
    assert frozenset(context.HTTP_CLIENTS) == propagate.HTTP_CLIENTS


@pytest.mark.parametrize(
    "table",
    [
        pytest.param(name, marks=[pytest.mark.slow] if name in DRIVERS.keys() - {"redis"} else [])
        for name in INSTRUMENTORS
    ],
)
def test_the_quick_check_accepts_exactly_what_loads_without_a_warning(table, caplog):
    resolve_name(INSTRUMENTORS[table][0])
    starts = {"receive": "", "propagate": "clients = ['httpx']\nhosts = ['a']"}
    start = starts.get(table, "service = 'a'")
    fields = (
        *("", "regions = ['eu']", "regions = ['eu']\nfresh = true", "trust_connection = false"),
        *("regions = ['eu']\nschema = 'a'", "regions = ['eu']\nprefix = 'a'", "timeout = 'soon'"),
        *("hold = true", "baggage = true", "cookie = true", "libraries = ['flask']", "typo = 1"),
        f"regions = ['eu']\n[[{table}]]\nservice = ''\nregions = ['eu']",
    )
    outcomes = set()
    for switch in ("", "standalone = true"):
        for more in fields:
            FILE.write_text(f"{switch}\n[[{table}]]\n{start}\n{more}")
            caplog.clear()
            try:
                loads = bool(load_rules(FILE)) and not caplog.records
            except InvalidArgument:
                loads = False
            assert is_faultless(FILE) == loads, FILE.read_text()
            outcomes.add(loads)
    assert outcomes == {True, False}


@pytest.mark.parametrize("text", ["", "[[redis]", "[receive]", "[[other]]", "standalone = 3"])
def test_the_quick_check_doubts_other_files(text):
    FILE.write_text(text)
    assert not is_faultless(FILE)


def test_the_quick_check_notices_a_missing_library(monkeypatch):
    assert is_faultless(FILE)
    monkeypatch.setitem(sys.modules, "redis", None)
    assert not is_faultless(FILE)


@pytest.mark.parametrize(
    ("line", "variables", "words", "settings"),
    [
        ("true", {}, "true", {"ENDPOINTS": "127.0.0.1:7600", "AUTO": "1"}),
        (
            "--region eu --region=us --endpoints a:1,b:2 -- true --region x --",
            {},
            "true --region x --",
            {"REGION": "us", "ENDPOINTS": "a:1,b:2"},
        ),
        (
            "--tls-ca a --tls-cert=b true -h",
            {"TLS_CA": "d", "RUN_REGION": "eu"},
            "true -h",
            {"TLS_CA": "a", "TLS_CERT": "b", "REGION": "eu"},
        ),
        (
            "--rules ~/other.toml true",
            {"AUTO_RULES": "missing", "ENDPOINTS": " a:1, b:2"},
            "true",
            {"AUTO_RULES": "{home}/other.toml", "ENDPOINTS": "a:1,b:2"},
        ),
        ("true", {"AUTO_RULES": "other.toml"}, "true", {"AUTO_RULES": "{home}/other.toml"}),
    ],
)
def test_the_application_gets_the_settings(line, variables, words, settings, monkeypatch):
    Path("other.toml").write_text(RULES)
    monkeypatch.setenv("HOME", str(Path.cwd()))
    for name, value in variables.items():
        monkeypatch.setenv(f"RENDEZVOUS_{name}", value)
    started = []
    monkeypatch.setattr(os, "execvpe", lambda *call: started.append(call))
    CliRunner().invoke(app, f"run {line}")
    ((_, arguments, environment),) = started
    assert list(arguments) == words.split()
    for name, value in settings.items():
        assert environment[f"RENDEZVOUS_{name}"] == value.format(home=Path.cwd())
