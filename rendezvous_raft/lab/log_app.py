"""A stateful HTTP service that knows nothing of replication: a log of lines in the file log.txt.

    rendezvous replicate --dev 3 --snapshot-directory -- python examples/log_app.py

POST /insert   appends the body as a line, and answers with its number
GET /line/N    answers with line N; a new log has the lines 1 to 1,000
POST /nothing  does nothing, for measurements

It listens on the port in the variable PORT, and serves one request at a time.
"""

from __future__ import annotations

import argparse
import os
import re
import time
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

FILE_NAME = "log.txt"
FIRST_LINES = 1_000
LINE_BYTES = 128


class LogServer(HTTPServer):
    """Keeps the file open, and knows where each line begins."""

    request_queue_size = 1_024

    def __init__(self, port: int, sleep_s: float) -> None:
        super().__init__(("127.0.0.1", port), Handler)
        self.sleep_s = sleep_s
        self._file = Path(FILE_NAME).open("a+b")  # noqa: SIM115 - open until the process ends
        self._file.seek(0)
        self._starts = [0]
        for line in self._file:
            self._starts.append(self._starts[-1] + len(line))
        for number in range(len(self._starts), FIRST_LINES + 1):
            self.append(f"line {number}".encode().ljust(LINE_BYTES, b"."))

    def append(self, line: bytes) -> int:
        """Appends a line, and returns its number."""
        self._starts.append(self._starts[-1] + self._file.write(line + b"\n"))
        self._file.flush()  # a snapshot copies the file, so nothing may stay in a buffer
        return len(self._starts) - 1

    def line(self, number: int) -> bytes | None:
        """Returns a line with its end, or None if there is none."""
        if not 0 < number < len(self._starts):
            return None
        start, end = self._starts[number - 1 : number + 1]
        return os.pread(self._file.fileno(), end - start, start)


class Handler(BaseHTTPRequestHandler):
    """Answers one request."""

    server: LogServer  # pyright: ignore[reportIncompatibleVariableOverride]

    def do_POST(self) -> None:
        """Appends a line."""
        length = self.headers.get("Content-Length", "0")
        if not length.isdecimal() or "Transfer-Encoding" in self.headers:
            self._answer(411, b"send a Content-Length\n")
            return
        body = self.rfile.read(int(length)).removesuffix(b"\n")
        if self.path == "/nothing":
            self._answer(200, b"")
        elif self.path != "/insert":
            self._answer(404, b"use POST /insert\n")
        elif b"\n" in body:
            self._answer(400, b"send one line\n")
        else:
            time.sleep(self.server.sleep_s)
            self._answer(200, b"%d\n" % self.server.append(body))

    def do_GET(self) -> None:
        """Returns a line."""
        time.sleep(self.server.sleep_s)
        match = re.fullmatch(r"/line/([0-9]{1,18})", self.path)
        line = self.server.line(int(match[1])) if match else None
        self._answer(200 if line else 404, line or b"no such line; use GET /line/1\n")

    def _answer(self, status: int, body: bytes) -> None:
        self.send_response_only(status)
        self.send_header("Content-Type", "text/plain")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="A log of lines, over HTTP.")
    parser.add_argument("--sleep-ms", type=float, default=0.0, help="time that each request takes")
    sleep_ms = parser.parse_args().sleep_ms
    LogServer(int(os.environ.get("PORT", "8000")), sleep_ms / 1000).serve_forever()
