"""Downloads what tests/suites/hosts needs, and runs those tests in namespaces of their own.

Only the downloads have this machine's network. pytest and all that it starts share new namespaces
for the network, the mounts and the processes. When the first process there ends, the kernel ends
the others, and removes their links, filters and mounts. A directory and a control group remain for
this program to delete.
"""

from __future__ import annotations

import fcntl
import hashlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import tomllib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import takewhile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CACHE = (ROOT / "build/hosts").resolve()
PARTS = {
    "guide": "test_hosts_guide.py",
    "faults": "test_hosts_faults.py",
    "dashboards": "test_hosts_dashboards.py",
    "recovery": "test_hosts_recovery.py",
    "upgrade": "test_hosts_upgrade.py",
    "installation": "test_hosts_install.py",
    "containers": "test_hosts_containers.py",
    "ec2": "test_hosts_ec2.py",
}
"""In the order in which they run. The first four share one cluster."""
PREVIOUS_RELEASE = "ccb72a8e"
DEBIAN, PYTHON = "bookworm", (3, 11)
"""The system of the hosts, and its Python, for which the wheels must be."""
HOST_PACKAGES = (
    "systemd-sysv dbus systemd-container openssh-server sudo python3-venv iproute2 nftables curl "
    "procps redis-server podman crun netavark aardvark-dns iptables awscli prometheus"
)
OFFLINE_APT = """
APT_CONFIG=$MMDEBSTRAP_APT_CONFIG apt-get install --yes --download-only tini redis-server &&
mkdir "$1/packages" && cd "$1/packages" && mv ../var/cache/apt/archives/*.deb . &&
for file in *.deb; do
  name=${file%%_*}.deb && mv "$file" "$name" && dpkg-deb --field "$name"
  printf 'Filename: %s\\nSize: %s\\nSHA256: %.64s\\n\\n' \
    "./$name" "$(stat -c %s "$name")" "$(sha256sum "$name")"
done >Packages
"""
"""Makes a repository inside the base image, so that `apt-get install` works without a network."""
EXTRAS = "server,cli,monitor,redis,postgres,mysql,mongodb,aws"
FREE_BYTES_MIN = 8 * 2**30
DIES_WITH_US = ("setpriv", "--pdeathsig", "KILL")
UNSHARE = ("unshare", "--mount-proc", "--pid", "--kill-child")
STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
STOP_TIMEOUT_S = 120
"""The time that the kernel may take to end all processes of a run."""


class CannotRun(Exception):
    """This machine lacks something. The message says what."""


class Run:
    """The directory, the control groups and the child processes of one run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._children: list[subprocess.Popen[bytes]] = []

    def make_control_groups(self) -> None:
        """Makes control groups for the hosts' systemd, so that two runs do not share any."""
        groups = [own / f"rendezvous-{self.directory.name}" for own in own_control_groups()]
        (self.directory / "groups").write_text("".join(f"{group}\n" for group in groups), "utf-8")
        for group in groups:
            group.mkdir()

    def call(self, *command: str | Path, log: Path | None = None) -> int:
        """Runs a command whose processes and mounts all end with it, and returns its status."""
        join = 'while read -r group; do echo $$ >"$group/cgroup.procs"; done <"$0"; exec "$@"'
        # The inner shell stays as the first process, and collects orphans.
        wrapper = [*DIES_WITH_US, *UNSHARE, "sh", "-c", '"$@"; exit', "sh"]
        with Path(log or os.devnull).open("wb") as output:
            child = subprocess.Popen(
                ["sh", "-ec", join, self.directory / "groups", *wrapper, *command],
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=output if log else None,
                stderr=output if log else None,
                process_group=0,
            )
        self._children.append(child)
        return child.wait()

    def kill(self) -> None:
        """Ends all commands."""
        for child in self._children:
            child.kill()

    def remove(self) -> None:
        """Waits until no process is left, and deletes the control groups and the directory."""
        deadline_s = time.monotonic() + STOP_TIMEOUT_S
        listed = self.directory / "groups"
        for group in listed.read_text("utf-8").splitlines() if listed.exists() else ():
            while Path(group).exists():
                if time.monotonic() > deadline_s:
                    raise CannotRun(f"the processes in {group} do not end")
                time.sleep(0.1)
                for directory, _, _ in os.walk(group, topdown=False):
                    with suppress(OSError):  # it still has a process
                        Path(directory).rmdir()
        subprocess.run(["rm", "-rf", "--one-file-system", self.directory], check=True)


def main(arguments: Sequence[str]) -> int:
    """Runs the parts that the first arguments name. With `--check`, only checks the machine."""
    words = [word for word in arguments if word != "--check"]
    named = list(takewhile(lambda word: not word.startswith("-"), words))
    parts = [part for part in PARTS if part in named or not named]
    for number in STOP_SIGNALS:
        signal.signal(number, signal.default_int_handler)
    try:
        if unknown := sorted(set(named) - set(PARTS)):
            raise CannotRun(f"there is no part {unknown[0]!r}; choose from {', '.join(PARTS)}")
        missing = list(missing_on_this_machine(parts))
        if "--check" not in arguments:
            missing += missing_programs(parts)
        if missing:
            raise CannotRun("\n  - ".join(["cannot run here, because it needs:", *missing]))
        if "--check" in arguments:
            return 0
        os.umask(0o022)  # the users on the hosts must be able to read their systems
        with new_run() as run:
            download(run, parts)
            return run_tests(run, parts, words[len(named) :])
    except CannotRun as error:
        say(f"scripts/hosts: {error}")
        return 2
    except KeyboardInterrupt:
        say("interrupted; the hosts are removed")
        return 130


def missing_on_this_machine(parts: Sequence[str]) -> Iterator[str]:
    """Yields what the parts need, and scripts/hosts cannot install."""
    if os.uname().sysname != "Linux":
        yield "Linux"
        return
    packages = {"unshare": "util-linux", "nsenter": "util-linux", "setpriv": "util-linux"}
    for program, package in (packages | {"ip": "iproute2", "git": "git", "apt-get": "apt"}).items():
        if not shutil.which(program):
            yield f"the program {program} (Debian: {package})"
    if os.geteuid() != 0:
        yield "root, to make namespaces and mounts"
    elif not succeeds(*UNSHARE, "--net", "true"):
        yield "the right to make namespaces, which a container without privileges lacks"
    elif not own_control_groups():
        yield "a writable control group in /sys/fs/cgroup"
    if not succeeds("git", "rev-parse", "HEAD"):
        yield "a git clone that this user may read"
    elif "upgrade" in parts and not succeeds("git", "cat-file", "-e", PREVIOUS_RELEASE):
        yield f"the commit {PREVIOUS_RELEASE} for the part upgrade: git fetch --unshallow"
    if shutil.disk_usage(next(filter(Path.exists, CACHE.parents))).free < FREE_BYTES_MIN:
        yield f"{FREE_BYTES_MIN >> 30} GiB of free space in build/"


def missing_programs(parts: Sequence[str]) -> Iterator[str]:
    """Yields what is still missing after the installations of scripts/hosts."""
    if tuple(sys.version_info)[:2] != PYTHON:
        yield "Python 3.11, as on the hosts: delete .venv, and set PYTHON=python3.11"
    if not shutil.which("mmdebstrap"):
        yield "the program mmdebstrap (Debian: mmdebstrap)"
    if "containers" in parts and not shutil.which("docker-compose"):
        yield "the program docker-compose for the part containers, or micromamba to install it"


def own_control_groups() -> list[Path]:
    """Returns this process's groups in the hierarchies that systemd manages, if it may write."""
    lines = Path("/proc/self/cgroup").read_text("utf-8").splitlines()
    paths = {kind: path for _, kind, path in (line.split(":", 2) for line in lines)}
    mounts = (("", ""), ("", "/unified"), ("name=systemd", "/systemd"))
    groups = [Path(f"/sys/fs/cgroup{at}{paths[kind]}") for kind, at in mounts if kind in paths]
    return [group for group in groups if os.access(group / "cgroup.procs", os.W_OK)]


@contextmanager
def new_run() -> Iterator[Run]:
    """Yields a run and removes it afterwards. It first removes what killed runs have left."""
    CACHE.mkdir(mode=0o700, parents=True, exist_ok=True)  # the systems have setuid programs
    with (CACHE / "lock").open("w") as turn:
        fcntl.flock(turn, fcntl.LOCK_EX)
        for left in CACHE.glob("run-*"):
            with suppress(BlockingIOError, FileNotFoundError), (left / "lock").open() as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                Run(left).remove()
        run = Run(Path(tempfile.mkdtemp(prefix="run-", dir=CACHE)))
        in_use = (run.directory / "lock").open("w")
        fcntl.flock(in_use, fcntl.LOCK_EX)
    with in_use:
        try:
            run.make_control_groups()
            yield run
        finally:
            for number in STOP_SIGNALS:
                signal.signal(number, signal.SIG_IGN)  # a second Ctrl-C must not stop the removal
            run.kill()
            run.remove()


def download(run: Run, parts: Sequence[str]) -> None:
    """Makes the missing downloads side by side, and links them into the run's directory."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    pins = (ROOT / "constraints.txt").read_text("utf-8")
    needs = f"{pins}{project['dependencies']}{project['optional-dependencies']}{EXTRAS}"
    system = [f"--include={HOST_PACKAGES}"]
    image = ["--include=python3-venv python-is-python3", f"--customize-hook={OFFLINE_APT}"]
    with ThreadPoolExecutor() as threads:
        try:
            started = [
                threads.submit(cached, run, "system", f"{DEBIAN}{system}", bootstrap(system)),
                threads.submit(cached, run, "wheels", needs, wheels),
            ]
            if "containers" in parts:
                started += [
                    threads.submit(cached, run, "image", f"{DEBIAN}{image}", bootstrap(image))
                ]
            for one in started:
                one.result()
        finally:
            run.kill()


def cached(run: Run, name: str, inputs: str, command: Callable[[Path], list[str]]) -> None:
    """Runs the command that fills a directory, unless the cache has one for the same inputs."""
    kept = CACHE / f"{name}-{hashlib.sha256(inputs.encode()).hexdigest()[:12]}"
    own, log = run.directory / name, run.directory / f"{name}.log"
    if not kept.exists():
        say(f"downloading into build/hosts/{kept.name}, only once")
        began_s = time.monotonic()
        if run.call(*command(own), log=log) != 0:
            raise CannotRun(f"the download of the {name} failed:\n{log.read_text('utf-8')[-3000:]}")
        if kept.exists():  # another run was faster
            return
        own.rename(kept)
        say(f"the {name} took {time.monotonic() - began_s:.0f} s")
    own.symlink_to(kept)


def bootstrap(options: list[str]) -> Callable[[Path], list[str]]:
    """Returns what makes a Debian system, from this machine's mirror if it has that release."""
    query = ["apt-get", "indextargets", "--format", "$(REPO_URI)", f"Release: {DEBIAN}"]
    known = subprocess.run([*query, "Origin: Debian"], capture_output=True, text=True, check=False)
    quick = ["force-unsafe-io", "path-exclude=/usr/share/doc/*", "path-exclude=/usr/share/man/*"]
    command = ["mmdebstrap", "--variant=apt", *(f"--dpkgopt={one}" for one in quick), *options]
    return lambda target: [*command, DEBIAN, str(target), *known.stdout.split()[:1]]


def wheels(target: Path) -> list[str]:
    """Returns the command that collects the pinned dependencies as wheels."""
    # redis-py needs async-timeout only up to Python 3.11.2, which is Debian's.
    wanted = ["pip", "hatchling", "async-timeout", f".[{EXTRAS}]"]
    pip = [sys.executable, "-m", "pip", "wheel", "--constraint", "constraints.txt", *wanted]
    return ["sh", "-ec", '"$@" --wheel-dir "$0"; rm "$0"/rendezvous_raft-*', str(target), *pip]


def run_tests(run: Run, parts: Sequence[str], options: Sequence[str]) -> int:
    """Runs pytest without this machine's network, and without its proxies and credentials."""
    outside = " ".join(str(Path("/proc/self/ns", kind).readlink()) for kind in ("net", "mnt"))
    variables = {
        "PATH": os.environ["PATH"],
        "HOME": run.directory,
        "TMPDIR": run.directory,
        "LANG": "C.UTF-8",
        "AWS_EC2_METADATA_DISABLED": "true",
        "HOSTS_DIRECTORY": run.directory,
        "HOSTS_OUTSIDE": outside,
    }
    return run.call(
        *("unshare", "--net", "env", "-i", *(f"{k}={v}" for k, v in variables.items())),
        *(sys.executable, "-m", "pytest", "-v", "-p", "no:randomly", "--tb=short"),
        *("--log-level=INFO", "--log-format=%(asctime)s %(message)s"),
        *(f"tests/suites/hosts/{PARTS[part]}" for part in parts),
        *options,
    )


def succeeds(*command: str) -> bool:
    """Returns whether a program exists, and ends with status 0."""
    if not shutil.which(command[0]):
        return False
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False).returncode == 0


def say(text: str) -> None:
    """Prints progress or an error."""
    sys.stderr.write(f"== {text}\n")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
