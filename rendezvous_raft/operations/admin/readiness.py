"""Asks a process of this machine whether it works. `install.sh` and the image run this module.

    python -m rendezvous_raft.operations.admin.readiness --pid 1

The address comes from the flags, the variables and the settings file of that process. So one check
serves nodes, monitors, gateways, replicas and scalers, and it needs no certificate. The image runs
it every few seconds, so it reads the few settings that it needs without loading their models.
"""

from __future__ import annotations

import argparse
import http.client
import json
import os
import ssl
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from ipaddress import ip_address
from itertools import pairwise, takewhile
from pathlib import Path
from typing import Any

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.system.host_names import look_up, loopback_problem
from rendezvous_raft.errors import InvalidArgument

_READY, _NOT_READY, _BROKEN = range(3)
"""The exit statuses. Waiting does not help a broken process."""
_ANSWER_S, _PAUSE_S = 4.0, 0.5
_PATIENCE_S, _NODE_PATIENCE_S = 45.0, 180.0
"""How long `--until` waits. A node may have to catch up with the others."""
_DEFAULT_ADDRESSES = {
    "server": "127.0.0.1:7601",
    "replicate": "127.0.0.1:7601",
    "dev": "127.0.0.1:7601",
    "gateway": "127.0.0.1:7701",
    "monitor": "127.0.0.1:7690",
    "scale": "",
}
_ADDRESSES = ("http_address", "grpc_address", "raft_address")
_SETTINGS = ("name", "http_tls", *_ADDRESSES)


@dataclass(frozen=True, slots=True)
class _Service:
    """Where a process listens."""

    command: str
    addresses: Mapping[str, str]
    has_tls: bool


def _main(arguments: Sequence[str]) -> tuple[int, str]:
    """Returns the exit status, and the text to print."""
    parser = argparse.ArgumentParser(description="Asks a process for its /readyz.")
    parser.add_argument("--pid", type=int, default=1)
    parser.add_argument("--until", choices=("started", "ready"), help="wait for this state")
    parser.add_argument("--reachable", action="store_true", help="refuse a name for loopback")
    parser.add_argument("--certificate", type=Path, help="only check this file and those beside it")
    options = parser.parse_args(arguments)
    process = Path("/proc", str(options.pid))
    try:
        if options.certificate:
            _check_certificate(options.certificate)
            return _READY, ""
        if not process.exists():
            return _BROKEN, "the process has ended"
        service = _service_of(process)
        for setting, address in service.addresses.items() if options.reachable else ():
            host, _ = _split(address)
            if problem := loopback_problem(host, look_up(host)):
                return _BROKEN, f"{setting}: {problem}"
        return _wait(service, process, options.until)
    except (OSError, ValueError, InvalidArgument) as error:
        return _BROKEN, str(error)


def _check_certificate(file: Path) -> None:
    """Raises an error unless the certificate, its key, `ca.pem` and `ca.crl` can be loaded."""
    from rendezvous_raft.tls.client_files import ClientTlsFiles  # noqa: PLC0415 - loads slowly
    from rendezvous_raft.tls.revocation import read_lists  # noqa: PLC0415 - loads slowly

    key = file.with_stem(f"{file.stem}-key")
    ClientTlsFiles(str(file.with_name("ca.pem")), str(file), str(key)).read()
    if (revocations := file.with_name("ca.crl")).exists():
        read_lists(revocations)


def _service_of(process: Path) -> _Service:
    """Reads the settings of a process from its directory in `/proc`, in the loader's order."""
    words = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
    if not _DEFAULT_ADDRESSES.keys() & words:  # a shell has the whole command in one word
        words = " ".join(words).split()
    command = next((word for word in words if word in _DEFAULT_ADDRESSES), "")
    own = takewhile("--".__ne__, words[words.index(command) :] if command else ())
    flags = dict(pairwise(part for word in own for part in _without_equals(word)))
    variables = dict(os.environ)
    if command:
        with suppress(PermissionError):
            entries = os.fsdecode((process / "environ").read_bytes()).split("\0")
            variables = {
                name.upper(): text for name, _, text in (e.partition("=") for e in entries)
            }
    command = command or "server"
    file = flags.get("--config") or flags.get("-c")
    if command in {"server", "replicate"}:
        file = file or variables.get("RENDEZVOUS_CONFIG")
    found: dict[str, Any] = {"name": "node-1"}
    if file:
        content = inputs.read_toml(process / "cwd" / inputs.expand_path(file))
        found |= inputs.with_known_keys(content, (*_SETTINGS, "members"))
    for name in _SETTINGS:
        flag, variable = f"--{name.replace('_', '-')}", f"RENDEZVOUS_{name.upper()}"
        found[name] = flags.get(flag) or variables.get(variable) or found.get(name)
    if listed := variables.get("RENDEZVOUS_MEMBERS"):
        found["members"] = json.loads(listed)
    members = (inputs.with_known_keys(one, _SETTINGS) for one in found.get("members", ()))
    default = {"http_address": _DEFAULT_ADDRESSES[command]}
    entry = next((one for one in members if one.get("name") == found["name"]), default)
    addresses = {name: text for name in _ADDRESSES if (text := found[name] or entry.get(name))}
    is_on = bool(inputs.convert("http_tls", found["http_tls"] or False, bool))
    return _Service(command, addresses, is_on and command not in {"monitor", "scale"})


def _without_equals(word: str) -> list[str]:
    return word.split("=", 1) if word.startswith("--") else [word]


def _split(address: str) -> tuple[str, int]:
    host, _, port = address.strip().rpartition(":")
    return host.strip("[]"), int(port)


def _wait(service: _Service, process: Path, until: str | None) -> tuple[int, str]:
    host, port = _split(service.addresses.get("http_address", ":0"))
    if not port:
        return _READY, "the process runs, and has no fixed http_address to ask"
    with suppress(ValueError):
        if ip_address(host).is_unspecified:
            host = "::1" if ":" in host else "127.0.0.1"
    patience_s = _NODE_PATIENCE_S if service.command == "server" else _PATIENCE_S
    deadline_s = time.monotonic() + (patience_s if until else 0)
    while process.exists():
        status, text = _ask(host, port, has_tls=service.has_tls)
        if status == http.client.OK:
            return _READY, "ready" if service.command == "server" else text
        text = "\n".join(line for line in text.splitlines() if line.startswith("[-]")) or text
        if status and until == "started":
            return _READY, f"started, and not ready yet: {text}"
        if time.monotonic() >= deadline_s:
            return _NOT_READY, text
        time.sleep(_PAUSE_S)
    return _BROKEN, "the process has ended"


def _ask(host: str, port: int, *, has_tls: bool) -> tuple[int, str]:
    """Returns the status and the text of `/readyz`. Without an answer, the status is 0."""
    connection = http.client.HTTPConnection(host, port, timeout=_ANSWER_S)
    if has_tls:
        # The question has no secret and stays on this machine, whose certificate need not name
        # the address that the process listens on.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        connection = http.client.HTTPSConnection(host, port, timeout=_ANSWER_S, context=context)
    try:
        with closing(connection):
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            return response.status, response.read().decode(errors="replace").strip()
    except (OSError, http.client.HTTPException) as error:
        return 0, f"no answer from {host}, port {port}: {error}"


if __name__ == "__main__":
    _status, _text = _main(sys.argv[1:])
    sys.stdout.write(_text and f"{_text}\n")
    sys.exit(_status)  # tidy: allow exits: here the module is the program
