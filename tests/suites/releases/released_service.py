"""The HTTP service whose replicas are stored. POST adds a line, and GET returns all lines.

A line has all that a replica must deliver again: the body, and the index, time and seed. With the
argument `save` or `restore`, this program is the snapshot command or the restore command.
"""

from __future__ import annotations

import hashlib
import json
import os
import socketserver
import sys
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler
from pathlib import Path

FILE = Path("lines.json")
ADDRESS = ("127.0.0.1", int(os.environ["PORT"]))


class Handler(BaseHTTPRequestHandler):
    def serve(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        answer = lines = json.loads(FILE.read_bytes()) if FILE.exists() else []
        if self.command == "POST":
            answer = [self.headers[f"Rendezvous-{name}"] for name in ("Index", "Time", "Seed")]
            answer.append(hashlib.sha256(body).hexdigest())
            FILE.write_text(json.dumps([*lines, answer]))
        elif self.command == "PUT":
            FILE.write_bytes(body)
        content = json.dumps(answer).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_POST = do_PUT = serve  # noqa: N815


def call(method, body=None):
    connection = HTTPConnection(*ADDRESS)
    connection.request(method, "/", body)
    return connection.getresponse().read()


if __name__ == "__main__":
    if "save" in sys.argv:
        sys.stdout.buffer.write(call("GET"))
    elif "restore" in sys.argv:
        call("PUT", sys.stdin.buffer.read())
    else:
        socketserver.TCPServer.allow_reuse_address = True
        socketserver.TCPServer(ADDRESS, Handler).serve_forever()
