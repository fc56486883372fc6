"""Lets the slow tests copy the files of a new PostgreSQL, so that a worker runs `initdb` only once.

Each copy gets another system identifier. So two stores are as unrelated as after two runs of
`initdb`. Without `--part=slow`, and in child processes, every store runs that program.
"""

from __future__ import annotations

import os
import shutil
import sys
import tempfile
import time
from pathlib import Path

import pytest

_IDENTIFIER_IN_WAL = 24
"""The offset of `xlp_sysid` in a segment. No checksum covers it."""


def pytest_collection_finish(session: pytest.Session) -> None:
    if session.config.option.part == "slow":
        from rendezvous_raft.lab.stores import sql  # loads slowly

        templates = Path(tempfile.mkdtemp(prefix="postgres-template-"))
        session.config.add_cleanup(lambda: shutil.rmtree(templates))
        sql.PostgresStore._create_files = _copying(sql, templates / "files")


def _copying(sql, template: Path):
    """Returns a new `PostgresStore._create_files`, whose first call fills `template`."""
    create = sql.PostgresStore._create_files

    async def create_files(store, primary, replica):
        if not template.exists():
            await create(store, primary, replica)
            unfinished = Path(tempfile.mkdtemp(dir=template.parent), "files")
            await sql._run("cp", "-a", str(primary), str(unfinished))
            if not template.exists():  # Two stores may start at the same time.
                unfinished.rename(template)
            return
        await sql._run("cp", "-a", str(template), str(primary))
        _renew_identifier(primary / "data")
        await sql._run("cp", "-a", str(primary), str(replica))
        (replica / "data" / "standby.signal").touch()

    return create_files


def _renew_identifier(data: Path) -> None:
    seconds, microseconds = divmod(time.time_ns() // 1000, 10**6)
    number = seconds << 32 | microseconds << 12 | os.getpid() & 0xFFF  # as in `initdb`
    identifier = number.to_bytes(8, sys.byteorder)
    file = data / "global" / "pg_control"
    old = file.read_bytes()
    # The checksum follows the fields, whose length depends on the version.
    end = next(end for end, crc in enumerate(_checksums(old), 1) if old[end : end + 4] == crc)
    fields = identifier + old[8:end]
    *_, crc = _checksums(fields)
    file.write_bytes(fields + crc + old[end + 4 :])
    for segment in data.glob("pg_wal/0*"):
        with segment.open("r+b") as log:
            log.seek(_IDENTIFIER_IN_WAL)
            log.write(identifier)


def _checksums(data: bytes):
    """Yields the CRC-32C of the first byte, of the first two, and so on."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
        yield (crc ^ 0xFFFFFFFF).to_bytes(4, sys.byteorder)
