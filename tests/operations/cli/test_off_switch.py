"""With `RENDEZVOUS_DISABLED`, an application runs as without Rendezvous, and its calls work."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.slow, pytest.mark.real_start]

OFF = {"RENDEZVOUS_DISABLED": "true"}
COMMAND = [sys.executable, "-m", "rendezvous_raft"]


def run(directory, *command, **variables):
    return subprocess.run(
        command,
        cwd=directory,
        env=os.environ | OFF | variables,
        capture_output=True,
        text=True,
        check=False,
        timeout=100,
    )


@pytest.mark.parametrize("rules", [None, "[[broken"])
def test_the_command_runs_as_without_rendezvous(tmp_path, rules):
    if rules:
        (tmp_path / "rendezvous-rules.toml").write_text(rules)
    wrong = {"RENDEZVOUS_ENDPOINTS": "a b", "RENDEZVOUS_RUN_OBSERVE": "?", "LC_ALL": "C.UTF-8"}
    script = "env | sort; ls /dev/fd; (yes; echo $? >&2) | head -1; exit 7"
    flags = ["--observe", "--metrics", "nonsense"]
    found, expected = (
        run(tmp_path, *launcher, "sh", "-c", script, **wrong)
        for launcher in ([*COMMAND, "run", *flags], [])
    )
    assert (found.returncode, found.stdout, found.stderr) == (7, expected.stdout, expected.stderr)


def test_the_import_instruments_nothing(tmp_path):
    code = "import sys, rendezvous_raft; assert 'rendezvous_raft.instrument' not in sys.modules"
    done = run(tmp_path, sys.executable, "-c", code, RENDEZVOUS_AUTO="1")
    assert (done.returncode, done.stderr) == (0, "")


def test_an_operators_command_invents_no_answer(tmp_path, rendezvous_server):
    endpoints = ",".join(rendezvous_server.client().endpoints)
    flags = ["--service", "posts", "--region", "eu", "--request", "r", "--endpoints", endpoints]
    done = run(tmp_path, *COMMAND, "branch", "register", *flags)
    assert done.returncode == 0, done.stderr
    assert len(rendezvous_server.open_branches()) == 1


CALLS = """
import asyncio, sys, flask, grpc, redis
from concurrent.futures import ThreadPoolExecutor
from rendezvous_raft import *
from rendezvous_raft.instrument import *
from rendezvous_raft.instrument.propagate import ContextInstrumentor, Propagation
from rendezvous_raft.instrument.receive import ReceiverInstrumentor, Reception
from rendezvous_raft.instrument.redis import RedisInstrumentor
from rendezvous_raft.instrument.sql import PostgresInstrumentor, SqlRule
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.propagation import context_fields, context_headers, message_attributes
from rendezvous_raft.propagation import asgi
from rendezvous_raft.propagation.grpc import ClientInterceptor, ServerInterceptor
from rendezvous_raft.propagation.wsgi import ContextMiddleware
from rendezvous_raft.serverless import rendezvous_handler
from rendezvous_raft.shims.redis import RedisShim
from rendezvous_raft.shims.tracking import WriteTracker

store, client, work = redis.Redis.from_url(sys.argv[1]), Client.from_env(), Work("index")
known = set(store.keys())  # Other tests share the server.
classes = redis.Redis, redis.Connection, flask.Flask
before = [dict(vars(one)) for one in classes]
instrumentors = [
    RedisInstrumentor([Rule(service="posts", patterns=["*"])]).instrument(),
    PostgresInstrumentor([SqlRule(service="posts", patterns=["*"])]).instrument(),
    ContextInstrumentor([Propagation(clients=["requests"], hosts=["*.internal"])]).instrument(),
    ReceiverInstrumentor([Reception(start_requests=True)]).instrument(),
]
assert before == [dict(vars(one)) for one in classes]

def use_everything():
    with fresh(), suppress(), confirm_writes(), receiving({"rendezvous-context": "damaged"}):
        store.set("plain", 1)
        checkpoint(store)
    with work.expected(), work.performed(), work.awaited() as has_ended:
        assert has_ended and hold()
    with confirm_writes():
        RedisShim(client, store, "posts").write("shim", 1, ex=60)
        RedisShim(client, store, "posts").execute(store.pipeline().incr("shim"))
        with WriteTracker(client, "posts").track(bool) as branch_id:
            assert branch_id
    assert client.register_request().request_id
    assert client.close_branch(client.register_branch("posts").branch_id, "eu").closed
    (branch_id,) = client.register_branches([BranchSpec("posts")]).branch_ids
    assert client.close_branches([CloseSpec(branch_id, "eu")]).results[0].closed
    assert not client.wait_request(service="posts", on_timeout="raise").timed_out
    assert not asyncio.run(AsyncClient.from_env().wait_request(fresh=True)).timed_out
    assert client.check_request().status is Status.CLOSED
    assert context_headers() == context_fields(compat=True) == message_attributes() == {}
    return current_context() is not None

def application(environ, start_response):
    start_response("200 OK", [("own", "1")])
    return [use_everything()]

for starter in (None, client.request):
    for header in ("damaged", RendezvousContext("caller").encode()):
        sent = []
        request = {"REQUEST_METHOD": "POST", "HTTP_RENDEZVOUS_CONTEXT": header}
        served = ContextMiddleware(application, start_request=starter)
        assert served(request, lambda _, headers: sent.extend(headers)) == [bool(starter)]
        assert sent == [("own", "1")]

async def call_asgi(starter):
    async def application(scope, receive, send):
        assert (current_context() is not None) == bool(starter)
        await send({"type": "http.response.start", "status": 200, "headers": []})
    async def send(message):
        sent.append(message["headers"])
    sent, scope = [], {"type": "http", "method": "POST", "headers": [(b"rendezvous-context", b"?")]}
    await asgi.ContextMiddleware(application, start_request=starter)(scope, None, send)
    assert sent == [[]]

def call_grpc(starter):
    def names(_, context):
        assert (current_context() is not None) == bool(starter)
        return " ".join(name for name, _ in context.invocation_metadata()).encode()
    interceptor = ServerInterceptor(start_request=starter)
    server = grpc.server(ThreadPoolExecutor(), interceptors=[interceptor])
    methods = {"names": grpc.unary_unary_rpc_method_handler(names)}
    server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop", methods)])
    channel = grpc.insecure_channel(f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}")
    server.start()
    with client.request(), grpc.intercept_channel(channel, ClientInterceptor()) as channel:
        received, call = channel.unary_unary("/shop/names").with_call(b"")
    server.stop(None)
    assert b"rendezvous" not in received and not call.trailing_metadata()

for starter in (None, client.request):
    asyncio.run(call_asgi(starter))
    call_grpc(starter)
assert rendezvous_handler(wait_for=["posts"])(lambda *_: 7)({}, None) == 7
assert set(store.keys()) - known == {b"plain", b"shim"} and store.get("shim") == b"2"
store.delete("plain", "shim")
assert not reads_without_evidence()
for one in instrumentors:
    one.uninstrument()
"""


def test_calls_of_the_api_work_without_a_cluster_and_leave_no_trace(tmp_path, redis_server):
    url = redis_server.admin_url  # The program lists the keys.
    # gRPC would log the stop of the program's own server.
    variables = {"RENDEZVOUS_STANDALONE": "1", "GRPC_VERBOSITY": "ERROR"}
    done = run(tmp_path, sys.executable, "-c", CALLS, url, **variables)
    assert (done.returncode, done.stderr) == (0, ""), done.stderr


@pytest.mark.parametrize("value", ['"true"', "'1'\r"])
def test_the_switch_may_keep_the_quotes_of_an_env_file(tmp_path, value):
    done = run(tmp_path, *COMMAND, "run", "sh", "-c", "exit 7", RENDEZVOUS_DISABLED=value)
    assert (done.returncode, done.stderr) == (7, "")
