"""Collects status, metrics and masked settings of all members into one archive.

The status comes from the gRPC port of each member, the rest from its HTTP port. Nodes mask their
own settings. `summary.json` names every file that is missing, and why.
"""

from __future__ import annotations

import asyncio
import io
import ipaddress
import json
import os
import re
import ssl
import tarfile
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import BinaryIO

import aiohttp

from rendezvous_raft.base.settings.inputs import expand_path
from rendezvous_raft.base.system.installation import installed_versions
from rendezvous_raft.errors import InvalidArgument, RendezvousError
from rendezvous_raft.operations.admin.failures import OperationFailed
from rendezvous_raft.operations.admin.json_values import to_json
from rendezvous_raft.operations.admin.members import (
    ASK_TIMEOUT_S,
    MemberAnswer,
    ask_members,
    newest_status,
    shards_at,
    target_for,
)
from rendezvous_raft.operations.admin.target import Target
from rendezvous_raft.protocol.limits import NODE_NAME_PATTERN
from rendezvous_raft.protocol.shard_map import SHARD_NAME_PATTERN, Shard
from rendezvous_raft.tls.client_files import ClientTlsFiles
from rendezvous_raft.types import identity_text

STATUS, STATUSZ, SETTINGS = "status.json", "statusz.json", "settings.json"
METRICS, READYZ = "metrics.txt", "readyz.txt"
PAGE_BYTES_MAX = 16 * 1024 * 1024
_NO_COMPRESSION = ("Accept-Encoding",)
FILES = (STATUS, STATUSZ, SETTINGS, METRICS, READYZ)
"""What the bundle holds of each member."""
_ROOT = "rendezvous-debug"


@dataclass(slots=True)
class Member:
    """What has been collected of one member."""

    answer: MemberAnswer
    http_address: str
    directory: str
    scheme: str = "http"
    shard: str = ""
    files: dict[str, bytes] = field(default_factory=dict[str, bytes])
    reasons: dict[str, str] = field(default_factory=dict[str, str])

    @property
    def title(self) -> str:
        """What messages call it. The members of two shards may have the same name."""
        name = self.answer.name or self.answer.address
        return f"{self.shard}/{name}" if self.shard else name

    def move_to(self, shard: str) -> None:
        """Notes its shard, whose name must not lead out of the archive's directory either."""
        self.shard = shard if re.fullmatch(SHARD_NAME_PATTERN, shard) else "unknown"
        self.directory = f"shards/{self.shard}/{self.directory}"

    @property
    def missing(self) -> dict[str, str]:
        """Why each file is missing."""
        late = f"no answer from {self.http_address} before the end of --timeout"
        return {name: self.reasons.get(name, late) for name in FILES if name not in self.files}


@dataclass(frozen=True, slots=True)
class Bundle:
    """An archive that was written, even if it is incomplete."""

    file: Path
    members: Sequence[Member]
    summary: Mapping[str, object]
    """The content of `summary.json`."""


async def write_bundle(target: Target, file: Path | None, timeout_s: float) -> Bundle:
    """Writes a new archive that only its owner can read. Without `file`, names it by the time.

    Raises:
        OperationFailed: The file exists or cannot be written.
        InvalidArgument: An endpoint is malformed, or is a gateway.
    """
    now = datetime.now(UTC)
    file = file or Path(f"{_ROOT}-{now:%Y%m%dT%H%M%SZ}.tar.gz")
    try:
        descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            with os.fdopen(descriptor, "wb") as opened:
                members, is_all = await _collect(target, timeout_s)
                summary = _summary(members, now, members_known=is_all)
                _write_archive(opened, summary, members)
        except BaseException:
            file.unlink(missing_ok=True)
            raise
    except OSError as error:
        raise OperationFailed(
            f"cannot write {file}: {error.strerror or error}",
            next_step="give the name of a new file, on a disk with free space",
        ) from None
    return Bundle(file, members, summary)


def _summary(members: Sequence[Member], now: datetime, *, members_known: bool) -> dict[str, object]:
    return {
        "complete": members_known and not any(one.missing for one in members),
        "members_known": members_known,
        "created_at": now,
        "collected_with": installed_versions(),
        "members": [
            {
                "name": one.answer.name or None,
                "region": one.answer.region or None,
                "grpc_address": one.answer.address,
                "http_address": one.http_address or None,
                "health": one.answer.health,
                "directory": one.directory if one.files else None,
                "files": sorted(one.files),
                "missing": one.missing,
                **({"shard": one.shard} if one.shard else {}),
            }
            for one in members
        ],
    }


def _write_archive(file: BinaryIO, summary: object, members: Sequence[Member]) -> None:
    contents = {"summary.json": _json(summary)}
    for member in members:
        contents |= {f"{member.directory}/{name}": data for name, data in member.files.items()}
    with tarfile.open(fileobj=file, mode="w:gz") as archive:
        for name, data in contents.items():
            entry = tarfile.TarInfo(f"{_ROOT}/{name}")
            entry.size, entry.mode, entry.mtime = len(data), 0o600, int(time.time())
            archive.addfile(entry, io.BytesIO(data))


def _json(value: object) -> bytes:
    return json.dumps(to_json(value), indent=2).encode() + b"\n"


async def _collect(target: Target, timeout_s: float) -> tuple[list[Member], bool]:
    """Asks the members of all shards at once, for `timeout_s` at most.

    Returns what has arrived, and whether nodes have named all members.
    """
    deadline = asyncio.get_running_loop().time() + timeout_s
    own = await _find_members(target, timeout_s, deadline)
    statuses = {one.answer.address: one.answer.status for one in own if one.answer.status}
    identities = {status.cluster_identity for status in statuses.values()}

    async def add_pages(members: list[Member]) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                await asyncio.gather(*(_collect_pages(one, target.tls) for one in members))

    async def members_of(shard: Shard) -> list[Member]:
        members = own
        if identity_text(shard.identity) not in identities or len(identities) > 1:
            members = await _find_members(target_for(target, shard), timeout_s, deadline)
            await add_pages(members)
        for one in members:
            one.move_to(shard.name)
        return members

    async def of_shards() -> list[list[Member]] | None:
        try:
            async with asyncio.timeout_at(deadline):
                shards = await shards_at(replace(target, endpoints=",".join(statuses)))
        except InvalidArgument:
            raise  # the endpoint is a gateway
        except (TimeoutError, RendezvousError):
            return None
        return await asyncio.gather(*map(members_of, shards))

    _, groups = await asyncio.gather(add_pages(own), of_shards() if statuses else asyncio.sleep(0))
    if groups is None:
        return own, False
    if not any(group is own for group in groups):
        groups.insert(0, own)
    is_all = all(any(one.answer.status for one in group) for group in groups)
    return [one for group in groups for one in group], is_all


async def _find_members(target: Target, timeout_s: float, deadline: float) -> list[Member]:
    try:
        async with asyncio.timeout_at(deadline):
            # Each round of asking may wait for a silent member, and the pages need time too.
            answers = await ask_members(target, timeout_s=min(ASK_TIMEOUT_S, timeout_s / 4))
    except TimeoutError:
        late = "no list of members before the end of --timeout"
        answers = tuple(MemberAnswer(one, "", "", None, late) for one in target.endpoint_list)
    return _members(answers)


def _members(answers: Sequence[MemberAnswer]) -> list[Member]:
    """Returns each member once, also one at whose address another node answers."""
    newest = newest_status(answers)
    listed = {one.name: one for one in newest.members} if newest else {}
    named = {answer.name for answer in answers}
    unseen = [
        MemberAnswer(one.grpc_address, one.name, one.region, None, "another node answers there")
        for one in listed.values()
        if one.name not in named
    ]
    members: dict[object, Member] = {}
    for answer in (*answers, *unseen):
        status = answer.status
        own = (one for one in status.members if one.name == answer.name) if status else iter(())
        entry = next(own, listed.get(answer.name))
        # The name comes from the network, and must not lead out of the archive's directory.
        name = answer.name if re.fullmatch(NODE_NAME_PATTERN, answer.name) else "unknown"
        if any(one.directory == f"members/{name}" for one in members.values()):
            name += f"+{len(members)}"
        # A node without peers names the address that it listens on, which may be every interface.
        host, _, port = (entry.http_address if entry else "").rpartition(":")
        with suppress(ValueError):  # a host name
            if ipaddress.ip_address(host.strip("[]")).is_unspecified:
                host = answer.address.rpartition(":")[0]
        member = Member(answer, host and f"{host}:{port}", f"members/{name}")
        if status is None:
            member.reasons[STATUS] = answer.problem
        else:
            member.files[STATUS] = _json(status)
        key = (answer.name, status.cluster_identity, status.pid) if status else answer.address
        members.setdefault(key, member)
    return list(members.values())


async def _collect_pages(member: Member, tls: ClientTlsFiles) -> None:
    """Adds the pages of a member, or the reasons why they are missing."""
    if not member.http_address:
        member.reasons |= dict.fromkeys(FILES[1:], "its HTTP address is unknown")
        return
    page = await _page(member, tls, "/statusz", STATUSZ, SETTINGS)
    if page is not None:
        if stranger := _stranger(member.answer, page):
            reason = f"{stranger} answers at {member.http_address}"
            member.reasons |= dict.fromkeys(FILES[1:], reason)
            return
        member.files[STATUSZ] = page
        if settings := json.loads(page).get("config"):
            member.files[SETTINGS] = _json(settings)
        else:
            member.reasons[SETTINGS] = "the node does not show its settings in /statusz"
    for path, name in (("/metrics", METRICS), ("/readyz?verbose", READYZ)):
        if (page := await _page(member, tls, path, name)) is not None:
            member.files[name] = page


def _stranger(answer: MemberAnswer, statusz: bytes) -> str:
    """Returns who has sent this page, or nothing if it comes from the member itself."""
    try:
        fields = json.loads(statusz)
    except (ValueError, RecursionError):
        fields = None
    if not isinstance(fields, Mapping) or "name" not in fields:
        return "a program that is not a node"
    if fields["name"] != answer.name:
        return f"the node {fields['name']!r:.80}"
    identities = (fields.get("cluster_identity"), answer.status and answer.status.cluster_identity)
    return "a node of another cluster" if all(identities) and identities[0] != identities[1] else ""


async def _page(member: Member, tls: ClientTlsFiles, path: str, *files: str) -> bytes | None:
    """Returns a page of a member. If that fails, notes the reason for `files`."""
    try:
        # Plain text comes first, because a plain port would log a TLS handshake as a bad request.
        if member.scheme == "http":
            try:
                return await _get(member.http_address, path, None)
            except _NotHttp:
                if not tls.tls_ca:
                    raise
            member.scheme = "https"
        return await _get(member.http_address, path, _tls_context(tls))
    except (OSError, ValueError) as error:
        reason = str(error) or type(error).__name__
        if isinstance(error, ConnectionRefusedError):
            reason = "connection refused"
        member.reasons |= dict.fromkeys(files, f"{member.scheme}://{member.http_address}: {reason}")
        return None


class _NotHttp(ValueError):
    """The port accepts connections, but does not answer in HTTP. It may want TLS."""


async def _get(address: str, path: str, context: ssl.SSLContext | None) -> bytes:
    """Returns a whole page. Uses no proxy, and follows no redirect."""
    if not re.fullmatch(r"\[?[\w.:%-]+\]?:\d{1,5}", address, re.ASCII):
        raise ValueError("the address is not host:port")
    try:
        async with (
            aiohttp.ClientSession(auto_decompress=False, skip_auto_headers=_NO_COMPRESSION) as http,
            http.get(
                f"{'https' if context else 'http'}://{address}{path}",
                ssl=context or True,
                allow_redirects=False,
            ) as answer,
        ):
            if answer.status == 426:
                raise _NotHttp("the node has the setting http_tls; give the --tls-… options")
            # The page of a node that is not ready has the status 503.
            if answer.status != 200 and not (answer.status == 503 and path.startswith("/readyz")):
                raise ValueError(f"{path} has the status {answer.status}")
            if answer.content_length is None or answer.content_length > PAGE_BYTES_MAX:
                raise ValueError(f"{path} states no length, or more than {PAGE_BYTES_MAX} bytes")
            return await answer.read()
    except aiohttp.ClientConnectorError as error:
        # For a refused certificate, the cause is no `os_error`.
        raise error.__cause__ or error from None
    except aiohttp.ClientPayloadError:
        raise ValueError(f"{path} was cut off") from None
    except aiohttp.ClientError:
        raise _NotHttp(
            "no answer in HTTP; if the port uses TLS, check the --tls-… options"
        ) from None


def _tls_context(tls: ClientTlsFiles) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.load_verify_locations(expand_path(tls.tls_ca))
    if tls.tls_cert:
        context.load_cert_chain(expand_path(tls.tls_cert), expand_path(tls.tls_key), lambda: "")
    return context
