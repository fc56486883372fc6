"""A stand-in for cert-manager's CA issuer. It signs only when a test asks it to."""

from __future__ import annotations

import datetime as dt

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

PEM = serialization.Encoding.PEM
USAGES = {
    "client auth": ExtendedKeyUsageOID.CLIENT_AUTH,
    "server auth": ExtendedKeyUsageOID.SERVER_AUTH,
}
_ANYTHING = {"type": "object", "x-kubernetes-preserve-unknown-fields": True}
DEFINITION = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "certificates.cert-manager.io"},
    "spec": {
        "group": "cert-manager.io",
        "scope": "Namespaced",
        "names": {"kind": "Certificate", "plural": "certificates"},
        "versions": [
            {
                "name": "v1",
                "served": True,
                "storage": True,
                "schema": {"openAPIV3Schema": _ANYTHING},
            }
        ],
    },
}


class Issuer:
    def __init__(self, release):
        self._release, self._key = release, ec.generate_private_key(ec.SECP256R1())
        is_authority = x509.BasicConstraints(ca=True, path_length=None)
        self._authority = self._sign("authority", self._key, [is_authority])
        self.serials = {}
        """The serial number of the newest certificate in each Secret."""
        release.create(DEFINITION)
        release.kubectl("wait", "crd/certificates.cert-manager.io", "--for=condition=Established")

    def issue(self, *, renew=False):
        """Fills the Secret of each Certificate that has none, or with `renew` of all."""
        specs = [one["spec"] for one in self._release.get("certificates")["items"]]
        due = [one for one in specs if renew or one["secretName"] not in self.serials]
        self._release.create(*map(self._secret, due))

    def _secret(self, spec):
        key = ec.generate_private_key(ec.SECP256R1())
        names = [*map(x509.UniformResourceIdentifier, spec["uris"])]
        names += map(x509.DNSName, spec.get("dnsNames", ()))
        usages = [USAGES[one] for one in spec["usages"] if one in USAGES]
        extensions = [x509.SubjectAlternativeName(names), x509.ExtendedKeyUsage(usages)]
        certificate = self._sign(spec["commonName"], key, extensions)
        self.serials[spec["secretName"]] = certificate.serial_number
        unencrypted = serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
        files = {
            "ca.crt": self._authority.public_bytes(PEM),
            "tls.crt": certificate.public_bytes(PEM),
            "tls.key": key.private_bytes(PEM, *unencrypted),
        }
        return {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": spec["secretName"]},
            "stringData": {name: content.decode() for name, content in files.items()},
        }

    def _sign(self, name, key, extensions):
        issuer, subject = (
            x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, one)]) for one in ("authority", name)
        )
        now = dt.datetime.now(dt.UTC)
        builder = x509.CertificateBuilder(
            issuer,
            subject,
            key.public_key(),
            x509.random_serial_number(),
            now,
            now + dt.timedelta(90),
        )
        for extension in extensions:
            builder = builder.add_extension(extension, isinstance(extension, x509.BasicConstraints))
        return builder.sign(self._key, hashes.SHA256())
