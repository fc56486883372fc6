"""`rendezvous init`: writes the rules for a replicated database, and the monitors' settings."""
# ruff: noqa: PLC0415 - only the settings for a cluster need the extra `monitor`

from __future__ import annotations

from rendezvous_raft.operations.admin.failures import Cause, OperationFailed
from rendezvous_raft.operations.admin.standalone import set_up
from rendezvous_raft.operations.cli.declaration import Command, parameter
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode


class Init(Command):
    """Write the rules for a database and its replicas, and the settings of their monitors.

    The database is PostgreSQL, MySQL, MariaDB, Redis or MongoDB. For a cluster, give every replica
    that the application reads. A replica's region defaults to the primary's, and the primary's
    to `local`.

    The files are rendezvous-rules.toml and, without --standalone, rendezvous-monitor.toml, in
    the current directory.
    """

    epilog = examples(
        "rendezvous init --standalone --apply-schema postgresql://app@db/shop",
        "rendezvous init postgresql://app@db/shop postgresql://app@replica/shop --apply-schema",
        "rendezvous init eu=redis://10.0.1.21 us=redis://10.0.2.21 --service sessions",
        more="Run it once for each database. It adds to files that exist, and replaces nothing.",
    )
    primary: str = parameter(metavar="[REGION=]PRIMARY_URL")
    replicas: tuple[str, ...] = parameter(metavar="[[REGION=]REPLICA_URL...]", repeats=True)
    standalone: bool = parameter(
        "--standalone",
        "Use no cluster, and write only the rules. The URL of the primary is enough.",
        kind="switch",
    )
    service: str | None = parameter(
        "--service", "Name of the service.  [default: the database's]", "NAME"
    )
    patterns: tuple[str, ...] = parameter(
        "--server",
        "The servers as the application addresses them, with * and ?. Repeatable.  [default: any"
        " server with a database of this name; for Redis, the URLs and their replicas]",
        "HOST:PORT/DATABASE",
        repeats=True,
    )
    apply_schema: bool = parameter(
        "--apply-schema",
        "Also create the marker table or index on the primary. For SQL, verify that each replica"
        " receives a marker. Without this, the command connects to nothing.",
        kind="switch",
    )
    fresh: bool = parameter(
        "--fresh",
        "Let each request see all that was committed before it began, at any price. During lag, all"
        " reads can then fall back to the primary.",
        kind="switch",
    )
    helm: bool = parameter(
        "--helm",
        "Also write the monitors' settings as values for the Helm chart, to rendezvous-values.yaml,"
        " and their passwords to rendezvous-passwords.env.",
        kind="switch",
    )

    def execute(self) -> int:
        """Writes the files, and prints what has changed."""
        session, urls = self.session, (self.primary, *self.replicas)
        switches = {"apply_schema": self.apply_schema, "fresh": self.fresh}
        if self.standalone and self.helm:
            raise OperationFailed(
                "--helm writes values for monitors, which --standalone does not use",
                next_step="remove one of the two flags",
                cause=Cause.USAGE,
            )
        if self.standalone:
            done = set_up(urls, service=self.service, patterns=self.patterns, **switches)
        else:
            if not self.replicas:
                raise OperationFailed(
                    "a cluster needs each REPLICA_URL",
                    next_step="add the replicas; to use no cluster, add --standalone",
                    cause=Cause.USAGE,
                )
            from rendezvous_raft.operations.admin.monitors import set_up_cluster
            from rendezvous_raft.operations.cli.invocation import outside_click
            from rendezvous_raft.operations.cli.monitor import usable_settings

            with outside_click(), usable_settings(session):
                done = set_up_cluster(
                    session, urls, self.service, self.patterns, helm=self.helm, **switches
                )
        rows = tuple(done.changes.items())
        text = [f"{name}: {change}" for name, change in rows]
        session.print_answer(done.changes, Table(("file", "change"), rows), text=text)
        for note in done.notes:
            session.note(note)
        return ExitCode.OK
