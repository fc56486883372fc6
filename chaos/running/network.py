"""Carries IP packets between network namespaces, so that the kernel's TCP sees delay and loss.

Each host is a namespace with one TUN device, and with routes only to the other hosts. This process
becomes the host `CLIENTS`, and its event loop carries the packets, so netem is not needed. The
namespaces have no names and vanish with their processes. The machine's own network never changes.
"""

from __future__ import annotations

import asyncio
import ctypes
import fcntl
import ipaddress
import itertools
import os
import random
import shutil
import struct
import subprocess
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

CLIENTS = "clients"
DEVICE_MTU = 9001
"""Hosts have jumbo frames, as on EC2."""
PACKETS_PER_TURN = 64
"""The most packets that are read from one host before the event loop does other work."""
_NEEDS = "real packets need Linux, root, /dev/net/tun, and the programs ip, nsenter and unshare"
# From the headers of Linux. The last is `IFF_TUN | IFF_NO_PI`.
_CLONE_NEWNET, _TUNSETIFF, _TUN_WITHOUT_HEADER = 0x40000000, 0x400454CA, 0x1001


@dataclass(slots=True)
class Route:
    """The path from one host to another, in one direction."""

    delay_s: float = 0.0
    jitter_s: float = 0.0
    """The most that is added to the delay. Packets keep their order."""
    loss: float = 0.0
    """The share of packets that vanish."""
    mtu: int = DEVICE_MTU
    """Larger packets vanish, and no ICMP message says so."""
    is_cut: bool = False
    carried: int = 0
    dropped: int = 0
    last_arrival_s: float = 0.0


def problem() -> str:
    """Returns why this process cannot create a `Network`, or an empty string if it can."""
    if sys.platform != "linux" or os.geteuid() != 0:
        return f"{_NEEDS}; run the command as root on Linux"
    missing = [name for name in ("ip", "nsenter", "unshare") if not shutil.which(name)]
    if not Path("/dev/net/tun").exists():
        missing.append("/dev/net/tun")
    if missing:
        return f"{_NEEDS}; this machine lacks {', '.join(missing)}"
    command = ["unshare", "--net", "true"]
    tried = subprocess.run(command, capture_output=True, text=True, check=False)
    return f"{_NEEDS}; {tried.stderr.strip()}" if tried.returncode else ""


class Network:
    """Hosts and the routes between them. Belongs to the running event loop.

    The process leaves the machine's network for good.

    Raises:
        OSError: the machine does not allow it, or the process has other threads. These threads
            would stay behind, and send the hosts' packets to the machine's real network.
    """

    def __init__(self, hosts: Sequence[str], rng: random.Random, *, ipv6: bool = False) -> None:
        if reason := problem():
            raise OSError(reason)
        if len(list(Path("/proc/self/task").iterdir())) > 1:
            raise OSError("a process must create its network before it starts a thread")
        self._loop, self._rng = asyncio.get_running_loop(), rng
        first = ipaddress.ip_address("2001:db8::1" if ipv6 else "192.0.2.1")  # for documentation
        self.ips = {host: first + number for number, host in enumerate((CLIENTS, *hosts))}
        self.routes = {pair: Route() for pair in itertools.permutations(self.ips, 2)}
        """By source and target."""
        self._host_at = {ip.packed: host for host, ip in self.ips.items()}
        self._destination = slice(24, 40) if ipv6 else slice(16, 20)
        """The bytes of an IP header that hold the destination address."""
        self._namespaces: dict[str, int] = {}
        self._devices: dict[str, int] = {}
        for host in self.ips:
            self.boot(host)

    def address(self, host: str, port: int) -> str:
        """Returns `ip:port`, as settings and clients take it."""
        ip = self.ips[host]
        return f"[{ip}]:{port}" if ip.version == 6 else f"{ip}:{port}"

    def on(self, host: str) -> tuple[str, ...]:
        """Returns the prefix of a command that runs on a host. It stays valid after `boot`."""
        return "nsenter", f"--net=/proc/{os.getpid()}/fd/{self._namespaces[host]}"

    def around(self, host: str) -> list[Route]:
        """Returns the routes from and to a host."""
        return [route for pair, route in self.routes.items() if host in pair]

    def boot(self, host: str) -> None:
        """Gives a host a new network stack, which knows none of the host's connections."""
        _call_libc("unshare", _CLONE_NEWNET)
        namespace = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        # On a reboot, the new namespace takes over the old descriptor, whose number `on` names.
        if self._namespaces.setdefault(host, namespace) != namespace:
            os.dup2(namespace, self._namespaces[host], inheritable=False)
            os.close(namespace)
            self._unplug(host)
        try:
            self._plug(host)
        finally:
            _call_libc("setns", self._namespaces[CLIENTS], _CLONE_NEWNET)

    def close(self) -> None:
        """Stops carrying packets, and releases the namespaces."""
        for host in tuple(self._devices):
            self._unplug(host)
            os.close(self._namespaces.pop(host))

    def _plug(self, host: str) -> None:
        """Creates the TUN device of a host in the current namespace, and starts to read it."""
        device = self._devices[host] = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
        # The argument is a `struct ifreq`: the name of the device, its flags, and padding.
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"wan0", _TUN_WITHOUT_HEADER))
        own = self.ips[host]
        lines = [
            "link set lo up",
            f"link set wan0 mtu {DEVICE_MTU} txqueuelen 20000 up",
            f"address add {own} dev wan0",
            *(f"route add {ip} dev wan0" for ip in self.ips.values() if ip != own),
        ]
        command = ["ip", "-batch", "-"]
        subprocess.run(command, input="\n".join(lines), text=True, check=True)
        self._loop.add_reader(device, self._read, host)

    def _unplug(self, host: str) -> None:
        device = self._devices.pop(host)
        self._loop.remove_reader(device)
        os.close(device)

    def _read(self, source: str) -> None:
        with suppress(BlockingIOError):
            for _ in range(PACKETS_PER_TURN):
                packet = os.read(self._devices[source], DEVICE_MTU)
                target = self._host_at.get(packet[self._destination], "")
                if route := self.routes.get((source, target)):  # else the kernel's own multicast
                    self._carry(packet, route, target)

    def _carry(self, packet: bytes, route: Route, target: str) -> None:
        if route.is_cut or len(packet) > route.mtu or self._rng.random() < route.loss:
            route.dropped += 1
            return
        route.carried += 1
        due_s = self._loop.time() + route.delay_s + self._rng.random() * route.jitter_s
        route.last_arrival_s = max(due_s, route.last_arrival_s + 1e-6)  # equal times have no order
        self._loop.call_at(route.last_arrival_s, self._deliver, packet, target)

    def _deliver(self, packet: bytes, target: str) -> None:
        if target in self._devices:
            os.write(self._devices[target], packet)


@contextmanager
def changed(routes: Collection[Route], name: str, value: float) -> Iterator[None]:
    """Sets one attribute of some routes until the block ends."""
    before = [getattr(route, name) for route in routes]
    for route in routes:
        setattr(route, name, value)
    try:
        yield
    finally:
        for route, old in zip(routes, before, strict=True):
            setattr(route, name, old)


def _call_libc(name: str, *arguments: int) -> None:
    """Makes a system call that the module `os` lacks in Python 3.11."""
    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments):
        number = ctypes.get_errno()
        raise OSError(number, f"{name}: {os.strerror(number)}")
