"""Rendezvous's cookies fit the request limits of a real uWSGI, alone and behind a real nginx.

The application has no datastore. It names a marker as a write would, and each of its pages reports
what a read would wait for.
"""

from __future__ import annotations

import grp
import http.client
import json
import os
import pwd
import shutil
import socket
import subprocess
import sys
from bisect import bisect_left
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from support.waiting import until_sync

from rendezvous_raft.devcluster.topology import free_ports

pytestmark = [
    pytest.mark.slow,
    pytest.mark.long(reason="needs uWSGI, which .ci/run does not compile"),
    pytest.mark.timeout(240),
]

RULES = """
standalone = true
[[receive]]
start_requests = true
cookie = true
cookie_secret = "0123456789abcdef"
"""
APPLICATION = """
import flask
from rendezvous_raft.client.evidence import reads_without_evidence
from rendezvous_raft.context import current_session
from rendezvous_raft.protocol.ids import IdFactory

application = flask.Flask(__name__)

@application.route("/", methods=["GET", "POST"])
def page():
    session = current_session()
    if flask.request.method == "POST":
        session.writes.name_marker(IdFactory().branch_id("shop"), "", is_registered=False)
    earlier = session.needs.earlier
    protection = "checkpoint" if earlier and earlier.is_cut else "markers" if earlier else "none"
    return {"protection": protection, "counted": reads_without_evidence().get("context_lost", 0)}
"""
NGINX = """
daemon off; master_process off; pid {home}/pid; events {{}}
http {{
  access_log off; {paths}
  server {{
    listen 127.0.0.1:{port};
    location / {{
      uwsgi_pass 127.0.0.1:{inner};
      uwsgi_param PATH_INFO $document_uri;
      {variables}
    }}
  }}
}}
"""
VARIABLES = (
    "query_string", "request_method", "content_type", "content_length", "request_uri",
    "document_root", "server_protocol", "remote_addr", "remote_port", "server_port", "server_name",
)  # fmt: skip
FORM = {"Origin": "https://shop.example.com", "Content-Type": "application/x-www-form-urlencoded"}


class Browser:
    def __init__(self, port, other_bytes):
        self.port, self.jar = port, {"sso": "x" * other_bytes}

    def send(self, method):
        """Returns the application's answer, or None if a server refuses the request."""
        headers = {"Cookie": "; ".join(map("=".join, self.jar.items()))}
        with closing(http.client.HTTPConnection("127.0.0.1", self.port)) as connection:
            try:
                connection.request(method, "/", None, headers | (FORM if method == "POST" else {}))
                response = connection.getresponse()
            except ConnectionError:
                return None
            for text in response.headers.get_all("Set-Cookie", ()):
                name, self.jar[name] = text.partition(";")[0].split("=")
                if "Max-Age=0" in text:
                    del self.jar[name]
            return json.load(response) if response.status == 200 else None


def program(name):
    path = os.pathsep.join([f"{sys.prefix}/agents/bin", os.environ["PATH"]])
    return shutil.which(name, path=path) or pytest.skip(f"`scripts/test --slow` installs {name}")


def serve(stack, home, buffer_bytes, has_nginx):
    """Starts the servers, and returns the port for browsers."""

    def start(*command, **options):
        stack.callback(stack.enter_context(subprocess.Popen(command, cwd=home, **options)).kill)

    (home / "rendezvous-rules.toml").write_text(RULES)
    (home / "shop.py").write_text(APPLICATION)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        start(
            *(Path(sys.executable).with_name("rendezvous"), "run", program("uwsgi")),
            *("--socket" if has_nginx else "--http-socket", f"fd://{listener.fileno()}"),
            *("--module", "shop", "--home", sys.prefix, "--need-app", "--disable-logging"),
            *(("--buffer-size", str(buffer_bytes)) if buffer_bytes else ()),
            pass_fds=[listener.fileno()],
        )
        port = inner = listener.getsockname()[1]
    if has_nginx:
        (port,) = free_ports(1)
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{kind}_temp_path {home}/{kind};" for kind in kinds)
        variables = "".join(f"uwsgi_param {name.upper()} ${name};" for name in VARIABLES)
        (home / "nginx.conf").write_text(
            NGINX.format(home=home, paths=paths, port=port, inner=inner, variables=variables)
        )
        user = f"user {pwd.getpwuid(os.getuid()).pw_name} {grp.getgrgid(os.getgid()).gr_name};"
        start(program("nginx"), "-g", user, "-e", "stderr", "-c", home / "nginx.conf")
    until_sync(lambda: Browser(port, 0).send("GET"))
    return port


@pytest.mark.parametrize(
    ("buffer_bytes", "has_nginx", "limit"),
    [(None, False, 4_096), (None, True, 4_096), (6_000, False, 6_000), (32_768, True, 8_192)],
)
def test_every_browser_that_can_write_is_protected_and_never_locked_out(
    tmp_path, buffer_bytes, has_nginx, limit
):
    with ExitStack() as stack:
        port = serve(stack, tmp_path, buffer_bytes, has_nginx)
        refused = bisect_left(range(9_000), True, key=lambda n: not Browser(port, n).send("POST"))
        assert limit - 700 < refused < limit
        before = Browser(port, 0).send("GET")["counted"]
        without_cookie = 0
        for size in (*range(0, refused, 150), *range(refused - 100, refused)):
            browser, has_space = Browser(port, size), size < refused - 1_700
            assert browser.send("GET")["protection"] == "none" or size > refused - 400
            for _ in range(2):
                assert browser.send("POST"), f"locked out with {size} bytes"
                without_cookie += len(browser.jar) == 1
                protection = browser.send("GET")["protection"]
                assert protection == "markers" if has_space else protection != "none", size
        assert Browser(port, 0).send("GET")["counted"] - before == without_cookie > 0
