"""Settings as people type them, through each program that reads some."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote, unquote, urlsplit

import click
import pytest
from click.testing import CliRunner
from hypothesis import given, settings
from hypothesis import strategies as st

from rendezvous_raft import InvalidArgument
from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.loader import ConfigError
from rendezvous_raft.base.settings.node import NodeConfig, load_node_config
from rendezvous_raft.base.settings.urls import hide_passwords, normalize_url
from rendezvous_raft.instrument.automatic import load_rules
from rendezvous_raft.monitor.settings import MonitorConfig, load_monitor_config
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.operations.cli.dev import parse_latencies, parse_names
from rendezvous_raft.operations.cli.flags import accept_spellings


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    inputs._warn_once.cache_clear()
    return tmp_path / "settings.toml"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_the_file_of_a_node(file, encoding):
    text = """Region = "Zürich"
log-level = "WARN"
data_dir = "~/data"
paranoid = "Yes"
drain_timeout_s = "1m30s"
timers = { profile = "WAN", rtt_max_ms = "0.25 s" }
limits = { settled_ttl_ms = "1.1h", lease_ttl_ms = "5000" }
"""
    file.write_text(text, encoding=encoding, newline="\r\n")
    config = load_node_config(Path("~") / file.name)
    assert (config.region, config.log_level, config.paranoid) == ("Zürich", "warning", True)
    assert (config.data_dir, config.drain_timeout_s) == (file.parent / "data", 90)
    assert (config.timers.profile, config.timers.rtt_max_ms) == ("wan", 250)
    assert config.limits == {"settled_ttl_ms": 3_960_000, "lease_ttl_ms": 5_000}


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b'name = "my node"', "name: must be 1 to 64 letters"),
        (b'log_lvl = "info"', "did you mean log_level"),
        (b'drain_timeout_s = "1,5"', "a duration such as"),
        (b"drain_timeout_s = 5s\n", "needs quotes"),
        ("name = “n”".encode(), "typographic quotes"),
        (b'\nregion = "Z\xfcrich"', "settings.toml: line 2 is not UTF-8"),
        (b"\xef\xbb\xbf\n\xfc", "line 2 is not UTF-8"),
        ('name = "n"'.encode("utf-16"), "settings.toml: line 1 is not UTF-8; save the file as"),
        ('name = "n"'.encode("utf-16-le"), "settings.toml: is not text in UTF-8"),
        ('name = "n"\n\ufeffregion = "eu"'.encode(), "remove the invisible byte order mark"),
        (b'name = "a"\nNAME = "b"', "twice"),
        (b'[members]\nname = "a"', "written as [[members]]"),
        (b'[timers]\nlog_level = "info"', "timers.log_level: must stand before the first table"),
        (b'[limits]\nlog_level = "info"', "limits.log_level: must stand before the first table"),
        (b"limits.waiter_max = 5", "did you mean waiters_max?"),
        (b'timers = "wan"', "timers: must be a table"),
    ],
)
def test_an_error_names_the_cause(file, content, message):
    file.write_bytes(content)
    with pytest.raises(ConfigError, match=re.escape(message)):
        load_node_config(file)


def test_a_variable_wins_over_any_spelling_in_a_table(file, monkeypatch):
    file.write_text('[Timers]\nProfile = "wan"\nrtt-max-ms = 50\n[limits]\nOpen-TTL-ms = "5s"')
    monkeypatch.setenv("RENDEZVOUS_TIMERS__PROFILE", "lan")
    found = {one.name: (one.value, one.origin) for one in load_node_config(file).in_force()}
    assert found["timers.profile"] == ("lan", "RENDEZVOUS_TIMERS__PROFILE")
    assert found["timers.rtt_max_ms"] == (50, str(file))
    assert found["limits.open_ttl_ms"] == (5_000, str(file))


@pytest.mark.parametrize(
    ("text", "items"),
    [
        ("[eu, us]", ["eu", "us"]),  # what a shell leaves of ["eu", "us"]
        ("['eu', 'u,s']", ["eu", "u,s"]),
        ('["eu", "us",]', ["eu", "us"]),
        ("[::1]:1,[::2]:2", ["[::1]:1", "[::2]:2"]),
        ("[[::1]:1, a:2]", ["[::1]:1", "a:2"]),
        ("[ab]", ["[ab]"]),
        ("[a]*,*[b]", ["[a]*", "*[b]"]),
        ("redis://a/0 redis://b/0", ["redis://a/0", "redis://b/0"]),
        ("redis://:x@a;redis://:y@b", ["redis://:x@a", "redis://:y@b"]),
    ],
)
def test_lists(text, items):
    assert inputs.parse_list(text) == items


def test_the_file_of_a_monitor(file):
    file.write_text("""endpoints = "a:1, b:2,"
[[watch]]
service = "Shop"
region = "eu"
probe.kind = "PostgreSQL"
probe.endpoints = "postgresql+psycopg://u:x,y@a/shop, POSTGRES://b/shop"
""")
    config = load_monitor_config(file)
    probe = config.watch[0].probe
    assert (config.endpoints, config.watch[0].service) == (("a:1", "b:2"), "Shop")
    assert probe.kind == "postgres"
    assert probe.endpoints == ("postgresql://u:x%2Cy@a/shop", "postgres://b/shop")
    assert "x%2Cy" not in repr(config)


def test_the_file_of_rules(file, caplog):
    text = """strict_names = "yes"
[[Redis]]
service = "s"
patterns = "post:*"
regions = "eu, us"
timeout = "500ms"
on_timeout = "Proceed"
[[receive]]
start_requests = 1
"""
    file.write_text(text, encoding="utf-8-sig")
    (_, [reception]), (_, [rule]) = load_rules(file)
    assert (list(rule.regions), rule.timeout, rule.on_timeout) == (["eu", "us"], 0.5, "proceed")
    assert reception.start_requests is True
    assert not caplog.text
    file.write_text(text + "strict_names = true")
    with pytest.raises(InvalidArgument, match="before the first table"):
        load_rules(file)
    file.write_text("# later\n")
    load_rules(file)
    assert "has no rules" in caplog.text
    file.write_text('standalone = true\n[[redis]]\nservice = ""')
    assert load_rules(file)[1][1][0].service == ""
    assert "rule 1 of [[redis]] has an empty `service`" in caplog.text


def test_flags(file):
    @click.command()
    @click.option("--kind", type=click.Choice(["postgres"]))
    @click.option("--name", multiple=True)
    @click.option("--home", type=click.Path(exists=True))
    @click.option("--delay-ms", type=click.IntRange(0))
    def command(**flags):
        click.echo(json.dumps(list(flags.values())))

    accept_spellings(command)
    flags = ["--kind=PostgreSQL", "--name=A, b", '--name=["c,d"]', "--home=~", "--delay-ms=2s"]
    found = json.loads(CliRunner().invoke(command, flags).output)
    assert found == ["postgres", ["A", "b", "c,d"], str(file.parent), 2_000]
    assert json.loads(CliRunner().invoke(command, ['--name=["A"]']).output)[0] == ["A"]


def test_the_lists_of_a_development_cluster():
    regions = parse_names(None, None, '["eu", "us"]')
    assert parse_latencies("eu-us=80ms", regions=regions).as_table() == {"eu-us": 80}


@pytest.mark.parametrize(
    ("variable", "value", "message"),
    [
        ("RENDEZVOUS_AUTO", "True", "has no rules"),
        ("RENDEZVOUS_AUTO", "maybe", "must be true or false"),
        ("RENDEZVOUS_AUTOO", "1", "did you mean RENDEZVOUS_AUTO?"),
        ("RENDEZVOUS_LIMITS_WAITERS_MAX", "1", "did you mean RENDEZVOUS_LIMITS__WAITERS_MAX?"),
        ("RENDEZVOUS_AUTO", "off", ""),
        ("RENDEZVOUS_PORT_7600_TCP", "set by Kubernetes", ""),
    ],
)
def test_variables_at_the_import(file, variable, value, message):
    file.touch()
    environment = {**os.environ, variable: value, "RENDEZVOUS_AUTO_RULES": f"~/{file.name}"}
    command = [sys.executable, "-c", "import rendezvous_raft"]
    said = subprocess.run(command, env=environment, capture_output=True, text=True, check=True)
    assert message in said.stderr
    assert bool(message) == bool(said.stderr)


def test_a_misspelled_variable_of_a_flag(file, caplog):
    CliRunner().invoke(app, ["dev", "--help"], env={"RENDEZVOUS_DEV_NODE": "3"})
    assert "did you mean RENDEZVOUS_DEV_NODES?" in caplog.text


@pytest.mark.parametrize("name", ["CLUSTER_IDD", "SERVER", "SERVER_URL", "REQUEST_TIMEOUT", "DEV"])
def test_a_variable_that_only_begins_like_a_command(file, caplog, name):
    inputs.warn_of_unknown_variables([f"RENDEZVOUS_{name}", "RENDEZVOUS_SERVER_RUN_NAME"])
    [message] = caplog.messages
    assert message.startswith(f"RENDEZVOUS_{name} is ignored")


def test_a_variable_with_a_version_stops_no_command():
    result = CliRunner().invoke(app, ["version"], env={"RENDEZVOUS_VERSION": "0.1.0"})
    assert result.exit_code == 0


def commands_with_flags(group, prefix=""):
    for name in group.list_commands(None):
        command = group.get_command(None, name)
        if command.params:
            yield f"{prefix}{name}".upper().replace("-", "_")
        elif isinstance(command, click.Group):
            yield from commands_with_flags(command, f"{prefix}{name}_")


def test_every_variable_is_known(file, caplog):
    fields = [*NodeConfig.model_fields, *MonitorConfig.model_fields]
    assert {name.upper() for name in fields} <= inputs.VARIABLES
    inputs.warn_of_unknown_variables(f"RENDEZVOUS_{one}_X" for one in commands_with_flags(app))
    package = Path(inputs.__file__).parents[2]
    sources = [one for one in package.rglob("*.py") if one.stem != "run_files"]
    used = re.findall(r'"(RENDEZVOUS_\w+)"', "".join(one.read_text("utf-8") for one in sources))
    inputs.warn_of_unknown_variables(used)
    assert "RENDEZVOUS_TIMEOUT" in used
    assert not caplog.text


PIECES = [*"@/?#:&=%,[] '\\é", "://", "77", "Zq", "Zq"]
PASSWORDS = st.lists(st.sampled_from(PIECES), min_size=1, max_size=6).map("".join)


@settings(max_examples=500, derandomize=True)
@given(PASSWORDS)
def test_a_password_is_hidden_and_arrives_whole_or_is_refused(password):
    forms = ("x://u:{}@h/d", "u:{}@h", "x://u@h/d?password={}", "host=h password={} user=u")
    for form in forms:
        assert not re.search("Zq|77|é", hide_passwords(form.format(password)))
    escaped = f"mysql://u:{quote(password, safe='')}@h:1/d"
    assert normalize_url(escaped) == escaped
    try:
        parts = urlsplit(normalize_url(f"mysql://u:{password}@h:1/d"))
    except ValueError as error:
        assert "%40" in str(error)
    else:
        assert (parts.hostname, unquote(parts.password)) == ("h", unquote(password))


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://h:5432/d?user=me@example&password=a@b",
        "redis://:secret@[::1]:6379/0",
        "unix:///run/redis.sock?db=1",
        "mongodb+srv://a,b:2/d.c",
        "s3://posts?region=eu-west-1&url=http://127.0.0.1:9000",
    ],
)
def test_a_valid_url_stays(url):
    assert normalize_url(url) == url


@pytest.mark.parametrize(
    "url",
    [
        "redis://a/0, redis://b/0",  # the driver would ignore the second replica
        "redis://:x@a:1 redis://:y@b:2",
        "redis://Zq/Zq@h",  # a password without a user
    ],
)
def test_a_url_whose_host_is_unclear_is_refused(url):
    with pytest.raises(ValueError, match="URL"):
        normalize_url(url)


@pytest.mark.parametrize("scheme", ["redis+socket", "redis+tls", "redis+sentinel"])
def test_only_the_name_of_a_sql_driver_is_dropped(scheme):
    assert normalize_url(f"{scheme}://h") == f"{scheme}://h"


@pytest.mark.parametrize(
    "text", ["redis://:Zq%40h:1", "mysql://u:Zq/d", "not 'mysql://u:7Zq Zq'", "redis://h?auth=Zq"]
)
def test_a_password_without_an_at_sign_is_hidden(text):
    assert "Zq" not in hide_passwords(text)


@pytest.mark.parametrize(
    "text",
    ["redis://h:1: refused", "mongodb://[::1]:1,b:2/d", "use mongodb://HOST:PORT/D", "'x://h:1'."],
)
def test_a_port_is_no_password(text):
    assert hide_passwords(text) == text


WATCH = "--service s --region eu --datastore redis"


@pytest.mark.parametrize(
    "command",
    [
        f"monitor run --show-config {WATCH} --endpoint",
        f"monitor probe b {WATCH} --endpoint",
        f"monitor run {WATCH}",
        "monitor run --datastore",
        "cluster status --endpoints",
        "server run --grpc-address",
    ],
)
@pytest.mark.parametrize(
    "url",
    [
        "redis://u:Zq/Zq@127.0.0.1:{}",
        "redis://u:Zq,Zq@Zq@127.0.0.1:{}",
        "redis://u:Zq#[Zq]@127.0.0.1:{}",
        "redis://127.0.0.1:{}?password=Zq&Zq",
        "u:Zq,Zq@127.0.0.1:{}",
    ],
)
def test_no_command_shows_a_password(command, url, unused_tcp_port):
    result = CliRunner().invoke(
        app, [*command.split(), url.format(unused_tcp_port)], catch_exceptions=False
    )
    assert result.output
    assert "zq" not in result.output.lower()
