"""The calls that differ between systems. The calls of macOS are stand-ins here."""

from __future__ import annotations

import errno
import fcntl
import os
import resource
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from unittest.mock import ANY, Mock, call

import pytest

from rendezvous_raft.cluster.replication.raft.log.files import OpenFile, RealFiles
from rendezvous_raft.cluster.server import descriptors

FULL_SYNC = 51


@pytest.fixture
def system(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Removes the calls that macOS lacks, and records those that it has."""
    calls = Mock()
    monkeypatch.delattr(os, "fdatasync", raising=False)
    monkeypatch.delattr(os, "posix_fallocate", raising=False)
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", FULL_SYNC, raising=False)
    monkeypatch.setattr(fcntl, "fcntl", calls.fcntl)
    monkeypatch.setattr(os, "fsync", calls.fsync)
    return calls


@pytest.fixture
def file(tmp_path: Path) -> Iterator[OpenFile]:
    with closing(RealFiles().create(tmp_path / "log")) as created:
        yield created


def test_a_file_grows_by_zeros_and_keeps_its_content(system: Mock, file: OpenFile) -> None:
    file.write_at(0, b"kept")
    file.allocate(2_500_000)
    file.allocate(2)
    assert file.read_at(0, 3_000_000) == b"kept".ljust(2_500_000, b"\0")


def test_files_and_names_are_synced_fully(system: Mock, file: OpenFile, tmp_path: Path) -> None:
    file.fdatasync()
    RealFiles().fsync_dir(tmp_path)
    assert system.mock_calls == 2 * [call.fcntl(ANY, FULL_SYNC)]


def test_a_file_system_without_full_sync_gets_fsync(system: Mock, file: OpenFile) -> None:
    system.fcntl.side_effect = OSError(errno.ENOTSUP, "not here")
    file.fdatasync()
    system.fsync.assert_called_once()


def test_no_other_call_hides_a_failed_sync(system: Mock, file: OpenFile) -> None:
    system.fcntl.side_effect = OSError(errno.EIO, "broken")
    with pytest.raises(OSError, match="broken"):
        file.fdatasync()
    system.fsync.assert_not_called()


def test_a_refused_limit_of_descriptors_is_lowered(monkeypatch: pytest.MonkeyPatch) -> None:
    set_limit = Mock(side_effect=[ValueError("current limit exceeds maximum limit"), None])
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    monkeypatch.setattr(resource, "setrlimit", set_limit)
    descriptors.set_limit()
    set_limit.assert_called_with(resource.RLIMIT_NOFILE, (10_240, resource.RLIM_INFINITY))
