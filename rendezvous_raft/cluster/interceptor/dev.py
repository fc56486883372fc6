"""Runs several replicas of a command on this machine, each as a process with its own directory."""

from __future__ import annotations

import asyncio
import fcntl
import os
import shlex
import socket
import sys
import time
import tomllib
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self, cast

from rendezvous_raft.base.settings.toml import toml_lines
from rendezvous_raft.cluster.interceptor.application import CANNOT_START, located, reserve_port
from rendezvous_raft.cluster.interceptor.settings import ReplicaConfig
from rendezvous_raft.devcluster.node_process import (
    POLL_INTERVAL_S,
    NodeFailed,
    NodeProcess,
    fetch_readiness,
    fetch_status,
)

HOST = "127.0.0.1"
START_S_MAX = 3_600.0
"""Only a bound: a replica gives up on its application after `app_start_timeout_s`."""
_CONFIG = "replica.toml"
_CHOSEN_BY_DEV = (
    *("name", "region", "members", "join", "app_address", "app_port"),
    *("listen_address", "grpc_address", "http_address", "http_tls", "raft_address"),
)


class Unusable(OSError):
    """The replicas cannot have their directory or a port."""

    def __init__(self, text: str, next_step: str) -> None:
        super().__init__(text)
        self.next_step = next_step


@dataclass(frozen=True, slots=True)
class DevReplica:
    """The addresses, files and interceptor of one replica."""

    url: str
    grpc_address: str
    http_address: str
    config_file: Path
    data_dir: Path
    app_dir: Path
    process: NodeProcess

    async def fetch_state(self) -> dict[str, Any]:
        """Returns what the replica says about its application; nothing if it does not answer."""
        status = await fetch_status(self.http_address)
        return cast("dict[str, Any]", status.get("application", {}))


class DevReplicas:
    """Starts replicas when it is entered, waits until all serve, and stops them at the end.

    An interceptor that exits is not restarted. Entering raises `NodeFailed` or `OSError`.

    Args:
        command: the application.
        directory: gets a subdirectory for each replica. Existing ones continue.
        count: the number of replicas. It must be that of an earlier run in the directory.
        base_port: the port of the first URL, with the others after it. 0 chooses free ports.
        settings: further settings of all replicas, as JSON values.
    """

    def __init__(
        self,
        command: Sequence[str],
        *,
        directory: Path,
        count: int = 3,
        base_port: int = 0,
        settings: Mapping[str, object] | None = None,
    ) -> None:
        self.replicas: list[DevReplica] = []
        self.command = located(command)
        self._directory = directory.absolute()
        self._count = count
        self._base_port = base_port
        self._settings = dict(settings or {})
        self._undo = AsyncExitStack()
        self._members: list[dict[str, str]] = []

    async def __aenter__(self) -> Self:
        async with self._undo:
            self._claim_directory()
            members = self._members = [self._member(number) for number in range(self._count)]
            addresses = [self._listen_address(number) for number in range(self._count)]
            self._undo.push_async_callback(self._stop)
            for member, address in zip(members, addresses, strict=True):
                self.replicas.append(self._prepare(member, address, members))
                await self.replicas[-1].process.start()
            await self._wait_until_all_serve()
            undo = self._undo.pop_all()
        self._undo = undo
        return self

    async def __aexit__(self, *exception: object) -> None:
        await self._undo.aclose()

    async def start_newcomer(self) -> dict[str, str]:
        """Starts one more replica, and returns what `rendezvous cluster add` must know of it."""
        member, address = self._member(len(self.replicas)), self._free_address()
        self._members.append(member)
        self._settings["join"] = True
        self.replicas.append(self._prepare(member, address, self._members))
        await self.replicas[-1].process.start()
        return member

    async def condition_of(self, replica: DevReplica, *, forwards_to: str | None) -> str:
        """Returns whether a replica serves, or why not, in words that follow its name."""
        is_ready, page = await fetch_readiness(replica.http_address)
        if not (replica.process.running or "[+]" in page):
            again = ("rendezvous", "replicate", "-c", str(replica.config_file), "--")
            return f"has exited. To restart it: {shlex.join((*again, *self.command))}"
        if not is_ready:
            return f"is out of service: {failed_checks(page)}"
        return f"differs, and forwards its clients to {forwards_to}" if forwards_to else "serves"

    def _claim_directory(self) -> None:
        """Locks the directory, and checks that a cluster in it has the requested size."""
        directory, other = self._directory, "choose another --data-dir"
        try:
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            lock = self._undo.enter_context((directory / "dev.lock").open("w"))
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise Unusable(f"another --dev runs in {directory}", f"stop it, or {other}") from None
        except OSError as error:
            raise Unusable(f"cannot write to {directory}: {error.strerror}", other) from None
        for data_dir in sorted(directory.glob("replica-*/data"))[:1]:  # later ones may have joined
            count = self._count
            with suppress(OSError, ValueError, KeyError):  # the start writes the file again
                count = len(tomllib.loads(data_dir.with_name(_CONFIG).read_text())["members"])
            if count != self._count:
                text = f"{directory} has the data of --dev {count}"
                raise Unusable(text, f"continue with --dev {count}, or {other}")

    def _free_address(self) -> str:
        while True:
            port = self._undo.enter_context(reserve_port()).getsockname()[1]
            if not 0 <= port - self._base_port < self._count:
                return f"{HOST}:{port}"

    def _listen_address(self, number: int) -> str:
        if not self._base_port:
            return self._free_address()
        port = self._base_port + number
        try:
            socket.create_server((HOST, port)).close()
        except OSError as error:
            text = f"cannot listen on port {port}: {os.strerror(error.errno or 0)}"
            raise Unusable(text, "change --base-port; 0 chooses free ports") from None
        return f"{HOST}:{port}"

    def _member(self, number: int) -> dict[str, str]:
        addresses = {f"{kind}_address": self._free_address() for kind in ("raft", "grpc", "http")}
        return {"name": f"replica-{number + 1}", "region": "local", **addresses}

    def _prepare(
        self, member: dict[str, str], address: str, members: list[dict[str, str]]
    ) -> DevReplica:
        directory = self._directory / member["name"]
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        config_file, data_dir = directory / _CONFIG, directory / "data"
        settings = {
            "drain_timeout_s": 2,
            **self._settings,
            **member,
            "data_dir": str(data_dir),
            "listen_address": address,
            "members": members,
        }
        config_file.write_text(toml_lines(settings), encoding="utf-8")
        program = (sys.executable, "-m", "rendezvous_raft", "replicate", "-c", str(config_file))
        process = NodeProcess(
            name=member["name"],
            command=(*program, "--die-with-parent", str(os.getpid()), "--", *self.command),
            http_address=member["http_address"],
            log_path=directory / "replica.log",
        )
        return DevReplica(
            url=f"http://{address}",
            grpc_address=member["grpc_address"],
            http_address=member["http_address"],
            config_file=config_file,
            data_dir=data_dir,
            app_dir=data_dir / "app",
            process=process,
        )

    async def _wait_until_all_serve(self) -> None:
        deadline_s = time.monotonic() + START_S_MAX
        waiting = [replica.process for replica in self.replicas]
        while waiting:
            await asyncio.sleep(POLL_INTERVAL_S)
            for process in list(waiting):
                is_ready, checks = await fetch_readiness(process.http_address)
                is_hopeless = CANNOT_START in checks
                if is_ready:
                    waiting.remove(process)
                elif is_hopeless or not process.running or time.monotonic() > deadline_s:
                    why = failed_checks(checks) if process.running else "it has exited"
                    text = f"{process.name} does not serve: {why}"
                    raise NodeFailed(text, log_tail=process.log_tail())

    async def _stop(self) -> None:
        await asyncio.gather(*(replica.process.stop() for replica in self.replicas))


def shared_settings(settings: ReplicaConfig) -> dict[str, object]:
    """Returns the settings for `DevReplicas`. Raises `ValueError` for those that it chooses."""
    given = settings.model_dump(mode="json", exclude_unset=True, exclude_none=True)
    if chosen := [name for name in _CHOSEN_BY_DEV if name in given]:
        raise ValueError(f"--dev chooses {', '.join(chosen)} itself")
    if settings.app_template:
        given["app_template"] = str(settings.app_template.absolute())
    return {"check_late_writes": True, **given}


def failed_checks(page: str) -> str:
    """Returns the failed checks of a `/readyz` page in one line, or a text without any as it is."""
    return (
        "; ".join(
            line[3:].replace(" ", ": ", 1) for line in page.splitlines() if line.startswith("[-]")
        )
        or page
    )
