"""The instances of `scripts/ec2` are hosts that run their unchanged user data.

systemd and the program `aws` are real. The mock of deploy/aws/simulation.py answers for AWS, Debian
and its Python stand in for those of Amazon, and `dnf` does nothing. No instance has or asks a
metadata service.
"""

from __future__ import annotations

import subprocess
import sys
import threading
import uuid

import pytest
from printed_commands import Page
from private_network import LOG, OPERATOR, ROOT
from support.waiting import until_sync

from deploy.aws.simulation import SimulatedAws, SimulatedMachine

pytestmark = pytest.mark.slow

AWS = """#!/bin/sh
export AWS_EC2_METADATA_DISABLED=true
export AWS_ACCESS_KEY_ID={AWS_ACCESS_KEY_ID} AWS_SECRET_ACCESS_KEY={AWS_SECRET_ACCESS_KEY}
exec /usr/bin/aws --endpoint-url {AWS_ENDPOINT_URL} "$@"
"""
EC2 = "import deploy.aws.__main__ as ec2; ec2.PATIENCE_S *= 5; ec2.main()"
"""On AWS, each of the five machines has its own cores for its installation."""
BOOT_LOG = "/var/log/cloud-init-output.log"
REDIS = "10.0.1.200"
"""The address in deploy/aws/watches.toml."""


class Instance(SimulatedMachine):
    """Does the work of cloud-init and of the agent of Systems Manager on a host."""

    site = None

    def __init__(self, directory, environment):
        self._id, self._environment = directory.name, environment
        self._name = self._id[:12]  # the name of its link may have 15 characters
        self._booted = threading.Event()

    def boot(self, script):
        try:
            host = self.site.boot(self._name, self._environment["ADDRESS"])
            host.write("/usr/local/bin/aws", AWS.format(**self._environment), mode="755")
            host.write("/usr/local/bin/dnf", "#!/bin/sh\n", mode="755")
            host.write("/usr/local/bin/python3.14", '#!/bin/sh\nexec python3 "$@"\n', mode="755")
            host.write("/var/lib/cloud/data/instance-id", self._id)
            host.write(BOOT_LOG, "")
        finally:
            self._booted.set()
        self.run(script, f">{BOOT_LOG} 2>&1")

    def run(self, script, output=""):
        self._booted.wait()
        host, file = self.site.hosts[self._name], f"/var/lib/cloud/{uuid.uuid4()}"
        host.write(file, script, mode="700")
        # A service runs the script, so it has none of the variables of a login.
        return host.execute(f"systemd-run --quiet --pipe --wait --collect sh -c '{file} {output}'")

    def terminate(self):
        self._booted.wait()
        self.site.hosts[self._name].run(f"tail {BOOT_LOG}", status=None)
        self.site.remove(self._name)


@pytest.fixture
def aws(site, monkeypatch):
    monkeypatch.setattr(Instance, "site", site)
    with SimulatedAws(address=OPERATOR, machine=Instance) as simulated:
        for name, value in simulated.environment.items():
            monkeypatch.setenv(name, value)
        yield simulated


@pytest.fixture
def config(site):
    """The example for AWS, with a monitor and a gateway in eu."""
    build, *_ = Page("deploy/aws/README.md").commands("Create a cluster on AWS")
    site.operator.run(f"cd /site/source; {build}")
    file = site.shared / "source/deploy/aws/cluster.toml"
    more = 'watches = "watches.toml"\nmonitors = 1\ngateways = { min = 1 }\n#'
    text = file.read_text("utf-8").replace("10.213.", "10.0.")  # the network of the test hosts
    file.write_text(text.replace("# watches", more), "utf-8")
    return file


def test_a_cluster_is_installed_updated_repaired_and_removed(site, aws, config):
    def ec2(*arguments):
        command = [sys.executable, "-c", EC2, *arguments, "--config", config]
        done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
        LOG.info("scripts/ec2 %s\n%s", " ".join(arguments), done.stdout[-3000:])
        assert done.returncode == 0, done.stderr
        return done.stdout

    def on_node(address, script):
        (host,) = (host for host in site.hosts.values() if host.address == address)
        return host.run(f". /etc/rendezvous/cli.env\n{script}")

    def write_and_wait(name):
        script = f"""
            rendezvous branch register --service post-storage --region eu --region us \\
              --request {name} --branch {name}
            redis-cli -h {REDIS} set rendezvous:{name} 1
            rendezvous request wait {name} --region eu --timeout 1m
        """
        on_node("10.0.1.10", script)

    site.boot("redis", REDIS).run("systemd-run --quiet redis-server --protected-mode no")
    ec2("up", "--yes")
    assert ec2("status").count(" healthy\n") >= 4
    until_sync(lambda: aws.ready_gateways, "the report of the gateway", timeout_s=300)
    assert "node_ready" in ec2("logs", "us-1")
    write_and_wait("first")

    watches = config.with_name("watches.toml")
    watches.write_text(watches.read_text("utf-8").replace("post-storage-eu", "other"), "utf-8")
    assert ec2("update", "--yes").count(": install\n") == 1
    assert ec2("rolling-restart", "--yes").count(": restart\n") == 4

    before = set(site.hosts)
    ec2("replace", "us-1", "--yes")
    assert len(set(site.hosts) - before) == 1
    assert "post-storage" in on_node("10.0.2.10", "rendezvous request show first")
    write_and_wait("second")

    ec2("down", "--yes")
    assert list(site.hosts) == ["redis"]
