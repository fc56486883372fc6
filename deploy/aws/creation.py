"""Creates what a cluster needs on AWS, and nothing that exists already.

The desired state is a list of steps, in the order in which they depend on each other. Each step
knows how to find out whether it is done. `up` takes the steps that are not, so it can be
interrupted anywhere and repeated.

A step changes one thing by one call wherever AWS allows that. AWS may not yet know what the step
before has created. It then refuses the call, and repeating the step creates nothing twice.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from functools import cache, partial
from itertools import combinations
from pathlib import Path
from typing import Any

from botocore.exceptions import ClientError

from deploy.aws import applications, dashboards
from deploy.aws.account import (
    LAYOUT_TAG,
    RELEASE_TAG,
    ROLE_TAG,
    SHARD_TAG,
    SLOT_TAG,
    WHEEL_TAG,
    Account,
    Refused,
    Step,
    listed,
)
from deploy.aws.calls import code_of, exists, is_temporary
from deploy.aws.cluster import HOOK, IDENTITY, Machine, Region, UnusableFile, watch_files
from deploy.aws.credentials import read_secret, secret_names, secrets, store_parameter
from deploy.aws.launching import DISK, Size, explain, start, wanted_size
from deploy.aws.layout import Layout
from deploy.aws.network import check_zone, firewall, network, peering
from deploy.aws.permissions import permissions, policy, role_name
from rendezvous_raft.operations.admin.machines import PYTHON_CHOICE, UNITS, packaged, shell_script

ROOT = Path(__file__).resolve().parents[2]
PARAMETER_BYTES_MAX = 8192
TAG = r"[\w .:/=+@-]"
IMAGE = "/aws/service/ami-amazon-linux-latest/al2023-ami-kernel-default-{architecture}"
"""The public parameter with the latest image of Amazon Linux 2023."""


def steps(account: Account) -> Iterator[Step]:
    """Yields everything that makes up the cluster."""
    cluster = account.cluster
    if account.layout.version:  # a cluster of an older release keeps its tag until it changes
        yield from stored_layout(account, account.layout)
    regions = account.connected_regions()
    for region in regions:
        yield bucket(account, region)
    yield from contents(account, absent(account))  # `update` changes those of the others
    for region in regions:
        if region in cluster.regions:
            yield from network(account, region)
        yield from firewall(account, region)
    for one, other in combinations(regions, 2):
        yield from peering(account, one, other)
    for vpc in cluster.vpcs:
        yield from applications.steps(account, vpc)
    for machine in cluster.machines:
        yield instance(account, machine)


def stored_layout(account: Account, layout: Layout) -> Iterator[Step]:
    """Describes the copies of a layout. The oldest region gets its copy first."""
    text = layout.model_dump_json()

    def is_stored(region: Region) -> bool:
        found = account.layout_in(region)
        return found is not None and found.model_dump_json() == text

    for region in sorted(account.cluster.regions, key=lambda one: one.number):
        yield Step(
            f"{region.aws_region}: layout {layout.version}",
            partial(is_stored, region),
            partial(store_parameter, account, region, "layout", text, kind="String"),
        )


def absent(account: Account) -> tuple[Machine, ...]:
    """Returns the machines of the file that do not exist."""
    machines = account.cluster.machines
    return tuple(one for one in machines if not account.existing(one.region, "instance", one.name))


def contents(account: Account, machines: tuple[Machine, ...]) -> Iterator[Step]:
    """Yields the files, certificates and settings that machines install, and their permissions."""
    for region in dict.fromkeys(machine.region for machine in machines):
        sets = (files_of(account, machine) for machine in machines if machine.region == region)
        for files in {digest(files.values()): files for files in sets}.values():
            yield from stored_files(account, region, files)
    for machine in machines:
        yield from secrets(account, machine)
        yield permissions(account, machine)


def check_limits(account: Account, machines: tuple[Machine, ...]) -> None:
    """Makes sure that the files of some machines exist, and that AWS will accept what they need.

    Raises:
        UnusableFile: It names the setting to change.
    """
    for key, value in account.cluster.tags.items():
        # These are the rules of IAM, S3 and Systems Manager. EC2 allows more characters.
        fits = re.fullmatch(f"{TAG}{{1,128}}", key) and re.fullmatch(f"{TAG}{{0,256}}", value)
        if not fits or key.lower().startswith("aws:"):
            raise UnusableFile(
                f"tags: AWS refuses {key!r} = {value!r}. It allows letters, digits, spaces and "
                "_.:/=+-@, 128 of them in a key and 256 in a value, and no key with `aws:`."
            )
    for machine in machines:
        files_of(account, machine)
        policy(account, machine)
        named = watch_files(machine)
        for name in sorted(named.secret):
            content = named.contents[name]
            if not 0 < len(content) <= PARAMETER_BYTES_MAX or not content.isascii():
                raise UnusableFile(
                    f"{machine.region.watches} names the secret file {name.partition('-')[2]}, "
                    f"which must have 1 to {PARAMETER_BYTES_MAX} bytes of ASCII on AWS."
                )
        size = len(account.cluster.settings(machine).encode())
        if machine.role != "dashboards" and size > PARAMETER_BYTES_MAX:
            raise UnusableFile(
                f"the settings of {machine.name} have {size} bytes, but AWS stores at most "
                f"{PARAMETER_BYTES_MAX}. Shorten {machine.region.watches or 'the list of nodes'}."
            )
        check_zone(account, machine)


def files_of(account: Account, machine: Machine) -> dict[str, bytes]:
    """Returns the files that a machine installs from the bucket of its region."""
    if machine.role == "dashboards":
        return dashboards.files(account.cluster)
    named = watch_files(machine)  # a bundle of authorities is too large for a parameter
    public = {name: data for name, data in named.contents.items() if name not in named.secret}
    return shared_files(account) | public


@cache
def shared_files(account: Account) -> dict[str, bytes]:
    """Returns the files that all nodes and monitors install. A command reads them only once."""
    wheel = account.cluster.wheel
    if not wheel.is_file():
        raise UnusableFile(
            f"wheel: {wheel} does not exist, and nothing was changed. "
            "Build it in the checkout: pip wheel --no-deps --wheel-dir dist ."
        )
    units = {f"{unit}.service": packaged(f"{unit}.service").encode() for unit in UNITS}
    return {file.name: file.read_bytes() for file in (wheel, ROOT / "constraints.txt")} | units


def digest(contents: Iterable[bytes]) -> str:
    """Returns a name for some files. Other content has another name."""
    hashes = (hashlib.sha256(content).digest() for content in contents)
    return hashlib.sha256(b"".join(hashes)).hexdigest()[:16]


def bucket(account: Account, region: Region) -> Step:
    """Describes the bucket of a region. With it, a machine installs without any other region."""
    s3 = account.client("s3", region)
    name = account.bucket(region)["Bucket"]
    place = region.aws_region

    def create() -> None:
        # In this one region, AWS refuses to be told where the bucket is.
        where = {"CreateBucketConfiguration": {"LocationConstraint": place}}
        if not (tags := account.bucket_tags(region)):
            # An interrupted run may have created it without its tags.
            with suppress(s3.exceptions.BucketAlreadyOwnedByYou):
                s3.create_bucket(Bucket=name, **({} if place == "us-east-1" else where))
            tags = {tag["Key"]: tag["Value"] for tag in account.tags("files")}
        tags[LAYOUT_TAG] = account.layout_tag
        every = [{"Key": key, "Value": value} for key, value in tags.items()]
        s3.put_bucket_tagging(**account.bucket(region), Tagging={"TagSet": every})

    def is_done() -> bool:
        return account.bucket_tags(region).get(LAYOUT_TAG) == account.layout_tag

    return Step(f"{place}: bucket {name}", is_done, create)


def stored_files(account: Account, region: Region, files: dict[str, bytes]) -> Iterator[Step]:
    """Describes some files in the bucket of a region."""
    s3 = account.client("s3", region)
    folder = digest(files.values())
    for name, content in files.items():
        target = {**account.bucket(region), "Key": f"{folder}/{name}"}
        yield Step(
            f"{region.aws_region}: file {name}",
            partial(exists, s3.head_object, **target),
            partial(s3.put_object, **target, Body=content),
        )


def instance(account: Account, machine: Machine) -> Step:
    """Describes a machine that installs its programs when it boots for the first time."""
    region = machine.region

    def run(size: Size) -> None:
        account.client("ec2", region).run_instances(**launch(account, machine, size))

    return Step(
        f"{region.aws_region}: instance {machine.name} "
        f"({account.cluster.instance_type}, {machine.address})",
        lambda: account.existing(region, "instance", machine.name),
        partial(start, account, machine, run),
    )


def launch(account: Account, machine: Machine, size: Size) -> dict[str, Any]:
    """Returns the arguments of the call that creates a machine."""
    cluster, region = account.cluster, machine.region
    disk = {
        "VolumeSize": size.disk_gb,
        "VolumeType": "gp3",
        "Encrypted": True,
        "DeleteOnTermination": True,
    }
    interface = {
        "DeviceIndex": 0,
        "SubnetId": account.id_of(region, "subnet", machine.subnet.part),
        "Groups": [account.id_of(region, "security-group", region.name)],
        "PrivateIpAddress": str(machine.address),
        "DeleteOnTermination": True,
        "AssociatePublicIpAddress": True,  # to install packages; the firewall admits nobody
    }
    script = installation(account, machine)
    more = release_tags(account, machine, script)
    if machine.role != "dashboards":
        more[ROLE_TAG] = machine.role
    if machine.shard:
        more |= {SHARD_TAG: machine.shard, SLOT_TAG: str(cluster.slots[machine.shard])}
    return {
        "ImageId": image(account, region, size.instance_type),
        "InstanceType": size.instance_type,
        "MinCount": 1,
        "MaxCount": 1,
        "IamInstanceProfile": {"Name": role_name(account, machine.name)},
        "NetworkInterfaces": [interface],
        "BlockDeviceMappings": [{"DeviceName": DISK, "Ebs": disk}],
        "MetadataOptions": {"HttpTokens": "required"},
        "UserData": script,
        "TagSpecifications": [
            {"ResourceType": kind, "Tags": account.tags(machine.name, more)}
            for kind in ("instance", "volume")
        ],
    }


def check_launch(account: Account, machine: Machine) -> None:
    """Makes sure, as far as AWS can tell in advance, that a machine can be created anew.

    Raises:
        Refused: Something else has its address, or AWS would refuse the call.
    """
    region = machine.region
    ec2 = account.client("ec2", region)
    own = {found["id"] for found in account.tagged(region, "instance")}
    wanted = {
        "subnet-id": account.id_of(region, "subnet", machine.subnet.part),
        "private-ip-address": str(machine.address),
    }
    for found in listed(ec2, "describe_network_interfaces", "NetworkInterfaces", wanted):
        if found.get("Attachment", {}).get("InstanceId") not in own:
            raise Refused(
                f"{found['NetworkInterfaceId']} has {machine.address}, the address of "
                f"{machine.name}. Remove it first."
            )
    size = wanted_size(account)
    try:
        ec2.run_instances(**launch(account, machine, size), DryRun=True)
    except ClientError as error:
        if is_temporary(error):
            raise
        if code_of(error) != "DryRunOperation":
            text = f"{explain(machine, size, error)}\n{machine.name} was not changed."
            raise Refused(text) from error


@cache
def image(account: Account, region: Region, instance_type: str) -> str:
    """Returns the latest image for the processor of a type."""
    types = account.client("ec2", region).describe_instance_types(InstanceTypes=[instance_type])
    architecture = types["InstanceTypes"][0]["ProcessorInfo"]["SupportedArchitectures"][-1]
    name = IMAGE.format(architecture=architecture)
    found = account.client("ssm", region).get_parameter(Name=name)
    return str(found["Parameter"]["Value"])


def installation(account: Account, machine: Machine) -> str:
    """Returns the program that a machine runs when it boots for the first time."""
    files = files_of(account, machine)
    folder = digest(files.values())
    sums = (f"{hashlib.sha256(content).hexdigest()}  {name}" for name, content in files.items())
    values = {
        "region": machine.region.aws_region,
        "files": f"s3://{account.bucket(machine.region)['Bucket']}/{folder}/",
        "digests": "\n".join(sums),
        "release": folder,
    }
    if machine.role == "dashboards":
        own = "install_dashboards.sh"
        values |= dashboards.VERSIONS | {"ready_urls": " ".join(dashboards.READY_URLS)}
    else:
        own = "install_rendezvous.sh"
        values |= {
            "unit": machine.unit,
            "identity": IDENTITY,
            "endpoints": ",".join(account.cluster.endpoints(machine.region, machine.shard)),
            "parameters": f"{account.path}{machine.name}",
            "secrets": " ".join(secret_names(account, machine)),
            "wheel": account.cluster.wheel.name,
            **PYTHON_CHOICE,
        }
    here = Path(__file__).parent
    parts = [(here / name).read_text(encoding="utf-8") for name in ("install.sh", own)]
    if machine.role != "dashboards":
        parts.append(packaged("install_service.sh"))
    if machine.role == "gateway":
        parts.append((here / "install_gateway.sh").read_text(encoding="utf-8"))
        port = str(account.cluster.http_port)
        values |= {"group": account.cluster.gateway_group, "hook": HOOK, "http_port": port}
    return shell_script(parts, values)


def release_tags(account: Account, machine: Machine, script: str) -> dict[str, str]:
    """Returns the tags that name what a machine installs, with its certificate and settings."""
    own = (read_secret(account, machine, file) for file in secret_names(account, machine))
    tags = {RELEASE_TAG: digest(content.encode() for content in (script, *own))}
    return tags if machine.role == "dashboards" else {**tags, WHEEL_TAG: wheel_digest(account)}


def wheel_digest(account: Account) -> str:
    """Returns a name for the content of the wheel."""
    return digest([shared_files(account)[account.cluster.wheel.name]])
