"""The types of settings that name something: TCP addresses, nodes and regions."""

from __future__ import annotations

import ipaddress
import re
from dataclasses import dataclass
from typing import Annotated, Self

from pydantic import (
    AfterValidator,
    Field,
)

from rendezvous_raft.base.settings.urls import hide_passwords
from rendezvous_raft.protocol.limits import (
    NAME_BYTES_MAX,
    NODE_NAME_PATTERN,
)


@dataclass(frozen=True, slots=True)
class Address:
    """A TCP address. Port 0 means any free port."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parses `host:port`. An IPv6 address must be in brackets: `[::1]:7600`.

        Raises:
            ValueError: The text is not an address.
        """
        match = re.fullmatch(r"(\[[0-9A-Fa-f:.%]+\]|[A-Za-z0-9._-]+):(\d{1,5})", text.strip())
        if match is None or int(match[2]) > 65_535:
            raise ValueError(f"must be host:port, not {hide_passwords(text)!r}")
        return cls(host=match[1].strip("[]"), port=int(match[2]))

    @property
    def is_loopback(self) -> bool:
        """Whether only this machine can reach the address.

        The only host name that counts as loopback is `localhost`.
        """
        try:
            return ipaddress.ip_address(self.host).is_loopback
        except ValueError:
            return self.host == "localhost"

    @property
    def is_wildcard(self) -> bool:
        """Whether the address means every interface. No client can connect to such an address."""
        try:
            return ipaddress.ip_address(self.host).is_unspecified
        except ValueError:
            return False

    def __str__(self) -> str:
        host = f"[{self.host}]" if ":" in self.host else self.host
        return f"{host}:{self.port}"


def check_dialable(text: str) -> str:
    """Returns the address if others can connect to it.

    Raises:
        ValueError: The text is not an address, or it means every interface or any free port.
    """
    address = Address.parse(text)
    if address.is_wildcard or address.port == 0:
        raise ValueError(f"must be an address that others can connect to, not {text!r}")
    return text.strip()


def _check_region(text: str) -> str:
    if len(text.encode()) > NAME_BYTES_MAX or not text.isprintable():
        raise ValueError(f"must be at most {NAME_BYTES_MAX} bytes without control characters")
    return text


def matching(pattern: str, in_words: str) -> AfterValidator:
    """Returns a check of a setting. Its error says "must be", and then `in_words`."""

    def check(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ValueError(f"must be {in_words}, not {hide_passwords(text)!r:.100}")
        return text

    return AfterValidator(check)


Name = Annotated[
    str,
    matching(
        NODE_NAME_PATTERN, "1 to 64 letters, digits, '_', '.' or '-', first a letter or digit"
    ),
]
RegionName = Annotated[str, Field(min_length=1), AfterValidator(_check_region)]
BindAddress = Annotated[str, AfterValidator(lambda text: str(Address.parse(text)))]
DialAddress = Annotated[str, AfterValidator(check_dialable)]
