"""`rendezvous replicate` as users run it."""

from __future__ import annotations

import asyncio
import fcntl
import json
import os
import signal
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from click.testing import CliRunner
from replicas import APP, call
from support.waiting import until

from rendezvous_raft.base.settings.inputs import VARIABLES
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.cluster.interceptor.application import filled, located
from rendezvous_raft.cluster.interceptor.dev import DevReplicas
from rendezvous_raft.cluster.interceptor.settings import ReplicaConfig
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.operations.cli.replicate import replicate
from rendezvous_raft.operations.cli.session import ExitCode

pytestmark = pytest.mark.slow


@asynccontextmanager
async def rendezvous(*arguments):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "rendezvous_raft", *arguments, stdout=pipe, stderr=pipe
    )
    try:
        yield process
    finally:
        if process.returncode is None:
            process.terminate()
        await process.communicate()


async def line_with(stream, text):
    while text not in (line := (await stream.readline()).decode()):
        assert line, f"the output ended without {text!r}"
    return line


def refused(count, directory):
    flags = ("--dev", str(count), "--base-port", "0", "--data-dir", str(directory))
    result = CliRunner().invoke(app, ["replicate", *flags, "--", "false"])
    assert result.exit_code == ExitCode.FAILED, result.output
    return " ".join(result.output.split())


def is_dead(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("Z")
    except (FileNotFoundError, ProcessLookupError):
        return True


@pytest.mark.skipif(sys.platform != "linux", reason="looks into /proc")
@pytest.mark.timeout(180)  # it starts three rounds of Python processes, one after the other
async def test_dev_survives_a_killed_interceptor(tmp_path):
    flags = ("--dev", "3", "--base-port", "0", "--json", "--data-dir", str(tmp_path))
    async with rendezvous("replicate", *flags, "--", *APP, "child") as dev:
        (replicas,) = json.loads(await dev.stdout.readline()).values()
        assert [list(one) for one in replicas] == [["url", "pid", "app_dir"]] * 3
        a, b, c = (one["url"].removeprefix("http://") for one in replicas)
        homes = [Path(one["app_dir"]).parents[1] for one in replicas]
        assert (await call(a, "POST /insert", b"a")).body == b"1"

        os.kill(replicas[0]["pid"], signal.SIGKILL)
        await until(lambda: all(map(is_dead, (homes[0] / "pids").read_text().split())))
        while (reply := await call(b, "POST /insert", b"b", Idempotency_Key="k")).status > 500:
            pass
        assert reply.body == b"2"

        config = str(homes[0] / "replica.toml")
        assert config in await line_with(dev.stderr, "replica-1 has exited")
        async with rendezvous("replicate", "-c", config, "--", *APP):
            await line_with(dev.stderr, "replica-1 serves")
            assert (await call(a, "GET /lines")).body == b"a\nb"
            members = ReplicaConfig.load(Path(config)).members
            endpoints = ",".join(member.grpc_address for member in members)
            async with rendezvous("cluster", "digest", "--endpoints", endpoints) as digest:
                assert await digest.wait() == 0
            assert (await call(c, "GET /random")).status == 200
            await line_with(dev.stderr, "GET /random: the answers differ")
        dev.terminate()
        assert "only reads or replays" in await line_with(dev.stderr, "Verdict:")
        assert (await dev.stdout.read(), await dev.wait()) == (b"", 0)
        pids = [pid for home in homes for pid in (home / "pids").read_text().split()]
        await until(lambda: all(map(is_dead, pids)))


@pytest.mark.timeout(180)  # it starts five Python processes, one after the other
async def test_the_commands_that_ask_for_shards_work_on_replicas(tmp_path):
    flags = ("--dev", "1", "--base-port", "0", "--data-dir", str(tmp_path))
    async with rendezvous("replicate", *flags, "--", *APP) as dev:
        hint = (await line_with(dev.stderr, "try: rendezvous")).split()[2:]
        backup = ("snapshot", "save", str(tmp_path / "backup"))
        for arguments in (hint[:2], ("check", "health"), backup):
            async with rendezvous(*arguments, *hint[2:]) as command:
                _, errors = await command.communicate()
                assert command.returncode == 0, errors
    assert (tmp_path / "backup").exists()


@pytest.mark.parametrize(("first", "second"), [(3, 1), (1, 3)])
def test_dev_refuses_the_directory_of_another_number_of_replicas(tmp_path, first, second):
    earlier = DevReplicas(["false"], directory=tmp_path, count=first)
    earlier._free_address = str
    members = [earlier._member(number) for number in range(first)]
    replica = earlier._prepare(members[-1], "", members)  # one is enough; the others were emptied
    replica.data_dir.mkdir()
    settings = replica.config_file.read_text()
    assert f"continue with --dev {first}" in refused(second, tmp_path)
    assert [file.read_text() for file in tmp_path.glob("*/replica.toml")] == [settings]


def test_an_unusable_directory_gets_its_own_hint(tmp_path):
    with (tmp_path / "dev.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "another --dev runs" in refused(1, tmp_path)
    output = refused(1, tmp_path / "dev.lock" / "below a file")
    assert "choose another --data-dir" in output
    assert "PORT" not in output
    skip = CliRunner().invoke(app, ["replicate", "--data-dir", str(tmp_path / "no"), "--skip", "1"])
    assert "give the --data-dir of a running replica" in skip.output


async def test_dev_says_why_the_command_does_not_start():
    flags = ("--dev", "1", "--base-port", "0")
    async with rendezvous("replicate", *flags, "--", "sh", "-c", "echo no module; exit 7") as dev:
        output = (await dev.stderr.read()).decode()
        assert await dev.wait() == ExitCode.FAILED
    assert "exited with status 7" in output
    assert "| no module" in output


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ("-- app", "data_dir: set it"),
        ("--data-dir d", "either the command"),
        ("--data-dir d --app-address a:1 -- app", "either the command"),
        ("--data-dir d --json -- app", "need --dev"),
        ("--data-dir d --snapshot-command x -- app", "set both or none"),
        ("--data-dir d --snapshot-every 0 -- app", "snapshot_every"),
        ("--data-dir d --app-template . -- app", "must not contain data_dir"),
        ("--data-dir d --listen-address 127.0.0.1:7600 -- app", "is also the grpc_address"),
        ("--data-dir d --dev 3 --app-port 80 -- app", "--dev chooses app_port"),
    ],
)
def test_wrong_flags_start_nothing(arguments, text, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(app, ["replicate", *arguments.split()])
    assert result.exit_code == ExitCode.USAGE
    assert text in " ".join(result.output.split())
    assert not list(tmp_path.iterdir())


def test_scripts_are_found_from_the_working_directory_and_data_is_not(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("server", "app.py", "data.db"):
        Path(name).touch()
    assert located(["./server", "app.py", "./data.db", "gone.py", "x" * 9_999]) == [
        *(str(tmp_path / name) for name in ("server", "app.py")),
        *("./data.db", "gone.py", "x" * 9_999),
    ]


def test_port_and_directory_are_filled_in_and_other_braces_stay():
    command = ["a:{port}", "{directory}/{port}", "${port}", "{{port}}", '{"a": {other}}']
    assert filled(command, port=7, directory=Path("/{port}")) == [
        *("a:7", "/{port}/7", "${port}", "{port}", '{"a": {other}}')
    ]


LATE = """
import pathlib, sys, time, fastapi, uvicorn
app = fastapi.FastAPI()

def commit():
    yield
    for number in range(100):
        pathlib.Path("notes").write_text(str(number))
        time.sleep(0.005)

@app.post("/notes")
def add(_=fastapi.Depends(commit, scope=sys.argv[2])):
    return "stored"

uvicorn.run(app, port=int(sys.argv[1]))
"""


@pytest.mark.timeout(180)
@pytest.mark.parametrize(
    ("scope", "texts"),
    [
        ("request", ["POST /notes: work after the answer", 'scope="function"', "did not behave"]),
        pytest.param(
            "function",
            ["Verdict: the application behaved deterministically in 1 request."],
            marks=pytest.mark.long,
        ),
    ],
)
async def test_the_verdict_names_work_after_the_answer_and_its_remedy_helps(scope, texts):
    flags = ("--dev", "2", "--base-port", "0", "--json")
    command = (sys.executable, "-c", LATE, "{port}", scope)
    async with rendezvous("replicate", *flags, "--", *command) as dev:
        url = json.loads(await dev.stdout.readline())["replicas"][0]["url"]
        assert (await call(url.removeprefix("http://"), "POST /notes")).status == 200
        dev.terminate()
        output = (await dev.stderr.read()).decode()
    assert [text for text in texts if text not in output] == [], output


def test_every_setting_has_a_flag_a_variable_and_a_help_text():
    own = ReplicaConfig.model_fields.keys() - NodeConfig.model_fields.keys()
    described = {param.name for param in replicate.params if getattr(param, "help", None)}
    assert own == {name for name in own if name in described and name.upper() in VARIABLES}
    assert "listen_address" in own <= {param.name for param in replicate.params}
