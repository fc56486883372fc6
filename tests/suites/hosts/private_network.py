"""Hosts with systemd and sshd, on a switch from which no link or route leads out.

The operator's machine shares the network namespace of pytest. It contains the other hosts, so that
its systemd gives each of them a control group, and starts it again at a reboot.
"""

from __future__ import annotations

import json
import logging
import os
import shlex
import shutil
import signal
import subprocess
from pathlib import Path

from support.waiting import until_sync

ROOT = Path(__file__).resolve().parents[3]
LOG = logging.getLogger("hosts")
OPERATOR = "10.0.0.1"
RESOLVER = f"nameserver {OPERATOR}\n"
"""Nothing answers there. With an empty file, Podman would give containers public servers."""
COMMAND_TIMEOUT_S = 900
DESK = "/site/desk"
"""The operator's working directory."""
OFFLINE_PIP = "[global]\nno-index = true\nfind-links = /wheels\ndisable-pip-version-check = true\n"
COMMON_FILES = {
    "etc/resolv.conf": RESOLVER,
    "etc/machine-id": "",
    "etc/apt/sources.list": "",
    "etc/pip.conf": f"{OFFLINE_PIP}compile = false\n",  # most of the time of an installation
    "etc/environment": "AWS_EC2_METADATA_DISABLED=true\n",
    "etc/systemd/system.conf.d/hosts.conf": (
        "[Manager]\nDefaultEnvironment=AWS_EC2_METADATA_DISABLED=true LANG=C.UTF-8\n"
    ),
    "etc/ssh/sshd_config.d/hosts.conf": "AuthorizedKeysFile /etc/ssh/operator.pub\n",
    "etc/ssh/ssh_config.d/hosts.conf": (
        "IdentityFile /etc/ssh/operator\nStrictHostKeyChecking accept-new\nLogLevel error\n"
        "BatchMode yes\nConnectTimeout 30\nServerAliveInterval 20\n"
        "KexAlgorithms curve25519-sha256\n"
    ),
}
SHARED_PIP = """
import sys
from pathlib import Path

shared, own = Path("/usr/local/lib/venv"), Path(sys.prefix)
for package in shared.glob("lib/*/site-packages/*"):
    (own / package.relative_to(shared)).symlink_to(package)
(own / "bin/pip").write_text((shared / "bin/pip").read_text().replace(str(shared), str(own)))
(own / "bin/pip").chmod(0o755)
"""
"""Stands in for `ensurepip`, which spends a third of each installation on the same pip."""
UNWANTED_UNITS = ("redis", "podman", "prometheus", "apt-daily", "fstrim", "e2scrub", "dpkg")


def here(*command):
    """Runs a program of this machine, and returns its output."""
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, f"{command}: {done.stderr}"
    return done.stdout


def ways_out(run, links):
    """Returns the links, routes and name servers that may lead out. It sends no packet."""
    output = run("ip -json link; ip -json route show table all; cat /etc/resolv.conf")
    own_links, routes, resolver = output.split("\n", 2)
    local = ("10.0.", "127.", "::1", "fe80:", "ff00:")
    return [
        *(
            f"link {link['ifname']}"
            for link in json.loads(own_links)
            if link["ifname"] not in links and "UP" in link["flags"]
        ),
        *(
            f"route to {route['dst']}"
            for route in json.loads(routes)
            if "gateway" in route or not route["dst"].startswith(local)
        ),
        *([] if resolver == RESOLVER else [f"resolver {resolver!r}"]),
    ]


class Host:
    """A running machine."""

    def __init__(self, name, address, root, entrance, directory="~"):
        self.name, self.address, self.root = name, address, root
        self.entrance, self._directory = entrance, directory

    def execute(self, script):
        """Runs a script with `bash -e` as root, and returns the ended process."""
        return subprocess.run(
            [*self.entrance, "bash", "-e"],
            input=f"{{ cd {self._directory}\n{script}\n}} </dev/null",
            capture_output=True,
            text=True,
            errors="replace",
            check=False,
            timeout=COMMAND_TIMEOUT_S,
        )

    def run(self, script, *, status=0):
        """Runs a script, and returns all that it prints. With `status=None`, it may fail."""
        done = self.execute(f"exec 2>&1\n{script}")
        output = done.stdout + done.stderr
        LOG.info("%s$ %s\n%s", self.name, script.strip()[:200], output[-3000:])
        assert status in (None, done.returncode), f"{self.name}$ {script}\n{output}"
        return output

    def succeeds(self, script):
        return self.execute(script).returncode == 0

    def wait_for(self, condition, *, timeout_s=180):
        """Repeats a command on the host until it succeeds."""
        loop = f"until {condition}; do sleep 1; done"
        self.run(f"timeout {timeout_s} bash -c {shlex.quote(loop)}")

    def write(self, path, text, *, mode="644"):
        done = self.execute(
            f"printf %s {shlex.quote(text)} | install -D -m {mode} /dev/stdin {path}"
        )
        assert done.returncode == 0, done.stderr

    def reboot(self, *, abruptly=False):
        """Reboots, and waits for sshd. An abrupt reboot kills the services without a warning."""
        self.run("touch /run/before-the-reboot")
        force = "--force --force" if abruptly else ""
        self.run(
            f"systemd-run --on-active 1 --timer-property AccuracySec=1 systemctl reboot {force}"
        )
        is_back = "[ ! -e /run/before-the-reboot ]"
        until_sync(
            lambda: self.succeeds(f"{is_back} || {{ sleep 1; false; }}"),
            f"the reboot of {self.name}",
            timeout_s=300,
        )


class Site:
    """The operator's machine and the hosts. There, `/site/source` is a copy of this checkout."""

    def __init__(self, directory):
        self.downloads, self.shared = directory, directory / "site"
        self.desk = self.shared / "desk"
        self.hosts = {}
        self._isolate()
        self._prepare_files()
        self.operator = self._boot_operator()
        self.operator.run("""
            python3 -m venv --without-pip /opt/operator
            PYTHONPATH=$(echo /wheels/pip-*) /opt/operator/bin/python -m pip install -qI pip
        """)
        self.install_command("/site/source")

    def install_command(self, checkout):
        """Installs `rendezvous` on the operator's machine."""
        self.operator.run(f"cd {checkout}; pip install --quiet '.[server,redis]'")

    def boot(self, name, address):
        """Boots a new host, which admits the operator as root."""
        own = f"/site/hosts/{name}"
        changes = self._layer(self.shared / "hosts" / name, name)
        link = f"[Match]\nName=host0\n[Network]\nAddress={address}/16\n"
        link += "LinkLocalAddressing=no\nIPv6AcceptRA=no\n"
        _write_files(changes, {"etc/systemd/network/10-site.network": link})
        entrance = [*self.operator.entrance, "ssh", address]
        host = self.hosts[name] = Host(name, address, f"{own}/root", entrance)
        layers = f"lowerdir=/site/common:/system,upperdir={own}/changes,workdir={own}/work"
        self.operator.run(f"""
            mount -t overlay overlay {host.root} -o {layers}
            systemd-run --quiet --collect --unit host-{name} -p Delegate=yes -p Type=notify \\
              -p TimeoutStartSec=300 -p RestartForceExitStatus=133 -p RestartSec=2 \\
              -p KillSignal=SIGKILL -p 'ExecStopPost=-ip link delete vb-{name}' \\
              systemd-nspawn --boot --keep-unit --register=no --machine {name} \\
              --directory {host.root} --network-bridge switch --resolv-conf=off \\
              --bind-ro /wheels --link-journal=no --notify-ready=yes ||
              {{ journalctl --unit host-{name}; false; }}
            ip neighbour flush dev switch
        """)
        self.operator.wait_for(f"ssh {address} true")
        found = ways_out(lambda script: host.execute(script).stdout, {"lo", "host0"})
        assert not found, f"{name} is not isolated: {found}"
        return host

    def remove(self, name):
        """Switches a host off, and deletes its disk in the background."""
        host = self.hosts.pop(name)
        self.operator.run(f"""
            systemctl stop host-{name} || true
            umount --lazy {host.root}
            rm -rf --one-file-system /run/systemd/nspawn/propagate/{name}
            removed=$(mktemp --directory /site/removed.XXXXXX)
            mv /site/hosts/{name} "$removed"
            systemd-run --quiet --collect rm -rf --one-file-system "$removed"
        """)

    def clear(self):
        """Removes the hosts, the operator's working files, and the units named `test-*`."""
        self.operator.run(f"systemctl stop 'test-*'; find {DESK} -mindepth 1 -delete")
        for name in list(self.hosts):
            self.remove(name)

    def journals(self):
        """Returns the last lines that the services of each machine have logged."""
        command = "journalctl --quiet --lines 25 --unit 'rendezvous*' --unit 'test-*' | cut -c-400"
        machines = (self.operator, *self.hosts.values())
        return "".join(f"--- {host.name}\n{host.execute(command).stdout}" for host in machines)

    def close(self):
        """Switches the operator's machine off, and with it all hosts."""
        os.kill(int(self._init), signal.SIGKILL)
        self._machine.wait()

    def _isolate(self):
        """Makes the switch, and proves that it is all that this process can reach."""
        own = {str(Path("/proc/self/ns", kind).readlink()) for kind in ("net", "mnt")}
        shared = own & set(os.environ["HOSTS_OUTSIDE"].split())
        assert not shared, f"the tests share {shared} with this machine"
        assert not here("ip", "link", "show", "up"), "the network namespace is not new"
        here("mount", "-t", "tmpfs", "tmpfs", "/run")  # hides the sockets of local resolvers
        resolver = Path("/etc/resolv.conf").resolve()
        _write_files(Path("/run"), {"resolv.conf": RESOLVER})
        if resolver.is_relative_to("/run"):
            _write_files(resolver.parent, {resolver.name: RESOLVER})
        else:
            here("mount", "--bind", "/run/resolv.conf", resolver)
        for command in (
            "link set lo up",
            "link add switch address 02:00:00:00:00:01 type bridge",
            f"address add {OPERATOR}/16 dev switch",
            "link set switch up",
        ):
            here("ip", *command.split())
        found = ways_out(lambda script: here("sh", "-ec", script), {"lo", "switch"})
        assert not found, f"the network is not isolated: {found}"

    def _prepare_files(self):
        """Copies the checkout, and writes the layer that all machines have above the system."""
        listed = here(
            "git", "-c", f"safe.directory={ROOT}", "ls-files", "-zco", "--exclude-standard"
        )
        for name in listed.split("\0"):
            if (ROOT / name).is_file():
                (self.shared / "source" / name).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(ROOT / name, self.shared / "source" / name, follow_symlinks=False)
        common, root = self.shared / "common", self.downloads / "preparation/root"
        _write_files(common, COMMON_FILES)
        self._mount(root, f"{self.downloads}/system", common)
        for prefix in UNWANTED_UNITS:
            for link in root.glob(f"etc/systemd/system/*.wants/{prefix}*"):
                link.unlink()
        here("chroot", root, "/bin/systemctl", "enable", "systemd-networkd")
        key = ("-q", "-t", "ed25519", "-N", "", "-C", "operator", "-f", "/etc/ssh/operator")
        here("chroot", root, "/usr/bin/ssh-keygen", *key)
        here("chroot", root, "/usr/bin/python3", "-m", "venv", "/usr/local/lib/venv")
        _write_files(root, {"usr/lib/python3.11/ensurepip/__main__.py": SHARED_PIP})
        here("umount", root)

    def _boot_operator(self):
        system, root = (self.downloads / "system").resolve(), self.downloads / "operator/root"
        self._mount(root, f"{self.shared}/common:{system}", self._layer(root.parent, "operator"))
        self.desk.mkdir()
        # The downloaded system has systemd-nspawn, so this machine needs no part of systemd.
        (loader,) = system.glob("usr/lib/*-linux-*/ld-linux*")
        command = [
            *("env", "SYSTEMD_NSPAWN_API_VFS_WRITABLE=network"),  # only of the private network
            *(loader, "--library-path", f"{loader.parent}:{loader.parent}/systemd"),
            *(system / "usr/bin/systemd-nspawn", "--boot", "--directory", root, "--keep-unit"),
            *("--machine=operator", "--register=no", "--resolv-conf=off", "--link-journal=no"),
            *("--console=read-only", f"--network-namespace-path=/proc/{os.getpid()}/ns/net"),
            "--capability=CAP_NET_ADMIN",
            f"--bind={self.shared}:/site",
            f"--bind-ro={system}:/system",
            f"--bind-ro={self.downloads}/wheels:/wheels",
        ]
        log = self.downloads / "console.log"
        with log.open("wb") as output:
            self._machine = subprocess.Popen(command, stdout=output, stderr=output)

        def find_init():
            assert self._machine.poll() is None, f"systemd does not boot:\n{log.read_text('utf-8')}"
            for process in Path("/proc").glob("[0-9]*"):
                if os.access(process / "root/run/dbus/system_bus_socket", os.F_OK):
                    return process.name  # The list is sorted, and init is the oldest.
            return None

        self._init = until_sync(find_init, "the boot of the operator's machine")
        entrance = [
            *("nsenter", "--target", self._init, "--mount", "--pid", "--uts", "--ipc"),
            *("/usr/bin/systemd-run", "--quiet", "--pipe", "--wait", "--collect", "--uid=root"),
            "--setenv=PATH=/opt/operator/bin:/usr/local/bin:/usr/sbin:/usr/bin",
            "--property=KillMode=process",
        ]
        operator = Host("operator", OPERATOR, "/", entrance, DESK)
        until_sync(lambda: operator.succeeds("true"), "the systemd of the operator's machine")
        found = ways_out(operator.run, {"lo", "switch"})
        assert not found, f"the operator's machine is not isolated: {found}"
        return operator

    @staticmethod
    def _layer(directory, name):
        """Makes the directories for a machine's disk, and returns the writable layer."""
        for part in ("root", "work"):
            (directory / part).mkdir(parents=True)
        hosts = f"127.0.0.1 localhost\n127.0.1.1 {name}\n"  # as Debian's installer writes it
        _write_files(directory / "changes", {"etc/hostname": f"{name}\n", "etc/hosts": hosts})
        return directory / "changes"

    @staticmethod
    def _mount(root, lower, upper):
        for directory in (root, root.with_name("work")):
            directory.mkdir(parents=True, exist_ok=True)
        layers = f"lowerdir={lower},upperdir={upper},workdir={root.with_name('work')}"
        # Without `volatile`, each unmount would sync the whole disk of this machine.
        here("mount", "-t", "overlay", "overlay", "-o", f"volatile,{layers}", root)


def _write_files(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text, encoding="utf-8")
