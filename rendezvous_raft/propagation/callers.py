"""Names the caller of an API, so that its writes can be found although it keeps no cookie.

A write leaves a *record* under the caller's key. A read that gets no checkpoint asks the primary
for that caller's newest records, and waits only for those (`tracking/reads/own_records.py`).

The key is a keyed hash, so neither the datastore nor a context holds a credential. Callers with the
same key count as one. That costs reads on the primary, and never hides a write.
"""

from __future__ import annotations

import hmac
import re
from collections.abc import Iterable

from rendezvous_raft.context.lineage import CALLER_LENGTH

SHARED_KEY = "0" * CALLER_LENGTH
"""The key of all callers if the application has no secret. A plain hash could reveal a password."""
ADDRESS_CHARACTERS_MAX = 128
"""How much of a header is searched for an address. The search takes quadratic time."""

_names_key = re.compile("key|token").search
_changes_with_call = re.compile("idempoten|[cx]srf|websocket|rendezvous|continuation|page").search
_find_address = re.compile(r"\d+\.\d+\.\d+\.\d+|[0-9a-f]*:[0-9a-f:]*:[0-9a-f]*").search


def caller_key(secret: str, headers: Iterable[tuple[str, str]], addresses: Iterable[str]) -> str:
    """Returns the key of a call's sender.

    Args:
        secret: The application's secret, or "".
        headers: The headers of the call, with names in lower case.
        addresses: The address of the peer, followed by the headers in which proxies name callers.
    """
    if not secret:
        return SHARED_KEY
    text = f"rendezvous-caller-1:{_credentials(dict(headers)) or _address(addresses)}"
    digest = hmac.digest(secret.encode(), text.encode(errors="backslashreplace"), "sha256")
    return digest.hex()[:CALLER_LENGTH]


def _credentials(headers: dict[str, str]) -> str:
    """Returns the first of these that a call has: `Authorization`, API keys, and cookies."""
    if authorization := headers.get("authorization"):
        return authorization
    names = sorted(one for one in headers if _names_key(one) and not _changes_with_call(one))
    cookies = map(str.strip, headers.get("cookie", "").split(";"))
    own_cookies = sorted(one for one in cookies if one and not one.startswith("rendezvous"))
    return "\n".join([headers[one] for one in names] or own_cookies)


def _address(addresses: Iterable[str]) -> str:
    """Returns the first address that a proxy names, or else the peer's. Ports are left out."""
    peer, *from_proxies = [*filter(None, addresses)] or [""]
    found = (_find_address(x[:ADDRESS_CHARACTERS_MAX].lower()) for x in (*from_proxies, peer))
    return next((one[0] for one in found if one), "")
