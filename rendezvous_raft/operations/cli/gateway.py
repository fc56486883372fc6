"""`rendezvous gateway`: runs a gateway."""

from __future__ import annotations

from pathlib import Path

import click

from rendezvous_raft.operations.cli.invocation import output_options, session_of
from rendezvous_raft.operations.cli.parameters import examples
from rendezvous_raft.operations.cli.server import die_with
from rendezvous_raft.operations.cli.settings import (
    SettingsCommand,
    load,
    log_options,
    print_settings,
    setting_option,
    show_config_option,
)

_FILE = click.Path(dir_okay=False, path_type=Path)

EPILOG = examples(
    "rendezvous gateway --endpoints 127.0.0.1:7600",
    "rendezvous gateway --config gateway.toml",
    more="docs/scaling.md says when a gateway helps, and which certificate it needs.",
)


@click.command(
    epilog=EPILOG,
    cls=SettingsCommand,
    settings="rendezvous_raft.cluster.server.gateway.settings:GatewayConfig",
)
@click.option(
    "-c",
    "--config",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="Settings file (TOML). Environment variables override it, and flags override both.",
)
@setting_option(
    "--endpoints",
    metavar="HOST:PORT,…",
    help="Nodes of the cluster, nearest first. With shards, those of the home shard.",
)
@setting_option("--region", metavar="NAME", help="Prefer the nodes of other shards in this region.")
@setting_option("--grpc-address", metavar="HOST:PORT", help="Listen here for clients.")
@setting_option("--http-address", metavar="HOST:PORT", help="Serve health checks and metrics here.")
@setting_option(
    "--insecure/--no-insecure", default=None, help="Allow plain text from other machines."
)
@setting_option("--grpc-tls-cert", type=_FILE, help="Certificate with the role `gateway`.")
@setting_option("--grpc-tls-key", type=_FILE, help="Private key of that certificate.")
@setting_option(
    "--grpc-tls-client-ca", type=_FILE, help="CAs that sign client and node certificates."
)
@setting_option("--grpc-tls-crl", type=_FILE, help="Revocation lists of those CAs.")
@setting_option(
    "--batch-delay-s", metavar="SECONDS", help="Under load, how long a call may wait for its batch."
)
@setting_option(
    "--drain-timeout-s",
    metavar="SECONDS",
    help="Time for calls in progress to finish at the shutdown.",
)
@log_options
@show_config_option
@click.option("--die-with-parent", type=int, metavar="PID", hidden=True)
@output_options
@click.pass_context
def gateway(
    ctx: click.Context,
    /,
    *,
    config: Path | None,
    die_with_parent: int | None,
    show_config: bool,
    **overrides: object,
) -> None:
    """Run a gateway until it receives SIGTERM or SIGINT (Ctrl-C).

    A gateway serves the gRPC API of a node and keeps no state. It collects the calls of many
    clients into a few streams, which costs the nodes much less than single calls.
    """
    session = session_of(ctx)
    if die_with_parent is not None:
        die_with(die_with_parent)
    from rendezvous_raft.cluster.server.gateway.settings import (  # noqa: PLC0415 - slow
        GatewayConfig,
    )

    settings = load(session, GatewayConfig.load, config, overrides)
    if show_config:
        print_settings(session, settings)
        return
    from rendezvous_raft.cluster.server.gateway.process import run_gateway  # noqa: PLC0415 - slow

    ctx.exit(run_gateway(settings))
