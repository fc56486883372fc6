"""Runs containers as processes of this machine, because tests have no container engine.

Each container gets its own loopback address. Where its command, variables or files name a
container, they get the address of that one. So all of them can use the ports that they are written
for.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import pytest
import requests
from requests.adapters import HTTPAdapter
from urllib3 import Retry

_DOCKERFILE = (Path(__file__).resolve().parents[3] / "Dockerfile").read_text(encoding="utf-8")
IMAGE_ENTRYPOINT, IMAGE_COMMAND = (
    json.loads(re.findall(rf"^{word} (.*)$", _DOCKERFILE, re.MULTILINE)[0])
    for word in ("ENTRYPOINT", "CMD")
)
IMAGE_VARIABLES = dict(re.findall(r"(RENDEZVOUS_\w+)=(\S+)", _DOCKERFILE))
PROGRAMS = {
    "rendezvous": [sys.executable, "-m", "rendezvous_raft"],
    "python": [sys.executable],
}
SECONDS = 90.0


@dataclass(frozen=True)
class Container:
    """What an engine needs to know about a container."""

    host: str
    """The name under which others reach it."""
    command: Sequence[str]
    environment: Mapping[str, str] = field(default_factory=dict)
    files: Mapping[str, str] = field(default_factory=dict)
    """Texts of files, by their path in the container."""
    directories: Sequence[str] = ()
    """Directories that the container can write to."""


class Machine:
    """Runs containers. Their files are in `root`."""

    def __init__(self, root: Path, containers: Sequence[Container]) -> None:
        self._root = root
        self._containers = {container.host: container for container in containers}
        self._processes: dict[str, subprocess.Popen[bytes]] = {}
        unique = os.getpid()
        if sys.platform != "linux":  # elsewhere, only 127.0.0.1 is a loopback address
            pytest.skip("needs Linux")
        network = f"127.{1 + unique % 250}.{unique // 250 % 250}"
        self.addresses = {
            host: f"{network}.{number}" for number, host in enumerate(self._containers, start=1)
        }
        for host, container in self._containers.items():
            for directory in container.directories:
                self._path(host, directory).mkdir(parents=True)
            for name, text in container.files.items():
                self._path(host, name).parent.mkdir(parents=True, exist_ok=True)
                self._path(host, name).write_text(self._here(host, text), encoding="utf-8")
                self._path(host, name).chmod(0o440)  # like a Secret

    def start(self, *hosts: str) -> None:
        """Starts containers, by default all of them. Their output goes to files."""
        for host in hosts or self._containers:
            with (self._root / f"{host}.log").open("ab") as log:
                self._processes[host] = subprocess.Popen(
                    self._command(host, self._containers[host].command),
                    env=self._environment(host),
                    stdout=log,
                    stderr=log,
                )

    def stop(self) -> dict[str, int]:
        """Stops all containers, and returns the exit status of each."""
        for process in self._processes.values():
            process.terminate()
        try:
            return {host: process.wait(SECONDS) for host, process in self._processes.items()}
        finally:
            for process in self._processes.values():
                process.kill()
                process.wait()

    def execute(self, host: str, command: str | Sequence[str]) -> subprocess.CompletedProcess[str]:
        """Runs a command in a container, like `docker exec` and `kubectl exec`."""
        words = shlex.split(command) if isinstance(command, str) else command
        default = {"RENDEZVOUS_ENDPOINTS": f"{self.addresses[host]}:7600"}
        return subprocess.run(
            self._command(host, words),
            env={**default, **self._environment(host)},
            capture_output=True,
            text=True,
            check=False,
            timeout=SECONDS,
        )

    def wait_until_ready(self, *hosts: str, path: str = "/readyz") -> None:
        """Waits until containers answer with status 200 on their port 7601."""
        retries = Retry(
            total=None, status=600, connect=600, status_forcelist=[503], backoff_max=0.2
        )
        with requests.Session() as session:
            session.mount("http://", HTTPAdapter(max_retries=retries.new(backoff_factor=0.1)))
            for host in hosts:
                try:
                    session.get(f"http://{self.addresses[host]}:7601{path}", timeout=SECONDS)
                except requests.RequestException as error:
                    raise AssertionError(self.logs()) from error

    def logs(self) -> str:
        """Returns the end of what each container has written."""
        return "\n".join(
            f"--- {log.stem}\n{log.read_text(encoding='utf-8')[-1_500:]}"
            for log in sorted(self._root.glob("*.log"))
        )

    def _command(self, host: str, words: Sequence[str]) -> list[str]:
        program, *arguments = (self._here(host, word) for word in words)
        if program == "tini":
            _, program, *arguments = arguments
        if program == "sh":
            python = shlex.join(PROGRAMS["rendezvous"])
            arguments = [word.replace("exec rendezvous", f"exec {python}") for word in arguments]
        if program == "redis-server":
            arguments = [self.addresses.get(word, word) for word in arguments]
            arguments += ["--bind", self.addresses[host], "--dir", str(self._root)]
            arguments += ["--repl-diskless-sync-delay", "0"]  # do not wait for more replicas
        if program == "redis-cli":
            arguments = ["-h", self.addresses[host], *arguments]
        return [*PROGRAMS.get(program, [program]), *arguments]

    def _environment(self, host: str) -> dict[str, str]:
        inherited = {k: v for k, v in os.environ.items() if not k.startswith("RENDEZVOUS_")}
        own = {**IMAGE_VARIABLES, **self._containers[host].environment}
        return {**inherited, **{name: self._here(host, text) for name, text in own.items()}}

    def _path(self, host: str, path: str) -> Path:
        return self._root / host / path.lstrip("/")

    def _here(self, host: str, text: str) -> str:
        """Replaces names and paths by those that stand for them on this machine."""
        container = self._containers[host]
        for path in (*container.files, *container.directories):
            text = text.replace(path, str(self._path(host, path)))
        for name, address in self.addresses.items():
            text = re.sub(rf"(?<![\w.-]){re.escape(name)}(?=:\d)", address, text)
        return re.sub(r"127\.0\.0\.1|\b0\.0\.0\.0", self.addresses[host], text)
