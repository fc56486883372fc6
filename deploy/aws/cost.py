"""Estimates what a cluster costs per month, from the list prices that AWS publishes."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from deploy.aws.account import Account
from deploy.aws.cluster import Region

HOURS = 730
"""Hours in a month, as AWS counts them."""
PRICE_LIST_REGION = "us-east-1"
PUBLIC_ADDRESS_USD = 0.005
"""Per hour. The price is the same in all regions, and not in the list of EC2."""


def monthly_cost(account: Account) -> Iterator[tuple[Region, float]]:
    """Yields the price in USD of the machines, disks and public addresses of each region.

    Traffic is not included: it depends on the use.

    Raises:
        LookupError: AWS has no price for this type of machine in a region.
        botocore.exceptions.BotoCoreError, ClientError: The price list cannot be read.
    """
    cluster = account.cluster
    machine = {
        "instanceType": cluster.instance_type,
        "operatingSystem": "Linux",
        "tenancy": "Shared",
        "preInstalledSw": "NA",
        "capacitystatus": "Used",
    }
    disk = {"productFamily": "Storage", "volumeApiName": "gp3"}
    for region in cluster.regions:
        per_hour = price(account, region, machine) + PUBLIC_ADDRESS_USD
        per_gb = price(account, region, disk)
        yield region, count(account, region) * (per_hour * HOURS + per_gb * cluster.disk_gb)


def credits_cost(account: Account) -> float:
    """Returns an upper limit in USD for the CPU credits of a month. 0 for types that have none.

    Types such as t4g pay for the time that their processors work above a baseline.

    Raises:
        As `monthly_cost`.
    """
    cluster = account.cluster
    if not has_credits(cluster.instance_type):
        return 0.0
    product = {"productFamily": "CPU Credits", "operatingSystem": "Linux"}
    usage = f"CPUCredits:{cluster.instance_type.partition('.')[0]}"
    ec2 = account.client("ec2", cluster.regions[0])
    types = ec2.describe_instance_types(InstanceTypes=[cluster.instance_type])["InstanceTypes"]
    hours = int(types[0]["VCpuInfo"]["DefaultVCpus"]) * HOURS
    return hours * sum(
        count(account, r) * price(account, r, product, usage) for r in cluster.regions
    )


def has_credits(instance_type: str) -> bool:
    """Tells whether AWS charges for CPU credits by default."""
    return instance_type.partition(".")[0] in {"t3", "t3a", "t4g"}


def count(account: Account, region: Region) -> int:
    """Returns the number of machines in a region, with the fewest gateways."""
    gateways = region.gateways.min if region.gateways else 0
    return gateways + sum(machine.region == region for machine in account.cluster.machines)


def price(account: Account, region: Region, product: dict[str, str], usage: str = "") -> float:
    """Returns the price of one unit without any discount. Its type of usage ends with `usage`."""
    client = account.client_in("pricing", PRICE_LIST_REGION)
    fields = {**product, "regionCode": region.aws_region}
    filters = [{"Type": "TERM_MATCH", "Field": name, "Value": v} for name, v in fields.items()]
    for text in client.get_products(ServiceCode="AmazonEC2", Filters=filters)["PriceList"]:
        found: dict[str, Any] = json.loads(text)
        if not found.get("product", {}).get("attributes", {}).get("usagetype", "").endswith(usage):
            continue
        for offer in found["terms"].get("OnDemand", {}).values():
            for dimension in offer["priceDimensions"].values():
                return float(dimension["pricePerUnit"]["USD"])
    raise LookupError(
        f"AWS lists no price for {', '.join(product.values())} in {region.aws_region}"
    )
