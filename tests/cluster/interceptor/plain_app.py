"""An application for the tests that knows nothing of replication: `http.server` with HTTP/1.0.

Its lines are in memory and in the file `lines`. With the argument `child`, it starts a child.
"""

from __future__ import annotations

import gzip
import os
import random
import signal
import socketserver
import subprocess
import sys
from http.server import BaseHTTPRequestHandler
from pathlib import Path

FILE = Path("lines")
lines = FILE.read_bytes().splitlines() if FILE.exists() else []
FAULT = Path("../../fault")
"""What only this copy does wrong. A restart keeps the file."""
TAG = f"tag{random.getrandbits(64)}"
"""Valid only for this process, like an ETag from a file's time, or a random session."""


class Handler(BaseHTTPRequestHandler):
    def serve(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        fault = FAULT.read_text() if FAULT.exists() else ""
        if self.path == "/insert":
            if fault == "hang":
                signal.pause()
            lines.append(body)
            with FILE.open("ab") as file:
                file.write(body + b"\n")
            Path("index").write_text(self.headers["Rendezvous-Index"])
            self.answer(b"%d" % (len(lines) + (fault == "lie")))
        elif self.path == "/append":  # the status shows the state
            is_expected = len(lines) == int(self.headers["Lines"])
            self.append(body, status=201 if is_expected else int(self.headers["Otherwise"]))
        elif self.path == "/conditional":
            self.append(body, status=201 if self.headers["If-Match"] in (None, TAG) else 412)
        elif self.path == "/session":
            self.append(body, status=201 if self.headers["Cookie"] == TAG else 403)
        elif self.path == "/tag":
            self.answer(TAG.encode())
        elif self.path == "/forget":
            lines.clear()
            FILE.unlink()
            self.answer(b"")
        elif self.path == "/lines":
            self.answer(b"\n".join(lines))
        elif self.path == "/load":
            lines[:] = body.splitlines()
            FILE.write_bytes(b"".join(line + b"\n" for line in lines))
            self.answer(b"")
        elif self.path == "/index":
            self.answer(Path("index").read_bytes() if Path("index").exists() else b"0")
        elif self.path == "/raw":
            self.wfile.write(body)
        elif self.path.startswith("/random"):
            self.answer(b"%d" % random.getrandbits(64))
        elif self.path == "/gzip":
            self.answer(gzip.compress(b"text", mtime=os.getpid()), ("Content-Encoding", "gzip"))
        elif self.path == "/raise":
            lines.append(b"raised")
            raise ValueError("a bug")
        elif self.path == "/crash":
            os._exit(3)
        else:
            head = "".join(f"{name}: {value}\r\n" for name, value in self.headers.raw_items())
            self.answer(self.raw_requestline + head.encode("latin-1") + b"\r\n" + body)

    do_GET = do_HEAD = do_POST = do_PUT = do_DELETE = do_OPTIONS = serve  # noqa: N815

    def append(self, line, status):
        if status == 201:
            lines.append(line)
            with FILE.open("ab") as file:
                file.write(line + b"\n")
        self.answer(b"", status=status)

    def answer(self, body, *headers, status=200):
        self.send_response(status)
        for header in (*headers, ("Content-Length", len(body))):
            self.send_header(*header)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *arguments):
        pass


if __name__ == "__main__":
    if "child" in sys.argv:
        child = subprocess.Popen(["sleep", "600"])
        Path("../../pids").write_text(f"{os.getpid()} {child.pid}")
    socketserver.TCPServer.allow_reuse_address = True
    socketserver.TCPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
