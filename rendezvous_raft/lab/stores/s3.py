"""S3 in two "regions", for tests and benchmarks: SeaweedFS servers with asynchronous replication.

`weed filer.sync` follows the changes of the writer's region through a delayed link and copies them
to the other region. This stands in for the cross-region replication of S3.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import re
import secrets
import tempfile
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import aiohttp
import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.process import StoreProcess, find_program
from rendezvous_raft.lab.stores.reusable import ReusableStore, listed
from rendezvous_raft.monitor.probes.aws import THREADS_MAX, AwsCalls
from rendezvous_raft.monitor.probes.s3 import S3Probe
from rendezvous_raft.shims.s3 import MarkedPut, locate

ONE_VOLUME = "[master.volume_growth]\ncopy_1 = 1\n"
"""Lets the first write to a bucket create one volume instead of seven."""
PORTS = (
    *("s3.port", "filer.port", "filer.port.grpc", "master.port", "master.port.grpc"),
    *("volume.port", "volume.port.grpc", "s3.port.grpc", "s3.port.iceberg"),
)
ANSWER_TIMEOUT_S = 30
AWS_REGION = "us-east-1"
KEYS = re.compile("<Key>(.*?)</Key>")
"""Finds the keys in a list of objects. Keys of posts contain nothing that XML escapes."""
_KEY = "rendezvous"


class S3Store(ReusableStore):
    """Two SeaweedFS servers whose files are in `directory`. They accept writes after 10 s."""

    name = "s3"

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, **options)
        self._secret = secrets.token_hex(16)
        self._clients: dict[str, Any] = {}
        self._reader: aiohttp.ClientSession

    def client(self, region: str) -> Any:
        """Returns the S3 client of a region."""
        return self._clients[region]

    async def read(self, region: str, post_id: str) -> bytes | None:
        """Returns the post as a reader in the region sees it now, None if it is not there."""
        get = partial(self._clients[region].get_object, Bucket=self.space, Key=post_id)
        try:
            return await asyncio.to_thread(lambda: get()["Body"].read())
        except ClientError as error:
            if error.response["Error"]["Code"] in {"NoSuchKey", "NoSuchBucket"}:
                return None
            raise GeoStoreError(f"region {region!r} does not answer: {error}") from error
        except BotoCoreError as error:
            raise GeoStoreError(f"region {region!r} does not answer: {error}") from error

    def make_probe(self, region: str) -> S3Probe:
        """Returns a probe that asks only the region's own server."""
        return S3Probe(AwsCalls(self._new_client(region), "s3", self.space))

    def probe_settings(self, region: str) -> Mapping[str, object]:
        """See `GeoStore.probe_settings`."""
        url = f"http://{self.address(region)}"
        return {"kind": "s3", "endpoints": [f"s3://{self.space}?region={AWS_REGION}&url={url}"]}

    def locator(self, post_id: str) -> bytes:
        """Returns the key of a post."""
        return locate(post_id)

    @property
    def probe_environment(self) -> Mapping[str, str]:
        """The credentials."""
        return {"AWS_ACCESS_KEY_ID": _KEY, "AWS_SECRET_ACCESS_KEY": self._secret}

    async def stored_bytes(self) -> int:
        """Returns the size of all objects and markers with their metadata."""
        try:
            return await asyncio.to_thread(self._measure)
        except (BotoCoreError, ClientError) as error:
            raise GeoStoreError(f"the bucket cannot be measured: {error}") from error

    def _measure(self) -> int:
        client, total = self._clients[self.writer_region], 0
        for page in client.get_paginator("list_objects_v2").paginate(Bucket=self.space):
            for entry in page.get("Contents", ()):
                found = client.head_object(Bucket=self.space, Key=entry["Key"])
                names_and_values = itertools.chain(*found["Metadata"].items())
                total += len(entry["Key"]) + entry["Size"] + sum(map(len, names_and_values))
        return total

    async def _start(self) -> None:
        self._reader = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(ANSWER_TIMEOUT_S))
        self._stack.push_async_callback(self._reader.close)
        writer, other = (SeaweedServer(self._directory / one, self._secret) for one in self.regions)
        starts = []
        for region, server in zip(self.regions, (writer, other), strict=True):
            self._stack.push_async_callback(server.stop)
            await self._open_gate(region, server.s3_port)
            self._clients[region] = self._new_client(region)
            self._stack.callback(self._clients[region].close)
            starts.append(server.process.start(partial(self._answers, region)))
        await asyncio.gather(*starts)
        await self._link_to(writer.filer_grpc_port)
        sync = StoreProcess(
            [
                *(find_program("weed", "seaweedfs"), "filer.sync", "-isActivePassive"),
                *("-a", f"{LOOPBACK}:{writer.filer_port}.{self.link.port}"),
                *("-b", f"{LOOPBACK}:{other.filer_port}.{other.filer_grpc_port}"),
                *("-a.path", "/buckets", "-b.path", "/buckets", "-a.filerProxy", "-b.filerProxy"),
            ],
            self._directory / "sync",
        )
        self._stack.push_async_callback(sync.kill)
        await sync.start(_at_once)

    async def _create_space(self) -> None:
        client = self._clients[self.writer_region]
        await asyncio.to_thread(client.create_bucket, Bucket=self.space)

    async def _find_posts(self, post_ids: list[str]) -> list[str]:
        # boto3 needs so much CPU time for each request that it would disturb the measurement.
        url = f"http://{self.address(self.regions[1])}/{self.space}"
        options = {"list-type": "2", "start-after": min(post_ids)[:-1]}
        try:
            async with self._reader.get(url, params=options, raise_for_status=True) as answer:
                found = KEYS.findall(await answer.text())
        except (aiohttp.ClientError, TimeoutError) as error:
            raise GeoStoreError(f"the other region does not answer: {error!r}") from error
        return sorted(set(found) & set(post_ids))

    async def _write(self, post_id: str, body: bytes, branch_id: str | None) -> None:
        client = self._clients[self.writer_region]
        if branch_id is None:
            put = partial(client.put_object, Bucket=self.space, Key=post_id, Body=body)
        else:
            marked = MarkedPut(client, self.space, post_id, body, {})
            put = partial(marked.run, listed(branch_id), new=False, make_room=list)
        try:
            await asyncio.to_thread(put)
        except (BotoCoreError, ClientError) as error:
            raise GeoStoreError(f"the post may not have been written: {error}") from error

    def _new_client(self, region: str) -> Any:
        return boto3.client(
            "s3",
            endpoint_url=f"http://{self.address(region)}",
            region_name=AWS_REGION,
            aws_access_key_id=_KEY,
            aws_secret_access_key=self._secret,
            config=Config(
                retries={"total_max_attempts": 3},
                read_timeout=ANSWER_TIMEOUT_S,
                max_pool_connections=THREADS_MAX,
            ),
        )

    async def _answers(self, region: str) -> bool:
        try:
            await asyncio.to_thread(self._clients[region].list_buckets)
        except (BotoCoreError, ClientError):
            return False
        return True


class SeaweedServer:
    """One SeaweedFS server with an S3 gateway, and its files."""

    def __init__(self, directory: Path, secret: str) -> None:
        directory.mkdir(mode=0o700)
        credentials = {"accessKey": _KEY, "secretKey": secret}
        identity = {"name": _KEY, "credentials": [credentials], "actions": ["Admin"]}
        anybody = {"name": "anonymous", "actions": ["List"]}
        (directory / "s3.json").write_text(json.dumps({"identities": [identity, anybody]}))
        (directory / "master.toml").write_text(ONE_VOLUME)
        self._ports = free_ports(len(PORTS))
        self.s3_port, self.filer_port, self.filer_grpc_port = self._ports[:3]
        command = [
            *(find_program("weed", "seaweedfs"), "server", "-filer", "-s3", "-s3.config=s3.json"),
            *(f"-dir={directory}", f"-ip={LOOPBACK}", f"-ip.bind={LOOPBACK}"),
            *(f"-{name}={port}" for name, port in zip(PORTS, self._ports, strict=True)),
            *("-master.volumeSizeLimitMB=64", "-volume.max=1000", "-s3.allowEmptyFolder=true"),
        ]
        self.process = StoreProcess(command, directory)

    async def stop(self) -> None:
        """Kills the server, whose data nobody needs, and removes the sockets that it leaves."""
        await self.process.kill()
        _remove_sockets(self._ports)


def _remove_sockets(ports: list[int]) -> None:
    for port in ports:
        for socket in Path(tempfile.gettempdir()).glob(f"seaweedfs-*-{port}.sock"):
            socket.unlink()


async def _at_once() -> bool:
    return True
