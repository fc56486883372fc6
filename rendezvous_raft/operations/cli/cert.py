"""`rendezvous cert`: creates an authority, and creates, shows and revokes certificates."""

from __future__ import annotations

import dataclasses
import re
import shlex
from collections.abc import Sequence
from datetime import timedelta
from pathlib import Path
from typing import TYPE_CHECKING

import click

from rendezvous_raft.operations.cli.invocation import fail, output_options, reported, session_of
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode, Session
from rendezvous_raft.tls.identity import (
    ROLE_SCHEME,
    ClientIdentity,
    ClientRole,
    check_scope,
    identity_of,
)

if TYPE_CHECKING:
    from rendezvous_raft.tls.authority import Authority, CertificateSpec, IssuedCertificate
    from rendezvous_raft.tls.certificates import Certificate

DEFAULT_CLUSTER_ID = "rendezvous"
DAYS_MAX = 3_650
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")


@click.group()
def cert() -> None:
    """Create, show and revoke TLS certificates for members and clients."""


CREATE_EPILOG = examples(
    "rendezvous cert create --cluster-id shop \\",
    "    --member eu-1=10.0.1.10,eu-1.example --member us-1=10.0.2.10 \\",
    "    --client post-service --role client",
    "rendezvous cert create --client alice --role operator",
    "rendezvous cert create --client posts-eu --role monitor --service posts --region eu",
    "rendezvous cert create --member ap-1=10.0.3.10           # one more member",
    "rendezvous cert create --member eu-1=10.0.1.10 --force   # renew",
    more="A running node uses renewed files for its next connections, without a restart. To use"
    " separate CAs for members and clients, create them in two directories.",
)


@cert.command(epilog=CREATE_EPILOG)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("certs"),
    show_default=True,
    help="Directory of the CA and all certificates. It is created if it does not exist.",
)
@click.option(
    "--cluster-id",
    metavar="ID",
    help="Cluster that the certificates are valid for: its setting `cluster_id`."
    f"  [default: that of the CA, {DEFAULT_CLUSTER_ID!r} for a new one]",
)
@click.option(
    "--member",
    "members",
    multiple=True,
    metavar="NAME[=HOST,…]",
    help="Create a certificate for the member with this setting `name`, reachable at these host"
    " names or addresses. Repeatable.",
)
@click.option(
    "--client",
    "clients",
    multiple=True,
    metavar="NAME",
    help="Create a certificate for a client. Repeatable.",
)
@click.option(
    "--role",
    type=click.Choice([role.value for role in ClientRole]),
    help="Role of every --client. Nodes that enforce roles refuse a client without one.",
)
@click.option(
    "--service",
    "services",
    multiple=True,
    metavar="NAME",
    help="Service whose branches a monitor may receive and close. Repeatable.",
)
@click.option(
    "--region",
    "regions",
    multiple=True,
    metavar="NAME",
    help="Region in which a monitor may close branches. Repeatable.",
)
@click.option(
    "--host",
    "hosts",
    multiple=True,
    metavar="HOST",
    help="Host name or address for all members and gateways, besides localhost. Repeatable.",
)
@click.option(
    "--days",
    type=click.IntRange(1, DAYS_MAX),
    metavar="N",
    default=365,
    show_default=True,
    help="Days until the certificates expire.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Replace existing certificates of these names. The CA is never replaced.",
)
@output_options
@click.pass_context
def create(
    ctx: click.Context,
    /,
    *,
    out: Path,
    cluster_id: str | None,
    members: tuple[str, ...],
    clients: tuple[str, ...],
    role: str | None,
    services: tuple[str, ...],
    regions: tuple[str, ...],
    hosts: tuple[str, ...],
    days: int,
    force: bool,
) -> None:
    """Create certificates, and a certificate authority (CA) that signs them.

    The first run creates the CA in --out; later runs use it. Anyone who has its key,
    ca-key.pem, can join the cluster, so do not copy that file to the nodes.

    The command also prints the settings and variables that use the new files.
    """
    session = session_of(ctx)
    from rendezvous_raft.tls import authority  # noqa: PLC0415 - `cryptography` is optional

    orders: list[CertificateSpec] = []
    for text in members:
        name, _, places = text.partition("=")
        own = (place.strip() for place in places.split(",") if place.strip())
        order = authority.CertificateSpec("member", _checked("--member", name), (*own, *hosts))
        orders.append(order)
    granted = _checked_role(role, services, regions, has_clients=bool(clients))
    orders += [
        authority.CertificateSpec(
            "client",
            _checked("--client", name),
            hosts if granted is ClientRole.GATEWAY else (),
            role=granted,
            services=services,
            regions=regions,
        )
        for name in clients
    ]
    if cluster_id is not None:
        _checked("--cluster-id", cluster_id)
    if not orders:
        raise click.UsageError("give at least one --member NAME or --client NAME")
    try:
        signing = authority.Authority.open(
            out, cluster_id=cluster_id, default_cluster_id=DEFAULT_CLUSTER_ID
        )
        issued = signing.issue(orders, valid_for=timedelta(days=days), replace=force)
    except authority.CertificateExists as error:
        raise fail(
            session,
            str(error),
            next_step="replace it with --force, or choose another name or another --out",
            exit_code=ExitCode.FAILED,
            effect="no certificate was created",
        ) from None
    except (ValueError, OSError) as error:
        raise fail(
            session,
            str(error),
            next_step="correct the value, or choose another --out",
            exit_code=ExitCode.FAILED,
            effect="no certificate was created",
        ) from None
    _print_created(session, signing, issued)


def _checked(option: str, name: str) -> str:
    if not _NAME.fullmatch(name):
        raise click.BadParameter(
            f"{name!r} must have 1 to 64 letters, digits, '.', '_' or '-', and begin with a letter"
            " or digit",
            param_hint=option,
        )
    return name


def _checked_role(
    role: str | None, services: Sequence[str], regions: Sequence[str], *, has_clients: bool
) -> ClientRole | None:
    granted = None if role is None else ClientRole(role)
    if granted is not None and not has_clients:
        raise click.UsageError("--role needs --client NAME: a member has no role")
    try:
        check_scope(granted, services, regions)
    except ValueError as error:
        raise click.UsageError(f"--role, --service, --region: {error}") from None
    return granted


def _print_created(
    session: Session, signing: Authority, issued: Sequence[IssuedCertificate]
) -> None:
    fields = {
        "directory": str(signing.directory),
        "cluster_id": signing.cluster_id,
        "authority": {
            "certificate": str(signing.file),
            "created": signing.created,
            "expires_at": signing.expires_at,
        },
        "certificates": [
            {
                "kind": one.kind,
                "name": one.name,
                "identity": one.identity,
                "certificate": str(one.certificate),
                "key": str(one.key),
                "expires_at": one.expires_at,
                "serial": one.serial,
                "role": one.role,
            }
            for one in issued
        ],
    }
    rows = tuple(
        (one.kind, one.name, str(one.certificate), str(one.key), one.expires_at.date().isoformat())
        for one in issued
    )
    session.print_answer(fields, Table(("kind", "name", "certificate", "key", "until"), rows))
    done = "created the CA" if signing.created else "used the existing CA"
    session.note(f"{done} {signing.file} of cluster {signing.cluster_id!r}")
    for line in next_steps(signing, issued):
        session.note(line)


def next_steps(signing: Authority, issued: Sequence[IssuedCertificate]) -> list[str]:
    """Returns the settings of a member and the variables of a client that use the new files."""
    lines: list[str] = []
    authority = signing.file.absolute()
    member = next((one for one in issued if one.kind == "member"), None)
    client = next((one for one in issued if one.kind == "client"), None)
    if member is not None:
        certificate, key = member.certificate.absolute(), member.key.absolute()
        lines += [
            "",
            f"Settings of {member.name}; the other members use their own files:",
            f'  cluster_id = "{signing.cluster_id}"',
            f'  raft_tls_cert = "{certificate}"',
            f'  raft_tls_key = "{key}"',
            f'  raft_tls_ca = "{authority}"',
            f'  grpc_tls_cert = "{certificate}"',
            f'  grpc_tls_key = "{key}"',
            f'  grpc_tls_client_ca = "{authority}"',
        ]
        if signing.revocation_file.exists():
            lines.append(f'  grpc_tls_crl = "{signing.revocation_file.absolute()}"')
        # A member that is added or renewed takes this setting from the other members.
        if signing.created:
            lines.append('  authorization = "enforce"')
    if client is not None and client.role == ClientRole.GATEWAY:
        lines += [
            "",
            f"Settings of the gateway {client.name}:",
            f'  grpc_tls_cert = "{client.certificate.absolute()}"',
            f'  grpc_tls_key = "{client.key.absolute()}"',
            f'  grpc_tls_client_ca = "{authority}"',
        ]
    elif client is not None:
        lines += [
            "",
            f"To run commands as {client.name}:",
            f"  export RENDEZVOUS_TLS_CA={authority}",
            f"  export RENDEZVOUS_TLS_CERT={client.certificate.absolute()}",
            f"  export RENDEZVOUS_TLS_KEY={client.key.absolute()}",
        ]
        if client.role is None:
            lines += [
                "",
                f"{client.name} has no role, so nodes that enforce roles refuse it.",
                f"To give it one, add: --force --role {'|'.join(ClientRole)}",
            ]
    return lines


@cert.command(epilog=examples("rendezvous cert show certs/eu-1.pem"))
@click.argument("file", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@output_options
@click.pass_context
def show(ctx: click.Context, /, *, file: Path) -> None:
    """Show the owners, roles and expiry dates of the certificates in a PEM file."""
    session = session_of(ctx)
    from rendezvous_raft.tls.certificates import (  # noqa: PLC0415 - `cryptography` is optional
        CertificateError,
        read_certificates,
    )

    try:
        found = read_certificates(file)
    except CertificateError as error:
        raise fail(
            session,
            str(error),
            next_step="give a PEM file with a certificate, not one with a key",
            exit_code=ExitCode.FAILED,
        ) from None
    owners = [(one, identity_of(one, None)) for one in found]
    fields = [
        {
            **dataclasses.asdict(one),
            "role": owner.role,
            "services": sorted(owner.services),
            "regions": sorted(owner.regions),
        }
        for one, owner in owners
    ]
    headings = ("subject", "identity", "hosts", "authority", "from", "until", "issuer", "role")
    rows = tuple((*_row(one), _role_text(owner)) for one, owner in owners)
    session.print_answer(fields, Table(headings, rows), lines=fields)
    for one, owner in owners:
        if owner.role is None and any(uri.startswith(ROLE_SCHEME) for uri in one.identities):
            session.note(f"nodes ignore the role of {one.subject}: {owner.problem}")


def _role_text(owner: ClientIdentity) -> str:
    if owner.role != ClientRole.MONITOR:
        return owner.role or "none"
    return f"monitor of {', '.join(sorted(owner.services))} in {', '.join(sorted(owner.regions))}"


def _row(found: Certificate) -> tuple[str, ...]:
    return (
        found.subject,
        ", ".join(uri for uri in found.identities if not uri.startswith(ROLE_SCHEME)),
        ", ".join(found.hosts),
        "yes" if found.is_authority else "no",
        found.not_before.isoformat(),
        found.not_after.isoformat(),
        found.issuer,
    )


REVOKE_EPILOG = examples(
    "rendezvous cert revoke certs/alice.pem",
    "rendezvous cert revoke --serial 5f3a9c   # if the file is gone",
    "rendezvous cert revoke                   # only write the list, even if it is empty",
    more="Copy the list to the file that the setting `grpc_tls_crl` names, on every node. Nodes"
    " read it without a restart. It applies to clients and to members.",
)


@cert.command(epilog=REVOKE_EPILOG)
@click.argument("files", nargs=-1, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option(
    "--serial",
    "serials",
    multiple=True,
    metavar="HEX",
    help="Revoke the certificate with this serial number. Repeatable.",
)
@click.option(
    "--out",
    type=click.Path(file_okay=False, path_type=Path),
    help="Directory of the CA.  [default: the first file's directory if it has a CA, or certs]",
)
@click.option(
    "--crl",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Also write the list to this file, and keep the lists of other CAs in it.",
)
@output_options
@click.pass_context
def revoke(
    ctx: click.Context,
    /,
    *,
    files: tuple[Path, ...],
    serials: tuple[str, ...],
    out: Path | None,
    crl: Path | None,
) -> None:
    """Revoke the certificates in FILES.

    The command adds them to ca.crl, the revocation list in the CA's directory.
    """
    session = session_of(ctx)
    from rendezvous_raft.operations.admin import (  # noqa: PLC0415 - `cryptography` is optional
        revocation,
    )

    numbers = [_serial(text) for text in serials]
    out = out or revocation.authority_directory(files)
    with reported(session):
        signing, numbers, listed = revocation.revoke(out, files, numbers, crl)
    written = crl or signing.revocation_file
    revoked = [f"{number:x}" for number in dict.fromkeys(numbers)]
    fields = {"crl": str(written), "revoked": revoked, "total": len(listed)}
    session.print_answer(fields, Table(("revoked",), tuple((one,) for one in revoked)))
    session.note(f"wrote {written}; revoked certificates in it: {len(listed)}")
    session.note(
        "it takes effect on each node whose setting grpc_tls_crl names a copy of it, for clients"
        " and for members"
    )
    for file in files:
        if earlier := signing.valid_copies(file.stem, listed):
            options = ["--out", str(out), *(["--crl", str(crl)] if crl else [])]
            command = shlex.join(["rendezvous", "cert", "revoke", *options, *map(str, earlier)])
            session.note(
                f"warning: earlier certificates of {file.stem} are still valid; to revoke them,"
                f" run `{command}`"
            )


def _serial(text: str) -> int:
    digits = text.replace(":", "")
    # RFC 5280: positive, and at most 20 bytes with the sign.
    if not re.fullmatch(r"[0-9A-Fa-f]+", digits) or not 0 < int(digits, 16) < 2**159:
        raise click.BadParameter(
            f"{text!r} is not a serial number in hexadecimal", param_hint="--serial"
        )
    return int(digits, 16)
