"""`rendezvous doctor`: checks the rules, and sends a marker along the path of a write."""
# ruff: noqa: PLC0415 - only the checks of a cluster need the extra `monitor`

from __future__ import annotations

import re
from pathlib import Path

from rendezvous_raft.admin.failures import Cause, OperationFailed
from rendezvous_raft.admin.findings import Finding, as_lines
from rendezvous_raft.admin.rules import is_standalone
from rendezvous_raft.admin.servers import DEFAULT_REGION, parse_servers
from rendezvous_raft.admin.standalone import diagnose
from rendezvous_raft.cli.declaration import Command, parameter
from rendezvous_raft.cli.output import Table
from rendezvous_raft.cli.parameters import examples
from rendezvous_raft.cli.session import ExitCode
from rendezvous_raft.instrument.automatic import RULES_FILE, RULES_VARIABLE
from rendezvous_raft.settings.datastores import MONITOR_FILE


class Doctor(Command):
    """Test the set-up from write to read, and report what is missing.

    In standalone mode, give the URLs of the primary and its replicas, with the application's
    database user. The command checks the rules, the marker table and the user's privileges. With
    each installed driver, it then tests a write, a read and primary fallback, and times a
    checkpoint.

    With a cluster, the URLs default to those in the monitors' settings. Without that file, as in
    an application's pod, give the URLs of the primary and this region's replicas.

    For each service of a cluster, the command also registers a branch, writes its marker on the
    primary, finds the marker on every replica, and waits until the monitors close the branch. It
    changes no other data. For DynamoDB and S3, whose markers are on the data, it only checks access
    and names.
    """

    epilog = examples(
        'rendezvous doctor "$PRIMARY_URL" "$REPLICA_URL"',
        "rendezvous doctor",
        'rendezvous doctor -c monitor.toml --primary "shop=$DATABASE_URL" --region us',
        more="Exit status 0: no check has failed. Otherwise the exit status is 1.",
    )
    urls: tuple[str, ...] = parameter(metavar="[PRIMARY_URL [REPLICA_URL...]]", repeats=True)
    config: str = parameter(
        "-c --config",
        f"Monitors' settings.  [default: {MONITOR_FILE}]",
        kind="file",
        default=MONITOR_FILE,
    )
    rules: str = parameter(
        "--rules",
        f"Rules of the application.  [default: {RULES_FILE}, if it exists]",
        kind="file",
        default=RULES_FILE,
        variable=RULES_VARIABLE,
    )
    primaries: tuple[str, ...] = parameter(
        "--primary",
        "Where to write the marker, as the user of the application. Repeatable."
        "  [default: primary_url in the monitors' settings]",
        "[SERVICE=]URL",
        repeats=True,
    )
    region: str | None = parameter(
        "--region", "Region of the application.", "NAME", variable="RENDEZVOUS_REGION"
    )
    timeout: float = parameter(
        "--timeout",
        "Time for the cluster, for each replica, and for each monitor.  [default: 10s]",
        kind="duration",
        default=10.0,
    )

    def execute(self) -> int:
        """Runs the checks, and prints their findings."""
        is_alone = "config" not in self.given and is_standalone(
            Path(self.rules), default=bool(self.urls)
        )
        findings = self._check_standalone() if is_alone else self._check_cluster()
        rows = tuple((one.result, one.subject, one.detail, one.next) for one in findings)
        table = Table(("result", "subject", "detail", "next"), rows)
        self.session.print_answer(findings, table, lines=findings, text=list(as_lines(findings)))
        return ExitCode.FAILED if any(one.result == "failed" for one in findings) else ExitCode.OK

    def _check_standalone(self) -> list[Finding]:
        urls = (*self.primaries, *self.urls)
        try:
            servers = parse_servers(urls) if urls else []
        except ValueError as error:
            raise OperationFailed(str(error), cause=Cause.USAGE) from None
        return diagnose(Path(self.rules), servers, self.timeout)

    def _check_cluster(self) -> list[Finding]:
        session, config = self.session, Path(self.config)
        urls = self.urls or tuple(re.sub(r"^[^=:]+=", "", one) for one in self.primaries[:1])
        are_assumed = not config.exists()
        if are_assumed and ("config" in self.given or not urls):
            raise OperationFailed(
                f"there is no {config}",
                next_step="run `rendezvous init`, or give --config or the URLs of the servers",
                cause=Cause.USAGE,
            )
        from rendezvous_raft.admin.doctor import assumed_watches, compare_settings, try_routes
        from rendezvous_raft.cli.invocation import outside_click, run
        from rendezvous_raft.cli.monitor import load_settings, usable_settings

        rules = Path(self.rules) if "rules" in self.given else None
        try:
            servers = parse_servers(self.urls) if self.urls else []
            more = {}
            if are_assumed:
                local = parse_servers(urls, self.region or DEFAULT_REGION)
                more["watch"] = assumed_watches(Path(self.rules), local)
            with outside_click():
                settings = load_settings(session, None if are_assumed else config, {}, more)
            findings, routes = compare_settings(
                rules, settings.watch, self.primaries, self.region, servers, are_assumed=are_assumed
            )
        except ValueError as error:
            raise OperationFailed(str(error), cause=Cause.USAGE) from None
        with outside_click(), usable_settings(session):
            tried = run(session, lambda: try_routes(settings, routes, self.timeout), writes=False)
        return findings + tried
