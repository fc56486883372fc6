"""An installation that reports success works, and a failed one leaves the previous one running."""

from __future__ import annotations

import pytest

pytestmark = pytest.mark.slow

CREATE = "rendezvous cluster create shop"
NODE, MONITOR = (f"shop/{name}/install.sh root@10.0.1.10" for name in ("eu-1", "m"))
CLI = "shop/operator/env rendezvous"
FILES = """
find /etc/rendezvous /etc/systemd/system/rendezvous* -type f -printf '%m %u %g ' -exec sum {} \\; |
  sort
readlink /opt/rendezvous; ls /opt/rendezvous-releases; systemctl is-enabled rendezvous
"""


def pid(host, unit="rendezvous"):
    found = int(host.run(f"systemctl show {unit} --property MainPID --value"))
    assert found, f"{unit} does not run"
    return found


def check_reload(host, unit):
    before = pid(host, unit)
    host.run(f"systemctl reload {unit}")
    host.wait_for(f"journalctl -u {unit} | grep reload_requested")
    assert pid(host, unit) == before


def check_data(site):
    site.operator.run(f"{CLI} check health --wait 2m")
    assert "posts" in site.operator.run(f"{CLI} request show early")


@pytest.fixture
def eu(site):
    """A host with a cluster of one member, which has a request."""
    host = site.boot("eu-1", "10.0.1.10")
    site.operator.run(f"{CREATE} --member eu-1=10.0.1.10@eu; {NODE}; {CLI} check health --wait 2m")
    site.operator.run(f"{CLI} branch register --service posts --region eu --request early")
    return host


def test_a_failed_change_of_a_node_is_undone(site, eu):
    desk, files = site.operator, eu.run(FILES)
    check_reload(eu, "rendezvous")
    for change, reason, restarts in [
        ("echo grpcio==0.0.1 >constraints.txt", "grpcio==0.0.1", False),
        ("cp ../operator/operator-key.pem eu-1-key.pem", "eu-1-key.pem cannot be used", False),
        ("sed -i '1a no_such = 1' settings.toml", "no_such", True),
        ("""sed -i '1a compat_main_address = "10.0.2.10:7603"' settings.toml""", ":7603", True),
        ("""sed -i '1a grpc_address = "eu-1:7600"' settings.toml""", "/etc/hosts", True),
    ]:
        before = pid(eu)
        desk.run(f"rm -rf shop/wrong; cp -a shop/eu-1 shop/wrong; cd shop/wrong; {change}")
        assert reason in desk.run(NODE.replace("eu-1", "wrong"), status=1)
        assert eu.run(FILES) == files
        assert (pid(eu) != before) == restarts
    before = pid(eu)
    desk.run(NODE)
    assert pid(eu) == before

    # A run that is killed cannot undo anything, so the next failure must go back past it.
    kill = "sed -i 's/^  until=ready$/  systemctl stop rendezvous; kill -9 $BASHPID/' install.sh"
    desk.run(f"cp -a shop/wrong shop/killed; cd shop/killed; {kill}")
    desk.run(NODE.replace("eu-1", "killed"), status=137)
    desk.run(NODE.replace("eu-1", "wrong"), status=1)
    assert eu.run(FILES) == files
    desk.run(NODE)

    eu.run(f"kill {pid(eu)}; tail --pid {pid(eu)} -f /dev/null")
    check_data(site)
    assert "mode is different" not in eu.run("journalctl -u rendezvous")


def test_a_machine_whose_python_was_replaced_is_repaired(site, eu):
    """Another name for the interpreter stands in for an upgrade of the system."""
    eu.run("cd /usr/bin; mv python3.11 python3.12; ln -sf python3.12 python3")
    eu.run("systemctl restart rendezvous", status=1)
    site.operator.run(NODE)
    check_data(site)
    assert len(eu.run("ls /opt/rendezvous-releases").split()) == 1


def test_a_monitor_works_with_its_files_and_shares_new_pins_with_the_node(site, eu):
    desk = site.operator

    def watch(authority):
        url = f"rediss://10.0.1.10:6390?ssl_ca_certs={authority}"
        probe = f'probe = {{ kind = "redis", endpoints = ["{url}"] }}'
        desk.write("rendezvous-monitor.toml", f'[[watch]]\nservice = "s"\nregion = "eu"\n{probe}\n')
        desk.run(f"{CREATE} --monitor m=10.0.1.10@eu")

    watch("/site/desk/shop/certs/ca.pem")
    assert "[-]s/eu redis: 10.0.1.10:6390" in desk.run(MONITOR, status=3)
    eu.run(
        "systemd-run redis-server --port 0 --tls-port 6390 --protected-mode no"
        " --tls-auth-clients no --tls-cert-file /etc/rendezvous/tls/eu-1.pem"
        " --tls-key-file /etc/rendezvous/tls/eu-1-key.pem"
    )
    ready = "curl --fail --silent http://10.0.1.10:7690/readyz"
    eu.wait_for(ready)
    assert "[+]s/eu ok" in desk.run(MONITOR)
    check_reload(eu, "rendezvous-monitor")

    files, node = eu.run(FILES), pid(eu)
    desk.write("shop/m/constraints.txt", "Redis>=5\n")
    watch("/srv/gone.pem")
    assert "cannot read ssl_ca_certs /srv/gone.pem" in desk.run(MONITOR, status=1)
    assert (eu.run(FILES), pid(eu)) == (files, node)
    eu.wait_for(ready)

    watch("shop/certs/ca.pem")
    desk.run(MONITOR)
    pins = eu.run("cat /opt/rendezvous/constraints.txt")
    assert ("Redis>=5" in pins, "\nredis==" in pins, "\ngrpcio==" in pins) == (True, False, True)
    assert pid(eu) != node
    check_data(site)


def test_a_member_whose_name_is_loopback_is_installed_only_after_the_correction(site):
    eu = site.boot("eu-1", "10.0.1.10")
    site.operator.run(f"{CREATE} --member eu-1=eu-1@eu --member us-1=10.0.2.10@us")
    assert "eu-1 is the loopback address 127.0.1.1" in site.operator.run(NODE, status=1)
    assert not eu.succeeds("systemctl is-active rendezvous")
    assert not eu.run("find /etc/rendezvous /etc/systemd /opt -name 'rendezvous*' ! -type d")
    eu.run("echo 10.0.1.10 eu-1 >>/etc/hosts")
    assert "waiting for us-1" in site.operator.run(NODE)
    site.operator.run("curl --fail http://10.0.1.10:7601/livez")
    site.operator.run(": </dev/tcp/10.0.1.10/7600; : </dev/tcp/10.0.1.10/7602")
