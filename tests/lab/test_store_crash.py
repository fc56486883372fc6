"""A killed datastore can start again at once."""

from __future__ import annotations

import sys

import pytest

from rendezvous_raft.lab.stores.process import StoreProcess

SERVER = """
import os, pathlib, time
reading, writing = os.pipe()
if os.fork():
    time.sleep(60)
else:
    os.setsid()
    os.close(writing)
    pathlib.Path("ready").touch()
    os.read(reading, 1)
    time.sleep(0.3)
    pathlib.Path("ended").touch()
"""
"""Stands in for PostgreSQL, whose backends have their own sessions and outlive the server."""


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
async def test_a_kill_waits_for_the_children_of_the_server(tmp_path):
    async def is_ready():
        return (tmp_path / "ready").exists()

    server = StoreProcess([sys.executable, "-c", SERVER], tmp_path)
    await server.start(is_ready)
    await server.kill()
    assert (tmp_path / "ended").exists()
