"""The files that `rendezvous init` writes. Nothing here connects to a server."""

from __future__ import annotations

import re
import sys
import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from rendezvous_raft.instrument.automatic import load_rules
from rendezvous_raft.monitor.settings import load_monitor_config
from rendezvous_raft.operations.cli.app import app

RULES, MONITOR = Path("rendezvous-rules.toml"), Path("rendezvous-monitor.toml")
ONE, TWO, THREE, FOUR = (f"redis://:Zq/Zq@127.0.0.1:{port}" for port in range(1, 5))


@pytest.fixture(autouse=True)
def _directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def command(*words, status=0):
    result = CliRunner().invoke(app, words, catch_exceptions=False)
    assert result.exit_code == status, result.output
    assert "Zq" not in result.output
    return result.output


def test_the_files_agree():
    service = 'café "1" \\'
    command("init", f"eu={ONE}", f"us={TWO},us={THREE}", "--service", service)
    eu, us = load_monitor_config(MONITOR).watch
    [rule] = load_rules(RULES)[-1][1]
    assert (rule.service, us.service, rule.regions) == (service, service, ["eu", "us"])
    assert rule.is_whole
    assert rule.serves("localhost:3/0")
    assert not rule.serves("localhost:3/1")
    assert eu.probe.endpoints == (eu.primary_url,) == ("redis://:Zq%2FZq@127.0.0.1:1",)
    assert eu.probe.primary
    assert [url[-1] for url in us.probe.endpoints] == ["2", "3"]
    assert tomllib.loads(RULES.read_text("utf-8"))["strict_names"] is True
    assert b"Zq" not in RULES.read_bytes()
    assert MONITOR.stat().st_mode & 0o077 == 0
    show = ("monitor", "run", "--show-config", "-c", str(MONITOR))
    assert "127.0.0.1:1" in command(*show)
    lines = command(*show, "--region", "us").splitlines()
    assert ["checkpoint_url" in one for one in lines if "127.0.0.1:1" in one] == [True]
    assert "has only eu, us" in command(*show, "--region", "ap", status=2)


@pytest.mark.slow  # The quick tests have no SQL drivers.
@pytest.mark.parametrize(
    ("primary", "replica", "expected"),
    [
        ("postgresql://own:Zq@a/d", "postgresql://ro:pw@b/d", "postgresql://ro:pw@a/d"),
        (
            "postgresql://a/d?user=own&password=Zq&sslmode=require",
            "postgresql://b/d?user=ro&sslmode=prefer",
            "postgresql://a/d?sslmode=require&user=ro",
        ),
        ("redis://:Zq@a/0", "redis://ro:pw@b/0", "redis://ro:pw@a/0"),
    ],
)
def test_a_monitor_reaches_the_primary_with_the_login_of_its_replica(primary, replica, expected):
    assert "the monitors in us use their replica's login" in command(
        "init", f"eu={primary}", f"us={replica}"
    )
    _, us = load_monitor_config(MONITOR).watch
    assert us.checkpoint_url == expected


def test_a_second_run_adds_and_replaces_nothing():
    command("init", ONE, TWO)
    RULES.write_text(RULES.read_text() + "# mine")
    before = RULES.read_text(), MONITOR.read_text()
    command("init", ONE, TWO)
    assert "has other settings" in command("init", THREE, FOUR, status=2)
    assert "covers 127.0.0.1:1/0" in command("init", ONE, TWO, "--service", "b", status=2)
    assert (RULES.read_text(), MONITOR.read_text()) == before
    command("init", THREE, FOUR, "--service", "b")
    assert RULES.read_text().startswith(before[0])
    assert [rule.service for rule in load_rules(RULES)[-1][1]] == ["redis", "b"]
    assert [watch.service for watch in load_monitor_config(MONITOR).watch] == ["redis", "b"]


def rules():
    return tomllib.loads(RULES.read_text("utf-8"))


@pytest.mark.parametrize("words", [("--standalone", ONE), (ONE, TWO)])
def test_generated_rules_never_fail_a_web_request(words):
    command("init", *words)
    assert rules()["standalone"] is (not MONITOR.exists()) is ("--standalone" in words)
    [receive], _, [rule] = (entries for _, entries in load_rules(RULES))
    assert (receive.on_timeout, receive.cookie_max_age) == ("proceed", 600)
    assert receive.browser_cookie() is not None
    assert (rule.when_late, rule.primary_after) == ("primary", 0)
    assert (rule.timeout, rule.on_timeout) == (3, "proceed")
    RULES.unlink()
    command("init", *words)
    assert rules()["receive"][0]["cookie_fallback_secret"] != receive.cookie_fallback_secret


@pytest.mark.parametrize(
    ("url", "table", "servers"),
    [
        ("postgres://app:Zq/@#Zq@127.0.0.1/shop?sslmode=require", "postgres", ["*/shop"]),
        ("postgresql+psycopg://app:Zq%40@127.0.0.1:6432/shop", "postgres", ["*/shop"]),
        ("postgis:///a[1]", "postgres", ["*/a[[]1]"]),
        ("mysql+mysqldb://app:Zq€@127.0.0.1/shop?charset=utf8mb4", "mysql", ["*/shop"]),
        ("mongodb://app:Zq@127.0.0.1:1,127.0.0.1:2/shop?replicaSet=a", "mongodb", ["*/shop"]),
        ("rediss://:Zq@127.0.0.1/3", "redis", ["localhost:6379/3", "127.0.0.1:6379/3"]),
    ],
)
def test_the_primary_alone_covers_all_replicas(url, table, servers):
    command("init", "--standalone", url)
    assert rules()[table][0]["servers"] == servers
    assert "Zq" not in RULES.read_text()


@pytest.mark.parametrize("words", [("--standalone", ONE), (ONE, TWO)])
def test_fresh_reads_need_their_flag(words):
    command("init", *words)
    assert "add `fresh = true`" in command("init", "--fresh", *words)
    assert not load_rules(RULES)[-1][1][0].fresh
    RULES.unlink()
    command("init", "--fresh", *words)
    [rule] = load_rules(RULES)[-1][1]
    assert (rule.fresh, rule.primary) == (True, "127.0.0.1:1")


@pytest.mark.parametrize(
    ("url", "primary"),
    [
        ("postgres://app.tenant{}:Zq@127.0.0.1:6543/shop?pgbouncer=true", "127.0.0.1:6543"),
        ("postgres://app:Zq@127.0.0.1/shop?options=endpoint%3D{}", "127.0.0.1:5432"),
        ("postgresql+psycopg2://app:Zq@/shop?host=/Run/p:r:{}", "/Run/p:r:1:5432"),
        ("postgresql+pg8000://app:Zq@/shop?unix_sock=/Run/p:r:{}/.s.PGSQL.7", "/Run/p:r:1:7"),
        ("postgres://app:Zq@//Run/p:r:{}/shop?sslmode=disable", "/Run/p:r:1:5432"),
        ("postgres://app:Zq@%2FRun%2Fp%3Ar%3A{}/shop", "/Run/p:r:1:5432"),
        ("postgres://?host=127.0.0.1&port={}&dbname=shop", "127.0.0.1:1"),
        ("jdbc:postgresql://127.0.0.1:{}/shop?user=app&password=Zq", "127.0.0.1:1"),
        ("mysql+pymysql://app:Zq@/shop?unix_socket=/Run/p:r:{}", "/Run/p:r:1:3306"),
        ("mysql://app:Zq@localhost/shop?socket=/Run/p:r:{}", "/Run/p:r:1:3306"),
        ("mysql://app:Zq@//Run/p:r:{}/shop", "/Run/p:r:1:3306"),
        ("valkeys://default:Zq@127.0.0.1:{}", "127.0.0.1:1"),
    ],
)
def test_the_pairs_of_urls_that_providers_print(url, primary):
    assert "twice" in command("init", "--standalone", url.format(1), url.format(1), status=2)
    command("init", "--standalone", url.format(1), url.format(2))
    [rule] = list(rules().values())[-1]
    assert rule["primary"] == primary
    assert rule["service"] in {"shop", "redis"}
    assert "pairs" not in rule  # nothing has proved one


RELEASED = """strict_names = true
[[receive]]
start_requests = true
cookie = false
[[postgres]]
service = "shop"
regions = ["local"]
servers = ["*/shop"]
"""


@pytest.mark.parametrize(
    ("old", "new"),
    [
        ("", ""),
        ("[[postgres]]", "[[sqlalchemy]]"),
        ("[[postgres]]", "[[PostgreSQL]]"),
        ('"shop"', '"orders"\ntimeout = 1'),
        ("*/shop", "pooler:6432/shop"),
        ('servers = ["*/shop"]', ""),
    ],
)
def test_released_and_tuned_rules_stay_as_they_are(old, new):
    RULES.write_text(text := RELEASED.replace(old, new))
    said = command("init", "--standalone", "postgres://127.0.0.1/shop")
    assert RULES.read_text() == text
    for line in ("add `standalone = true` as the first line", "cookie = true", "when_late"):
        assert line in said


def test_tuned_monitors_stay_as_they_are():
    command("init", ONE, TWO)
    tuned = MONITOR.read_text().replace(":Zq%2FZq", "monitor:x").replace("primary_url", "#")
    MONITOR.write_text(tuned)
    command("init", ONE, TWO)
    assert MONITOR.read_text() == tuned
    assert "has other settings" in command("init", ONE, TWO, THREE, status=2)


def test_a_directory_moves_to_a_cluster_and_back():
    def follow(said):
        number, line = re.search(r"change line (\d+) to `(.*)`", said).groups()
        lines = RULES.read_text().split("\n")
        lines[int(number) - 1] = line
        RULES.write_text("\n".join(lines))

    command("init", "--standalone", "--service", "sessions", ONE, "--server", "*/0")
    before = RULES.read_text()
    said = command("init", f"eu={ONE}", f"us={TWO}")
    assert RULES.read_text() == before
    assert 'regions = ["eu", "us"]' in said
    assert 'servers = ["localhost:1/0", ' in said
    assert {watch.service for watch in load_monitor_config(MONITOR).watch} == {"sessions"}
    follow(said)
    assert rules()["standalone"] is False
    assert "no rule with a monitor covers" in command("doctor", "redis://localhost:1/7", status=2)
    follow(command("init", "--standalone", ONE))
    assert RULES.read_text() == before
    assert "the rules name no URLs" in command("doctor", status=1)


def test_a_missing_driver_is_named(monkeypatch):
    for module in ("psycopg", "psycopg2", "asyncpg"):
        monkeypatch.setitem(sys.modules, module, None)
    said = command("init", "--standalone", "--apply-schema", "postgres://127.0.0.1:1/a", status=1)
    assert "install psycopg or psycopg2 or asyncpg" in said
    assert not list(Path().iterdir())


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ([ONE], "REPLICA_URL"),
        ([ONE, ""], "must begin with"),
        ([ONE, ONE], "twice"),
        ([ONE, f"{TWO}/1"], "another database"),
        ([ONE, "mysql://127.0.0.1/a"], "replica 1 is mysql"),
        (["postgres://u:Zq@127.0.0.1", ONE], "add the name of the database"),
        (["host=127.0.0.1 password=Zq", ONE], "must begin with"),
        ([ONE, "redis://127.0.0.1:99999"], "no valid host and port; in a password"),
        pytest.param(
            [f"postgres://127.0.0.1:{port}/a?channel_binding=require" for port in (1, 2)],
            "cannot use channel_binding=require",
            marks=pytest.mark.slow,  # the quick part has no asyncpg
        ),
        ([ONE, TWO, "--service", "a\nb"], "control characters"),
        (["--standalone", ONE, "--service", "a\nb"], "control characters"),
        (["--standalone", ONE, "--server", TWO], "without a scheme"),
    ],
)
def test_a_mistake_is_named_and_nothing_is_written(words, message):
    assert message in command("init", *words, status=2)
    assert not list(Path().iterdir())


@pytest.mark.slow
@pytest.mark.parametrize(
    "place", ["127.0.0.1:1,[::1]:2/shop?", "/shop?host=127.0.0.1,::1&port=1,2&"]
)
def test_monitors_watch_each_host_of_a_multi_host_url(place):
    url = f"postgresql://app:Zq@{place}sslmode=require&target_session_attrs="
    assert "is there twice" in command("init", url + "primary", url + "primary", status=2)
    command("init", url + "primary", url + "prefer-standby")
    [watch] = load_monitor_config(MONITOR).watch
    assert watch.probe.primary
    assert watch.probe.endpoints == tuple(
        f"postgresql://app:Zq@{one}/shop?sslmode=require" for one in ("127.0.0.1:1", "[::1]:2")
    )


def test_the_values_for_helm_cover_every_database_and_have_no_password():
    command("init", "--helm", ONE, TWO, "--service", "first")
    command("init", "--helm", "redis://Zq1@a", "redis://b?password=Zq2&db=0", "--service", "second")
    values, passwords = Path("rendezvous-values.yaml"), Path("rendezvous-passwords.env")
    assert re.findall(r'"service": "(\w+)"', values.read_text("utf-8")) == ["first", "second"]
    assert b"Zq" not in values.read_bytes()
    assert re.findall(r"=(.*)", passwords.read_text("utf-8")) == ["Zq%2FZq", "Zq2"]
    assert passwords.stat().st_mode & 0o077 == 0
    assert "--standalone" in command("init", "--helm", "--standalone", ONE, status=2)
