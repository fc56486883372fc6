"""`rendezvous doctor`: checks the rules, and sends a marker along the path of a write."""
# ruff: noqa: PLC0415 - only the checks of a cluster need gRPC, which loads slowly

from __future__ import annotations

import os
from pathlib import Path

from rendezvous_raft.base.settings import inputs
from rendezvous_raft.base.settings.datastores import MONITOR_FILE
from rendezvous_raft.instrument.automatic import RULES_FILE, RULES_VARIABLE
from rendezvous_raft.operations.admin.failures import Cause, OperationFailed
from rendezvous_raft.operations.admin.findings import Finding, as_lines
from rendezvous_raft.operations.admin.rules import is_standalone
from rendezvous_raft.operations.admin.servers import parse_servers
from rendezvous_raft.operations.admin.standalone import diagnose
from rendezvous_raft.operations.cli.declaration import Command, parameter
from rendezvous_raft.operations.cli.output import Table
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.session import ExitCode
from rendezvous_raft.protocol import off_switch


class Doctor(Command):
    """Test the set-up from write to read, and report what is missing.

    Run it in the application's environment, where it needs no further package. Give the URLs of
    the primary and its replicas, with the application's database user. The command checks the
    rules, the marker table and the user's privileges. With each installed driver, it then tests a
    write, a read and primary fallback, and times a checkpoint.

    It checks a cluster too if endpoints are set, or if the rules are not standalone. The URLs then
    default to those in the monitors' settings. Without that file, as in an application's pod, give
    the URLs of the primary and this region's replicas.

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
        has_cluster = bool({"config", "endpoints"} & self.given.keys()) or not is_standalone(
            Path(self.rules), default=bool(self.urls)
        )
        try:
            findings = self._check_cluster() if has_cluster else self._check_standalone()
        except ValueError as error:
            raise OperationFailed(str(error), cause=Cause.USAGE) from None
        if inputs.is_switched_on(off_switch.VARIABLE, os.environ):
            detail = f"{off_switch.VARIABLE} turns Rendezvous off, so nothing is protected"
            findings.append(Finding("warning", "application", detail, "unset it, and restart"))
        rows = tuple((one.result, one.subject, one.detail, one.next) for one in findings)
        table = Table(("result", "subject", "detail", "next"), rows)
        self.session.print_answer(findings, table, lines=findings, text=list(as_lines(findings)))
        return ExitCode.FAILED if any(one.result == "failed" for one in findings) else ExitCode.OK

    def _check_standalone(self) -> list[Finding]:
        urls = (*self.primaries, *self.urls)
        findings = diagnose(Path(self.rules), parse_servers(urls) if urls else [], self.timeout)
        if Path(self.config).exists():
            detail = f"the cluster of {self.config} was not checked: the application has none"
            advice = "to check it, set RENDEZVOUS_ENDPOINTS"
            findings.append(Finding("warning", "cluster", detail, advice))
        return findings

    def _check_cluster(self) -> list[Finding]:
        config, rules = Path(self.config), Path(self.rules)
        if not config.exists() and (
            "config" in self.given or not (rules.exists() or self.urls or self.primaries)
        ):
            raise OperationFailed(
                f"there is no {config}",
                next_step="run `rendezvous init`, or give --config or the URLs of the servers",
                cause=Cause.USAGE,
            )
        # Otherwise gRPC writes lines for its own developers to standard error.
        os.environ.setdefault("GRPC_VERBOSITY", "NONE")
        from rendezvous_raft.operations.admin.doctor import Application

        application = Application(
            rules=rules if "rules" in self.given else None,
            urls=self.urls,
            primaries=self.primaries,
            region=self.region,
            target=self.session,
            timeout_s=self.timeout,
        )
        if config.exists():
            return application.check_with_monitors(config, self.session.flags)
        return application.check()
