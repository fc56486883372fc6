"""The runbooks of the deploy guide work: real nodes lose data, and follow the text.

Every command comes from the fenced blocks of the guide. The test replaces only paths,
addresses and the service manager. The nodes have the settings of the guide, so they enforce roles.
"""

from __future__ import annotations

import asyncio
import re
import shlex
import shutil
import signal
import subprocess
import sys
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path

import grpc
import pytest
from click.testing import CliRunner
from support.waiting import until

from rendezvous_raft import errors
from rendezvous_raft.client import AsyncClient
from rendezvous_raft.client.descriptions import ClusterDescription
from rendezvous_raft.devcluster.cluster import node_command
from rendezvous_raft.devcluster.node_process import NodeProcess
from rendezvous_raft.devcluster.topology import DevNode, free_ports
from rendezvous_raft.operations.cli.app import app
from rendezvous_raft.types import Role, Standing

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]
LONG = pytest.mark.long(reason="restarts all nodes and runs many commands, with 15 s of CPU time")

ROOT = Path(__file__).resolve().parents[3]
GUIDE = "".join(
    (ROOT / page).read_text(encoding="utf-8")
    for page in ("deploy/README.md", "docs/machines.md", "docs/members.md", "docs/recovery.md")
)
NAMES = ("eu-1", "us-1", "ap-1")
COMMAND_TIMEOUT_S = 30.0
SHELL = f"""
rendezvous() {{ "{sys.executable}" -m rendezvous_raft "$@"; }}
sudo() {{ shift 2; "$@"; }}
"""
"""Runs `rendezvous` from this checkout, and `sudo -u USER COMMAND` as the present user."""


def blocks_of(title: str) -> list[str]:
    """Returns the commands under a heading of the guide, block by block."""
    section = re.search(rf"^##+ {re.escape(title)}\n(.*?)(?=^##)", GUIDE, re.DOTALL | re.MULTILINE)
    assert section is not None, f"the guide has no section {title!r}"
    blocks: list[str] = re.findall(r"^```\n(.*?)^```", section[1], re.DOTALL | re.MULTILINE)
    assert blocks, f"the section {title!r} has no commands"
    return blocks


def machines_of(block: str) -> list[str]:
    """Returns where to run a block, from the comment at its beginning."""
    comment = block.partition("\n")[0] if block.startswith("#") else "# on eu-1"
    return [name for name in NAMES if name in comment or "every member" in comment]


def lines_of(block: str) -> Iterator[str]:
    """Yields the commands of a block. A backslash continues a line."""
    for line in block.replace("\\\n", " ").splitlines():
        if not line.startswith("#"):
            yield line


class Site:
    """The machines of the guide, as directories. Each runs one node with its own settings."""

    def __init__(self, root: Path) -> None:
        self.root = root
        ports = iter(free_ports(12))
        self._addresses: defaultdict[str, str] = defaultdict(lambda: f"127.0.0.1:{next(ports)}")
        self._processes: dict[str, NodeProcess] = {}
        (root / "backups").mkdir()
        create = list(lines_of(blocks_of("Create a cluster")[0]))[1]
        words = shlex.split(re.sub(r"--monitor \S+", "", create).replace("shop", f"{root}/shop"))
        done = CliRunner().invoke(app, words[1:])
        assert done.exit_code == 0, done.output
        for name in NAMES:
            self.install(name)

    def address(self, written: str) -> str:
        """Returns the address on this machine that stands for one in the guide."""
        return self._addresses[written]

    def here(self, text: str, name: str = "") -> str:
        """Replaces the addresses and paths of a machine by those that stand for them."""
        text = re.sub(r"10\.0\.\d\.\d+:\d+", lambda found: self.address(found[0]), text)
        for written, real in (
            ("/etc/rendezvous/rendezvous.toml", self.root / f"{name}.toml"),
            ("/var/lib/rendezvous", self.data_dir(name)),
            ("/etc/rendezvous/tls", self.root / "shop/certs"),
            ("~/operator", self.root / "shop/operator"),
            ("~/certs", self.root / "shop/certs"),
            ("/var/backups", self.root / "backups"),
            ("/opt/rendezvous/bin/", ""),
        ):
            text = text.replace(written, str(real))
        return text

    def data_dir(self, name: str) -> Path:
        return self.root / name

    def install(self, name: str, settings: str = GUIDE) -> None:
        """Writes the settings of a member as in the guide, with the timers of one machine."""
        members = re.search(r"^\[\[members\]\].*?(?=^\[timers)", settings, re.DOTALL | re.MULTILINE)
        assert members is not None
        text = settings.partition("```toml\n")[2].partition("[[members]]")[0].replace("eu-1", name)
        config = self.root / f"{name}.toml"
        config.write_text(self.here(text + members[0], name), encoding="utf-8")
        own = re.search(rf'name = "{name}"\nregion.*?http_address[^\n]*', members[0], re.DOTALL)
        assert own is not None
        raft, clients, http = map(self.address, re.findall(r"10\.[\d.]+:\d+", own[0]))
        node = DevNode(name, name[:2], clients, http, raft)
        self._processes[name] = NodeProcess(
            name=name,
            command=node_command(node, config),
            http_address=http,
            log_path=self.root / f"{name}.log",
        )

    async def start(self, *names: str) -> None:
        """Returns when the nodes accept calls, as `systemctl start` does."""
        await asyncio.gather(*map(self._start, names))

    async def _start(self, name: str) -> None:
        process, log = self._processes[name], self.root / f"{name}.log"
        await process.start()

        def has_started() -> bool:
            assert process.running, process.log_tail()
            return f'"pid": {process.pid}, "event": "node_started"' in log.read_text("utf-8")

        await until(has_started, f"the start of {name}", timeout_s=90)

    async def stop(self, *names: str, grace_s: float = 10.0) -> None:
        await asyncio.gather(*(self._processes[name].stop(grace_s=grace_s) for name in names))

    async def lose(self, *names: str) -> None:
        """Kills the nodes and empties their disks."""
        await self.stop(*names, grace_s=0.0)
        for name in names:
            shutil.rmtree(self.data_dir(name))

    async def follow(self, title: str, *, first: int = 0, last: int | None = None) -> None:
        """Runs the blocks of a section in order, each on its machines at the same time."""
        for block in blocks_of(title)[first:last]:
            await asyncio.gather(*(self._run(block, name) for name in machines_of(block)))

    async def _run(self, block: str, name: str) -> None:
        for line in lines_of(block):
            match line.split():
                case ["systemctl", "start", "rendezvous"]:
                    await self.start(name)
                case ["systemctl", "stop", "rendezvous"]:
                    await self.stop(name)
                case _:
                    await self.shell(line, name)

    async def shell(self, line: str, name: str = "eu-1") -> None:
        """Runs a command of the guide on a machine, and answers its questions with yes."""
        await asyncio.to_thread(self._shell, self.here(line, name))

    def _shell(self, line: str) -> None:
        (variables,) = blocks_of("Recover from a loss")
        script = f"{SHELL}{self.here(variables)}{line}"
        command = ["timeout", f"{COMMAND_TIMEOUT_S}", "bash", "-ec", script]
        done = subprocess.run(command, input="y\n", capture_output=True, text=True, check=False)
        if done.returncode:
            logs = [f"{name}\n{process.log_tail()}" for name, process in self._processes.items()]
            pytest.fail("\n".join([line, done.stdout[-2_000:], done.stderr[-2_000:], *logs]))

    @asynccontextmanager
    async def client(self, address: str = "10.0.1.10:7600") -> AsyncIterator[AsyncClient]:
        files = ("ca.pem", "operator-key.pem", "operator.pem")
        tls = grpc.ssl_channel_credentials(
            *((self.root / "shop/operator" / f).read_bytes() for f in files)
        )
        async with AsyncClient(self.address(address), credentials=tls, timeout=20.0) as client:
            yield client

    async def write(self, request_id: str) -> None:
        async with self.client() as client:
            await client.register_branch("posts", regions=["eu"], request_id=request_id)

    async def requests(self) -> set[str]:
        async with self.client() as client:
            return {request.request_id async for request in client.iter_requests()}

    async def status(self) -> ClusterDescription:
        async with self.client() as client:
            return await client.cluster_status()


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Site]:
    """The machines, with nothing running."""
    site = Site(tmp_path)
    yield site
    await site.stop(*NAMES, grace_s=0.0)


@pytest.fixture
async def running(site: Site) -> Site:
    """A cluster of three members with one request."""
    await site.start(*NAMES)
    await site.write("before")
    return site


async def check_complete(site: Site, *requests: str) -> ClusterDescription:
    """Checks that all three members vote, and that the cluster has exactly these requests."""
    assert await site.requests() == set(requests)
    status = await site.status()
    standings = {member.name: member.standing for member in status.members}
    assert standings == dict.fromkeys(NAMES, Standing.VOTER)
    return status


async def test_a_new_cluster_does_not_start(site: Site) -> None:
    await site.start("eu-1", "us-1")
    async with site.client() as client:
        while not (waiting := (await client.cluster_status()).waiting) or "us-1" in waiting:
            pass  # The command would count us-1 as lost too.
        assert waiting.startswith("waiting for ap-1")
    await site.follow("A new cluster does not start")
    await site.write("first")
    await site.follow("One member is lost")
    await check_complete(site, "first")


async def test_non_voters_in_the_settings_serve_waits_and_count_for_nothing(site: Site) -> None:
    for name in NAMES:
        site.install(name, re.sub(r'(raft_address = "10.0.[23].*)', r"\1\nnon_voter = true", GUIDE))
    await site.start(*NAMES)
    async with site.client() as voter, site.client("10.0.3.10:7600") as far:
        branch = await voter.register_branch("posts", regions=["ap"], request_id="r")
        standings = {member.name: member.standing for member in (await site.status()).members}
        assert standings == {**dict.fromkeys(NAMES, Standing.NON_VOTER), "eu-1": Standing.VOTER}
        where = {"service": "posts", "region": "ap", "min_revision": branch.revision}
        await site.shell("rendezvous check health --wait 25s")
        assert (await far.wait_request("r", timeout=0.2, **where)).timed_out
        await far.close_branch(branch.branch_id, "ap")
        assert not (await far.wait_request("r", timeout=20, **where)).timed_out
        with pytest.raises(errors.InvalidArgument, match="has no vote"):
            await voter.transfer_leadership("ap-1")

        # Two of three members are no majority, because they have no vote.
        term = (await far.cluster_status()).term
        await site.stop("eu-1", grace_s=0.0)
        with pytest.raises(errors.RendezvousError):
            await far.register_branch("posts", regions=["ap"], request_id="lost", timeout=1.5)
        status = await far.cluster_status()
        assert (status.role, status.term) == (Role.FOLLOWER, term)

    # The voter alone is one.
    await site.lose("us-1", "ap-1")
    site.install("eu-1")  # settings without the marks change nothing
    await site.start("eu-1")
    await site.write("alone")
    await site.start("us-1", "ap-1")
    await site.shell("rendezvous check health --wait 25s")
    assert {member.name: member.standing for member in (await site.status()).members} == standings
    assert "non_voter_setting_ignored" in (site.root / "eu-1.log").read_text(encoding="utf-8")


async def test_one_member_is_lost(running: Site) -> None:
    await running.lose("ap-1")
    await running.write("meanwhile")
    await running.follow("One member is lost")
    await check_complete(running, "before", "meanwhile")


async def test_a_machine_is_replaced(running: Site) -> None:
    await running.lose("ap-1")
    running.install("ap-1", GUIDE.replace("10.0.3.10", "10.0.3.20"))
    await running.follow("A machine is replaced")
    status = await check_complete(running, "before")
    addresses = {member.name: member.raft_address for member in status.members}
    assert addresses["ap-1"] == running.address("10.0.3.20:7602")


async def test_the_wrong_member_was_removed(running: Site) -> None:
    application = "--tls-cert ~/certs/post-service.pem --tls-key ~/certs/post-service-key.pem"
    await running.shell(f"rendezvous cluster remove ap-1 {application} 2>&1 | grep 'role client'")
    await running.shell("rendezvous cluster remove ap-1")
    await running.write("meanwhile")
    await running.follow("The wrong member was removed")
    await check_complete(running, "before", "meanwhile")


@pytest.mark.parametrize(
    ("first", "last", "kept"),
    [(1, 2, "later"), pytest.param(2, 5, "forgotten", marks=pytest.mark.long)],
)
async def test_a_member_has_diverged(running: Site, first: int, last: int, kept: str) -> None:
    site, title, image = running, "A member has diverged", running.root / "image"
    await site.shell("rendezvous check health --wait 25s")
    # An image from an earlier run would be recognised, and would lose its vote.
    site._processes["us-1"].send_signal(signal.SIGSTOP)
    await site.stop("ap-1", grace_s=0.0)
    await site.shell(f"cp -a /var/lib/rendezvous {image}", "us-1")
    site._processes["us-1"].send_signal(signal.SIGCONT)
    for _ in range(2):  # the second write stores that the first one is committed
        await site.write("forgotten")
    await site.stop("eu-1", grace_s=0.0)
    await site.lose("us-1")
    image.rename(site.data_dir("us-1"))
    await site.start("us-1", "ap-1")
    async with site.client("10.0.2.10:7600") as client:
        for _ in range(30):
            await client.register_branch("posts", regions=["eu"], request_id="later")
    await site.start("eu-1")
    await site.shell("until rendezvous check health | grep 'eu-1.*has diverged'; do :; done")
    await site.shell("rendezvous cluster digest 2>&1 | grep 'different states'")

    await site.follow(title, last=1)
    await site.follow(title, first=first, last=last)
    await site.follow(title, first=5)
    await check_complete(site, "before", kept)


@LONG
async def test_a_majority_is_lost(running: Site) -> None:
    old = await running.status()
    await running.lose("ap-1")
    await running.stop("us-1")  # stands in for a second survivor
    await running.follow("A majority is lost")
    new = await check_complete(running, "before")
    assert new.cluster_identity != old.cluster_identity


@LONG
async def test_all_members_are_lost_or_their_data_is_wrong(running: Site) -> None:
    await running.follow("All members are lost", last=1)
    await running.write("wrong")
    directory = running.data_dir("eu-1")
    inode = directory.stat().st_ino
    await running.follow("The data is wrong")
    assert directory.stat().st_ino == inode, "a mount point cannot be moved"
    assert (directory / "old/metadata").is_file()
    await running.follow("All members are lost", first=1)
    await check_complete(running, "before")
    await running.lose(*NAMES)
    await running.follow("All members are lost", first=1)
    await check_complete(running, "before")
