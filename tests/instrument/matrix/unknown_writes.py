"""Runs each case in a request of its own, and prints whether the request then finds a write.

A stranger makes that write during the request, and no context names it. The first argument selects
the group of cases, which is one of the generators below.
"""

from __future__ import annotations

import asyncio
import fcntl
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import threading
import urllib.request
import uuid
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from multiprocessing.pool import ThreadPool
from unittest.mock import Mock

import redis
import redis.asyncio

from rendezvous_raft import instrument
from rendezvous_raft.context import serving
from rendezvous_raft.instrument.request.incoming import new_request

HOST = "127.0.0.1"
primary, replica = (redis.Redis(HOST, int(one)) for one in os.environ["PORTS"].split())


def key():
    return uuid.uuid4().hex


def quietly(function, *arguments):
    with instrument.suppress():
        function(*arguments)


def locks():
    store = redis.Redis(HOST, int(sys.argv[2]))  # No rule covers it.
    store.set("taken", 1)
    redlock = store.register_script("return redis.call('set', KEYS[1], 1, 'NX', 'PX', 9000)")
    counter = store.register_script("return redis.call('incr', KEYS[1])")

    async def on_loop(take):
        async with redis.asyncio.Redis(host=HOST, port=int(sys.argv[2])) as client:
            await take(client)

    def on_file(lock, operation):
        with tempfile.TemporaryFile() as file:
            lock(file, operation)

    def django_add():  # with a stand-in for the client of memcached
        from django.core.cache.backends.memcached import BaseMemcachedCache

        BaseMemcachedCache.add(Mock(), "lock", 1)

    yield "Lock", True, lambda: store.lock(key()).acquire()
    yield "SETNX", True, lambda: store.setnx(key(), 1)
    yield "SET NX GET", True, lambda: store.set(key(), 1, nx=True, get=True)
    yield "raw", True, lambda: store.execute_command(b"set", key(), 1, b"nx")
    yield "pipeline", True, lambda: store.pipeline().get("a").set(key(), 1, nx=True).execute()
    yield "script", True, lambda: redlock([key()])
    yield "named key", True, lambda: counter([f"lock:{key()}"])
    yield "async Lock", True, lambda: asyncio.run(on_loop(lambda one: one.lock(key()).acquire()))
    pipelined = lambda one: one.pipeline().setnx(key(), 1).execute()
    yield "async pipeline", True, lambda: asyncio.run(on_loop(pipelined))
    yield "flock", True, lambda: on_file(fcntl.flock, fcntl.LOCK_EX)
    yield "lockf", True, lambda: on_file(fcntl.lockf, fcntl.LOCK_SH)
    yield "memcached", True, django_add
    yield "item", True, lambda: store.rpush(name := key(), 1) and store.blpop([name])
    yield "no item", False, lambda: store.xread({key(): 0})
    yield "unlock", False, lambda: on_file(fcntl.flock, fcntl.LOCK_UN)
    yield "SET", False, lambda: store.set(key(), "NX")
    yield "refused", False, lambda: store.set("taken", 1, nx=True)
    yield "rate limit", False, lambda: counter([f"blocked:{key()}"])
    yield "refused pipeline", False, lambda: store.pipeline().setnx("taken", 1).execute()
    yield "suppressed", False, lambda: quietly(store.setnx, key(), 1)


def mongodb():
    import pymongo

    database = pymongo.MongoClient(sys.argv[2])["shop"]
    claim = {"_id": 1}, {"$set": {"owner": "me"}}

    async def on_loop():
        async with pymongo.AsyncMongoClient(sys.argv[2]) as client:
            await client["shop"].jobs.find_one_and_update(*claim)

    yield "upsert", True, lambda: database.jobs.find_one_and_update(*claim, upsert=True)
    yield "async", True, lambda: asyncio.run(on_loop())
    yield "collection of locks", True, lambda: database.locks.insert_one({})
    yield "other collection", False, lambda: database.jobs.insert_one({})


def children():
    fork = multiprocessing.get_context("fork")

    def until_exit(child):
        while child.poll() is None:
            os.sched_yield()

    def joined(child):
        child.start()
        child.join()

    async def on_loop():
        await (await asyncio.create_subprocess_exec("true")).communicate()

    with fork.Pool(1) as pool, ProcessPoolExecutor(1, fork) as executor, ThreadPool(1) as threads:
        yield "run", True, lambda: subprocess.run(["false"], check=False)
        yield "poll", True, lambda: until_exit(subprocess.Popen(["true"]))
        yield "system", True, lambda: os.system("true")  # noqa: S605
        yield "asyncio", True, lambda: asyncio.run(on_loop())
        yield "Process", True, lambda: joined(fork.Process(target=int))
        yield "apply", True, lambda: pool.apply(int)
        yield "map", True, lambda: pool.map(os.system, ["true"] * 2)
        yield "imap", True, lambda: next(pool.imap_unordered(int, "1"))
        yield "executor", True, lambda: executor.submit(int).result()
        yield "failed in executor", True, lambda: executor.submit(int, "x").exception()
        yield "threads", False, lambda: threads.apply(int)
        yield "suppressed", False, lambda: quietly(os.system, "true")


class Unprotected(BaseHTTPRequestHandler):
    """A service without Rendezvous. The path says how it answers."""

    def do_GET(self):
        if self.path != "/reset":
            self.send_response(504 if self.path == "/gateway" else 200)
            if self.path == "/token":
                self.send_header("Rendezvous-Token", "some")
            if self.path == "/cookie":
                self.send_header("Set-Cookie", "theme=dark")
                self.send_header("Set-Cookie", "rendezvous=some; Path=/")
            self.send_header("Content-Length", "0")
            self.end_headers()

    do_POST = do_GET  # noqa: N815

    def log_message(self, *_):
        pass


def http():
    import socket
    from wsgiref.simple_server import WSGIRequestHandler, make_server

    import aiohttp
    import httpx
    import requests
    import urllib3

    def protected(environ, start_response):
        if environ["PATH_INFO"] == "/relay":
            requests.post(own, timeout=60)
        if environ["PATH_INFO"] == "/lock":
            with tempfile.TemporaryFile() as file:
                fcntl.flock(file, fcntl.LOCK_EX)
        start_response("200 OK", [("Content-Length", "0")])
        return []

    async def with_aiohttp(method, url):
        async with aiohttp.ClientSession() as client:
            await client.request(method, url)

    async def with_httpx(method, url):
        async with httpx.AsyncClient(verify=False) as client:  # noqa: S501
            await client.request(method, url)

    def with_urllib(method, url):
        urllib.request.urlopen(urllib.request.Request(url, method=method)).close()  # noqa: S310

    def call(client, method, url):
        with suppress(OSError, httpx.HTTPError, aiohttp.ClientError, urllib3.exceptions.HTTPError):
            client(method, url)

    resolve, WSGIRequestHandler.log_message = socket.getaddrinfo, lambda *_: None
    socket.getaddrinfo = lambda _, *rest, **named: resolve(HOST, *rest, **named)
    servers = ThreadingHTTPServer((HOST, 0), Unprotected), make_server(HOST, 0, protected)
    for server in servers:
        threading.Thread(target=server.serve_forever, daemon=True).start()
    own, ours = (f"http://orders:{one.server_port}" for one in servers)
    other = own.replace("orders", "orders.example")
    clients = {
        "requests": requests.request,
        "httpx": httpx.Client(verify=False).request,  # noqa: S501
        "async httpx": lambda *given: asyncio.run(with_httpx(*given)),
        "aiohttp": lambda *given: asyncio.run(with_aiohttp(*given)),
        "urllib3": partial(urllib3.PoolManager().request, retries=False),
        "urllib": with_urllib,
    }
    calls = {
        True: [
            ("POST", own),
            ("GET", f"{ours}/relay"),
            ("POST", f"{ours}/lock"),
            ("GET", f"{own}/reset"),
            ("GET", f"{own}/gateway"),
            ("GET", f"{other}/token"),
            ("GET", f"{other}/cookie"),
            ("POST", f"{other}/reset"),
        ],
        False: [("GET", own), ("POST", ours), ("POST", other), ("GET", f"{other}/reset")],
    }
    for name, client in clients.items():
        for is_found, some in calls.items():
            for method, url in some:
                yield f"{name} {method} {url}", is_found, partial(call, client, method, url)
    yield "suppressed", False, lambda: quietly(requests.post, own)


def grpc():
    import grpc

    # A quick method can answer before gRPC notices its deadline, even with a timeout of 0.
    has_ended = threading.Event()
    methods = {"Answer": lambda *_: b"", "Hang": lambda *_: has_ended.wait() and b""}

    def start(create):
        server = create(ThreadPoolExecutor(3))  # Two calls hang.
        handlers = {name: grpc.unary_unary_rpc_method_handler(one) for name, one in methods.items()}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("Shop", handlers)])
        port = server.add_insecure_port(f"{HOST}:0")
        server.start()
        return server, f"{HOST}:{port}"

    def from_thread(target, method, timeout):
        with grpc.insecure_channel(target) as channel, suppress(grpc.RpcError):
            channel.unary_unary(f"/Shop/{method}")(b"", timeout=timeout)

    async def on_loop(target, method, timeout):
        async with grpc.aio.insecure_channel(target) as channel:
            with suppress(grpc.RpcError):
                await channel.unary_unary(f"/Shop/{method}")(b"", timeout=timeout)

    (one, ours), (other, unprotected) = start(grpc.server), start(grpc.server.__wrapped__)
    for name, call in {"thread": from_thread, "loop": lambda *a: asyncio.run(on_loop(*a))}.items():
        yield f"{name}: unprotected", True, partial(call, unprotected, "Answer", 60)
        yield f"{name}: deadline", True, partial(call, ours, "Hang", 0.05)
        yield f"{name}: protected", False, partial(call, ours, "Answer", 60)
    has_ended.set()
    one.stop(None).wait()
    other.stop(None).wait()


def main():
    results = {}
    for name, should_find, act in globals()[sys.argv[1]]():
        with serving(new_request()):
            replica.get(written := key())
            quietly(primary.set, written, "found")
            act()
            results[name] = [replica.get(written) is not None, should_find]
    json.dump(results, sys.stdout)


if __name__ == "__main__":
    main()
