from __future__ import annotations

import dataclasses
import json
import subprocess
import sys

import click
import pytest
from fake_cluster import FakeCluster, Invoke

from rendezvous_raft.errors import all_error_classes
from rendezvous_raft.operations.admin.json_values import to_json
from rendezvous_raft.operations.cli.app import COMMANDS, app
from rendezvous_raft.operations.cli.output import OutputFormat, Table, duration_text, print_answer
from rendezvous_raft.operations.cli.session import ExitCode, next_step_for


def test_help_lists_every_command_in_its_section(invoke: Invoke) -> None:
    text = invoke("--help").stdout
    for command in COMMANDS:
        assert f"{command.section}:" in text
        assert f"  {command.name} " in text


def leaves(group: click.Group, path: tuple[str, ...] = ()) -> list[tuple[str, ...]]:
    found = []
    context = click.Context(group)
    for name in group.list_commands(context):
        command = group.get_command(context, name)
        assert command is not None
        if isinstance(command, click.Group):
            found += leaves(command, (*path, name))
        else:
            found.append((*path, name))
    return found


@pytest.mark.parametrize("path", leaves(app), ids=" ".join)
def test_every_command_explains_itself_and_has_json_output(
    invoke: Invoke, path: tuple[str, ...]
) -> None:
    outcome = invoke(*path, "--help")
    assert outcome.exit_code == ExitCode.OK
    assert "--output [table|json|jsonl|plain]" in outcome.stdout
    assert len(outcome.stdout.splitlines()) > 5
    assert "\\b" not in outcome.stdout, (
        "a paragraph that click must not fold stands in a raw string"
    )


@pytest.mark.parametrize("group", sorted({path[:-1] for path in leaves(app)}), ids=" ".join)
def test_help_lists_each_command_with_a_whole_sentence(
    invoke: Invoke, group: tuple[str, ...]
) -> None:
    _usage, *lines = invoke(*group, "--help").stdout.splitlines()
    assert lines
    assert [line for line in lines if line.endswith("...")] == []


@pytest.mark.parametrize(
    ("line", "suggestion"),
    [
        ("levitate", "No such command 'levitate'."),
        ("requesx list", "Did you mean 'request'?"),
        ("status", "Did you mean 'cluster status'?"),
        ("show r1", "Did you mean 'request show' or 'cert show'?"),
        ("cluster statsu", "Did you mean 'status'?"),
        ("cluster status --endpoint h:1", "'--endpoints'"),
    ],
)
def test_a_misspelled_word_is_a_usage_error_with_a_suggestion(
    invoke: Invoke, line: str, suggestion: str
) -> None:
    outcome = invoke(line)
    assert outcome.exit_code == ExitCode.USAGE
    assert suggestion in outcome.stderr


def test_the_version_is_one_line(invoke: Invoke) -> None:
    version = json.loads(invoke("version -o json").stdout)["rendezvous-raft"]
    assert invoke("--version").stdout == f"rendezvous {version}\n"


def test_shared_options_stand_in_both_places(invoke: Invoke, cluster: FakeCluster) -> None:
    before = invoke("-o", "json", "--endpoints", "127.0.0.1:7610", "request", "show", "r1")
    after = invoke("request", "show", "r1", "-o", "json", "--endpoints", "127.0.0.1:7610")
    assert json.loads(before.stdout) == json.loads(after.stdout)
    assert [call[0] for call in cluster.calls] == ["127.0.0.1:7610"] * 2


def test_variables_can_replace_the_flags(invoke: Invoke, cluster: FakeCluster) -> None:
    env = {"RENDEZVOUS_ENDPOINTS": "127.0.0.1:7620", "RENDEZVOUS_OUTPUT": "json"}
    outcome = invoke("request", "show", "r1", env=env)
    assert json.loads(outcome.stdout)["request_id"] == "r1"
    assert cluster.calls[0][0] == "127.0.0.1:7620"
    invoke("request", "show", "r1", "--endpoints", "127.0.0.1:7600", env=env)
    assert cluster.calls[1][0] == "127.0.0.1:7600"
    invoke("--endpoints 127.0.0.1:7610 request show r1", env=env)
    assert cluster.calls[2][0] == "127.0.0.1:7610"
    env = {"RENDEZVOUS_REQUEST_WAIT_TIMEOUT": "2s"}
    invoke("request", "wait", "r1", env=env)
    assert cluster.called("wait_request")["timeout"] == 2


def test_endpoints_that_name_nobody_are_a_usage_error(invoke: Invoke) -> None:
    assert invoke("--endpoints", " , ", "cluster", "status").exit_code == ExitCode.USAGE


def test_quiet_suppresses_hints(invoke: Invoke, cluster: FakeCluster) -> None:
    answers = cluster.answers["list_requests"]
    answers[0] = dataclasses.replace(answers[0], next_page_token="more")  # noqa: S106
    assert invoke("request", "list", "--limit", "1", "--quiet").stderr == ""


def test_version_in_json(invoke: Invoke) -> None:
    versions = json.loads(invoke("version", "-o", "json").stdout)
    assert versions["python"].startswith("3.")
    assert "rendezvous-raft" in versions


def test_a_table_has_a_title_and_no_color_when_asked(capsys: pytest.CaptureFixture[str]) -> None:
    sheet = Table(("name", "role"), (("n1", "[leader]"),), title="members")
    print_answer(OutputFormat.TABLE, answer={}, tables=[sheet], color=False)
    text = capsys.readouterr().out
    assert "members" in text
    assert "[leader]" in text  # text is text, not markup
    assert "\x1b[3" not in text


def test_plain_cells_cannot_break_the_columns(capsys: pytest.CaptureFixture[str]) -> None:
    sheet = Table(("a", "b"), (("x\ty\nz", ""),))
    print_answer(OutputFormat.PLAIN, answer={}, tables=[sheet])
    assert capsys.readouterr().out == "a\tb\nx y z\t-\n"


def test_values_without_a_json_form_are_refused() -> None:
    with pytest.raises(TypeError, match="object"):
        to_json(object())


def test_every_error_has_a_next_step() -> None:
    for cls in all_error_classes().values():
        error = cls("m")
        for writes in (True, False):
            assert next_step_for(error, writes=writes)


@pytest.mark.parametrize(
    ("seconds", "text"),
    [
        (0.0124, "12 ms"),
        (1.94, "1.9 s"),
        (-0.5, "-500 ms"),
        (600, "10 min"),
        (9_000, "2.5 h"),
        (86_400, "24 h"),
        (14 * 86_400, "14 d"),
    ],
)
def test_durations_for_people(seconds: float, text: str) -> None:
    assert duration_text(seconds) == text


def test_the_list_of_commands_loads_no_network() -> None:
    script = (
        "import sys\nfrom rendezvous_raft.operations.cli.app import app\n"
        "try: app(['--help'])\nexcept SystemExit: pass\n"
        "print(sorted(m for m in ('grpc', 'rich', 'pydantic', 'aiohttp') if m in sys.modules))"
    )
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True
    )
    assert done.stdout.splitlines()[-1] == "[]"


def test_the_module_is_the_command_line() -> None:
    done = subprocess.run(
        [sys.executable, "-m", "rendezvous_raft", "--help"],
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.startswith("Usage: rendezvous")


def test_ctrl_c_while_a_command_is_imported(
    invoke: Invoke, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(_name: str) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("rendezvous_raft.operations.cli.app.importlib.import_module", interrupt)
    outcome = invoke("version")
    assert (outcome.exit_code, outcome.output) == (ExitCode.INTERRUPTED, "")
