"""What the adapters for psycopg and psycopg2 share, because both drivers use libpq.

A `Link` wraps a connection in the interface that all drivers share.
"""

from __future__ import annotations

from rendezvous_raft.instrument.sql.connection.driver_interface import Address, Link, Status
from rendezvous_raft.instrument.sql.language.dialects import POSTGRES

LIBPQ_STATUS = (Status.IDLE, Status.BUSY, Status.OPEN, Status.FAILED, Status.LOST)
"""The status for each result of `PQtransactionStatus`."""


class LibpqLink(Link):
    """The base of the links for both drivers, whose connections have the same `info`."""

    dialect = POSTGRES
    runs_prepared = True

    def address(self) -> Address:
        """Returns the address to which libpq has connected."""
        info = self.connection.info
        role = f"{info.user} {info.options} {info.parameter_status('in_hot_standby')}"
        return Address(info.host, info.port, info.dbname, role)

    def backend(self) -> int:
        """Returns the process id from the handshake."""
        return int(self.connection.info.backend_pid)
