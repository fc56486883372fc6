"""`rendezvous debug bundle` takes no page that is incomplete, or that comes from a stranger."""

from __future__ import annotations

import asyncio
import json
import ssl
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from rendezvous_raft.operations.admin import bundle
from rendezvous_raft.operations.admin.members import MemberAnswer
from rendezvous_raft.operations.cli.session import ExitCode
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.client_files import ClientTlsFiles

STATUSZ = json.dumps({"name": "n1", "config": {"name": "n1"}}).encode()
PAGES = set(bundle.FILES) - {bundle.STATUS}


def answer(body, *, status=200, more=0):
    return b"HTTP/1.0 %d X\r\nContent-Length: %d\r\n\r\n%s" % (status, len(body) + more, body)


async def collect(reply, tls=None, context=None):
    """Returns what is collected from a stand-in for an HTTP port, which has only one answer."""

    async def serve(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(reply)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        member = bundle.Member(MemberAnswer("", "n1", "eu", None), address, "n1")
        await bundle._collect_pages(member, tls or ClientTlsFiles())
    return member


@pytest.mark.parametrize(
    ("reply", "reason"),
    [
        (answer(STATUSZ, more=1), "was cut off"),
        (answer(STATUSZ, more=bundle.PAGE_BYTES_MAX), "more than"),
        (answer(STATUSZ, status=403), "status 403"),
        (answer(STATUSZ, status=302), "status 302"),
        (answer(b'{"name": "n2"}'), "the node 'n2' answers"),
        (answer(b"<html>"), "not a node"),
        (b"", "no answer in HTTP"),
        (b"SSH-2.0-OpenSSH\r\n\r\n", "no answer in HTTP"),
        (b"HTTP/1.0 200 OK\r\n\r\n" + STATUSZ, "states no length"),
    ],
)
async def test_a_doubtful_page_is_missing(reply, reason):
    member = await collect(reply)
    assert member.files == {}
    assert all(reason in member.missing[name] for name in PAGES)


async def test_settings_that_a_node_does_not_show_are_missing():
    member = await collect(answer(b'{"name": "n1"}'))
    assert set(member.files) == PAGES - {bundle.SETTINGS}
    assert "does not show its settings" in member.missing[bundle.SETTINGS]


async def test_a_port_with_tls_gets_the_certificate_and_must_be_trusted(tmp_path):
    authority = Authority.open(tmp_path, cluster_id="c")
    specs = [CertificateSpec("member", "n1"), CertificateSpec("client", "v")]
    node, viewer = authority.issue(specs, valid_for=timedelta(days=1))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(node.certificate, node.key)
    context.load_verify_locations(authority.file)
    context.verify_mode = ssl.CERT_REQUIRED
    pair = (str(viewer.certificate), str(viewer.key))
    member = await collect(answer(STATUSZ), ClientTlsFiles(str(authority.file), *pair), context)
    assert set(member.files) == PAGES
    other = Authority.open(tmp_path / "other", cluster_id="c")
    member = await collect(answer(STATUSZ), ClientTlsFiles(str(other.file), *pair), context)
    assert member.files == {}
    assert "certificate verify failed" in member.missing[bundle.METRICS]


def test_a_name_cannot_lead_out_of_the_archive():
    answers = [MemberAnswer(f"a:{port}", "../../x", "", None) for port in (1, 2)]
    directories = [one.directory for one in bundle._members(answers)]
    assert directories == ["members/unknown", "members/unknown+1"]


@pytest.mark.parametrize(("listed", "asked"), [("[::]:2", "a:2"), ("b:2", "b:2"), ("", "")])
def test_a_node_that_listens_everywhere_is_asked_where_it_has_answered(listed, asked):
    own = SimpleNamespace(name="n1", http_address=listed)
    status = MagicMock(members=[own], not_member=False, commit_index=1)
    (member,) = bundle._members([MemberAnswer("a:1", "n1", "eu", status)])
    assert member.http_address == asked


def test_an_existing_file_stays(invoke, tmp_path):
    (file := tmp_path / "old").write_text("old")
    outcome = invoke("debug bundle", str(file))
    assert (outcome.exit_code, file.read_text()) == (ExitCode.FAILED, "old")
    assert "File exists" in outcome.stderr
