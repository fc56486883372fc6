"""TCP proxies that name each round trip of one process, and inject a fault at one of them."""

from __future__ import annotations

import re
import socket
import threading
import time
import zlib
from collections import Counter
from contextlib import suppress
from typing import NamedTuple

LOOPBACK = "127.0.0.1"
FAULTS = DROP_REQUEST, DROP_ANSWER, STALL = "drop-request", "drop-answer", "stall"
STALL_S = 6.5
"""Longer than every time limit of the generated rules and of the probes."""


class RoundTrip(NamedTuple):
    """Names a round trip by its content. Its number would change with the number of polls."""

    step: str
    server: str
    connection: str
    """`application`, or for another one `first` or `further`, by its order in its step."""
    previous: str
    """The request before it. Empty, unless the connection repeats a request within a step."""
    request: str

    def __str__(self):
        return "{}: {}, {} connection: [{}] -> [{}]".format(*self)


class Point(NamedTuple):
    fault: str
    trip: RoundTrip

    def __str__(self):
        return f"{self.fault} at {self.trip}"


def name_of_text(request):
    """Returns the first words of SQL or of Redis commands, and a hash of all words but ids."""
    # The headers of MySQL and PostgreSQL have lengths, and asyncpg numbers its statements.
    text = re.sub(rb"(?s)^..\0\0|\0\0..|__asyncpg\w+", b" ", request)
    text = text.partition(b"LIB-")[0]  # redis-py sends its name and version in one or two packets
    words = list(dict.fromkeys(re.findall(rb"\b(?:[A-Z]{3,8}|[a-z_]{3,})\b", text)))
    return f"{b' '.join(words[:5]).decode()} {zlib.crc32(b' '.join(words)) % 1000}"


def name_of_bson(request):
    """Returns the command of a MongoDB message, and what tells its uses apart."""
    command = request[26:].partition(b"\0")[0]
    signs = [one for one in (b"rendezvous_branches", b"$in", b"$gt") if one + b"\0" in request]
    return b" ".join([command, *signs]).decode(errors="replace")


class Proxies:
    """The proxies of one process. Their threads end with the process."""

    def __init__(self, name_of, point):
        self.step = ""
        """Empty while the application opens its own connections."""
        self.trips = Counter()
        self.open_connections = set()
        self.fault_ends_s = None
        self.point = point
        self.delays_s = {}
        """How long each request to a server takes, by the server's name."""
        self._name_of, self._stalled, self._lock = name_of, "", threading.Lock()

    def listen(self, server, port):
        """Starts the proxy for a server, and returns its port."""
        listener = socket.create_server((LOOPBACK, 0))

        def accept():
            steps = set()
            while True:
                client, _ = listener.accept()
                self.open_connections.add(client)
                kind = "further" if self.step in steps else "first"
                steps.add(self.step)
                _in_thread(self._serve, client, server, port, kind if self.step else "application")

        _in_thread(accept)
        return listener.getsockname()[1]

    def _serve(self, client, server, port, kind):
        previous, seen, drops_answer = "", set(), False

        def pass_answers():
            with suppress(OSError):
                while (answer := target.recv(1 << 16)) and not drops_answer:
                    self._sit_out_stall(server)
                    client.sendall(answer)
            with suppress(OSError):
                client.shutdown(socket.SHUT_RDWR)

        with suppress(OSError), client, socket.create_connection((LOOPBACK, port)) as target:
            for one in (client, target):
                one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            answers = _in_thread(pass_answers)
            with suppress(OSError):
                while request := client.recv(1 << 16):
                    name = self._name_of(request)
                    previous = previous if (self.step, name) in seen else ""
                    seen.add((self.step, name))
                    fault = self._fault_at(RoundTrip(self.step, server, kind, previous, name))
                    if fault == DROP_REQUEST:
                        break
                    previous, drops_answer = name, drops_answer or fault == DROP_ANSWER
                    self._sit_out_stall(server)
                    pause_until(time.monotonic() + self.delays_s.get(server, 0))
                    target.sendall(request)
            target.shutdown(socket.SHUT_RDWR)
            answers.join()
        self.open_connections.discard(client)

    def _fault_at(self, trip):
        with self._lock:
            self.trips[trip] += 1
            if (point := self.point) is None or trip != point.trip:
                return None
            self.point, self.fault_ends_s = None, time.monotonic()
            if point.fault == STALL:
                self.fault_ends_s += STALL_S
                self._stalled = trip.server
            return point.fault

    def _sit_out_stall(self, server):
        if server == self._stalled:
            pause_until(self.fault_ends_s)


def pause_until(moment_s):
    if (left_s := moment_s - time.monotonic()) > 0:
        time.sleep(left_s)  # tidy: allow sleeping-tests: a stall, or the quiet time after a fault


def _in_thread(function, *arguments):
    (thread := threading.Thread(target=function, args=arguments, daemon=True)).start()
    return thread
