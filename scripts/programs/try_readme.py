"""Runs each command of the README in a new clone, as an ordinary user. See scripts/try_readme.

A command gets only the steps that the README puts before it. The commands of one code block share
a clone only if they protect an application, because each of those needs the one before.
"""

from __future__ import annotations

import argparse
import os
import pwd
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
STEP_S_MAX = 3_600
STOP_S_MAX = 60
"""After these times, a command counts as hanging: in all, and after Ctrl-C."""
SERVERS = {
    "rendezvous dev": "Press Ctrl-C",
    "scripts/ec2 simulate": "Ctrl-C ends",
    "rendezvous run gunicorn": "The shop has read b'Hello!'",
    "redis-server": "Ready to accept connections",
}
"""The commands that run until Ctrl-C, and what each prints once it works."""
INHERITED = re.compile(r"PYTHON|LANG|LC_.*|PIP_.*|SSL_CERT_.*|.*_CA_BUNDLE|(?i:.*_proxy)")
"""The variables with which a user finds Python and the package index."""
ACTIVATE = ". .venv/bin/activate"
SMALLEST_ENVIRONMENT = ("scripts/test --version", ACTIVATE)
"""Of the README's first two commands, `scripts/test` installs less."""
APPLICATION_ENVIRONMENT = (
    "bash -o pipefail -c '. scripts/_environment.sh && new_venv ~/venv'",
    ". ~/venv/bin/activate",
    "pip install --quiet --constraint constraints.txt flask gunicorn redis",
)
APPLICATION_DIRECTORY = (
    "cd ~",
    "redis-server --bind 127.0.0.1 --port $PRIMARY_PORT --repl-diskless-sync-delay 0",
    "redis-server --bind 127.0.0.1 --port $REPLICA_PORT --replicaof 127.0.0.1 $PRIMARY_PORT",
    "sh -c 'until redis-cli -p $REPLICA_PORT role | grep -qx connected; do sleep 1; done'",
)
SHOP = """
import os
from flask import Flask
from redis import Redis

application = Flask(__name__)

@application.post("/")
def post():
    Redis.from_url(os.environ["PRIMARY_URL"]).set("post", "Hello!")
    return Redis.from_url(os.environ["REPLICA_URL"]).get("post")

print("The shop has read", application.test_client().post("/").data)
"""
"""Stands in for the reader's application."""


@dataclass(frozen=True)
class Example:
    """Something that the README tells its reader to run, and the shell commands that try it."""

    name: str
    steps: tuple[str, ...]


class StepFailed(Exception):
    """A command has failed. The message has the end of its output."""


def examples_of(readme: str) -> list[Example]:
    """Returns the examples in the code blocks, and in table cells that contain only code."""
    examples: list[Example] = []
    installation: list[str] = []
    commands = re.findall(r"(?m)\| `([^`]+)` \|$", readme)
    for language, block in re.findall(r"(?ms)^```(\w*)\n(.*?)^```", readme):
        lines = [kept for line in block.splitlines() if (kept := re.sub(r"(^| +)#.*", "", line))]
        steps: tuple[str, ...]
        if language == "python":
            steps = (*SMALLEST_ENVIRONMENT, "rendezvous dev", f"python - <<'END'\n{block}END")
            examples.append(Example("the Python program", steps))
        elif "$PRIMARY_URL" in block:
            steps = (*APPLICATION_ENVIRONMENT, *installation, *APPLICATION_DIRECTORY, *lines)
            examples.append(Example("; ".join(installation + lines), steps))
            commands = [one for one in commands if one not in installation]
        else:
            installation += [line for line in lines if line.startswith("pip ")]
            commands += lines
    for command in sorted(set(commands) - {ACTIVATE}):
        before = () if command.startswith("scripts/") else SMALLEST_ENVIRONMENT
        examples.append(Example(command, (*before, command)))
    return examples


def try_example(example: Example, root: Path) -> None:
    """Runs the steps in a new clone of `root`, with a new home directory.

    Raises:
        StepFailed: A step has failed or hangs, or a server did not stop cleanly at Ctrl-C.
    """
    with tempfile.TemporaryDirectory(prefix="readme-") as directory, ExitStack() as servers:
        home, shell_state = Path(directory), ""
        options = _new_user(home, root)
        for number, step in enumerate(example.steps):
            if step.startswith((". ", "cd ", "export ")):
                shell_state += f"{step}\n"
            else:
                servers.enter_context(_run(step, shell_state, home / f"{number}.log", options))


def _new_user(home: Path, root: Path) -> dict[str, Any]:
    """Fills a home directory, and returns the options of `Popen` for the commands of its user."""
    # With hard links, `chown` would also give away the files of the original.
    clone = ["git", "-c", "advice.detachedHead=false", "clone", "--quiet", "--no-hardlinks"]
    subprocess.run([*clone, str(root), str(home / "clone")], check=True)
    (home / "shop").mkdir()
    (home / "shop" / "wsgi.py").write_text(SHOP, encoding="utf-8")
    variables = {name: text for name, text in os.environ.items() if INHERITED.fullmatch(name)}
    path = [one for one in os.get_exec_path() if not os.access(f"{one}/../pyvenv.cfg", os.F_OK)]
    variables |= {"HOME": str(home), "PATH": os.pathsep.join(path), "PYTHONUNBUFFERED": "1"}
    with ExitStack() as listeners:
        for name in ("PRIMARY", "REPLICA"):
            port = listeners.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1]
            variables |= {f"{name}_PORT": str(port), f"{name}_URL": f"redis://127.0.0.1:{port}"}
    options: dict[str, Any] = {"cwd": home / "clone", "env": variables}
    if os.geteuid() == 0:
        user = pwd.getpwnam("nobody")
        subprocess.run(["chown", "-hR", f"{user.pw_uid}:{user.pw_gid}", home], check=True)
        options |= {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
    return options


@contextmanager
def _run(step: str, shell_state: str, log: Path, options: dict[str, Any]) -> Iterator[None]:
    """Runs a command to its end, or a server until the block ends."""
    ready = next((text for start, text in SERVERS.items() if step.startswith(start)), "")

    def failure(reason: str) -> StepFailed:
        return StepFailed(f"`{step}` {reason}:\n{log.read_text('utf-8', 'replace')[-20_000:]}")

    with log.open("wb") as output:
        process = subprocess.Popen(
            ["bash", "-ec", shell_state + (f"exec {step}" if ready else step)],
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
            **options,
        )
    try:
        deadline_s = time.monotonic() + STEP_S_MAX
        while process.poll() is None and not (ready and ready.encode() in log.read_bytes()):
            if time.monotonic() > deadline_s:
                raise failure(f"has not finished within {STEP_S_MAX} s")
            time.sleep(0.05)
        if process.returncode != (None if ready else 0):
            raise failure(f"ended with status {process.returncode}")
        yield
    finally:
        _stop(process)
    if process.returncode:
        raise failure(f"ended with status {process.returncode} at Ctrl-C")


def _stop(process: subprocess.Popen[bytes]) -> None:
    for number in (signal.SIGINT, signal.SIGKILL):
        if process.poll() is None:
            os.killpg(process.pid, number)
            with suppress(subprocess.TimeoutExpired):
                process.wait(STOP_S_MAX)


def main(arguments: Sequence[str], root: Path = ROOT) -> int:
    """Tries the chosen examples, also after a failure, and returns the exit status."""
    parser = argparse.ArgumentParser(prog="scripts/try_readme")
    parser.add_argument("texts", nargs="*", metavar="TEXT")
    parser.add_argument("--list", action="store_true")
    asked = parser.parse_args(arguments)
    readme = subprocess.check_output(["git", "show", "HEAD:README.md"], cwd=root, encoding="utf-8")
    examples, texts = examples_of(readme), asked.texts or [""]
    for text in texts:
        if not any(text in one.name for one in examples):
            parser.error(f"no command of README.md contains {text!r}; --list prints them")
    # A background job ignores Ctrl-C, and its children would inherit that.
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    failed = []
    for example in (one for one in examples if any(text in one.name for text in texts)):
        print(example.name, flush=True)
        if asked.list:
            continue
        began_s = time.monotonic()
        try:
            try_example(example, root)
        except StepFailed as error:
            failed.append(example.name)
            print(error, flush=True)
        else:
            print(f"  ok ({time.monotonic() - began_s:.0f} s)", flush=True)
    for name in failed:
        print(f"FAILED: {name}")
    return int(bool(failed))


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
