"""deploy/README.md works as printed, with its addresses, over ssh and under systemd."""

from __future__ import annotations

import shlex

import pytest
from printed_commands import GUIDE, Page
from shop_cluster import MEMBERS, PRIMARY, REPLICA, STEPS, operate, run_with_next

pytestmark = pytest.mark.slow

CHANGES, OPERATION = Page("docs/members.md"), Page("docs/operate.md")
CERTIFICATES, REVOKE = Page("docs/certificates.md"), "Revoke a certificate of `cluster create`"
AS_APPLICATION = "shop/post-service/env rendezvous"
APPLICATION = f"""
from redis import Redis
from rendezvous_raft import Client

with Client.from_env() as client, client.request("first-post"):
    Redis("{PRIMARY}").set("post", "hello")
    print("read", Redis("{REPLICA}").get("post"))
"""


def invocations(shop):
    """Returns what changes whenever the service of a member starts."""
    return [host.run("systemctl show -P InvocationID rendezvous") for host in shop.members.values()]


def test_every_section_with_commands_has_a_test():
    assert {title for title in GUIDE.sections if GUIDE.blocks(title)} == {*STEPS, "Monitors"}
    changes = {title for title in CHANGES.sections if CHANGES.blocks(title)}
    assert changes == {"Start with one machine", "Change the members"}


def test_one_machine_grows_to_three_and_a_member_is_replaced(site):
    for name, address in {**MEMBERS, "ap-2": "10.0.3.11"}.items():
        site.boot(name, address)
    first, more = CHANGES.commands("Start with one machine")
    run_with_next(site, first)
    operate(site, "rendezvous branch register --service posts --region eu --request early")
    run_with_next(site, more)
    assert operate(site, "rendezvous cluster members").count("\tvoter") == 3

    site.operator.run("rendezvous cluster create shop --member ap-2=10.0.3.11@ap")
    site.operator.run("shop/ap-2/install.sh root@10.0.3.11")
    for command in CHANGES.commands("Change the members"):
        operate(site, command)
    members = operate(site, "rendezvous cluster members")
    assert (members.count("\tvoter"), "ap-1" in members) == (3, False)
    assert "posts" in operate(site, "rendezvous request show early --endpoints 10.0.3.11:7600")


def test_the_first_commands_lead_to_a_green_doctor(shop):
    *_, health, doctor = shop.outputs
    assert health.count("\thealthy") == 3
    assert {line.split("\t")[0] for line in doctor.splitlines()[1:]} == {"ok"}, doctor
    assert "closed" in doctor
    console = GUIDE.inline("Check the cluster", "http://")
    assert "<html" in shop.operate(f"curl --fail --silent {console}")
    for host in shop.members.values():
        assert (
            host.run("ps -o user:20= -p $(systemctl show -P MainPID rendezvous)") == "rendezvous\n"
        )
        assert host.run("stat -c %a /var/lib/rendezvous") == "700\n"


def test_an_application_runs_with_a_copy_of_its_directory(shop):
    operator = shop.site.operator
    operator.write("application/app.py", APPLICATION)
    operator.run("cp -r shop/post-service rendezvous-rules.toml application")
    start = GUIDE.inline("Connect an application", "post-service/env rendezvous run")
    assert "read b'hello'" in operator.run(f"cd application; {start}")
    assert "role client" in operator.run(f"{AS_APPLICATION} cluster remove ap-1 --yes", status=1)


def test_a_machine_refuses_a_second_member(shop):
    assert "another node" in shop.operate("shop/us-1/install.sh root@10.0.1.10", status=1)


def test_a_monitor_finds_a_marker_with_the_printed_permissions(shop):
    (permissions,) = GUIDE.commands("Monitors")
    audit, probe = OPERATION.commands("Diagnose a stuck replica")
    shop.operate(GUIDE.inline("Monitors", "curl") + " --fail")
    assert shop.operate(f"echo {shlex.quote(permissions)} | redis-cli -h {REPLICA}") == "OK\n"
    shop.operate(f"redis-cli -h {PRIMARY} set rendezvous:BRANCH_ID 1")
    shop.monitor.wait_for(f"redis-cli -h {REPLICA} get rendezvous:BRANCH_ID | grep 1")
    shop.monitor.run(
        "sed s,redis://,redis://monitor:PASSWORD@, /etc/rendezvous/monitor.toml >monitor.toml"
    )
    assert "\tvisible" in shop.monitor.run(f"/opt/rendezvous/bin/{probe}")
    shop.monitor.run(f"/opt/rendezvous/bin/{audit}")


def test_a_certificate_is_revoked_without_a_restart(shop):
    operator, before = shop.site.operator, invocations(shop)
    for command in CERTIFICATES.commands(REVOKE):
        operator.run(command)
    for address in MEMBERS.values():
        register = f"{AS_APPLICATION} request register --endpoints {address}:7600"
        operator.wait_for(f"{register} 2>&1 | grep 'is revoked'")
    assert invocations(shop) == before

    operator.run("rm shop/certs/post-service.pem")
    operator.run(CERTIFICATES.inline(REVOKE, "rendezvous cluster create"))
    operator.run(f"{AS_APPLICATION} request register")
