"""The server for users' tests: its clients, its clock, and what a test can do to it."""

from __future__ import annotations

import asyncio
import multiprocessing
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from rendezvous_raft import (
    AlreadyExists,
    AsyncClient,
    Client,
    CloseSpec,
    InternalError,
    InvalidArgument,
    OutcomeUnknown,
    RequestExpired,
    RequestNotFound,
    Status,
    SubscriptionEventKind,
    Unavailable,
    WaitOutcome,
)
from rendezvous_raft.base.system.installation import install_command
from rendezvous_raft.testing import RecordedCall, TestServer

WAYS = ["direct", "port"]


@pytest.fixture
def server() -> Iterator[TestServer]:
    with TestServer() as server:
        yield server


@pytest.fixture(params=WAYS)
def client(server: TestServer, request: pytest.FixtureRequest) -> Iterator[Client]:
    """A client that reaches the server in one of the two ways."""
    direct = request.param == "direct"
    with server.client("us") if direct else Client(server.address, region="us") as client:
        yield client


@pytest.fixture(params=WAYS)
def new_async_client(
    server: TestServer, request: pytest.FixtureRequest
) -> Callable[[], AsyncClient]:
    """Makes an asynchronous client that reaches the server in one of the two ways."""
    if request.param == "direct":
        return lambda: server.async_client("us")
    return lambda: AsyncClient(server.address, region="us")


# Clients


def test_a_client_gets_what_a_node_answers(server: TestServer, client: Client) -> None:
    with client.request("r1"):
        branch = client.register_branch("posts", regions=["eu", "us"], branch_id="b1")
        assert (branch.request_id, branch.branch_id) == ("r1", "b1")
        assert client.check_request(service="posts").status is Status.OPEN
        closed = client.close_branches([CloseSpec("b1", "us"), CloseSpec("b2", "us")])
        assert [result.closed for result in closed.results] == [True, False]
        assert client.wait_request(service="posts").outcome is WaitOutcome.IMMEDIATE
    assert [summary.request_id for summary in client.iter_requests()] == ["r1"]
    # The node also writes to its state by itself, every second.
    assert 0 < branch.revision < client.cluster_status().revision <= client.digest().revision


def test_a_client_gets_the_errors_of_a_node(server: TestServer, client: Client) -> None:
    branch = client.register_branch("posts", request_id="r1", branch_id="b1")
    with pytest.raises(AlreadyExists) as conflict:
        client.register_branch("mails", request_id="r1", branch_id="b1")
    assert conflict.value.definite
    assert conflict.value.revision is not None
    assert conflict.value.revision > branch.revision
    with pytest.raises(InvalidArgument) as invalid:
        client.register_branch("", request_id="r1")
    assert invalid.value.details["field"] == "branch.service"
    with pytest.raises(RequestNotFound):
        client.wait_request("r2")


def test_a_subscription_sends_what_is_open(server: TestServer, client: Client) -> None:
    client.register_branch("posts", regions=["us"], request_id="r1", branch_id="b1")
    events = client.subscribe("posts", "us")
    assert next(events).branch_id == "b1"
    assert next(events).kind is SubscriptionEventKind.SYNCED
    server.become_visible("posts")
    assert next(events).kind is SubscriptionEventKind.CLOSED
    events.close()


async def test_concurrent_calls_of_an_async_client(
    server: TestServer, new_async_client: Callable[[], AsyncClient]
) -> None:
    async with new_async_client() as client, client.request():
        branches = await asyncio.gather(
            *(client.register_branch("posts", regions=["us"]) for _ in range(20))
        )
        ids = {branch.branch_id for branch in branches}
        assert len(ids) == 20
        assert set(server.open_branches("posts", "us")) == ids
        assert [call.method for call in server.calls] == ["register_branch"] * 20
        server.when_blocked(lambda: server.become_visible("posts", "us"))
        assert (await client.wait_request(service="posts")).outcome is WaitOutcome.BLOCKED


async def test_a_cancelled_wait_ends_on_the_server(
    server: TestServer, new_async_client: Callable[[], AsyncClient]
) -> None:
    async with new_async_client() as client:
        await client.register_branch("posts", request_id="r1")
        blocked = asyncio.Event()
        loop = asyncio.get_running_loop()
        server.when_blocked(lambda: loop.call_soon_threadsafe(blocked.set))
        wait = asyncio.create_task(client.wait_request("r1"))
        await blocked.wait()
        wait.cancel()
        with pytest.raises(asyncio.CancelledError):
            await wait
        while (await client.describe_request("r1")).waiters:
            await asyncio.sleep(0)


def test_a_direct_client_works_in_every_event_loop(server: TestServer) -> None:
    client = server.async_client()
    answers = [asyncio.run(client.register_request(name)) for name in ("r1", "r2")]
    assert [answer.request_id for answer in answers] == ["r1", "r2"]


def _register(address: str) -> str:
    with Client(address) as client:
        return client.register_request("r1").request_id


@pytest.mark.slow
def test_another_process_uses_the_port(server: TestServer) -> None:
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        assert pool.apply(_register, (server.address,)) == "r1"
    assert [call.request_id for call in server.calls] == ["r1"]


# What a test can do


def test_calls_are_recorded(server: TestServer, client: Client) -> None:
    client.register_branch("posts", regions=["eu", "us"], request_id="r1", branch_id="b1")
    client.close_branch("b1", "us")
    client.wait_request("r1", services=["posts", "mails"])
    assert server.calls == [
        RecordedCall("register_branch", "r1", ("posts",), ("eu", "us"), ("b1",)),
        RecordedCall("close_branch", "", (), ("us",), ("b1",)),
        RecordedCall("wait_request", "r1", ("posts", "mails"), ("us",), ()),
    ]


def test_writes_become_visible_region_by_region(server: TestServer) -> None:
    client = server.client()
    with client.request():
        client.register_branch("posts", regions=["eu", "us"], branch_id="b1")
        client.register_branch("posts", branch_id="everywhere")
        client.register_branch("mails", regions=["us"], branch_id="b3")
    assert server.become_visible("posts", "us") == ["b1", "everywhere"]
    assert server.open_branches() == ["b1", "b3"]
    assert server.open_branches(region="us") == ["b3"]
    assert server.become_visible("posts") == ["b1"]
    with pytest.raises(LookupError, match=r"'post' is open in us; .* open branches: mails"):
        server.become_visible("post", "us")


def test_actions_run_one_after_the_other_while_a_wait_is_blocked(server: TestServer) -> None:
    client = server.client()
    client.register_branch("posts", regions=["eu", "us"], request_id="r1")
    server.when_blocked(lambda: server.become_visible("posts", "eu"))
    server.when_blocked(lambda: server.become_visible("posts", "us"))
    assert client.wait_request("r1").outcome is WaitOutcome.BLOCKED
    assert server.open_branches() == []


async def test_an_asynchronous_action_runs_in_the_loop_of_the_test(server: TestServer) -> None:
    client = server.async_client()
    await client.register_branch("posts", request_id="r1")
    loops = []

    async def arrive() -> None:
        loops.append(asyncio.get_running_loop())
        server.become_visible("posts")

    server.when_blocked(arrive)
    assert (await client.wait_request("r1")).outcome is WaitOutcome.BLOCKED
    assert loops == [asyncio.get_running_loop()]


def test_a_test_whose_code_does_not_wait_fails() -> None:
    server = TestServer()
    client = server.client("eu")
    client.register_branch("posts", regions=["us"], request_id="r1")
    server.when_blocked(lambda: None)
    client.wait_request("r1")  # nothing is open in eu
    with pytest.raises(AssertionError, match="no wait was blocked"):
        server.close()


def test_the_error_of_an_action_ends_the_wait_and_the_test() -> None:
    server = TestServer()
    client = server.client()
    client.register_branch("posts", request_id="r1")
    server.when_blocked(lambda: 1 / 0)
    with pytest.raises(InternalError, match="ZeroDivisionError"):
        client.wait_request("r1")
    with pytest.raises(ZeroDivisionError):
        server.close()


def test_the_error_of_a_test_is_not_hidden_by_plans_that_were_not_used() -> None:
    def test() -> None:
        with TestServer() as server:
            server.when_blocked(lambda: None)
            raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        test()


def test_a_call_fails_on_demand(server: TestServer) -> None:
    client = server.client()
    server.fail_next(OutcomeUnknown("the leader is gone"), "register_branch")
    server.fail_next(Unavailable("no leader"))
    with pytest.raises(Unavailable, match="no leader") as outage:
        client.register_request()
    assert outage.value.retryable
    with pytest.raises(OutcomeUnknown, match="the leader is gone"):
        client.register_branch("posts", request_id="r1")
    client.register_branch("posts", request_id="r1")
    assert len(server.open_branches()) == 1


def test_other_clients_retry_after_a_planned_error(server: TestServer) -> None:
    server.fail_next(Unavailable("no leader"))
    with Client(server.address) as client:
        assert client.register_request().created
    assert len(server.calls) == 2


def test_a_planned_error_must_be_possible(server: TestServer) -> None:
    with pytest.raises(TypeError, match="an instance of RendezvousError"):
        server.fail_next(Unavailable)  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="must be one of register_request, "):
        server.fail_next(Unavailable("no leader"), "wait")


def test_a_planned_error_must_happen() -> None:
    server = TestServer()
    server.fail_next(Unavailable("no leader"), "wait_request")
    server.client().register_request()
    with pytest.raises(AssertionError, match="no call came to raise the Unavailable"):
        server.close()


# The clock


def test_waits_time_out_in_their_order(server: TestServer) -> None:
    client = server.client()
    client.register_branch("posts", request_id="r1")

    def wait(timeout: float) -> float:
        result = client.wait_request("r1", timeout=timeout)
        assert result.timed_out
        return result.blocked_for

    with ThreadPoolExecutor() as pool:
        waits = [pool.submit(wait, timeout) for timeout in (60, 30)]
        while len(client.describe_request("r1").waiters) < 2:
            pass
        server.clock.advance(100)
        assert [round(wait.result()) for wait in waits] == [60, 30]


@pytest.mark.slow
def test_requests_expire(server: TestServer) -> None:
    with server.client("us") as direct, Client(server.address, region="us") as by_port:
        clients = {"r1": direct, "r2": by_port}
        for request_id, client in clients.items():
            client.register_branch("posts", request_id=request_id, monitored=False)
        server.clock.advance(3_500)
        for request_id, client in clients.items():
            assert client.check_request(request_id).status is Status.OPEN
        server.clock.advance(200)
        for request_id, client in clients.items():
            with pytest.raises(RequestExpired):
                client.check_request(request_id)


@pytest.mark.parametrize("seconds", [-1, float("nan"), 86_401])
def test_the_clock_refuses_other_durations(server: TestServer, seconds: float) -> None:
    with pytest.raises(InvalidArgument, match="seconds: must be"):
        server.clock.advance(seconds)


# The end


@pytest.mark.parametrize("way", WAYS)
def test_the_end_of_the_server_ends_open_waits_at_once(way: str) -> None:
    older = set(threading.enumerate())
    server = TestServer()
    client = server.client() if way == "direct" else Client(server.address)
    client.register_branch("posts", request_id="r1")
    blocked = threading.Event()
    server.when_blocked(blocked.set)
    with client, ThreadPoolExecutor() as pool:
        wait = pool.submit(client.wait_request, "r1", timeout=5)
        blocked.wait()
        server.close()
        with pytest.raises(Unavailable, match="the TestServer was closed"):
            wait.result()
    threads = set(threading.enumerate()) - older
    assert not [thread for thread in threads if "rendezvous-test" in thread.name]


def test_a_closed_server_is_unavailable() -> None:
    with TestServer() as server:
        client = server.client()
    server.close()
    for call in (client.register_request, lambda: server.clock.advance(1), server.open_branches):
        with pytest.raises(Unavailable, match="the TestServer was closed"):
            call()


IGNORE_SLOW_CALLBACKS = """
import logging
logging.getLogger("asyncio").addFilter(lambda record: not record.msg.startswith("Executing "))
"""


def _output_of(program: str) -> str:
    # In this mode, asyncio also warns of each callback that a busy machine has delayed.
    command = [sys.executable, "-X", "dev", "-c", IGNORE_SLOW_CALLBACKS + program]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert not done.returncode, done.stderr
    return done.stdout + done.stderr


@pytest.mark.slow
def test_a_process_ends_although_its_server_is_open() -> None:
    program = """
import threading
from rendezvous_raft import Client
from rendezvous_raft.testing import TestServer
server = TestServer()
client = Client(server.address)
branch = client.register_branch("posts", request_id="r1")
blocked = threading.Event()
server.when_blocked(blocked.set)
threading.Thread(target=client.wait_request, args=("r1",), daemon=True).start()
blocked.wait()
print("end")
"""
    assert _output_of(program) == "end\n"


@pytest.mark.slow
def test_a_forked_process_learns_what_to_use_instead() -> None:
    program = """
import os
from rendezvous_raft.testing import TestServer
with TestServer() as server:
    if os.fork():
        os.wait()
    else:
        try:
            server.client().register_request()
        except RuntimeError as error:
            print(error, flush=True)
        os._exit(0)
"""
    assert "create a client for `server.address`" in _output_of(program)


@pytest.mark.slow
def test_the_error_names_the_missing_extra() -> None:
    program = """
import sys
sys.modules["msgpack"] = None
try:
    from rendezvous_raft.testing import TestServer
except ImportError as error:
    print(error)
"""
    assert install_command("testing") in _output_of(program)
