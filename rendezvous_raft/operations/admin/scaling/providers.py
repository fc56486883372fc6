"""Starts and stops the processes of a shard. Both can be repeated, also after a crash."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

from rendezvous_raft.base.settings.addresses import Address

COMMAND_TIMEOUT_S = 1_800.0
"""Time for a provider to create machines and to install them."""
LOCAL_TIMEOUT_S = 120.0
POLL_INTERVAL_S = 0.1


class Provider(Protocol):
    """Runs shards on a platform. Its methods raise `OSError` if they fail."""

    async def start(self, shard: str) -> Sequence[str]:
        """Starts a shard unless it runs, and returns the gRPC addresses of its nodes."""
        ...

    async def stop(self, shard: str) -> None:
        """Stops a shard and deletes its data, if it exists."""
        ...


@dataclass(frozen=True, slots=True)
class CommandProvider:
    """Runs `COMMAND start SHARD` and `COMMAND stop SHARD`, without a shell.

    The last line that `start` prints has the addresses, separated by commas.
    """

    command: Sequence[str]

    async def start(self, shard: str) -> Sequence[str]:
        """See `Provider`."""
        *_, last = ["", *(await self._run("start", shard)).strip().splitlines()]
        try:
            return [str(Address.parse(address)) for address in last.split(",")]
        except ValueError as error:
            raise ChildProcessError(f"the last line of `start {shard}` {error}") from None

    async def stop(self, shard: str) -> None:
        """See `Provider`."""
        await self._run("stop", shard)

    async def _run(self, *words: str) -> str:
        process = await asyncio.create_subprocess_exec(
            *self.command,
            *words,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            start_new_session=True,
        )
        try:
            output, _ = await asyncio.wait_for(process.communicate(), COMMAND_TIMEOUT_S)
        finally:
            if process.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGTERM)
                await process.wait()
        if process.returncode:
            name = " ".join((self.command[0], *words))
            raise ChildProcessError(f"`{name}` ended with exit status {process.returncode}")
        return output.decode(errors="replace")


@dataclass(frozen=True, slots=True)
class LocalProvider:
    """Runs each shard as a `rendezvous dev` that outlives the scaler. For trials, without TLS.

    The directory of a shard has its data and the `pid` of that command, which holds a lock on this
    file as long as it runs. `SHARD.json` beside it is for Prometheus' `file_sd_configs`.
    """

    directory: Path
    nodes: int = 3
    cluster: str = "dev"
    """The label `cluster` of the home shard."""

    async def start(self, shard: str) -> Sequence[str]:
        """See `Provider`."""
        own = self.directory / shard
        own.mkdir(mode=0o700, parents=True, exist_ok=True)
        with _lock(own) as lock:
            if lock is not None:
                self._launch(own, lock)
        async with asyncio.timeout(LOCAL_TIMEOUT_S):
            while not (text := (own / "ready.json").read_text("utf-8")).endswith("\n"):
                if not _runs(own):
                    raise ChildProcessError(f"{shard} did not start; see {own / 'dev.log'}")
                await asyncio.sleep(POLL_INTERVAL_S)
        nodes = json.loads(text)["nodes"]
        labels = {"cluster": f"{self.cluster}/{shard}", "role": "node"}
        targets = [
            {"targets": [n["http"]], "labels": {**labels, "node": n["name"], "region": n["region"]}}
            for n in nodes
        ]
        (own / "targets.part").write_text(json.dumps(targets), "utf-8")
        (own / "targets.part").replace(self.directory / f"{shard}.json")
        return [node["grpc"] for node in nodes]

    async def stop(self, shard: str) -> None:
        """See `Provider`."""
        own = self.directory / shard
        if not own.exists():
            return
        if _runs(own):
            with contextlib.suppress(ProcessLookupError):
                os.kill(int((own / "pid").read_text("ascii")), signal.SIGTERM)
        async with asyncio.timeout(LOCAL_TIMEOUT_S):
            while _runs(own):  # noqa: ASYNC110 - it may be the child of an earlier scaler
                await asyncio.sleep(POLL_INTERVAL_S)
        (self.directory / f"{shard}.json").unlink(missing_ok=True)
        shutil.rmtree(own)

    def _launch(self, own: Path, lock: int) -> None:
        # The shell writes its own pid, so a scaler that dies now leaves no unknown process.
        script = 'echo $$ >"$0/pid"; exec "$@" >"$0/ready.json" 2>>"$0/dev.log"'
        dev = (sys.executable, "-m", "rendezvous_raft", "dev", "--no-store", "--restart", "--json")
        place = ("--nodes", str(self.nodes), "--base-port", "0", "--data-dir", str(own))
        (own / "ready.json").write_bytes(b"")
        subprocess.run(  # noqa: S603 - the words are ours
            ("/bin/sh", "-c", '"$@" &', "sh", "/bin/sh", "-c", script, str(own), *dev, *place),
            env={key: text for key, text in os.environ.items() if "RENDEZVOUS_" not in key},
            stdin=subprocess.DEVNULL,
            pass_fds=(lock,),
            start_new_session=True,
            check=False,
        )


def _runs(own: Path) -> bool:
    with _lock(own) as lock:
        return lock is None


@contextlib.contextmanager
def _lock(own: Path) -> Iterator[int | None]:
    """Provides the locked file of a shard, or None while the shard holds the lock."""
    with (own / "pid").open("ab") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            yield None
        else:
            yield file.fileno()
