"""Responses to one browser arrive in any order. A dictionary stands in for its cookies.

Two responses that overlap overwrite each other's cookie, which loses a write. The next page must
notice that (`is_cut`), and take a checkpoint. `NEIGHBOUR` is a second application on the same host
name, with another secret.
"""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from support.cookies import backup_name

from rendezvous_raft.context import RendezvousContext, Session
from rendezvous_raft.instrument.request.incoming import IncomingPolicy
from rendezvous_raft.propagation import cookie, cookie_delivery, cookie_overwrites
from rendezvous_raft.propagation.calls import CallDetails, IncomingCall
from rendezvous_raft.propagation.edge import http_headers
from rendezvous_raft.protocol.ids import IdFactory

COOKIE = cookie.BrowserCookie(secret="s" * 16, timeout_s=1, max_age_s=600)
NEIGHBOUR = cookie.BrowserCookie(secret="n" * 16, timeout_s=1, max_age_s=600)
BACKUP = backup_name(COOKIE.secret)


@pytest.fixture
def space_for_all(monkeypatch):
    """Leaves an overwrite as the only cause of a loss. `test_cookie_sizes.py` has the others."""
    monkeypatch.setattr(cookie, "COOKIES_BYTES_MAX", 2_400)


def header_of(jar):
    return "; ".join(f"{name}={value}" for name, value in jar.items())


def visit(jar, site=COOKIE):
    """Returns the request with which a browser with these cookies arrives."""
    edge = IncomingPolicy(start_requests=True, cookie=site)
    return IncomingCall(
        CallDetails({}, cookies=header_of(jar)), on_dropped=None, start_request=None, admission=edge
    )


def write(jar, site=COOKIE, others=0, own=""):
    """Runs a request that writes. Returns its marker, and the cookies of its response.

    `others` is the number of further markers. `own` is the value of a session cookie that the
    application sets.
    """
    call, marker = visit(jar, site), IdFactory().branch_id("shop")
    for number in range(others):
        call.session.writes.name_marker(
            IdFactory().branch_id(f"s{number}"), "p.1", is_registered=False
        )
    call.session.writes.name_marker(marker, "p.1.2.3", is_registered=False)
    own = [("Set-Cookie", f" session={own}; Path=/")] if own else []
    headers = http_headers(call, is_secure=True, own=own)
    cookies = [text for name, text in headers if name == "set-cookie"]
    return marker, dict(one.partition(";")[0].split("=") for one in cookies)


def test_a_page_and_its_callee_know_exactly_when_the_cookie_lacks_a_write():
    outcomes = set()
    for seed in range(60):
        choose, jar, in_flight, confirmed = random.Random(seed), {}, [], set()
        while len(confirmed) < 6:
            if not in_flight or choose.random() < 0.25:
                in_flight.append(write(jar))
                continue
            marker, cookies = in_flight.pop(choose.randrange(len(in_flight)))
            jar |= cookies
            confirmed.add(marker)
            page = visit(jar).session
            for session in (page, Session(RendezvousContext.decode(page.context.encode()))):
                named = {
                    marker
                    for one in session.needs.earlier.sessions
                    for marker in one.writes.markers
                }
                assert session.needs.earlier.is_cut == (named != confirmed), seed
                outcomes.add(session.needs.earlier.is_cut)
    assert outcomes == {True, False}


def known_to(site, jar):
    """Returns the markers that a page waits for, and whether it takes a checkpoint."""
    earlier = visit(jar, site).session.needs.earlier
    if earlier is None:
        return set(), False
    return {marker for one in earlier.sessions for marker in one.writes.markers}, earlier.is_cut


@pytest.mark.parametrize(
    ("before", "own", "arrives", "is_noticed"),
    [
        ({}, "s" * 16, lambda name: name == "session", True),
        ({"session": "old"}, "s" * 16, lambda name: name == "session", True),
        ({}, "s" * 16, lambda _: True, False),
        ({}, "s" * 16, lambda name: name in {"session", BACKUP}, False),
        ({"other": "o" * 16}, "s" * 16, lambda _: False, False),  # The response is on its way.
        ({"session": "s" * 16}, "s" * 16, lambda _: False, False),
        ({}, "en", lambda name: name == "session", False),  # Any browser may have this value.
    ],
)
def test_the_writer_notices_that_only_the_cookie_of_the_application_has_arrived(
    monkeypatch, before, own, arrives, is_noticed
):
    site, drops = replace(COOKIE), []
    monkeypatch.setattr(cookie, "report_drop", lambda *drop: drops.append(drop))
    write({}, site, own="first" * 4)
    visit({"session": "first" * 4}, site)
    assert not drops, "one loss may be a cookie that several browsers share"
    marker, cookies = write(before, site, own=own)
    jar = before | {name: text for name, text in cookies.items() if arrives(name)}
    jar |= {"session": own} if arrives("session") else {}
    assert (marker in known_to(site, jar)[0]) == (is_noticed or BACKUP in jar)
    assert drops == [("cookie", cookie.LOST_ON_THE_WAY)] * is_noticed
    jar |= write(jar, site)[1]  # The next cookie that arrives names the lost write too.
    assert (marker in known_to(COOKIE, jar)[0]) == (is_noticed or arrives(BACKUP))
    known_to(site, jar)
    assert len(drops) == 2 * is_noticed


@pytest.mark.parametrize("has_arrived", [True, False])
def test_a_cookie_that_many_browsers_share_is_no_sign_of_a_loss(monkeypatch, has_arrived):
    site, shared = replace(COOKIE), {"session": "everybody-has-this"}
    monkeypatch.setattr(cookie, "report_drop", lambda *_: pytest.fail("nothing is lost"))
    _, cookies = write({}, site, own=shared["session"])
    if has_arrived:
        visit(cookies | shared, site)
    else:
        write({}, site, own=shared["session"])
    assert known_to(site, shared) == (set(), False)


def test_a_shared_cookie_that_a_stranger_brings_first_causes_no_warning(monkeypatch):
    site, now_s = replace(COOKIE), cookie.time()
    monkeypatch.setattr(cookie, "report_drop", lambda *_: pytest.fail("nothing is lost"))
    for value in ("analytics-allowed", "analytics-refused"):
        visit(stranger := {"session": value}, site)
        write({}, site, own=value)
        assert known_to(site, stranger) == (set(), False)
    for hours, value in enumerate(("new-to-this-process", "also-new-to-this-process")):
        monkeypatch.setattr(cookie, "time", lambda hours=hours: now_s + 3_600 * hours)
        write({}, site, own=value)
        visit({"session": value}, site)
        visit({"session": value}, site)


def test_a_process_remembers_only_so_many_cookies_of_requests(monkeypatch):
    monkeypatch.setattr(cookie_delivery, "SEEN_MAX", 2)
    site = replace(COOKIE)
    for own in ("a" * 16, "b", "c", "d"):
        visit({"session": own}, site)
    marker, _ = write({}, site, own="a" * 16)
    assert known_to(site, {"session": "a" * 16})[0] == {marker}


def test_a_remembered_cookie_expires_or_is_evicted(monkeypatch):
    site, now_s = replace(COOKIE), cookie.time()
    monkeypatch.setattr(cookie_delivery, "DELIVERIES_MAX", 2)
    monkeypatch.setattr(cookie, "report_drop", lambda *_: None)
    markers = {own: write({}, site, own=own)[0] for own in ("a" * 16, "b" * 16, "c" * 16)}
    found = [markers[own] in known_to(site, {"session": own})[0] for own in markers]
    assert found == [False, True, True]
    monkeypatch.setattr(cookie, "time", lambda: now_s + 2 * site.max_age_s)
    monkeypatch.setattr(cookie, "report_drop", lambda *_: pytest.fail("nothing is lost"))
    assert known_to(site, {"session": "c" * 16}) == (set(), False)


@pytest.mark.parametrize("overlap", [0, 0.3])
@pytest.mark.usefixtures("space_for_all")
def test_two_applications_on_one_host_name_keep_their_writes_apart(overlap):
    for seed in range(30):
        choose, jar, in_flight = random.Random(seed), {}, []
        confirmed = {COOKIE: set(), NEIGHBOUR: set()}
        while max(map(len, confirmed.values())) < 3:
            if not in_flight or choose.random() < overlap:
                site = choose.choice([COOKIE, NEIGHBOUR])
                in_flight.append((site, *write(jar, site)))
                continue
            site, marker, cookies = in_flight.pop(choose.randrange(len(in_flight)))
            jar |= cookies
            confirmed[site].add(marker)
            for site, markers in confirmed.items():
                named, is_cut = known_to(site, jar)
                if is_cut:
                    assert overlap, seed
                    assert named <= markers, seed
                else:
                    assert named == markers, seed


@pytest.mark.parametrize(("requests", "others"), [(3, 0), (1, 3)])
def test_a_checkpoint_covers_what_the_backup_has_no_space_for(requests, others, monkeypatch):
    monkeypatch.setattr(cookie, "time", lambda: now_s)
    jar, now_s = {"theme": "dark"}, 1_800_000_000
    for _ in range(requests):
        jar |= write(jar, others=others)[1]
    assert not known_to(COOKIE, jar)[1]
    jar |= write(jar, NEIGHBOUR)[1]
    now_s += 599
    assert known_to(COOKIE, jar)[1]
    now_s += 2
    assert known_to(COOKIE, jar) == (set(), False)


def test_a_server_without_backups_shares_the_host_name_too():
    first, jar = write({})
    assert known_to(COOKIE, {cookie.NAME: jar[cookie.NAME]}) == ({first}, False)
    for site in (NEIGHBOUR, COOKIE):
        last, cookies = write({cookie.NAME: jar[cookie.NAME]}, site)
        jar[cookie.NAME] = cookies[cookie.NAME]
    assert known_to(COOKIE, jar) == ({first, last}, False)


def test_no_burst_makes_the_cookies_grow():
    jar = {}
    for _ in range(2_000):
        jar |= write({})[1]
    jar |= write(jar)[1]
    del jar[cookie.NAME], jar[BACKUP]
    assert len(jar) == 17
    assert len(header_of(jar)) < 512


@pytest.mark.usefixtures("space_for_all")
def test_a_loss_ends_when_the_lost_write_would_have_expired(monkeypatch):
    monkeypatch.setattr(cookie, "time", lambda: 1_000 + age_s)
    age_s, seen = 0, {}
    jar = write({})[1] | write({})[1]
    for age_s in (59, 61, 599, 601):
        jar |= write(jar)[1]
        earlier = visit(jar).session.needs.earlier
        seen[age_s] = earlier.is_cut, earlier.is_cut_recently
    assert seen == {59: (True, True), 61: (True, False), 599: (True, False), 601: (False, False)}


@pytest.mark.usefixtures("space_for_all")
def test_a_server_without_stamps_takes_turns_with_one_that_has_them():
    jar = {}
    for number in range(1, 7):
        cookies = write(jar)[1]
        jar |= {cookie.NAME: cookies[cookie.NAME]} if number % 2 else cookies
        earlier = visit(jar).session.needs.earlier
        assert (len(earlier.sessions), earlier.is_cut) == (number, False)


@pytest.mark.parametrize("value", ["", "ü", "9" * 5_000, f"{'9' * 12}.{'9' * 12}..{'0' * 16}"])
def test_a_damaged_or_unsigned_list_causes_no_checkpoint(value):
    assert not visit(write({})[1] | {cookie_overwrites.SEEN: value}).session.needs.earlier.is_cut
