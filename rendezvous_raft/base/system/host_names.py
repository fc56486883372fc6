"""Finds the IP addresses of host names, so that a name without an answer delays no other name.

An event loop looks up all names in one small pool of threads. If a DNS server does not answer, a
look-up can take a minute, and a few of them occupy the whole pool. Then no other name is found
either, not even those in `/etc/hosts`.
"""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
import socket
import threading
from collections.abc import Callable, Iterable

ANSWER_S = 1.0
"""How long to wait for a look-up. It continues in the background."""

Addresses = tuple[str, ...]


def look_up(host: str) -> Addresses:
    """Asks the operating system for the IP addresses of a host. Blocks, perhaps for minutes.

    Raises:
        OSError, ValueError: the name is unknown or invalid, or the DNS server did not answer.
    """
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return tuple(dict.fromkeys(str(address[0]) for *_, address in found))


def is_local(addresses: Iterable[str]) -> bool:
    """Returns whether other machines can use none of these IP addresses."""
    found = map(ipaddress.ip_address, addresses)
    return all(one.is_loopback or (one.version == 6 and one.is_link_local) for one in found)


def loopback_problem(host: str, addresses: Addresses) -> str:
    """Explains that a name to listen on stands for loopback, though it does not look so. Else "".

    Debian and Ubuntu often map a machine's own name to 127.0.1.1.
    """
    if _is_ip_address(host) or "localhost" in host.lower() or not is_local(addresses):
        return ""
    return (
        f"on this machine, {host} is the loopback address {addresses[0]}, which other machines"
        f" cannot reach; give {host} the machine's real address in /etc/hosts, or use that address"
        " in place of the name"
    )


class HostNames:
    """Looks up each name in a thread of its own, and remembers its addresses.

    Belongs to one event loop.

    Args:
        names_max: how many names to look up at the same time, and how many to remember.
        look_up: looks up one name, in a thread. Tests replace it.
    """

    def __init__(self, names_max: int, look_up: Callable[[str], Addresses] = look_up) -> None:
        self._names_max = names_max
        self._look_up = look_up
        self._known: dict[str, Addresses] = {}
        self._in_flight: dict[str, asyncio.Future[Addresses | Exception]] = {}

    async def find(self, host: str) -> Addresses:
        """Returns the IP addresses of a host, the preferred one first.

        Blocks for at most `ANSWER_S`. Without an answer, it returns the addresses that an earlier
        look-up found. An IP address is returned as it is.

        Raises:
            OSError, ValueError: no look-up has found the name yet.
        """
        if _is_ip_address(host):
            return (host,)
        pending = self._in_flight.get(host)
        if pending is None:
            pending = self._start(host)
        elif host in self._known:
            return self._known[host]  # an earlier caller has waited long enough
        await asyncio.wait({pending}, timeout=ANSWER_S)
        if host in self._known:
            return self._known[host]
        if not pending.done():
            raise socket.gaierror(socket.EAI_AGAIN, f"no answer from DNS within {ANSWER_S:g} s")
        answer = pending.result()
        if isinstance(answer, Exception):
            raise answer
        return answer

    def _start(self, host: str) -> asyncio.Future[Addresses | Exception]:
        if len(self._in_flight) >= self._names_max:
            raise OSError(f"{len(self._in_flight)} other look-ups have no answer yet")
        loop = asyncio.get_running_loop()

        def run() -> None:
            answer: Addresses | Exception
            try:
                answer = self._look_up(host)
            except (OSError, ValueError) as error:
                answer = error
            with contextlib.suppress(RuntimeError):  # the loop has closed in the meantime
                loop.call_soon_threadsafe(self._answered, host, answer)

        try:
            # A daemon, because the process must be able to end before DNS answers.
            threading.Thread(target=run, name=f"look-up-{host}", daemon=True).start()
        except RuntimeError as error:
            raise OSError(f"no thread for the look-up: {error}") from error
        self._in_flight[host] = pending = loop.create_future()
        return pending

    def _answered(self, host: str, answer: Addresses | Exception) -> None:
        self._in_flight.pop(host).set_result(answer)
        if not isinstance(answer, Exception):
            self._known.pop(host, None)
            self._known[host] = answer
            if len(self._known) > self._names_max:
                del self._known[next(iter(self._known))]


def _is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
