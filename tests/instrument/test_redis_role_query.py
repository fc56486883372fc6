"""Which lost connections count as a proxy's refusal of INFO. The connection is a stand-in."""

from __future__ import annotations

import pytest
import redis

from rendezvous_raft.instrument.redis.borrowed_connection import BorrowedConnection
from rendezvous_raft.instrument.redis.server_role import RoleQuery

INFO, PONG, LOST, SILENT = b"role:slave", b"PONG", redis.ConnectionError, redis.TimeoutError


class Connection:
    def __init__(self, answers):
        self.answers = list(answers)

    def send_packed_command(self, _):
        assert self.answers, "one command too many"

    def read_response(self, **_):
        if isinstance(answer := self.answers.pop(0), bytes):
            return answer
        raise answer

    def disconnect(self):
        pass


@pytest.mark.parametrize(
    "calls",
    [
        pytest.param([[LOST, PONG, INFO], [INFO]], id="one lost connection"),
        pytest.param([[LOST, LOST], [INFO]], id="a server that is down"),
        pytest.param([[INFO], [LOST, PONG, LOST], [INFO]], id="a flaky network"),
        pytest.param([[INFO], [SILENT], [INFO]], id="a frozen server"),
        pytest.param([[LOST, PONG, LOST], []], id="a proxy that hangs up"),
    ],
)
async def test_only_a_proxy_that_never_answers_info_is_not_asked_again(calls):
    query = RoleQuery()
    for answers in calls:
        role = await query.ask(BorrowedConnection(connection := Connection(answers)))
        assert (role.is_replica, connection.answers) == (INFO in answers, [])
