"""Creates a certificate authority for a cluster, and the certificates that it signs.

`rendezvous cert create` uses this, for development and for clusters that have no other authority.
A directory holds one authority and everything that it has signed:

    ca.pem, ca-key.pem              the authority; whoever has the key can join the cluster
    ca.crl                          the list of the certificates that it has revoked
    NAME.pem, NAME-key.pem          a member or a client

Keys use the curve P-256. Only their owner can read them (mode 0600), and only the owner can open
the directory (mode 0700). A member's certificate is valid for both sides of a connection, a
client's only for the client side.

Needs `cryptography` (the extra `tls`).
"""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import os
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Literal

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from rendezvous_raft.base.system import syncing
from rendezvous_raft.tls.certificates import (
    CertificateError,
    authority_cluster,
    authority_identity,
    client_identity,
    member_identity,
    read_certificates,
)
from rendezvous_raft.tls.identity import ClientRole, check_scope, role_uri
from rendezvous_raft.tls.revocation import is_signed_by, read_lists

AUTHORITY_NAME = "ca"
AUTHORITY_DAYS = 3650
CLOCK_SKEW = timedelta(hours=1)
"""Certificates become valid this long before they are made, for machines with slow clocks."""
LOCAL_HOSTS = ("localhost", "127.0.0.1", "::1")
"""Every member's certificate is also valid for these, so that it works on its own machine."""

_HOST = re.compile(r"(?=.{1,253}$)(\*\.)?[A-Za-z0-9_]([A-Za-z0-9_-]{0,62}\.?)*")


class CertificateExists(CertificateError):
    """A file with this name exists already. Nothing was written."""


@dataclass(frozen=True, slots=True)
class CertificateSpec:
    """Describes a certificate to create."""

    kind: Literal["member", "client"]
    name: str
    hosts: tuple[str, ...] = ()
    """Names and addresses at which others reach a member or a gateway. `LOCAL_HOSTS` are added."""
    role: ClientRole | None = None
    """The role of a client. Nodes that enforce roles refuse a client without one."""
    services: tuple[str, ...] = ()
    """The services of a monitor."""
    regions: tuple[str, ...] = ()
    """The regions of a monitor."""

    def __post_init__(self) -> None:
        if self.role is not None and self.kind != "client":
            raise ValueError("only a client has a role")
        check_scope(self.role, self.services, self.regions)


@dataclass(frozen=True, slots=True)
class IssuedCertificate:
    """A certificate that was created, and its files."""

    kind: Literal["member", "client"]
    name: str
    identity: str
    certificate: Path
    key: Path
    expires_at: datetime
    serial: str = ""
    """In hexadecimal."""
    role: ClientRole | None = None


class Authority:
    """Signs certificates for the members and clients of one cluster. All methods block."""

    def __init__(
        self,
        directory: Path,
        certificate: x509.Certificate,
        key: ec.EllipticCurvePrivateKey,
        *,
        cluster_id: str,
        created: bool,
    ) -> None:
        self.directory = directory
        self.cluster_id = cluster_id
        self.created = created
        """Whether `open` created it, rather than finding it in the directory."""
        self._certificate = certificate
        self._key = key

    @property
    def file(self) -> Path:
        """The authority's certificate, which members and clients must trust."""
        return self.directory / f"{AUTHORITY_NAME}.pem"

    @property
    def revocation_file(self) -> Path:
        """The authority's revocation list, for the setting `grpc_tls_crl`."""
        return self.directory / f"{AUTHORITY_NAME}.crl"

    @property
    def expires_at(self) -> datetime:
        """When the authority expires, and with it every certificate that it signed."""
        return self._certificate.not_valid_after_utc

    @classmethod
    def open(
        cls, directory: Path, *, cluster_id: str | None = None, default_cluster_id: str = ""
    ) -> Authority:
        """Opens the authority in a directory, or creates it. Never changes an existing one.

        Args:
            directory: Where the authority is. Created with mode 0700 if it does not exist.
            cluster_id: The cluster that the authority must sign for. None accepts any.
            default_cluster_id: The cluster of a new authority if `cluster_id` is None.

        Raises:
            CertificateError: The files cannot be used, or the authority signs for another cluster.
            OSError: The files of a new authority cannot be written.
        """
        file = directory / f"{AUTHORITY_NAME}.pem"
        key_file = _key_file(directory, AUTHORITY_NAME)
        if not file.exists() and not key_file.exists():
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
            return cls._create(directory, cluster_id or default_cluster_id)
        certificate, key = _load(file, key_file)
        (facts, *_) = read_certificates(file)
        found = authority_cluster(facts.identities)
        if not facts.is_authority or found is None:
            raise CertificateError(
                f"{file}: `rendezvous cert create` did not make this CA and cannot use it"
            )
        if cluster_id is not None and cluster_id != found:
            raise CertificateError(f"{file}: signs for the cluster {found!r}, not {cluster_id!r}")
        return cls(directory, certificate, key, cluster_id=found, created=False)

    @classmethod
    def _create(cls, directory: Path, cluster_id: str) -> Authority:
        key = ec.generate_private_key(ec.SECP256R1())
        name = _subject(f"rendezvous {cluster_id} CA")
        names = [x509.UniformResourceIdentifier(authority_identity(cluster_id))]
        usage = {**_NO_USAGE, "key_cert_sign": True, "crl_sign": True}
        now = datetime.now(UTC)
        builder = (
            _begin(name, name, key.public_key(), now, now + timedelta(days=AUTHORITY_DAYS))
            .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
            .add_extension(x509.KeyUsage(**usage), critical=True)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
        )
        certificate = builder.sign(key, hashes.SHA256())
        _write_pair(directory, AUTHORITY_NAME, certificate, key, replace=False)
        authority = cls(directory, certificate, key, cluster_id=cluster_id, created=True)
        authority.revoke(())
        return authority

    def issue(
        self, specs: Sequence[CertificateSpec], *, valid_for: timedelta, replace: bool = False
    ) -> tuple[IssuedCertificate, ...]:
        """Creates certificates and keys. If one of the files exists already, creates none.

        Each file is replaced atomically, so the files of a running node may be replaced.

        Args:
            specs: The certificates to create.
            valid_for: Time from now until they expire. They never outlive the authority.
            replace: Whether to replace existing files. The authority's own files never are.

        Raises:
            CertificateExists: A file exists, and `replace` is false.
            CertificateError: A name is used twice, or a host is not valid.
            OSError: A file cannot be written.
        """
        names = [spec.name for spec in specs]
        for name in names:
            if names.count(name) > 1 or name in {AUTHORITY_NAME, f"{AUTHORITY_NAME}-key"}:
                raise CertificateError(
                    f"{name}: this name is taken; each certificate needs its own"
                )
            if f"{name}-key" in names:
                raise CertificateError(
                    f"{name}-key: this certificate and the key of {name} would be the same file"
                )
            files = (self.directory / f"{name}.pem", _key_file(self.directory, name))
            if _contains(files[0], b"PRIVATE KEY-----") or _contains(files[1], b"CERTIFICATE-----"):
                raise CertificateError(
                    f"{name}: its files would replace those of another member or client"
                )
            for file in files:
                if file.exists() and not replace:
                    raise CertificateExists(f"{file}: exists already")
        prepared = [(spec, *self._sign(spec, valid_for)) for spec in specs]
        return tuple(self._write(*parts, replace=replace) for parts in prepared)

    def keep_copy(self, name: str) -> None:
        """Copies a certificate, if it exists, so that it can be revoked after it was replaced."""
        file = self.directory / f"{name}.pem"
        if file.exists():
            copy = self.directory / "replaced" / name / f"{read_certificates(file)[0].serial}.pem"
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_bytes(file.read_bytes())

    def valid_copies(self, name: str, revoked: frozenset[int]) -> list[Path]:
        """Returns the files of `keep_copy` whose certificates are neither expired nor revoked."""
        files = sorted((self.directory / "replaced" / name).glob("*.pem"))
        return [
            file
            for file, (found, *_) in zip(files, map(read_certificates, files), strict=True)
            if found.not_after > datetime.now(UTC) and int(found.serial, 16) not in revoked
        ]

    def serial_of(self, file: Path) -> int:
        """Returns the serial number of the first certificate in a PEM file.

        Raises:
            CertificateError: The file holds no certificate that this authority has issued.
        """
        (facts, *_) = read_certificates(file)
        if facts.is_authority:
            raise CertificateError(f"{file}: is a CA, which a revocation list cannot revoke")
        try:
            found = x509.load_pem_x509_certificate(file.read_bytes())
            found.verify_directly_issued_by(self._certificate)
        except (ValueError, TypeError, InvalidSignature) as error:
            raise CertificateError(f"{file}: the CA {self.file} did not sign it") from error
        return found.serial_number

    def revoke(self, serials: Sequence[int], file: Path | None = None) -> frozenset[int]:
        """Adds certificates to this authority's revocation list, and returns all that it holds.

        Args:
            serials: Serial numbers of the certificates. Without any, it only writes the list.
            file: The file to create or extend, by default `revocation_file`. The lists of other
                authorities in it stay as they are.

        Raises:
            CertificateError: The file exists and is not a revocation list.
            OSError: The file cannot be written.
        """
        file = file or self.revocation_file
        now = datetime.now(UTC)
        with _key_file(self.directory, AUTHORITY_NAME).open("rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)  # two commands at once must not lose an entry
            # Another file also gets the entries of the authority's own, and the other way round.
            files = list(dict.fromkeys((self.revocation_file, file)))
            lists = {one: read_lists(one) if one.exists() else [] for one in files}
            own = [one for found in lists.values() for one in found if self._has_signed(one)]
            dates = dict.fromkeys(serials, now)
            dates |= {entry.serial_number: entry.revocation_date_utc for x in own for entry in x}
            signed = self._sign_list(dates, 1 + max(map(_number, own), default=0), now)
            for target, found in reversed(lists.items()):
                kept = [*(one for one in found if not self._has_signed(one)), signed]
                pem = b"".join(one.public_bytes(serialization.Encoding.PEM) for one in kept)
                _write(target, pem, mode=0o644, replace=True)
        return frozenset(dates)

    def _has_signed(self, found: x509.CertificateRevocationList) -> bool:
        return is_signed_by(found, self._certificate)

    def _sign_list(
        self, dates: dict[int, datetime], number: int, now: datetime
    ) -> x509.CertificateRevocationList:
        entries = [
            x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(date).build()
            for serial, date in sorted(dates.items())
        ]
        by = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        return (
            x509.CertificateRevocationListBuilder(revoked_certificates=entries)
            .issuer_name(self._certificate.subject)
            .last_update(min(now, self.expires_at) - CLOCK_SKEW)
            .next_update(self.expires_at)
            .add_extension(by, critical=False)
            .add_extension(x509.CRLNumber(number), critical=False)
            .sign(self._key, hashes.SHA256())
        )

    def _sign(
        self, spec: CertificateSpec, valid_for: timedelta
    ) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
        key = ec.generate_private_key(ec.SECP256R1())
        serves = spec.kind == "member" or spec.role is ClientRole.GATEWAY
        hosts = tuple(dict.fromkeys((*LOCAL_HOSTS, *spec.hosts))) if serves else spec.hosts
        purposes = [ExtendedKeyUsageOID.CLIENT_AUTH]
        if serves:
            purposes.insert(0, ExtendedKeyUsageOID.SERVER_AUTH)
        names = [*map(_host, hosts), x509.UniformResourceIdentifier(self._identity(spec))]
        if spec.role is not None:
            uri = role_uri(self.cluster_id, spec.role, spec.services, spec.regions)
            names.append(x509.UniformResourceIdentifier(uri))
        now = datetime.now(UTC)
        until = min(now + valid_for, self.expires_at)
        usage = {**_NO_USAGE, "digital_signature": True}
        by = x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key())
        builder = (
            _begin(_subject(spec.name), self._certificate.subject, key.public_key(), now, until)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(x509.KeyUsage(**usage), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(x509.SubjectAlternativeName(names), critical=False)
            .add_extension(by, critical=False)
        )
        return builder.sign(self._key, hashes.SHA256()), key

    def _identity(self, spec: CertificateSpec) -> str:
        make = member_identity if spec.kind == "member" else client_identity
        return make(self.cluster_id, spec.name)

    def _write(
        self,
        spec: CertificateSpec,
        certificate: x509.Certificate,
        key: ec.EllipticCurvePrivateKey,
        *,
        replace: bool,
    ) -> IssuedCertificate:
        files = _write_pair(self.directory, spec.name, certificate, key, replace=replace)
        return IssuedCertificate(
            kind=spec.kind,
            name=spec.name,
            identity=self._identity(spec),
            certificate=files[0],
            key=files[1],
            expires_at=certificate.not_valid_after_utc,
            serial=f"{certificate.serial_number:x}",
            role=spec.role,
        )


_NO_USAGE = dict.fromkeys(
    (
        "digital_signature",
        "content_commitment",
        "key_encipherment",
        "data_encipherment",
        "key_agreement",
        "key_cert_sign",
        "crl_sign",
        "encipher_only",
        "decipher_only",
    ),
    False,
)


def _begin(
    subject: x509.Name,
    issuer: x509.Name,
    key: ec.EllipticCurvePublicKey,
    now: datetime,
    until: datetime,
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(min(now, until) - CLOCK_SKEW)
        .not_valid_after(until)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
    )


def _number(found: x509.CertificateRevocationList) -> int:
    try:
        return found.extensions.get_extension_for_class(x509.CRLNumber).value.crl_number
    except x509.ExtensionNotFound:
        return 0


def _subject(text: str) -> x509.Name:
    # X.509 allows 64 characters in a common name. The system does not use it.
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _host(text: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(text.strip("[]")))
    except ValueError:
        if not _HOST.fullmatch(text):
            raise CertificateError(f"{text!r} is not a host name or IP address") from None
        return x509.DNSName(text)


def _load(file: Path, key_file: Path) -> tuple[x509.Certificate, ec.EllipticCurvePrivateKey]:
    try:
        certificate = x509.load_pem_x509_certificate(file.read_bytes())
        key = serialization.load_pem_private_key(key_file.read_bytes(), password=None)
    except OSError as error:
        raise CertificateError(f"{error.filename}: {error.strerror}") from error
    except (ValueError, TypeError) as error:
        raise CertificateError(f"{file} with {key_file.name}: {error}") from error
    if not isinstance(key, ec.EllipticCurvePrivateKey) or certificate.public_key() != (
        key.public_key()
    ):
        raise CertificateError(
            f"{file} with {key_file.name}: the certificate and the key do not match"
        )
    return certificate, key


def _contains(file: Path, text: bytes) -> bool:
    return file.is_file() and text in file.read_bytes()


def _key_file(directory: Path, name: str) -> Path:
    return directory / f"{name}-key.pem"


def _write_pair(
    directory: Path,
    name: str,
    certificate: x509.Certificate,
    key: ec.EllipticCurvePrivateKey,
    *,
    replace: bool,
) -> tuple[Path, Path]:
    """Writes the key, then the certificate.

    A node that reads the files in between finds that they do not match, and tries again later.
    """
    certificate_file, key_file = directory / f"{name}.pem", _key_file(directory, name)
    key_pem = key.private_bytes(
        serialization.Encoding.PEM,
        serialization.PrivateFormat.PKCS8,
        serialization.NoEncryption(),
    )
    _write(key_file, key_pem, mode=0o600, replace=replace)
    pem = certificate.public_bytes(serialization.Encoding.PEM)
    _write(certificate_file, pem, mode=0o644, replace=replace)
    return certificate_file, key_file


def _write(file: Path, content: bytes, *, mode: int, replace: bool) -> None:
    """Writes a file atomically: readers see the old content or all of the new content."""
    temporary = file.with_name(f".{file.name}.{secrets.token_hex(8)}")
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW
    try:
        with os.fdopen(os.open(temporary, flags, mode), "wb") as opened:
            opened.write(content)
            opened.flush()
            syncing.sync(opened.fileno())
        if replace:
            temporary.replace(file)
        else:
            os.link(temporary, file)  # unlike `replace`, fails if the file exists
    except FileExistsError as error:
        raise CertificateExists(f"{file}: exists already") from error
    finally:
        with contextlib.suppress(FileNotFoundError):
            temporary.unlink()
