"""Defines the settings of a gateway. Those that a node has too mean the same."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import Field, model_validator

from rendezvous_raft.base.settings.addresses import Address, BindAddress, DialAddress
from rendezvous_raft.base.settings.loader import Settings
from rendezvous_raft.base.settings.node import revocation_list_beside
from rendezvous_raft.base.settings.urls import MASK


class GatewayConfig(Settings):
    """All settings of one gateway, validated and immutable."""

    endpoints: Annotated[tuple[DialAddress, ...], Field(min_length=1)]
    """The nodes of the cluster, nearest first. With shards, those of the home shard."""
    region: str = ""
    """Region of the gateway. Of the other shards, it prefers the nodes in this region."""
    grpc_address: BindAddress = "127.0.0.1:7700"
    """Address to listen on for clients."""
    http_address: BindAddress = "127.0.0.1:7701"
    """Address to listen on for health, metrics and the JSON API."""
    http_tls: bool = False
    """Whether that port uses TLS with the `grpc_tls_*` files, so that callers can have roles."""
    insecure: bool = False
    """Allows plain-text connections from clients on other machines."""
    insecure_http: bool = False
    """With `insecure`, also lets other machines call the API on the HTTP port in plain text."""
    grpc_tls_cert: Path | None = None
    """PEM certificate chain with the role `gateway`, which it shows to clients and to nodes."""
    grpc_tls_key: Path | None = None
    grpc_tls_client_ca: Path | None = None
    """PEM certificates of the authorities that sign for clients and for nodes."""
    grpc_tls_crl: Path | None = None
    """Revocation lists of those authorities. The gateway reloads the file when it changes.
    By default, a `ca.crl` that lies beside their certificates."""
    grpc_streams_per_connection_max: Annotated[int, Field(ge=16, le=1_000_000)] = 4_096
    grpc_server: Literal["auto", "aio"] = "auto"
    batch_delay_s: Annotated[float, Field(ge=0, le=0.1)] = 0.02
    """Under load, how long a call may wait for others to share its batch."""
    drain_timeout_s: Annotated[float, Field(ge=0, le=600)] = 10.0
    """Time for calls in progress to finish when the gateway shuts down."""
    log_level: Literal["debug", "info", "warning", "error"] = "info"
    log_format: Literal["json", "console"] = "json"

    @model_validator(mode="after")
    def _check_transport(self) -> Self:
        tls = (self.grpc_tls_cert, self.grpc_tls_key, self.grpc_tls_client_ca)
        names = "grpc_tls_cert, grpc_tls_key, grpc_tls_client_ca"
        if any(tls) and not all(tls):
            raise ValueError(f"{names}: set all or none")
        if self.grpc_tls_crl is not None and not any(tls):
            raise ValueError(f"grpc_tls_crl: needs client certificates; set {names}")
        if self.http_tls and not any(tls):
            raise ValueError(f"http_tls: needs {names}")
        if self.insecure_http and (any(tls) or not self.insecure):
            raise ValueError("insecure_http: needs insecure=true, and no grpc_tls_cert")
        if any("-----BEGIN" in str(path) for path in tls):
            raise ValueError(f"{names}: must be the names of files, not their contents")
        if not (any(tls) or self.insecure or Address.parse(self.grpc_address).is_loopback):
            raise ValueError(
                f"grpc_address: other machines can reach {self.grpc_address}; set {names}, or allow"
                " plain text with insecure=true"
            )
        if self.grpc_address in self.endpoints:
            raise ValueError(f"endpoints: {self.grpc_address} is the gateway itself; name nodes")
        return self

    @model_validator(mode="after")
    def _find_revocation_list(self) -> Self:
        found = self.grpc_tls_crl or revocation_list_beside(self.grpc_tls_client_ca)
        object.__setattr__(self, "grpc_tls_crl", found)
        return self

    def masked(self) -> dict[str, object]:
        """Returns every setting in a form that JSON can represent, with secrets masked."""
        return {**super().masked(), "grpc_tls_key": self.grpc_tls_key and MASK}
