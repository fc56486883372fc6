"""MariaDB whose files are copies, so that `mariadb-install-db` runs only once in a process.

Two such servers are as unrelated as any others. The files of a new MariaDB contain no identity and
no binary log, and the server id is an option of the command.
"""

from __future__ import annotations

import atexit
import os
import shutil
import tempfile
from pathlib import Path

from rendezvous_raft.lab.stores import sql

_templates: list[Path] = []
"""Directories with the files of a server that has never run."""


class MysqlStore(sql.MysqlStore):
    async def _create_files(self, primary, replica):
        if _templates:
            for directory in (primary, replica):
                directory.mkdir(mode=0o700)
                await sql._run("cp", "-a", str(_templates[0] / "data"), str(directory))
            return
        await super()._create_files(primary, replica)
        template = Path(tempfile.mkdtemp(prefix="mariadb-template-"))
        atexit.register(_remove, template, os.getpid())
        await sql._run("cp", "-a", str(primary / "data"), str(template))
        _templates.append(template)


def _remove(template, owner):
    if os.getpid() == owner:  # A forked child inherits the handler.
        shutil.rmtree(template, ignore_errors=True)
