"""Signs the context of a call, so that the called service can tell its sender from a visitor.

No address proves that: behind a proxy that adds no header, every visitor has a private address. The
key is the secret of the cookie. A context without a valid signature is not refused, but its writes
count only as claims (`context/claims.py`).

Only calls are signed. A visitor cannot reach a queue, and a response may go to a visitor.
"""

from __future__ import annotations

from rendezvous_raft.context.value import Headers, RendezvousContext, context_texts
from rendezvous_raft.protocol.call_limits import CONTEXT_BYTES_MAX

_FIELD = ";h="
_TEXT_BYTES_MAX = CONTEXT_BYTES_MAX - len(_FIELD) - 32
_secret, _has_visitors = "", False


def sign_with(secret: str, *, has_visitors: bool = False) -> None:
    """Sets the secret for the calls that this process sends. Empty: they are not signed.

    `has_visitors` says that users call this process directly.
    """
    global _secret, _has_visitors
    _secret, _has_visitors = secret, has_visitors


def may_be_invented(headers: Headers) -> bool:
    """Returns whether the rules of this process distrust a call that the SDK's middleware gets."""
    return _has_visitors and not are_signed(_secret, headers)


def signed(context: RendezvousContext) -> str:
    """Returns the text of a context, with its signature if there is a secret and enough space."""
    text = context.encode()
    if not _secret:
        return text
    if len(text) > _TEXT_BYTES_MAX and context.lineage:  # The lineage gives way, and says so.
        text = text.partition(";m=")[0]
        text += context.lineage.encode(_TEXT_BYTES_MAX - len(text))
    if len(text) > _TEXT_BYTES_MAX or (context.lineage and ";m=" not in text):
        return context.encode()
    return f"{text}{_FIELD}{_signature(_secret, text)}"


def are_signed(secret: str, headers: Headers) -> bool:
    """Returns whether each context among a call's headers has a signature of this secret."""
    return bool(secret) and all(_is_signed(secret, one) for one in context_texts(headers))


def _is_signed(secret: str, value: object) -> bool:
    import hmac  # noqa: PLC0415 - it loads OpenSSL, which a process without a secret never needs

    text = value.decode("latin-1") if isinstance(value, bytes) else str(value)
    text, _, given = text.rpartition(_FIELD)
    return given.isascii() and hmac.compare_digest(given, _signature(secret, text))


def _signature(secret: str, text: str) -> str:
    import hmac  # noqa: PLC0415 - as above

    message = f"rendezvous-context-1:{text}".encode(errors="replace")
    return hmac.digest(secret.encode(), message, "sha256")[:16].hex()
