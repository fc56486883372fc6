"""Every default that a help text shows is the one that the command uses."""

from __future__ import annotations

import json
import re
import typing
from pkgutil import resolve_name

import click
import pytest
from click.testing import CliRunner

from rendezvous_raft.base.settings.inputs import DEFAULT_ENDPOINTS
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.operations.cli.app import COMMANDS, app
from rendezvous_raft.operations.cli.cert import DEFAULT_CLUSTER_ID
from rendezvous_raft.operations.cli.options import DurationType
from rendezvous_raft.operations.cli.settings import SettingsCommand

REQUIRED = {
    "server run": "",
    "gateway": "--endpoints 127.0.0.1:1",
    "monitor run": "--service s --region eu --datastore embedded --path eu.db",
    "replicate": "--data-dir data",
}
"""The commands that load settings, each with the flags that it cannot do without."""
NO_VALUE = {"none", "off", "a free one", "only with --dev"}
"""The texts with which a help says that a setting is empty by default."""


def leaves(command=app, path=""):
    """Returns all commands that are not groups, by their words, such as "server run"."""
    if not isinstance(command, click.Group):
        return {path.strip(): command}
    context, found = click.Context(command), {}
    for name in command.list_commands(context):
        found |= leaves(command.get_command(context, name), f"{path} {name}")
    return found


def shown_defaults(command):
    """Returns the text of each option's default, as the help shows it."""
    context = click.Context(command)
    records = ((one, one.get_help_record(context)) for one in command.params)
    return {
        option: found[1]
        for option, record in records
        if record and (found := re.search(r"\[default: ([^];]*)", record[1]))
    }


def settings_of(line):
    """Returns the settings that a command line would use."""
    outcome = CliRunner().invoke(app, [*line.split(), "--show-config", "-o", "json"])
    assert outcome.exit_code == 0, outcome.output
    found = {one["name"]: one["value"] for one in json.loads(outcome.stdout)}
    found.pop("limits.state_bytes_max", None)  # it follows the free memory of the machine
    return found


@pytest.mark.parametrize("name", REQUIRED)
def test_typing_the_shown_defaults_changes_no_setting(name):
    line = f"{name} {REQUIRED[name]}"
    in_force, typed = settings_of(line), []
    for option, text in shown_defaults(leaves()[name]).items():
        if option.name not in in_force:
            continue
        if text in NO_VALUE:
            assert not in_force[option.name], option.name
        else:
            typed.append(f"--{text}" if option.is_flag else f"{option.opts[0]}={text}")
    assert len(typed) >= 3
    assert settings_of(" ".join([line, *typed])) == in_force


def test_a_flag_offers_the_choices_of_its_setting():
    commands = {name: one for name, one in leaves().items() if isinstance(one, SettingsCommand)}
    assert set(commands) == set(REQUIRED)
    for command in commands.values():
        fields = resolve_name(command.settings).model_fields
        for option in command.params:
            if option.name in fields and isinstance(option.type, click.Choice):
                assert option.type.choices == typing.get_args(fields[option.name].annotation)


def test_other_commands_show_the_default_of_the_option():
    compared = 0
    for name, command in leaves().items():
        for option, text in shown_defaults(command).items():
            is_number = isinstance(option.type, DurationType) or text.isdigit()
            context = click.Context(command)
            if is_number and text[0].isdigit() and not option.multiple and option.name != "rtt_ms":
                if name in REQUIRED and option.name in command.defaults:
                    continue
                used = option.type_cast_value(context, option.get_default(context))
                assert option.type_cast_value(context, text) == used, (name, option.name)
                compared += 1
    assert compared > 40


def test_constants_that_avoid_loading_the_settings_agree_with_them():
    defaults = NodeConfig.defaults()
    assert defaults["grpc_address"] == DEFAULT_ENDPOINTS
    assert defaults["cluster_id"] == DEFAULT_CLUSTER_ID


def test_the_commands_of_a_first_day_come_first():
    text = CliRunner().invoke(app, ["--help"]).stdout
    listed = sorted((one.name for one in COMMANDS), key=lambda name: text.index(f"\n  {name}  "))
    assert listed[:5] == ["init", "run", "doctor", "demo", "dev"]
    assert listed[-1] == "bench"
    assert re.search(r"\n +rendezvous (.*)", text)[1].startswith("init --standalone")
