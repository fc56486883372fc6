"""Writes a directory for each machine of a cluster: the work of `rendezvous cluster create`.

    cluster.toml    the layout; every run reads it, and adds its flags to it
    certs/          the authority, and every certificate that it has signed
    NAME/           what one member, monitor or client needs, and nothing of the others

A run checks the layout and all settings before it writes anything. It keeps the authority and the
certificates that still fit, so a run can be repeated.
"""

from __future__ import annotations

import base64
import hashlib
import io
import os
import re
import shlex
import tempfile
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from importlib import metadata
from pathlib import Path
from typing import Any

from pydantic import ValidationError

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.addresses import Address
from rendezvous_raft.base.settings.datastores import MONITOR_FILE
from rendezvous_raft.base.settings.loader import describe_faults
from rendezvous_raft.base.settings.node import NodeConfig
from rendezvous_raft.base.settings.toml import to_toml
from rendezvous_raft.base.system.installation import NAME
from rendezvous_raft.monitor.settings import MonitorConfig, WatchConfig
from rendezvous_raft.operations.admin import machines
from rendezvous_raft.operations.admin.layout import OPERATOR, Client, Layout, Member, Monitor
from rendezvous_raft.operations.admin.manual_pages import packed_pages
from rendezvous_raft.operations.admin.watch_files import WatchFiles
from rendezvous_raft.protocol.shard_map import HOME
from rendezvous_raft.tls.authority import LOCAL_HOSTS, Authority, CertificateSpec
from rendezvous_raft.tls.certificates import read_certificates
from rendezvous_raft.tls.identity import ClientRole
from rendezvous_raft.tls.revocation import read_lists

LAYOUT_FILE = "cluster.toml"
RTT_MAX_MS = 250
"""The round trip that the timers of a cluster in several regions allow for."""
_LAYOUT_HEAD = """\
# The machines of this cluster. After a change, run `rendezvous cluster create` on this directory.
# That command rewrites this file without your comments. [settings] applies to every member.
"""
_WRITABLE = ("/var/log/rendezvous", "/var/lib/rendezvous")
"""The unit of a node allows no other writes."""
_SETTINGS_HEAD = f"# `rendezvous cluster create` wrote this file from {LAYOUT_FILE}.\n"


@dataclass(frozen=True, slots=True)
class Written:
    """The directory of one machine or client."""

    name: str
    kind: str
    directory: str
    change: str
    """`created`, `changed` or `none`."""


@dataclass(frozen=True, slots=True)
class Creation:
    """What a run has written, and what the operator does next."""

    directories: tuple[Written, ...]
    warnings: tuple[str, ...]
    next_commands: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _Plan:
    """The content of one directory, apart from its certificates and the package."""

    kind: str
    certificate: CertificateSpec
    unit: str = ""
    host: str = ""
    files: Mapping[str, str] = field(default_factory=dict)
    copies: Mapping[str, bytes] = field(default_factory=dict)
    """The files that the settings name."""
    warnings: tuple[str, ...] = ()


def read_layout(directory: Path, *, cluster_id: str | None = None) -> Layout:
    """Returns the layout in a directory, or one without machines if the directory has none.

    Args:
        directory: The directory of the cluster. It need not exist.
        cluster_id: The name that the cluster must have. A new one defaults to the directory's name.

    Raises:
        ValueError: The file cannot be used, or describes another cluster.
    """
    file = directory / LAYOUT_FILE
    if not file.exists():
        return Layout(cluster_id=cluster_id or directory.resolve().name)
    try:
        layout = Layout.model_validate(inputs.read_toml(file))
    except (OSError, ValueError) as error:
        raise ValueError(f"{file}: {explain(error)}") from None
    if cluster_id not in {None, layout.cluster_id}:
        raise ValueError(f"{file} describes the cluster {layout.cluster_id!r}, not {cluster_id!r}")
    return layout


def explain(error: OSError | ValueError) -> str:
    """Returns the message of an error, with the name of each setting that is wrong."""
    return "; ".join(describe_faults(error)) if isinstance(error, ValidationError) else str(error)


def create(directory: Path, layout: Layout) -> Creation:
    """Writes the layout, the certificates, and a directory for each machine and client.

    Raises:
        ValueError: The layout or the authority cannot be used. Nothing was written.
        OSError: A file cannot be written. Another run completes the work.
    """
    if not layout.members_of(HOME):
        raise ValueError("a cluster needs at least one member in its home shard; give --member")
    stored = read_layout(directory, cluster_id=layout.cluster_id)
    if not stored.members:
        _check_no_member_is_forgotten(directory, layout)
    before = _already_written(directory, stored)
    layout = layout.joining(before)
    watches = _read_watches(directory, layout) if layout.monitors else []
    plans = [
        *(_member(layout, member) for member in layout.members),
        *(_monitor(directory, layout, monitor, watches) for monitor in layout.monitors),
        *(_client(layout, client, ClientRole.CLIENT) for client in layout.clients),
        _client(layout, Client(name=OPERATOR), ClientRole.OPERATOR),
    ]
    authority = _open_authority(directory, layout, is_new=not stored.members)
    revoked = _issue(authority, [plan.certificate for plan in plans])
    wheel = installed_wheel()
    written = tuple(_write_directory(directory, layout, plan, authority, wheel) for plan in plans)
    text = to_toml(layout.model_dump(mode="json", exclude_defaults=True))
    _write(directory / LAYOUT_FILE, (_LAYOUT_HEAD + text).encode())
    warnings = [
        f"the certificate of {name} is revoked. Remove {name} from {directory / LAYOUT_FILE}, or"
        f" delete {authority.directory / name}.pem to get a new one"
        for name in revoked
    ]
    watched = {monitor.region for monitor in layout.monitors}
    warnings += [
        f"no monitor watches the region {region}, so waits there time out"
        for region in dict.fromkeys(watch.region for watch, _ in watches)
        if not watched & {region, None}
    ]
    warnings += _warnings_about(plans, layout)
    commands = _next_commands(directory, layout, before, zip(plans, written, strict=True))
    return Creation(written, tuple(warnings), tuple(commands))


def _check_no_member_is_forgotten(directory: Path, layout: Layout) -> None:
    """Refuses to bootstrap a second cluster with the name and the CA of an existing one."""
    found = {unit.parent.name for unit in directory.glob("*/rendezvous.service")}
    if forgotten := sorted(found - {member.name for member in layout.members}):
        raise ValueError(
            f"{directory} has the members {', '.join(forgotten)}, but {LAYOUT_FILE} is missing or"
            " lists none, so the given members would start a second cluster; restore"
            f" {directory / LAYOUT_FILE}, or give all members again"
        )


def _already_written(directory: Path, stored: Layout) -> Layout:
    """Returns the layout without the members that were typed into it after the last run."""
    members = tuple(
        member
        for member in stored.members
        if (directory / member.name).exists() or (directory / f"certs/{member.name}.pem").exists()
    )
    return stored.model_copy(update={"members": members})


def _warnings_about(plans: Sequence[_Plan], layout: Layout) -> Iterator[str]:
    """Yields what is valid in a layout, but may not be what the operator wants."""
    yield from dict.fromkeys(warning for plan in plans for warning in plan.warnings)
    first: dict[tuple[str, str], str] = {}
    for plan in (one for one in plans if one.unit):
        name = plan.certificate.name
        if (other := first.setdefault((plan.unit, plan.host.lower()), name)) != name:
            yield (
                f"{other} and {name} are both on {plan.host}, but install.sh can run only one"
                f" {plan.kind} on a machine"
            )
    settings = inputs.with_known_keys(layout.settings, ["authorization"])
    if (mode := settings.get("authorization", "enforce")) != "enforce":
        yield f"settings.authorization is {mode}, so every certificate allows every call"


# What each directory contains


def _member(layout: Layout, member: Member) -> _Plan:
    peers = layout.members_of(member.shard)
    settings = machines.member_settings(
        member.name,
        [peer.entry() for peer in peers],
        cluster_id=layout.cluster_id,
        identity=member.name,
        authorization="enforce",
    )
    more = inputs.with_known_keys(layout.settings, NodeConfig.model_fields)
    for name in more.keys() & {*settings, "join", "region"} - {"authorization"}:
        raise ValueError(f"settings.{name}: follows from the machines, and cannot be set")
    if member.join:
        settings["join"] = True
    if len({peer.region for peer in peers}) > 1:
        settings["timers"] = {"profile": "wan", "rtt_max_ms": RTT_MAX_MS}
        if isinstance(timers := more.get("timers"), dict):
            known = inputs.with_known_keys(timers, ("profile", "rtt_max_ms"))
            more["timers"] = {"profile": "wan", "rtt_max_ms": RTT_MAX_MS, **known}
    for name, value in more.items():
        is_port = name.endswith("_address") and re.fullmatch(r":[0-9]+", str(value))
        settings[name] = str(Address(member.host, int(value[1:]))) if is_port else value
    try:
        config = NodeConfig.model_validate(settings)
    except ValidationError as error:
        raise ValueError(f"the settings of {member.name}: {explain(error)}") from None
    _check_binds(layout, member, config)
    certificate = CertificateSpec("member", member.name, (member.host,))
    files = {"settings.toml": _SETTINGS_HEAD + to_toml(settings)}
    warnings = tuple(_warnings_about_member(member, config))
    return _Plan("member", certificate, "rendezvous", member.host, files, warnings=warnings)


def _check_binds(layout: Layout, member: Member, config: NodeConfig) -> None:
    """Refuses an address of one machine in the settings that several machines share."""
    if len({one.host.lower() for one in layout.members}) == 1:
        return
    for name, bind in config.binds.items():
        may_be_local = bind.is_loopback and name not in {"grpc_address", "raft_address"}
        if not (bind.host == member.host or bind.is_wildcard or may_be_local):
            raise ValueError(
                f"settings.{name}: applies to every member, but {bind.host} is not the host of"
                f' {member.name}; write ":{bind.port}" for that port on each member\'s own host'
            )


def _warnings_about_member(member: Member, config: NodeConfig) -> Iterator[str]:
    """Yields the settings that work only on a machine that the operator has prepared for them."""
    for name, bind in config.binds.items():
        called = Address.parse(getattr(member.entry(), name, str(bind)))
        if bind != called and not (bind.is_wildcard and bind.port == called.port):
            yield f"settings.{name}: {member.name} listens on {bind}, but others call {called}"
    if (log := config.audit_log) and not any(map(log.is_relative_to, _WRITABLE)):
        places = " and ".join(_WRITABLE)
        yield f"settings.audit_log is {log}, but the service can write only in {places}"


def _watches_file(directory: Path, layout: Layout) -> Path:
    return Path(os.path.normpath(directory.resolve() / layout.watches))


def _read_watches(directory: Path, layout: Layout) -> list[tuple[WatchConfig, dict[str, Any]]]:
    """Returns each `[[watch]]` entry, and its table as the file has it."""
    file = _watches_file(directory, layout)
    if not layout.watches or not file.is_file():
        raise ValueError(
            f"monitors need a file with [[watch]] entries, but {file} is none; write one with"
            " `rendezvous init`, or name one with --watches"
        )
    try:
        tables = inputs.with_known_keys(inputs.read_toml(file), ["watch"]).get("watch", [])
        watches = MonitorConfig.model_validate({"watch": tables}).watch
    except (OSError, ValueError) as error:
        raise ValueError(f"{file}: {explain(error)}") from None
    return list(zip(watches, tables, strict=True))


def _monitor(
    directory: Path,
    layout: Layout,
    monitor: Monitor,
    watches: Sequence[tuple[WatchConfig, dict[str, Any]]],
) -> _Plan:
    own = [(watch, table) for watch, table in watches if monitor.region in {None, watch.region}]
    if not own:
        regions = ", ".join(dict.fromkeys(watch.region for watch, _ in watches))
        raise ValueError(
            f"{monitor.name} has nothing to watch in {monitor.region}; the watches are in {regions}"
        )
    settings = machines.monitor_settings(
        layout.endpoints(monitor.region),
        http_address=str(Address(monitor.host, monitor.port)),
        identity=monitor.name,
    )
    moved = WatchFiles(
        [table for _, table in own],
        _watches_file(directory, layout).parent,
        [table for _, table in watches],
    )
    text = to_toml({**settings, "watch": moved.tables})
    warnings = tuple(
        f"a watch of {monitor.name} names {path}, which was not copied. The user rendezvous must"
        f" find it on {monitor.host}, outside of home and temporary directories"
        for path in moved.left
    )
    certificate = machines.monitor_certificate(monitor.name, [watch for watch, _ in own])
    files = {"settings.toml": _SETTINGS_HEAD + text}
    return _Plan(
        "monitor", certificate, "rendezvous-monitor", monitor.host, files, moved.contents, warnings
    )


def _client(layout: Layout, client: Client, role: ClientRole) -> _Plan:
    values = {
        "endpoints": ",".join(layout.endpoints(client.region)),
        "identity": client.name,
        "region": client.region or "",
    }
    files = {"env": machines.shell_script([machines.packaged("env.sh")], values)}
    return _Plan(role.value, CertificateSpec("client", client.name, role=role), files=files)


def installed_wheel() -> tuple[str, bytes]:
    """Packs the package that is running into a wheel, and returns its file name and content.

    The package is on no index, and the place that it was installed from may be gone. The same
    installation always gives the same bytes.
    """
    installed, package = metadata.distribution(NAME), Path(__file__).parents[2]
    stem = f"{NAME.replace('-', '_')}-{installed.version}"
    files = {
        file.relative_to(package.parent).as_posix(): file.read_bytes()
        for file in sorted(package.rglob("*"))
        if file.is_file() and file.parent.name != "__pycache__"
    }
    if (package.parent / "pyproject.toml").exists():  # a checkout has the manual beside the package
        files |= packed_pages(package.parent)
    for name in ("METADATA", "WHEEL", "entry_points.txt", "licenses/LICENSE"):
        if (text := installed.read_text(name)) is not None:
            files[f"{stem}.dist-info/{name}"] = text.encode()
    record = ""
    for name, content in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
        record += f"{name},sha256={digest},{len(content)}\n"
    files[f"{stem}.dist-info/RECORD"] = f"{record}{stem}.dist-info/RECORD,,\n".encode()
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        for name, content in files.items():
            archive.writestr(zipfile.ZipInfo(name), content, zipfile.ZIP_DEFLATED)
    return f"{stem}-py3-none-any.whl", packed.getvalue()


# Certificates


def _open_authority(directory: Path, layout: Layout, *, is_new: bool) -> Authority:
    """Opens or creates the authority. Never replaces one, or its list, that machines may trust."""
    certs = directory / "certs"
    if not (certs / "ca.pem").exists() and not is_new:
        raise ValueError(
            f"{certs / 'ca.pem'} is missing, and the machines would not trust another CA;"
            f" restore {certs}"
        )
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    authority = Authority.open(certs, cluster_id=layout.cluster_id)
    if not authority.revocation_file.exists():
        raise ValueError(
            f"{authority.revocation_file} is missing, and a new list would admit every revoked"
            " certificate; copy it back from a node. If none was ever revoked, begin one with"
            f" `rendezvous cert revoke --out {shlex.quote(str(certs))}`"
        )
    return authority


def _issue(authority: Authority, specs: Sequence[CertificateSpec]) -> list[str]:
    """Replaces outdated certificates, except revoked ones. Returns the names of the revoked."""
    lists = read_lists(authority.revocation_file)
    serials = {entry.serial_number for found in lists for entry in found}
    revoked = [
        spec.name
        for spec in specs
        if (file := authority.directory / f"{spec.name}.pem").exists()
        and int(read_certificates(file)[0].serial, 16) in serials
    ]
    due = [one for one in specs if one.name not in revoked and machines.is_outdated(authority, one)]
    for spec in due:
        authority.keep_copy(spec.name)
    authority.issue(due, valid_for=machines.CERTIFICATE_LIFETIME, replace=True)
    return revoked


# Files


def _write_directory(
    root: Path, layout: Layout, plan: _Plan, authority: Authority, wheel: tuple[str, bytes]
) -> Written:
    name = plan.certificate.name
    copied = ["ca.pem", f"{name}-key.pem", f"{name}.pem", *["ca.crl"] * (plan.kind == "member")]
    files = {file: (authority.directory / file).read_bytes() for file in copied}
    files |= {file: text.encode() for file, text in plan.files.items()}
    if plan.unit:
        wheel_name, files[wheel_name] = wheel
        files |= plan.copies
        # The name constraints.txt is left to the operator, whose pins win.
        files["default-constraints.txt"] = machines.packaged("constraints.txt").encode()
        values = {"unit": plan.unit, "identity": name, "wheel": wheel_name}
        values |= machines.PYTHON_CHOICE
        parts = [machines.packaged(part) for part in ("install.sh", "install_service.sh")]
        files["install.sh"] = machines.shell_script(parts, values).encode()
        values = {"unit": plan.unit, "identity": name, "cluster": layout.cluster_id}
        removal = machines.shell_script([machines.packaged("uninstall.sh")], values)
        files["uninstall.sh"] = removal.encode()
        files[f"{plan.unit}.service"] = machines.packaged(f"{plan.unit}.service").encode()
    directory = root / name
    is_new = not directory.exists()
    directory.mkdir(mode=0o700, exist_ok=True)
    if plan.copies:
        (directory / "files").mkdir(mode=0o700, exist_ok=True)
    for copy in directory.glob("files/[0-9]*-*"):
        if f"files/{copy.name}" not in plan.copies:
            copy.unlink()
    changes = [_write(directory / file, content) for file, content in files.items()]
    change = "created" if is_new else "changed" if any(changes) else "none"
    return Written(name, plan.kind, str(directory), change)


def _write(file: Path, content: bytes) -> bool:
    """Writes a file atomically, for its owner only. Returns whether its content has changed."""
    if file.exists() and file.read_bytes() == content:
        return False
    descriptor, temporary = tempfile.mkstemp(dir=file.parent, prefix=f".{file.name}.")
    try:
        with os.fdopen(descriptor, "wb") as stream:
            stream.write(content)
        Path(temporary).chmod(0o700 if content.startswith(b"#!") else 0o600)
        Path(temporary).replace(file)
    finally:
        Path(temporary).unlink(missing_ok=True)
    return True


def _next_commands(
    directory: Path, layout: Layout, before: Layout, results: Iterator[tuple[_Plan, Written]]
) -> Iterator[str]:
    """Yields the commands that bring the machines to the layout, in a safe order."""
    due = [(plan, one) for plan, one in results if plan.unit and one.change != "none"]
    known = {member.name for member in before.members}
    operator = [str(directory / OPERATOR / "env"), "rendezvous"]
    health = shlex.join([*operator, "check", "health", "--wait", "5m"])

    def install(plan: _Plan, written: Written) -> str:
        script = str(Path(written.directory, "install.sh"))
        is_here = plan.host in LOCAL_HOSTS
        return shlex.join(["sudo", script] if is_here else [script, f"root@{plan.host}"])

    monitors = [install(plan, one) for plan, one in due if plan.kind == "monitor"]
    due = [(plan, one) for plan, one in due if plan.kind == "member"]
    yield from (install(plan, one) for plan, one in due if one.name not in known)
    for member in (one for one in layout.members if one.join and one.name not in known):
        entry = member.entry()
        words = ["cluster", "add", member.name, "--region", member.region]
        words += ["--raft-address", entry.raft_address, "--grpc-address", entry.grpc_address]
        words += ["--http-address", entry.http_address, *["--non-voter"] * member.non_voter]
        if member.shard != HOME:
            words += ["--endpoints", ",".join(before.endpoints(shard=member.shard))]
        yield shlex.join([*operator, *words])
    for shard in dict.fromkeys(member.shard for member in layout.members):
        endpoints = layout.endpoints(shard=shard)
        if shard != HOME and endpoints != before.endpoints(shard=shard):
            yield f"{health} --endpoints {shlex.quote(','.join(endpoints))}"
            yield shlex.join([*operator, "shard", "add", shard, ",".join(endpoints)])
    # A running member may restart, so the cluster must be whole before the next one follows.
    for plan, one in due:
        if one.name in known:
            yield from (install(plan, one), health)
    if not any(one.name in known for _, one in due):
        yield health
    yield from monitors  # their installation succeeds only if the cluster answers
    if monitors:
        caller = layout.clients[0].name if layout.clients else OPERATOR
        file = os.path.relpath(_watches_file(directory, layout))
        flags = [] if file == MONITOR_FILE else ["--config", file]
        yield shlex.join([str(directory / caller / "env"), "rendezvous", "doctor", *flags])
