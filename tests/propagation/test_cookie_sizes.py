"""The cookies never lock a browser out. The browser and the buffer of uWSGI are stand-ins.

A server refuses a request whose headers are too large, so a browser with too many cookies could
never load the site again. uWSGI allows 4,096 bytes for the whole request, and other servers about 8
KB for the `Cookie` header. If a cookie has no room for the markers, it must ask for a checkpoint.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from rendezvous_raft.context import Session, current_session
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.propagation import asgi, cookie, cookie_overwrites, wsgi
from rendezvous_raft.protocol.ids import IdFactory

SITE = cookie.BrowserCookie(secret="s" * 16, timeout_s=1, max_age_s=600)
UWSGI = {"uwsgi.version": b"2"}
ORIGIN = "p.12345678.12345678.0123456789"


class Browser:
    """A browser with a cookie jar, and the site that it visits through the WSGI middleware.

    `other_bytes` is the size of a cookie that does not belong to Rendezvous. `needed` has the
    markers that the browser's next read must wait for.
    """

    def __init__(self, other_bytes=0, site=SITE, server=UWSGI):
        self.server = server
        self.jar, self.needed, self.site = {"other": "x" * other_bytes}, set(), site
        self.edge = IncomingPolicy(start_requests=True, cookie=site)

    def header(self, prefix=""):
        return "; ".join(f"{name}={self.jar[name]}" for name in self.jar if name.startswith(prefix))

    def variables(self):
        return {"REQUEST_METHOD": "POST", "PATH_INFO": "/" * 500, "HTTP_COOKIE": self.header()}

    def request_bytes(self):
        """Returns the size of the next request in uWSGI's protocol."""
        return sum(2 + len(name) + 2 + len(text) for name, text in self.variables().items())

    def write(self, count):
        for number in range(count):
            self.needed.add(marker := IdFactory().branch_id(f"shop{number}"))
            current_session().writes.name_marker(marker, ORIGIN, is_registered=False)

    def post(self, count=1, own=(), *, replaces_and_sends_task=False):
        """Sends a request that writes `count` markers. `own` has the application's headers."""

        def app(_, start_response):
            if replaces_and_sends_task:
                current_session().writes.note_replaced(self.needed)
                self.needed = set()
            self.write(count)
            if replaces_and_sends_task:
                current_session().context.encode()
            start_response("200 OK", list(own))
            return []

        environ = self.variables() | {"OF_THE_PROCESS": "x" * 2_000, "wsgi.url_scheme": "https"}
        environ |= self.server
        wsgi.ContextMiddleware(app, admission=self.edge)(environ, lambda _, new: self.keep(new))

    def keep(self, headers):
        for text in (text for name, text in headers if name.lower() == "set-cookie"):
            name, self.jar[name] = text.partition(";")[0].split("=")
            if "Max-Age=0" in text:
                del self.jar[name]

    def protection(self):
        """Returns what protects the next page: "markers", a "checkpoint", or "none"."""

        def app(*_):
            return [current_session()]

        environ = self.variables() | self.server | {"PATH_INFO": "/" * 300}
        (page,) = wsgi.ContextMiddleware(app, admission=self.edge)(environ, None)
        if page.needs.earlier is None:
            return "none"
        if page.needs.earlier.is_cut:
            return "checkpoint"
        named = {marker for one in page.needs.earlier.sessions for marker in one.writes.markers}
        return "markers" if self.needed <= named else "none"


@pytest.fixture
def drops(monkeypatch):
    drops = []
    monkeypatch.setattr(cookie, "report_drop", lambda *drop: drops.append(drop))
    return drops


@pytest.mark.parametrize("count", [1, 3, 12])
def test_a_request_that_fits_without_the_added_cookies_fits_with_them(monkeypatch, count):
    monkeypatch.setattr(cookie, "time", lambda: now_s)
    for other_bytes in (*range(0, 3_400, 89), *range(3_460, 3_535, 7)):
        browser, now_s = Browser(other_bytes), 1_800_000_000
        for _ in range(10):
            browser.post(count)
            assert browser.request_bytes() <= 4_096
            now_s += 65
            assert browser.protection() != "none"


def test_the_cookies_leave_space_for_a_longer_url():
    for other_bytes in range(2_000, 3_000, 100):
        browser = Browser(other_bytes)
        for _ in range(10):
            browser.post()
            assert browser.request_bytes() + 500 <= 4_096


@pytest.mark.parametrize("limit", [8_180, 8_192, 16_384])
def test_other_servers_limit_only_the_cookie_header(limit):
    for header_bytes in (*range(limit - 2_000, limit, 97), *range(limit - 70, limit + 1)):
        browser = Browser(header_bytes - len("other="), server={})
        for _ in range(2):
            browser.post()
            assert len(browser.header()) <= limit
            assert browser.protection() != "none"


@pytest.mark.parametrize("has_old_cookie", [False, True])
def test_a_write_that_a_full_response_cannot_report_is_counted(has_old_cookie):
    unsent, outcomes = [], set()
    site = replace(SITE, on_unsent=lambda: unsent.append(1))
    for own_bytes in range(2_900, 4_200, 11):
        browser = Browser(site=site)
        if has_old_cookie:
            browser.post()
        unsent.clear()
        browser.post(own=[("Link", "x" * own_bytes)])
        outcomes.add((browser.protection(), len(unsent)))
    assert outcomes == {("markers", 0), ("checkpoint", 0), ("none", 1)}


@pytest.mark.parametrize("own_bytes", [0, 2_700, 3_100])
@pytest.mark.parametrize("count", [1, 2, 3, 12])
def test_all_added_cookies_stay_within_1200_bytes_after_any_burst(count, own_bytes):
    browser = Browser()
    for turn in range(10):
        browser.jar |= {name: f"{n:06}" for n, name in enumerate(cookie_overwrites.NAMES[1:])}
        browser.post(count, [("Link", "x" * own_bytes * (turn % 2))])
        assert len(browser.header("rendezvous")) <= 1_200


@pytest.mark.parametrize(("is_standalone", "expected"), [(True, "markers"), (False, "checkpoint")])
def test_old_requests_that_have_sent_tasks_matter_only_to_a_cluster(drops, is_standalone, expected):
    browser = Browser(site=replace(SITE, is_standalone=is_standalone))
    for _ in range(12):
        browser.post(replaces_and_sends_task=True)
    assert (browser.protection(), drops) == (expected, [])


@pytest.mark.parametrize(
    ("other_bytes", "server"),
    [(0, UWSGI), (1_500, UWSGI), *((size, {}) for size in (2_600, 3_700, 6_000, 9_000))],
)
def test_a_browser_with_space_needs_no_checkpoint(drops, other_bytes, server):
    browser = Browser(other_bytes, server=server)
    browser.post()
    browser.post()
    assert (browser.protection(), drops) == ("markers", [])


@pytest.mark.parametrize(
    ("other_bytes", "server", "own_bytes", "warns"),
    [
        (7_100, {}, 0, False),
        (8_000, {}, 0, False),
        (3_000, UWSGI, 0, False),
        (8_150, {}, 0, True),
        (0, {}, 3_300, True),
        (7_100, {}, 3_300, True),
    ],
)
def test_large_headers_cause_a_warning_only_if_a_write_can_be_missed(
    drops, other_bytes, server, own_bytes, warns
):
    browser = Browser(other_bytes, server=server)
    browser.post(own=[("Link", "x" * own_bytes)])
    assert browser.protection() != "none"
    if warns:
        assert ("cookie", cookie.NO_SPACE) in drops
    else:
        assert not drops


def test_the_cookies_make_space_for_a_new_cookie_of_the_application_and_return(monkeypatch):
    browser, now_s = Browser(), cookie.time()
    browser.post()
    browser.post(own=[("Set-Cookie", f"session={'x' * 3_400}; Path=/")])
    assert browser.request_bytes() <= 4_096
    browser.post(own=[("Set-Cookie", "session=; Max-Age=0")])
    assert (cookie.NAME in browser.jar, browser.protection()) == (True, "checkpoint")
    monkeypatch.setattr(cookie, "time", lambda: now_s + 1_200)
    browser.needed.clear()
    browser.post()
    assert browser.protection() == "markers"


def test_a_full_cookie_keeps_the_marker_of_an_open_transaction():
    def write_and_leave_open(count):
        current_session().writes.name_marker(marker, ORIGIN, is_registered=False, is_open=True)
        Browser.write(browser, count)

    browser, marker = Browser(), IdFactory().branch_id("shop")
    browser.write = write_and_leave_open
    browser.post(12)
    SITE.receive(browser.header(), page := Session.private("page"))
    assert (list(page.needs.earlier.sessions[0].writes.markers), page.needs.earlier.is_cut) == (
        [marker],
        True,
    )


def test_two_applications_together_fit_and_keep_their_writes():
    first, second = Browser(1_900), Browser(site=replace(SITE, secret="n" * 16))
    second.jar = first.jar
    second.post()
    for browser in (first, second) * 5:
        browser.post()
        assert browser.request_bytes() <= 4_096
        assert "none" not in {first.protection(), second.protection()}


@pytest.mark.parametrize(("other_bytes", "expected"), [(3_900, "markers"), (7_900, "checkpoint")])
async def test_asgi_measures_the_request_too(other_bytes, expected):
    async def app(_scope, _receive, send):
        browser.write(1)
        await send({"type": "http.response.start"})

    async def keep(message):
        browser.keep((name.decode(), text.decode()) for name, text in message["headers"])

    browser = Browser(other_bytes, server={})
    scope = {"type": "http", "headers": [(b"cookie", browser.header().encode())]}
    await asgi.ContextMiddleware(app, admission=browser.edge)(scope, None, keep)
    assert browser.protection() == expected
