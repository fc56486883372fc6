"""The settings of an interceptor: those of a node, and those about its application."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal, Self

from pydantic import DirectoryPath, Field, model_validator

from rendezvous_raft.base.settings.addresses import (
    Address,
    BindAddress,
    DialAddress,
    Name,
    matching,
)
from rendezvous_raft.base.settings.node import NodeConfig

MIB = 1024 * 1024
UrlPath = Annotated[str, matching(r"/[!-~]*", "a path that begins with /, without spaces")]


class ReplicaConfig(NodeConfig):
    """All settings of one replica. `rendezvous replicate --help` describes them."""

    cluster_id: Name = "replicate"
    listen_address: BindAddress = "127.0.0.1:7680"
    """Address to listen on for the clients of the application."""
    reads: Literal["ordered", "linearizable", "local"] = "ordered"
    """How GET, HEAD and OPTIONS reach the application."""
    snapshot_directory: bool = False
    """Whether the working directory has the whole state, so that a copy of it is a snapshot."""
    snapshot_command: str | None = None
    """Shell command that writes the state of the running application to standard output."""
    restore_command: str | None = None
    """Shell command that replaces the state of the running application by its standard input."""
    snapshot_every: Annotated[int, Field(ge=1)] = 10_000
    """Requests between two snapshots."""
    app_template: DirectoryPath | None = None
    """Directory with the files that the application has before the first request."""
    app_port: Annotated[int, Field(ge=0, le=65_535)] = 0
    """Port of the application, which gets it as `PORT`. 0 chooses a free one from 61000 up."""
    app_address: DialAddress | None = None
    """Address of an application that something else starts."""
    app_index_path: UrlPath | None = None
    """Path at which the application answers with the index of its last executed request."""
    app_timeout_s: Annotated[float, Field(gt=0, le=3_600)] = 60.0
    """Time for the application to answer."""
    app_start_timeout_s: Annotated[float, Field(gt=0, le=86_400)] = 120.0
    """Time for the application to listen, and for each snapshot or restore command."""
    body_bytes_max: Annotated[int, Field(ge=0, le=64 * MIB)] = MIB
    history_bytes_max: Annotated[int, Field(ge=4_096)] = 256 * MIB
    """Memory for the requests after the newest snapshot. Beyond it, writes are refused."""
    idempotency_ttl_s: Annotated[float, Field(gt=0, le=30 * 86_400)] = 600.0
    unchecked_paths: tuple[UrlPath, ...] = ()
    """Beginnings of the paths whose answers may differ between the replicas."""
    on_difference: Literal["heal", "stop"] = "heal"
    """Whether a copy heals when its state differs, or stops at any different answer."""
    forwarded_headers: bool = True
    """Whether the client's address is added to `X-Forwarded-For` and `Forwarded`."""
    check_late_writes: bool = False
    """Whether the delivery pauses after some answers, to see if the application still writes."""

    @model_validator(mode="after")
    def _check_application(self) -> Self:
        if self.data_dir is None:
            raise ValueError("data_dir: set it; a replica keeps its log on disk")
        if bool(self.snapshot_command) != bool(self.restore_command):
            raise ValueError("snapshot_command, restore_command: set both or none")
        if self.snapshot_directory and self.snapshot_command:
            raise ValueError("snapshot_directory, snapshot_command: set only one")
        for name in ("snapshot_directory", "app_template", "app_port"):
            if self.app_address and getattr(self, name):
                raise ValueError(f"{name}: needs a command to start, and not app_address")
        if self.app_template:
            template = self.app_template.resolve()
            if self.app_dir.resolve().is_relative_to(template):
                raise ValueError("app_template: must not contain data_dir")
            if template.is_relative_to(self.app_dir.resolve()):
                raise ValueError(f"app_template: must be outside {self.app_dir}, which is emptied")
        if self.compat_binds:
            raise ValueError(f"{', '.join(self.compat_binds)}: only for `rendezvous server`")
        return self

    @property
    def binds(self) -> dict[str, Address]:
        """All addresses to listen on, by the setting that gives them."""
        return {**super().binds, "listen_address": Address.parse(self.listen_address)}

    @property
    def directory(self) -> Path:
        """The data directory, as an absolute path."""
        return Path(self.data_dir or "").absolute()

    @property
    def app_dir(self) -> Path:
        """The working directory of the application."""
        return self.directory / "app"

    @property
    def is_strict(self) -> bool:
        """Whether any different answer stops this replica."""
        return self.on_difference == "stop"

    @property
    def has_snapshots(self) -> bool:
        """Whether this replica can save the state of its application."""
        return self.snapshot_directory or bool(self.snapshot_command)
