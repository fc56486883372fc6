"""Takes the files that watches name, such as a database's authority, to a monitor's machine."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.urls import replace_files
from rendezvous_raft.monitor.settings import WatchConfig
from rendezvous_raft.operations.admin.servers import with_login_of

_PUBLIC_OPTIONS = {"sslrootcert", "sslcrl", "ssl_ca", "ssl_ca_certs", "tlscafile", "tlscrlfile"}


class WatchFiles:
    """The `[[watch]]` tables for a monitor's machine, and the files that they need there.

    Args:
        tables: Valid entries, with the paths of this machine.
        beside: Where to look for a relative path that is not in the current directory.
        others: Further entries of the same file, which may have the `primary_url`.

    Raises:
        ValueError: A file exists, but cannot be read.
    """

    def __init__(
        self,
        tables: Sequence[Mapping[str, Any]],
        beside: Path,
        others: Sequence[Mapping[str, Any]] = (),
    ) -> None:
        self.contents: dict[str, bytes] = {}
        """The files, by their paths below `/etc/rendezvous`."""
        self.secret: set[str] = set()
        """The paths in `contents` that may have a key or a password."""
        self.left: list[str] = []
        """The paths that stay as they are, so the monitor's machine must have them."""
        self._beside = beside
        self._names: dict[Path, str] = {}
        self._primary_urls = {
            WatchConfig.model_validate(one).primary_url for one in (*tables, *others)
        } - {""}
        self.tables = [self._moved_watch(table) for table in tables]

    def _moved_watch(self, table: Mapping[str, Any]) -> dict[str, Any]:
        own = inputs.with_known_keys(table, WatchConfig.model_fields)
        own.pop("primary_url", None)  # it has the application's password, which no monitor needs
        # Such a path may be the datastore itself, and a copy would never show a new write.
        watch = WatchConfig.model_validate(own)
        probe = watch.probe
        self.left += [str(value) for _, value in probe if isinstance(value, Path)]
        # An older file may have that URL in `checkpoint_url` too.
        if watch.checkpoint_url in self._primary_urls:
            endpoint = dict(probe)["endpoints"][0]
            own["checkpoint_url"] = with_login_of(watch.checkpoint_url, endpoint)
        return own | {
            key: self._moved(own[key]) for key in ("probe", "checkpoint_url") if key in own
        }

    def _moved(self, setting: object) -> object:
        match setting:
            case dict():
                return {key: self._moved(value) for key, value in setting.items()}
            case list():
                return [self._moved(value) for value in setting]
            case str():
                return replace_files(setting, self._copy)
            case _:
                return setting

    def _copy(self, option: str, text: str) -> str | None:
        path = inputs.expand_path(text)
        try:
            file = next((one for one in (path, self._beside / path) if one.is_file()), None)
            if file is None:
                self.left.append(text)
                return None
            content = file.read_bytes()
        except OSError as error:
            raise ValueError(f"{option}: cannot read {text}: {error.strerror}") from None
        plain = re.sub(r"[^A-Za-z0-9_.-]", "_", file.name)[-64:]
        name = self._names.setdefault(file.resolve(), f"files/{len(self._names) + 1}-{plain}")
        self.contents[name] = content
        if option.lower() not in _PUBLIC_OPTIONS or b"PRIVATE KEY" in content:
            self.secret.add(name)
        return f"/etc/rendezvous/{name}"
