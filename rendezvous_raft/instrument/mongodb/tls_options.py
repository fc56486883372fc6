"""Applies the rule in `instrument/encryption.py` to the clients of pymongo.

Rendezvous opens no connection to MongoDB itself. But a checkpoint or a fallback read makes the
reading client use the primary, which the application may reach only through a stricter client. A
client's options cannot change, so such a reading client stays away from the primary.
"""
# ruff: noqa: SLF001 - the library has no public way to do this; `private_names` checks the names

from __future__ import annotations

from functools import lru_cache
from typing import Any

from pymongo import AsyncMongoClient, MongoClient
from pymongo.errors import ConfigurationError

from rendezvous_raft.base.system import Logger
from rendezvous_raft.instrument import encryption
from rendezvous_raft.instrument.encryption import Encryption, WeakerEncryption

_FILES = {"tlscafile": "sslrootcert", "tlscrlfile": "sslcrl", "tlscertificatekeyfile": "sslcert"}

_log = Logger(__name__)


def require_strict(client: Any, address: tuple[str, int] | None) -> None:
    """Raises `ConfigurationError` if another client is stricter with a primary than this one.

    `address` is that of the primary, if it is known.
    """
    required = [own := _of(client)]
    for reference in (*MongoClient._clients.valuerefs(), *AsyncMongoClient._clients.valuerefs()):
        other = reference()
        if other is None or other is client or other._closed or (theirs := _of(other)) == own:
            continue
        members = client.topology_description.server_descriptions()
        # A client that has not connected knows only its seeds, which lead it to any member.
        wanted = {address} if other.options.direct_connection else {address, *members}
        if not wanted.isdisjoint(other.topology_description.server_descriptions()):
            required.append(theirs)
    try:
        encryption.choices(own, required, ())
    except WeakerEncryption as error:
        place = "{}:{}".format(*address) if address else "its primary"
        # The warning is for fallback reads, which report no cause. The error ends their attempt.
        _log.warn_once("A client of MongoDB cannot use %s for Rendezvous: %s", place, error)
        raise ConfigurationError(f"{place}: {error}") from None


def _of(client: Any) -> Encryption:
    if client.options.pool_options._ssl_context is None:
        return _describe("disable", ())
    given, mode = client.options._options, "verify-full"
    if given.get("tlsallowinvalidhostnames"):
        mode = "verify-ca"
    files = {name: given[one] for one, name in _FILES.items() if given.get(one)}
    if given.get("tlsallowinvalidcertificates"):
        mode, files = "require", {name: files[name] for name in files if name == "sslcert"}
    return _describe(mode, tuple(files.items()))


@lru_cache(maxsize=64)
def _describe(mode: str, files: tuple[tuple[str, str], ...]) -> Encryption:
    """Returns one object for equal options, so that it reads their files only once."""
    return Encryption("pymongo", {"sslmode": mode, **dict(files)}, is_fixed=True)
