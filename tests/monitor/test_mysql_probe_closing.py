"""A monitor leaves no connection to MySQL open. The driver's connection is a stand-in."""

from __future__ import annotations

import asyncio
import socket
import threading
from unittest.mock import MagicMock

import pymysql
import pytest
from support.waiting import until

from rendezvous_raft.monitor.probes.mysql import MysqlServer

pytestmark = pytest.mark.slow  # The quick tests have no driver.


async def test_a_close_that_is_cancelled_during_a_slow_login_still_disconnects(monkeypatch):
    connection, may_answer = MagicMock(), threading.Event()
    connection.connect.side_effect = lambda _: may_answer.wait()
    monkeypatch.setattr(pymysql, "connect", lambda **_: connection)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = MysqlServer(f"mysql://app@127.0.0.1:{listener.getsockname()[1]}/app")
        running, closing = map(asyncio.create_task, (server.run("SELECT 1"), server.close()))
        await asyncio.sleep(0)
        closing.cancel()
        await asyncio.wait([closing])
        may_answer.set()
        await running
        connection.connect.call_args.args[0].close()
    await until(lambda: connection.close.called)
