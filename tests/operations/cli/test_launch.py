"""`run`, and standalone `init` and `doctor`, do the same with our click, an old one, and none."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from click.shell_completion import ShellComplete

from rendezvous_raft.__main__ import OPTIONS_WITH_VALUES
from rendezvous_raft.operations.cli import parser
from rendezvous_raft.operations.cli.app import app

RULES = '[[redis]]\nservice = "posts"\npatterns = ["post:*"]\nregions = ["eu"]\n'
EXTRAS = ["click", "rich", "pydantic", "structlog", "aiohttp", "cryptography", "msgpack"]
CLICKS = {
    "ours": "",
    "alone": f"sys.modules.update(dict.fromkeys({EXTRAS[1:]}))",
    "none": f"sys.modules.update(dict.fromkeys({EXTRAS}))",
    "old": "sys.path.insert(0, 'old')",
    "broken": "sys.modules['click.core'] = None",
    "raising": "sys.path.insert(0, 'raising')",
    "shadowed": "sys.path.insert(0, 'shadowed')",
    "unlisted": "import importlib.metadata as m; m.Distribution.discover = lambda **_: iter(())",
}


@pytest.fixture(autouse=True)
def _application(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A directory with rules, and with stand-ins for click 7 and for damaged clicks."""
    monkeypatch.chdir(tmp_path)
    Path("rendezvous-rules.toml").write_text(RULES)
    Path("old/click-7.1.2.dist-info").mkdir(parents=True)
    Path("old/click-7.1.2.dist-info/METADATA").write_text("Name: click\nVersion: 7.1.2\n")
    Path("old/click").mkdir()
    Path("old/click/__init__.py").touch()
    Path("old/click/core.py").touch()
    for name, source in {"raising": "raise RuntimeError", "shadowed": ""}.items():
        Path(name).mkdir()
        Path(name, "click.py").write_text(source)


def rendezvous(click: str, *words: str, **variables: str) -> subprocess.CompletedProcess[str]:
    program = f"import sys\n{CLICKS[click]}\nfrom rendezvous_raft.__main__ import main\nmain()"
    return subprocess.run(
        [sys.executable, "-c", program, *words],
        env={**os.environ, **variables},
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize(
    ("line", "variables", "values"),
    [
        (
            "run --observe --region=eu --tls-ca c -- sh -c x --quiet",
            {"REGION": "us"},
            {"observe": True, "region": "eu", "command": ("sh", "-c", "x", "--quiet")},
        ),
        (
            "run true",
            {"RUN_OBSERVE": "yes", "AUTO_RULES": "a", "RUN_RULES": "b"},
            {"observe": True, "rules": "a"},
        ),
        (
            "init a --standalone b --server x,y --server z c -o JSON",
            {"INIT_PATTERNS": "w"},
            {"primary": "a", "replicas": ("b", "c"), "patterns": ("x", "y", "z")},
        ),
        (
            "init a --fresh",
            {"INIT_PATTERNS": "x y", "INIT_APPLY_SCHEMA": "on"},
            {"patterns": ("x", "y"), "apply_schema": True, "fresh": True, "standalone": False},
        ),
        ("doctor", {"DOCTOR_CONFIG": "c", "DOCTOR_TIMEOUT": "1m"}, {"config": "c", "timeout": 60}),
        (
            "doctor a --primary s=x,y b --timeout 1 --timeout 5ms",
            {},
            {"urls": ("a", "b"), "primaries": ("s=x,y",), "timeout": 0.005},
        ),
    ],
)
def test_flags_and_variables_set_the_values(line, variables, values, monkeypatch):
    name, *words = line.split()
    for variable, value in variables.items():
        monkeypatch.setenv(f"RENDEZVOUS_{variable}", value)
    command = parser.Parser(name).read(words)
    assert {field: getattr(command, field) for field in values} == values


@pytest.mark.slow
def test_doctor_says_that_rendezvous_is_turned_off():
    said = rendezvous("none", "doctor", RENDEZVOUS_STANDALONE="1", RENDEZVOUS_DISABLED="1").stdout
    assert "warning\tapplication\tRENDEZVOUS_DISABLED turns Rendezvous off" in said


def test_only_flags_override_the_settings_of_monitors(monkeypatch):
    monkeypatch.setenv("RENDEZVOUS_ENDPOINTS", "a:1, b:2")
    session = parser.Parser("doctor").read(["--tls-ca", "ca.pem", "-o", "JSONL"]).session
    assert (session.endpoints, session.tls.tls_ca, session.is_json) == ("a:1,b:2", "ca.pem", True)
    assert session.flags == {"tls_ca", "output"}


@pytest.mark.parametrize(
    ("words", "begun", "completed"),
    [([], "doc", "doctor"), (["init"], "--stand", "--standalone"), (["run", "-o"], "p", "plain")],
)
def test_a_shell_completes_the_commands(words, begun, completed):
    found = ShellComplete(app, {}, "rendezvous", "").get_completions(words, begun)
    assert [one.value for one in found] == [completed]


def test_the_manual_shows_the_help_of_the_parser():
    printed = rendezvous("none", "run", "--help").stdout
    assert printed.rstrip() == app.get_command(None, "run").get_help(None)
    assert "rendezvous-rules.toml" in printed


@pytest.mark.parametrize(
    ("line", "status", "text"),
    [
        ("init --help", 0, "Use no cluster"),
        ("init --standalone", 2, "required: [REGION=]PRIMARY_URL\n"),
        ("run --", 2, "name the command"),
        ("run --endpoints , missing", 2, "--endpoints (give at least one"),
        ("doctor --timeout redis://:secret@127.0.0.1:1", 2, "invalid --timeout"),
        ("doctor --timeout 8d", 2, "longer than 7 days"),
        ("init a --standalon", 2, "did you mean --standalone?"),
        ("doctor --primry=redis://:secret@127.0.0.1:1", 2, "--primry; did you mean --primary?"),
        ("doctor -o xml", 2, '--output (must be "table" or'),
    ],
)
def test_help_and_mistakes_without_click(line, status, text, capsys):
    name, *words = line.split()
    with pytest.raises(SystemExit, match=str(status)):
        parser.execute(name, words)
    printed = "".join(capsys.readouterr())
    assert text in printed
    assert "secret" not in printed


@pytest.mark.parametrize(
    ("variable", "line"),
    [
        ("RENDEZVOUS_DOCTOR_TIMEOUT", "doctor"),
        ("RENDEZVOUS_OUTPUT", "doctor"),
        ("RENDEZVOUS_RUN_OBSERVE", "run missing"),
        ("RENDEZVOUS_INIT_APPLY_SCHEMA", "init --standalone redis://127.0.0.1:1"),
    ],
)
def test_a_wrong_variable_is_named_without_click(variable, line, capsys, monkeypatch):
    monkeypatch.setenv(variable, "soon")
    name, *words = line.split()
    with pytest.raises(SystemExit, match="2"):
        parser.execute(name, words)
    assert f"invalid {variable}" in capsys.readouterr().err


def test_wrong_variables_for_the_output_stop_no_application_without_click():
    wrong = {"RENDEZVOUS_OUTPUT": "text", "RENDEZVOUS_QUIET": "very"}
    done = rendezvous("none", "run", "--region=eu", "echo", "started", **wrong)
    assert (done.returncode, done.stdout) == (0, "started\n")


def test_an_empty_command_is_a_mistake_of_usage():
    done = rendezvous("none", "run", "--region=eu", "")
    assert (done.returncode, "the command is empty" in done.stderr) == (2, True), done.stderr


def test_the_entry_point_knows_the_options_before_a_command() -> None:
    before = {name for option in app.params if not option.is_flag for name in option.opts}
    assert before == OPTIONS_WITH_VALUES


@pytest.mark.parametrize(
    ("click", "separator"),
    [(one, ["--"] if one == "old" else []) for one in CLICKS],
)
def test_the_application_gets_settings_and_arguments(click: str, separator: list[str]) -> None:
    script = 'echo $RENDEZVOUS_AUTO $RENDEZVOUS_ENDPOINTS $RENDEZVOUS_REGION "$@"; exit 7'
    done = rendezvous(
        *(click, "--endpoints", "127.0.0.1:1", "run", "--region=eu", *separator),
        *("sh", "-c", script, "sh", "--region", "us", "--", "-h"),
        RENDEZVOUS_ENDPOINTS="127.0.0.1:2",
    )
    assert (done.returncode, done.stderr) == (7, "")
    assert done.stdout == "1 127.0.0.1:1 eu --region us -- -h\n"


@pytest.mark.slow
@pytest.mark.parametrize("line", ["run missing", "-o json run --rules missing true"])
def test_errors_are_the_same(line: str) -> None:
    ours, bare = (rendezvous(click, *line.split()) for click in ("ours", "none"))
    read = json.loads if "json" in line else str
    assert ours.returncode == bare.returncode == 2
    assert read(ours.stderr) == read(bare.stderr)
    assert "missing" in bare.stderr


@pytest.mark.slow
def test_standalone_commands_print_the_same_without_extras() -> None:
    url = "redis://:Zq/Zq@127.0.0.1:1"
    lines = [f"init {url} --standalone", f"-o json doctor {url}", f"init --standalone {url} {url}"]
    results = []
    for click in ("alone", "none", "old"):
        Path("rendezvous-rules.toml").unlink()
        done = [rendezvous(click, *line.split()) for line in lines]
        results.append([(one.returncode, one.stdout, one.stderr) for one in done])
    assert results[0] == results[1] == results[2]
    created, checked, refused = results[0]
    assert created[:2] == (0, "file\tchange\nrendezvous-rules.toml\tcreated\n")
    assert (checked[0], refused[0]) == (1, 2)
    assert "the server does not answer" in json.loads(checked[1])[-1]["detail"]
    assert "Zq" not in str(results)
    assert "with --standalone, it needs no" in rendezvous("none", "init", url, url).stderr


@pytest.mark.slow
def test_a_standalone_application_needs_no_grpc() -> None:
    Path("rendezvous-rules.toml").unlink()
    rendezvous("none", "init", "--standalone", "redis://127.0.0.1:1")
    Path("grpc.py").write_text("raise SystemExit('gRPC was loaded')")
    program = (
        "import flask, redis, requests, sys\n"
        "print('rendezvous_raft.instrument.redis' in sys.modules)"
    )
    done = rendezvous("none", "run", sys.executable, "-c", program)
    assert (done.stdout, done.stderr) == ("True\n", "")


@pytest.mark.parametrize("click", ["old", "broken", "raising", "shadowed"])
def test_other_commands_name_an_unusable_click(click: str) -> None:
    assert "needs the package click 8.4 or newer" in rendezvous(click, "version").stderr


def test_other_commands_use_a_click_without_metadata() -> None:
    done = rendezvous("unlisted", "request", "--help")
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.slow
def test_modules_that_pytest_loads_are_instrumented() -> None:
    # pytest loads all packages that have a plugin, unless their installation is editable.
    Path("conftest.py").write_text(
        "import pytest\npytest.register_assert_rewrite('rendezvous_raft', 'redis')\n"
    )
    Path("test_it.py").write_text(
        "from rendezvous_raft import Client\nimport redis, sys\n"
        "def test(): assert 'rendezvous_raft.instrument.redis' in sys.modules\n"
    )
    done = rendezvous(
        *("ours", "run", "--endpoints", "127.0.0.1:1", "--region", "eu"),
        *(sys.executable, "-m", "pytest", "-W", "error"),
        PYTEST_DISABLE_PLUGIN_AUTOLOAD="1",
    )
    assert done.returncode == 0, done.stdout + done.stderr
