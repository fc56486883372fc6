"""MongoDB in two "regions", for tests and benchmarks: a primary and a secondary.

The secondary is a real member of the replica set. It reads the oplog of the primary through a
delayed link, and it has no vote, so the primary acknowledges writes alone.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from pymongo import AsyncMongoClient
from pymongo.errors import PyMongoError

from rendezvous_raft.devcluster.topology import LOOPBACK, free_ports
from rendezvous_raft.lab.stores.geo import GeoStoreError
from rendezvous_raft.lab.stores.process import StoreProcess, find_program
from rendezvous_raft.lab.stores.reusable import ReusableStore, listed
from rendezvous_raft.monitor.ports import Probe
from rendezvous_raft.monitor.probes.mongodb import MongoDbProbe
from rendezvous_raft.protocol.markers import MARKER_TABLE, MONGODB_INDEX, ListedBranch
from rendezvous_raft.shims.mongodb import Update, run_async

ANSWER_TIMEOUT_MS = 5_000
PRIMARY_POLL_INTERVAL_S = 0.05
DATABASE = "blog"
_SET = "rendezvous"


class MongoDbStore(ReusableStore):
    """Two mongod processes whose files are in `directory`."""

    name = "mongodb"
    server_options: tuple[str, ...] = ()
    """Further options of mongod."""

    def __init__(self, directory: Path, **options: Any) -> None:
        super().__init__(directory, **options)
        self._clients: dict[str, AsyncMongoClient[Any]] = {}

    def uri(self, region: str) -> str:
        """Returns the URI of the current collection on the member of a region."""
        return f"mongodb://{self.address(region)}/{DATABASE}.{self.space}"

    async def read(self, region: str, post_id: str) -> bytes | None:
        """Returns the post as a reader in the region sees it now, None if it is not there."""
        try:
            found = await self._clients[region][DATABASE][self.space].find_one({"_id": post_id})
        except PyMongoError as error:
            raise GeoStoreError(f"region {region!r} does not answer: {error}") from error
        return found["body"] if found else None

    def make_probe(self, region: str) -> Probe:
        """Returns a probe that asks only the member of the region."""
        return MongoDbProbe([self.uri(region)])

    def probe_settings(self, region: str) -> Mapping[str, object]:
        """See `GeoStore.probe_settings`."""
        return {"kind": "mongodb", "endpoints": [self.uri(region)]}

    async def stored_bytes(self) -> int:
        """Returns the size of posts and markers before compression, and of their indexes."""
        database = self._clients[self.writer_region][DATABASE]
        try:
            names = {self.space, MARKER_TABLE}.intersection(await database.list_collection_names())
            found = [await database.command("collStats", name) for name in names]
        except PyMongoError as error:
            raise GeoStoreError(f"the collection cannot be measured: {error}") from error
        return sum(int(one["size"] + one["totalIndexSize"]) for one in found)

    async def _start(self) -> None:
        ports = free_ports(2)
        for region, port in zip(self.regions, ports, strict=True):
            directory = self._directory / region
            server = StoreProcess(
                [
                    *(find_program("mongod", "mongodb"), "--replSet", _SET, "--nounixsocket"),
                    *("--dbpath", str(directory), "--port", str(port), "--bind_ip", LOOPBACK),
                    *("--oplogSize", "64", "--wiredTigerCacheSizeGB", "0.25"),
                    *self.server_options,
                ],
                directory,
            )
            self._stack.push_async_callback(server.kill)
            client = _connect(await self._open_gate(region, port))
            self._clients[region] = client
            self._stack.push_async_callback(client.close)
            await server.start(partial(_answers, client))
        await self._link_to(ports[0])
        # The secondary finds the primary at the address of the link.
        members = [
            {"_id": 0, "host": self.link.address},
            {"_id": 1, "host": f"{LOOPBACK}:{ports[1]}", "priority": 0, "votes": 0},
        ]
        primary = self._clients[self.writer_region]
        await primary.admin.command("replSetInitiate", {"_id": _SET, "members": members})

    async def _create_space(self) -> None:
        posts = self._clients[self.writer_region][DATABASE][self.space]
        while True:
            with suppress(PyMongoError):  # the election is not over
                await posts.create_index(MONGODB_INDEX, sparse=True)
                return
            await asyncio.sleep(PRIMARY_POLL_INTERVAL_S)

    async def _find_posts(self, post_ids: list[str]) -> list[str]:
        posts = self._clients[self.regions[1]][DATABASE][self.space]
        try:
            found = await posts.find({"_id": {"$in": post_ids}}, {"_id": 1}).to_list()
        except PyMongoError as error:
            raise GeoStoreError(f"the secondary does not answer: {error}") from error
        return [post["_id"] for post in found]

    async def _write(self, post_id: str, body: bytes, branch_id: str | None) -> None:
        posts = self._clients[self.writer_region][DATABASE][self.space]
        post = {"_id": post_id, "body": body}
        try:
            if branch_id is None:
                await posts.replace_one({"_id": post_id}, post, upsert=True)
            else:
                await run_async(Update.replace(post), posts, listed(branch_id), _keep)
        except PyMongoError as error:
            raise GeoStoreError(f"the post may not have been written: {error}") from error


async def _keep(branches: list[ListedBranch]) -> list[ListedBranch]:
    return branches


def _connect(address: str) -> AsyncMongoClient[Any]:
    return AsyncMongoClient(
        f"mongodb://{address}",
        directConnection=True,
        readConcernLevel="majority",  # like the monitors: no later failover can undo what is read
        serverSelectionTimeoutMS=ANSWER_TIMEOUT_MS,
    )


async def _answers(client: AsyncMongoClient[Any]) -> bool:
    with suppress(PyMongoError):
        await client.admin.command("ping")
        return True
    return False
