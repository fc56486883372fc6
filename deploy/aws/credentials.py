"""Describes what only one machine may read: its certificates with their roles, and its settings."""

from __future__ import annotations

import tomllib
from collections.abc import Iterator, Sequence
from functools import partial

from deploy.aws.account import Account, Refused, Step
from deploy.aws.calls import exists
from deploy.aws.cluster import Machine, Region, read_watches, watch_files
from rendezvous_raft.operations.admin.machines import (
    CERTIFICATE_LIFETIME,
    is_outdated,
    monitor_certificate,
)
from rendezvous_raft.tls.authority import Authority, CertificateSpec
from rendezvous_raft.tls.identity import ClientRole

SECRETS = ("ca.pem", "machine.pem", "machine-key.pem", "settings.toml")
WITH_ROLES = ("machine-operator.pem", "machine-operator-key.pem", "ca.crl")
"""What a node also has in a cluster with roles. The certificate is for the commands of root."""


class OtherAuthority(Exception):
    """Another authority has signed the certificates of the running nodes."""


def secret_names(account: Account, machine: Machine) -> tuple[str, ...]:
    """Returns the names of the files that only one machine may read."""
    if machine.role == "node" and account.cluster.authorization:
        return SECRETS + WITH_ROLES
    return () if machine.role == "dashboards" else (*SECRETS, *sorted(watch_files(machine).secret))


def secrets(account: Account, machine: Machine, only: Sequence[str] = ()) -> Iterator[Step]:
    """Describes the encrypted parameters with a machine's certificates and settings.

    Only this machine can read them. The settings of a monitor may contain passwords of datastores.
    """
    ssm = account.client("ssm", machine.region)

    def is_stored(name: str, file: str) -> bool:
        found = exists(ssm.get_parameter, Name=name, WithDecryption=True)
        return bool(found and found["Parameter"]["Value"] == read_secret(account, machine, file))

    def store(file: str) -> None:
        value = read_secret(account, machine, file)
        store_parameter(account, machine.region, f"{machine.name}/{file}", value)

    for file in only or secret_names(account, machine):
        name = f"{account.path}{machine.name}/{file}"
        title = f"secret {machine.name}/{file}"
        yield Step(title, partial(is_stored, name, file), partial(store, file))


def store_parameter(
    account: Account, region: Region, name: str, value: str, *, kind: str = "SecureString"
) -> None:
    """Creates or overwrites a parameter below the cluster's path."""
    ssm = account.client("ssm", region)
    fields = {"Name": account.path + name, "Value": value, "Type": kind}
    put = partial(ssm.put_parameter, **fields, Tier="Intelligent-Tiering")
    # AWS takes tags only for a new parameter.
    try:
        put(Tags=account.tags(name.partition("/")[0]))
    except ssm.exceptions.ParameterAlreadyExists:
        put(Overwrite=True)


def read_secret(account: Account, machine: Machine, file: str) -> str:
    """Returns a file for one machine. Creates its certificate if it is missing or outdated."""
    if file == "settings.toml":
        return account.cluster.settings(machine)
    if file.startswith("files/"):
        return watch_files(machine).contents[file].decode()
    directory = account.cluster.certificates
    authority = Authority.open(directory, cluster_id=account.cluster.cluster_id)
    if not authority.revocation_file.exists():
        authority.revoke(())
    for spec in certificates(account, machine):
        if is_outdated(authority, spec):
            authority.issue([spec], valid_for=CERTIFICATE_LIFETIME, replace=True)
    return (directory / file.replace("machine", machine.name)).read_text(encoding="ascii")


def certificates(account: Account, machine: Machine) -> Iterator[CertificateSpec]:
    """Yields the certificates of a machine. A monitor may close only what it watches."""
    hosts = (str(machine.address),)
    has_roles = account.cluster.authorization is not None
    if machine.role == "node":
        yield CertificateSpec("member", machine.name, hosts)
        if has_roles:
            yield CertificateSpec("client", f"{machine.name}-operator", role=ClientRole.OPERATOR)
    elif machine.role == "gateway":
        yield CertificateSpec("client", machine.name, hosts, ClientRole.GATEWAY)
    elif has_roles and machine.region.watches:
        yield monitor_certificate(machine.name, read_watches(machine.region.watches), hosts)
    else:
        yield CertificateSpec("client", machine.name, hosts)


def stored_on_nodes(account: Account, file: str) -> dict[Machine, str]:
    """Returns what AWS has of a file for each node, in the regions that answer."""

    def ask(region: Region) -> dict[Machine, str]:
        get = partial(exists, account.client("ssm", region).get_parameter, WithDecryption=True)
        found = {node: get(Name=f"{account.path}{node.name}/{file}") for node in region.members}
        return {node: answer["Parameter"]["Value"] for node, answer in found.items() if answer}

    return {node: text for found in account.in_each_region(ask) for node, text in found.items()}


def check_authority(account: Account) -> None:
    """Makes sure that new nodes and existing ones will trust each other.

    Raises:
        OtherAuthority: The local directory has another authority than the nodes, or none.
        Refused: It has lost the revocation list that the nodes have.
    """
    file = account.cluster.certificates / "ca.pem"
    local = file.read_text(encoding="ascii") if file.exists() else None
    for machine, stored in stored_on_nodes(account, "ca.pem").items():
        if stored != local:
            raise OtherAuthority(
                f"{file} is not the authority that has signed the certificate of {machine.name}. "
                "Nothing was changed. Restore the directory with which the cluster was created."
            )
    revocations = file.with_suffix(".crl")
    if not revocations.exists() and (lists := stored_on_nodes(account, "ca.crl")):
        raise Refused(
            f"{revocations} is missing, and a new list would let the nodes accept every revoked "
            "certificate. Nothing was changed. Copy it back from the parameter "
            f"{account.path}{next(iter(lists)).name}/ca.crl."
        )


def stored_authorizations(account: Account) -> set[str | None]:
    """Returns the values of `authorization` in the stored settings of the nodes."""
    stored = stored_on_nodes(account, "settings.toml").values()
    return {tomllib.loads(text).get("authorization") for text in stored}


def settle_authorization(account: Account) -> None:
    """Gives the cluster its `authorization`: from the file, or else the one that it has on AWS.

    A new cluster enforces roles. An existing one only starts to if the file says so.

    Raises:
        Refused: The cluster's setting is unknown, or the change would lock out its own machines.
    """
    cluster = account.cluster
    found = stored_authorizations(account)
    if cluster.authorization == "enforce" and None in found:
        raise Refused(
            "The monitors and commands of this cluster have no roles yet, and nothing was changed. "
            'Run `update` with authorization = "audit" first.'
        )
    if cluster.authorization:
        return
    if not found:
        account.require(*cluster.regions)
        if not any(account.existing(region, "instance") for region in cluster.regions):
            found = {"enforce"}
    if len(found) != 1:
        raise Refused(
            "The stored settings of the nodes do not say whether the cluster enforces roles, and "
            "nothing was changed. Set `authorization` in the file."
        )
    account.cluster = cluster.model_copy(update={"authorization": found.pop()})
