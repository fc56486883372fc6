"""Reads the arguments of a client from environment variables. See `Client.from_env`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.errors import InvalidArgument

if TYPE_CHECKING:
    from rendezvous_raft.tls.client_files import ClientTlsFiles


def options_from(environ: Mapping[str, str]) -> tuple[str, dict[str, Any]]:
    """Returns the endpoints, and the keyword arguments of a client.

    Raises:
        InvalidArgument: A variable is missing or malformed.
    """
    inputs.warn_of_unknown_variables(environ)
    endpoints = environ.get("RENDEZVOUS_ENDPOINTS", "")
    if not endpoints.strip():
        raise InvalidArgument.for_field("RENDEZVOUS_ENDPOINTS", "must be set to host:port,…")
    try:
        timeout_s = inputs.parse_seconds(environ.get("RENDEZVOUS_TIMEOUT", "").strip() or "10")
    except ValueError as error:
        raise InvalidArgument.for_field("RENDEZVOUS_TIMEOUT", str(error)) from None
    return endpoints, {
        "region": environ.get("RENDEZVOUS_REGION", "").strip(),
        "timeout": timeout_s,
        "credentials": _credentials(environ),
        "pipeline": _switch(environ, "RENDEZVOUS_PIPELINE", default=True),
        "strict_names": _switch(environ, "RENDEZVOUS_STRICT_NAMES", default=False),
    }


def _switch(environ: Mapping[str, str], name: str, *, default: bool) -> bool:
    """Returns the value of an environment variable that is true or false.

    Raises:
        InvalidArgument: It is something else.
    """
    text = environ.get(name, "").strip()
    try:
        return inputs.parse_bool(text) if text else default
    except ValueError as error:
        raise InvalidArgument.for_field(name, str(error)) from None


def _credentials(environ: Mapping[str, str]) -> ClientTlsFiles | None:
    """Returns the TLS files that environment variables name, or None for plain text."""
    names = ("tls_ca", "tls_cert", "tls_key")
    files = {name: environ.get(f"RENDEZVOUS_{name.upper()}", "") for name in names}
    if not any(files.values()):
        return None
    from rendezvous_raft.tls.client_files import ClientTlsFiles  # noqa: PLC0415 - rarely needed

    return ClientTlsFiles(**files)
