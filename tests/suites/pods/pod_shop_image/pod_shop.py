"""Two services without any code for Rendezvous. `orders` writes, and asks `inventory` to read."""

from __future__ import annotations

import os
import socket
import uuid
from concurrent.futures import ThreadPoolExecutor
from urllib.request import urlopen

from flask import Flask
from redis import Redis

app = Flask(__name__)
primary, replica = (Redis.from_url(os.environ[name]) for name in ("PRIMARY_URL", "REPLICA_URL"))


@app.post("/orders")
def order():
    primary.set(key := uuid.uuid4().hex, "ordered")
    with urlopen(f"http://inventory:8000/orders/{key}", timeout=30) as answer:
        return answer.read()


@app.post("/parallel")
def order_in_parallel():
    """Reads a write whose service has not answered yet, so that no context names the write."""
    key = uuid.uuid4().hex
    with ThreadPoolExecutor(1) as pool, socket.create_server((os.environ["POD_IP"], 0)) as bell:
        bell.settimeout(30)
        url = "http://inventory:8000/reserve/{}/{}/{}".format(key, *bell.getsockname())
        reservation = pool.submit(urlopen, url, b"", 30)
        look = f"http://inventory:8000/orders/{key}"
        try:
            with bell.accept()[0], urlopen(look, timeout=30) as answer:
                return answer.read()
        finally:
            reservation.result()


@app.post("/reserve/<key>/<host>/<int:port>")
def reserve(key, host, port):
    primary.set(key, "reserved")
    with socket.create_connection((host, port), timeout=30) as bell:
        bell.recv(1)
    return ""


@app.get("/orders/<key>")
def look_up(key):
    return replica.get(key) or "stale"


app.run(os.environ["POD_IP"], 8000)
