"""The commands of `scripts/ec2`."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path

import click
from botocore.exceptions import BotoCoreError, ClientError, NoCredentialsError

from deploy.aws import (
    applications,
    changes,
    creation,
    dashboards,
    groups,
    machines,
    removal,
    shards,
)
from deploy.aws.account import (
    ROLE_TAG,
    WHEEL_TAG,
    Account,
    Change,
    Refused,
    Step,
    is_needed,
    missing,
)
from deploy.aws.calls import NotReady, Patience, code_of, exists
from deploy.aws.cluster import Machine, Region, UnusableFile, read_cluster, watch_files
from deploy.aws.cost import credits_cost, has_credits, monthly_cost
from deploy.aws.credentials import OtherAuthority, check_authority, settle_authorization
from deploy.aws.launching import Restored
from deploy.aws.layout import OtherLayout
from deploy.aws.network import firewall, network
from rendezvous_raft.tls.certificates import CertificateError

PATIENCE_S = 300.0
"""How long to repeat a step while AWS or the cluster only needs time."""
PAUSE_S = 3.0
THREADS = 8
"""How many machines `status` and `logs` ask at the same time."""


class Progress:
    """Takes one step after the other, and prints what was done."""

    def __init__(self, patience: Patience) -> None:
        self.steps = 0
        self._patience = patience

    @property
    def summary(self) -> str:
        """What an error message says about the steps before."""
        return f"\nBefore this, {self.steps} steps were finished (see above)." if self.steps else ""

    def take_missing(self, account: Account, steps: Iterable[Step]) -> None:
        """Takes the steps that are not done."""
        for step in steps:
            if self._patience.repeat(step.title, partial(is_needed, step)):
                self.take(step.title, account.attempts(step))

    def take_all(self, planned: Iterable[Change]) -> None:
        """Makes some changes."""
        for title, do in planned:
            self.take(title, do)

    def take(self, title: str, do: Callable[[], object]) -> None:
        """Takes a step. Repeats it while AWS or the cluster only needs time."""
        self._patience.repeat(title, do, may_create=True)
        self.steps += 1
        click.echo(f"  {title}")


@contextmanager
def opened(config: Path, *, writes: bool = True) -> Iterator[tuple[Account, Progress]]:
    """Opens the cluster's part of the account. Errors say what was done and what to do next.

    A command that `writes` only starts if the file is known to fit the cluster.
    """
    patience = Patience(PATIENCE_S, PAUSE_S, lambda why: click.echo(f"  waiting: {why}", err=True))
    progress = Progress(patience)
    try:
        account = Account(read_cluster(config), patience)
        if not account.load_layout() and writes:
            account.require(*account.cluster.regions)
        shards.discover(account)
        yield account, progress
    except Restored as error:
        click.echo(f"  {error.machine.name}: launched with its previous size")
        try:
            progress.take(*machines.recovery(account, error.machine))
            rest = ""
        except NotReady as problem:
            rest = f"\nThe new machine is not healthy yet: {problem}"
        raise click.ClickException(f"{error}{rest}{progress.summary}") from error
    except (UnusableFile, OtherLayout, OtherAuthority, Refused) as error:
        raise click.ClickException(f"{error}{progress.summary}") from error
    except NoCredentialsError as error:
        raise click.ClickException(
            "There are no credentials for AWS. Log in with the AWS command line. "
            "For the simulation, paste the `export` lines that it prints."
        ) from error
    except (BotoCoreError, ClientError, NotReady, CertificateError, OSError) as error:
        raise click.ClickException(
            f"{error}{progress.summary}\nRepeat the command to continue. It does only what is left."
        ) from error


def steps(account: Account) -> Iterator[Step]:
    """Yields everything that makes up the cluster."""
    yield from creation.steps(account)
    yield from groups.steps(account)


def check_file(account: Account, only: Machine | None = None) -> None:
    """Finds what would stop a command half-way: for one machine, or for the whole cluster."""
    check_authority(account)
    settle_authorization(account)
    account.require(*([only.region] if only else account.cluster.regions))
    cluster = account.cluster
    checked = (only,) if only else cluster.machines + cluster.gateways
    creation.check_limits(account, checked)
    left = ((one.region.watches, path) for one in checked for path in watch_files(one).left)
    for watches, path in dict.fromkeys(left):
        click.echo(
            f"warning: {watches} names {path}, which is not copied to the monitors. Correct the "
            "path, unless the user rendezvous finds that file on their machines.",
            err=True,
        )
    if not only:
        applications.check(account)
        for warning in changes.warnings(account):
            click.echo(f"warning: {warning}", err=True)


def check_settled(account: Account) -> None:
    """Raises `Refused` while the members may differ from those of the file."""
    if account.layout.is_changing or account.layout != account.stored:
        raise Refused(
            "The cluster does not have the regions and members of the file yet, and nothing was "
            f"changed. Run `{'update' if account.layout.is_changing else 'up'}` first."
        )


def print_cost(account: Account) -> None:
    """Prints what the cluster costs, or why that is unknown."""
    try:
        costs = list(monthly_cost(account))
    except (BotoCoreError, ClientError, LookupError) as error:
        simulated = isinstance(error, ClientError) and code_of(error) == "Simulated"
        click.echo(
            "The simulation costs nothing." if simulated else f"The cost is unknown: {error}"
        )
        return
    for region, cost in costs:
        click.echo(f"  {region.aws_region:<16} {cost:8.2f} USD")
    total = sum(cost for _, cost in costs)
    click.echo(f"The cluster costs about {total:.2f} USD per month, plus traffic between regions.")
    if account.cluster.gateways:
        click.echo("Load balancers, and gateways above their `min`, cost extra.")
    if has_credits(account.cluster.instance_type):
        try:
            limit = f"at most {credits_cost(account):.2f} USD"
        except (BotoCoreError, ClientError, LookupError) as error:
            limit = f"their price is unknown: {error}"
        click.echo(f"Busy machines of this type also pay for CPU credits ({limit}).")


with_config = click.option(
    "--config",
    type=click.Path(path_type=Path, dir_okay=False, exists=True),
    required=True,
    help="The description of the cluster, such as deploy/aws/cluster.toml.",
)
with_yes = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
with_other_wheel = click.option(
    "--other-wheel", is_flag=True, help="Install the wheel even if the other machines run another."
)


@click.group(context_settings={"help_option_names": ["-h", "--help"]})
def main() -> None:
    """Runs a cluster in several AWS regions."""


@main.command()
@with_config
def plan(config: Path) -> None:
    """Prints the steps that make the cluster match the file, and its cost. Changes nothing."""
    with opened(config) as (account, _):
        check_file(account)
        if renewals := list(machines.renewals(account)):
            click.echo("\n".join(f"  {title}" for title, _ in renewals))
            click.echo("`update` would renew these certificates, and then show its other steps.")
            return
        updates = changes.updates(account)
        titles = [step.title for step in missing(steps(account))] + [title for title, _ in updates]
        for title in titles:
            click.echo(f"  {title}")
        summary = f"`{'update' if updates else 'up'}` would take {len(titles)} steps."
        click.echo(summary if titles else "Everything exists.")
        print_cost(account)


@main.command()
@with_config
@with_yes
@with_other_wheel
@click.option("--wait/--no-wait", default=True, help="Wait until the nodes and monitors work.")
def up(config: Path, *, yes: bool, other_wheel: bool, wait: bool) -> None:
    """Creates what is missing, and adds new members. Restarts and removes nothing."""
    with opened(config) as (account, progress):
        check_file(account)
        if not other_wheel:
            check_wheel(account, creation.absent(account) + groups.absent(account))
        additions = account.patience.repeat("plan", partial(changes.additions, account, wait=wait))
        left = changes.left_for_update(account)
        if not yes and (additions or any(missing(steps(account)))):
            print_cost(account)
            click.confirm("Create what is missing?", abort=True)
        progress.take_missing(account, steps(account))
        progress.take_all(additions)
        complete = "Everything exists. Nothing was changed."
        click.echo("Everything was created." if progress.steps else complete)
        if wait:
            for machine in account.cluster.machines:
                progress.take(*machines.recovery(account, machine))
            print_next_steps(account)
        if left:
            click.echo("\n  ".join(["The cluster differs from the file. Run `update` for:", *left]))


def print_endpoints(account: Account) -> None:
    """Prints the addresses that applications use."""
    cluster = account.cluster
    click.echo("The cluster works. The endpoints for the applications of each region:")
    for region in cluster.regions:
        click.echo(f"  {region.name}: {','.join(cluster.endpoints(region))}")
    for one in cluster.gateways:
        click.echo(f"  {one.region.name}, through gateways: {one.address}:{cluster.grpc_port}")


def print_next_steps(account: Account) -> None:
    """Prints how applications and operators use the cluster."""
    cluster = account.cluster
    print_endpoints(account)
    program = shlex.quote(str(creation.ROOT / ".venv/bin/rendezvous"))
    directory = shlex.quote(str(cluster.certificates))
    click.echo("Next, create a certificate for each application:")
    click.echo(f"  {program} cert create --out {directory} --client NAME --role client")
    for machine in cluster.machines:
        if machine.role == "dashboards":
            instance = account.id_of(machine.region, "instance", machine.name)
            click.echo(dashboards.directions(machine.region.aws_region, instance))


@main.command()
@with_config
def status(config: Path) -> None:
    """Lists the machines, and asks them what does not work. Also works while a region is down.

    Exit status 1 unless every machine says that it works.
    """
    works = True
    with opened(config, writes=False) as (account, _), ThreadPool(THREADS) as threads:
        for line, is_healthy in threads.imap(partial(state, account), account.cluster.machines):
            works &= is_healthy
            click.echo(line)
        for line, is_healthy in threads.imap(
            partial(groups.state, account), account.cluster.gateways
        ):
            works &= is_healthy
            click.echo(line)
        if account.layout.is_changing:
            click.echo("The regions or members of the file have changed. Run `update`.", err=True)
    if not works:
        raise click.exceptions.Exit(1)


def state(account: Account, machine: Machine) -> tuple[str, bool]:
    """Returns the line of a machine in `status`, and whether it is healthy."""
    region = machine.region
    name, instance, health = "missing", "-", ""
    try:
        for found in account.existing(region, "instance", machine.name)[:1]:
            name, instance = found["State"]["Name"], found["id"]
    except (BotoCoreError, ClientError) as error:
        name, health = "unknown", f"{region.aws_region} does not list its machines: {error}"
    if name == "running":
        health = " ".join(machines.problem(account, machine).split()) or "healthy"
    place = f"{machine.name:<16} {region.aws_region:<16} {machine.address!s:<15}"
    return f"{place} {name:<10} {instance:<20} {health}".rstrip(), health == "healthy"


@main.command()
@with_config
@click.argument("names", metavar="[MACHINE]...", nargs=-1)
@click.option(
    "--lines", default=50, show_default=True, type=click.IntRange(1, 10_000), help="Lines of each."
)
def logs(config: Path, names: tuple[str, ...], lines: int) -> None:
    """Prints the latest log lines of some machines, or of all.

    While a machine is not installed, they come from its installation. Exit status 1 if a machine
    does not answer. The lines of the others are still printed.
    """
    complete = True
    with opened(config, writes=False) as (account, _), ThreadPool(THREADS) as threads:
        wanted = named(account, names) or account.cluster.machines
        answers = [threads.apply_async(machines.logs, (account, one, lines)) for one in wanted]
        for machine, answer in zip(wanted, answers, strict=True):
            try:
                for line in answer.get().splitlines():
                    click.echo(f"{machine.name} | {line}")
            except machines.FAILURES as error:
                complete = False
                place = f"{machine.name} in {machine.region.aws_region}"
                click.echo(f"No log of {place}: {error}", err=True)
    if not complete:
        raise click.exceptions.Exit(1)


@main.command()
@with_config
@with_yes
def update(config: Path, *, yes: bool) -> None:
    """Makes a running cluster match the file, one machine after the other.

    Adds and removes regions, members and other machines. Replaces machines of another type or disk
    size. Installs the wheel and the settings, and renews certificates that expire within 90 days.
    """
    with opened(config) as (account, progress):
        check_file(account)
        machines.check_running(account)
        absent = creation.absent(account)
        check_losses(account, absent)
        change(progress, list(machines.renewals(account)), yes=yes)
        updates = account.patience.repeat("plan", partial(changes.updates, account))
        if not yes:
            confirm([step.title for step in missing(steps(account))] + [t for t, _ in updates])
        progress.take_missing(account, steps(account))
        progress.take_all(updates)
        progress.take_all(machines.recovery(account, machine) for machine in absent)
        click.echo("All machines are up to date.")
        if account.layout.is_changing:
            print_endpoints(account)


def check_losses(account: Account, absent: tuple[Machine, ...]) -> None:
    """Raises `Refused` if a shard lacks the machines for a quorum. New ones would have no data."""
    cluster = account.cluster
    if account.layout.is_changing:
        return  # absent machines may be new members, so the plan asks the leader
    for shard in ("", *cluster.slots):
        voters = [node for node in cluster.members_of(shard) if node.votes]
        lost = [node.name for node in voters if node in absent]
        if 2 * len(lost) >= len(voters):
            raise Refused(
                f"The cluster {cluster.cluster_id!r} has no quorum without {', '.join(lost)}, and "
                "nothing was changed. `up` creates these machines. If they had data, first read "
                '"Recover from a loss" in docs/recovery.md.'
            )


@main.command()
@with_config
@with_yes
def rolling_restart(config: Path, *, yes: bool) -> None:
    """Restarts the service of one machine after the other, while all other voters work."""
    with opened(config) as (account, progress):
        machines.check_running(account)
        if absent := creation.absent(account):
            raise Refused(f"{absent[0].name} does not exist, and nothing was changed. Run `up`.")
        change(progress, list(machines.restarts(account)), yes=yes)
        click.echo("All services were restarted.")


def change(progress: Progress, planned: list[Change], *, yes: bool) -> None:
    """Makes some changes, after the operator has seen all of them."""
    if not yes:
        confirm([title for title, _ in planned])
    progress.take_all(planned)


def confirm(titles: list[str]) -> None:
    """Shows some steps, and ends the command unless the operator agrees."""
    if titles:
        click.echo("\n".join(f"  {title}" for title in titles))
        click.confirm("Take these steps, one by one?", abort=True)


@main.command()
@with_config
@with_yes
@with_other_wheel
@click.argument("name", metavar="MACHINE")
def replace(config: Path, name: str, *, yes: bool, other_wheel: bool) -> None:
    """Terminates a machine and creates it anew, for example because it is broken.

    Its data is lost. A new node copies the data from the others. Other regions may be down, as long
    as a majority of the voters is healthy without this machine.
    """
    with opened(config) as (account, progress):
        (machine,) = named(account, [name])
        region = machine.region
        if account.layout != account.stored:  # but a broken machine may block a begun change
            check_settled(account)
        check_file(account, machine)
        if not other_wheel:
            check_wheel(account, (machine,))
        if not yes:
            click.confirm(f"Terminate {name} and all its data for good?", abort=True)
        progress.take_missing(account, [creation.bucket(account, region)])
        progress.take_missing(account, creation.contents(account, (machine,)))
        progress.take_missing(account, [*network(account, region), *firewall(account, region)])
        progress.take_all(machines.renewals(account, without=[machine]))
        progress.take_all(machines.replacement(account, machine))
        progress.take(*machines.recovery(account, machine))


def check_wheel(account: Account, new: tuple[Machine, ...]) -> None:
    """Makes sure that new machines get a version that the cluster runs."""
    answers = account.in_each_region(lambda region: account.existing(region, "instance"))
    tags = [found["tags"] for answer in answers for found in answer if ROLE_TAG in found["tags"]]
    if not tags or all(machine.role == "dashboards" for machine in new):
        return
    wheels = {one[WHEEL_TAG] for one in tags if WHEEL_TAG in one}
    wheel = account.cluster.wheel
    if not wheels:
        click.echo(f"No machine tells which wheel it runs. New ones get {wheel}.")
    elif creation.wheel_digest(account) not in wheels:
        raise Refused(
            f"{wheel} is not the wheel that the machines run, and nothing was changed. Fetch "
            "theirs from the cluster's bucket, or pass --other-wheel and run `update` afterwards."
        )


def named(account: Account, names: Iterable[str]) -> list[Machine]:
    """Returns the machines of these names."""
    known = {machine.name: machine for machine in account.cluster.machines}
    for name in names:
        if name not in known:
            raise UnusableFile(f"There is no machine {name!r}, only {', '.join(known)}")
    return [known[name] for name in names]


@main.command()
@with_config
@with_yes
def down(config: Path, *, yes: bool) -> None:
    """Removes the whole cluster with all its data.

    Changes nothing while something else uses its networks. If a region fails, removes the others.
    """
    with opened(config) as (account, progress):
        regions = account.regions
        removal.check_obstacles(account, regions)
        failures = dict(account.outages)
        for region in failures:
            click.echo(f"{region.aws_region} does not answer, so its part will remain.")
        if not yes:
            name = account.cluster.cluster_id
            click.confirm(f"Remove the cluster {name!r} and all its data for good?", abort=True)
        # All machines first, because each takes a minute to stop.
        remove(account, progress, removal.instances, failures)
        all_terminated = not failures
        remove(account, progress, removal.connections, failures)
        remove(account, progress, removal.network, failures)
        for title, do in removal.roles(account) if all_terminated else ():
            progress.take(title, partial(exists, do))
        for last in (removal.files, removal.layout):  # they tell the next run about the regions
            if not failures:
                remove(account, progress, last, failures)
        if failures:
            left = (f"\n  {one.aws_region}: {failures[one]}" for one in regions if one in failures)
            raise NotReady("Parts of the cluster remain:" + "".join(left))
    click.echo("The cluster was removed." if progress.steps else "There is nothing to remove.")


@main.command()
@with_config
@click.argument("action", type=click.Choice(["start", "stop"]))
@click.argument("name")
@click.option("--wait/--no-wait", default=True, help="Wait until the new nodes work.")
def shard(config: Path, action: str, name: str, *, wait: bool) -> None:
    """Creates the machines of a further shard, or removes those of a retired one.

    `start` prints their endpoints as its last line, for `rendezvous shard add`.
    `rendezvous scale run --provider` runs both.
    """
    with opened(config) as (account, progress):
        shards.check_name(account, name)
        if action == "stop":
            shards.check_retired(account, name)
            for title, do in shards.removals(account, name):
                progress.take(title, partial(exists, do))
            return
        check_settled(account)
        members = shards.place(account, name)
        check_file(account)
        check_wheel(account, members)
        progress.take_missing(account, shards.steps(account, members))
        for machine in members if wait else ():
            progress.take(*machines.recovery(account, machine))
        click.echo(",".join(account.cluster.endpoints(account.cluster.regions[0], name)))


def remove(
    account: Account,
    progress: Progress,
    removals: Callable[[Account, Region], Iterator[Change]],
    failures: dict[Region, str],
) -> None:
    """Removes something in each region that has not failed. Adds those that do to `failures`."""
    # Those that the file lacks come first, while the others' layout still names them.
    for region in (*account.leaving, *account.cluster.regions):
        try:
            for title, do in () if region in failures else removals(account, region):
                progress.take(title, partial(exists, do))
        except (BotoCoreError, ClientError) as error:
            failures[region] = str(error)


@main.command()
@click.option("--port", default=5600, show_default=True, help="The port of the simulated AWS.")
def simulate(port: int) -> None:
    """Simulates AWS on this machine until it is interrupted. Its machines are processes.

    To use it, set the variables that it prints, and give the other commands a file with networks
    on the loopback interface, such as deploy/aws/local.toml.
    """
    from deploy.aws.simulation import SimulatedAws  # noqa: PLC0415 - the others need no simulation

    with SimulatedAws(port) as aws:
        click.echo("Run this in another terminal, and then the other commands:")
        for name, value in aws.environment.items():
            click.echo(f"  export {name}={value}")
        click.echo(f"The machines have their files in {aws.directory}. Ctrl-C ends everything.")
        aws.wait()


if __name__ == "__main__":
    main(prog_name="scripts/ec2")
