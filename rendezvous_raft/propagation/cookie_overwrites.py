"""Detects that one response has overwritten the cookie of a parallel one.

The cookie `rendezvous` lists a user's recent writes, so an overwrite would hide a write.
`cookie.py` calls `new_stamps` when it sets that cookie, and `lost_until_s` when it reads it.

Each response that sets the cookie `rendezvous` also puts a *stamp*, a random tag, into 4 of the 16
cookies `rendezvous-a` to `rendezvous-p`. Its cookie `rendezvous-seen` lists that stamp and all
stamps of its request. A browser keeps the list and the cookie of the same response, the last one to
arrive. So a stamp that the list lacks belongs to a response whose writes the cookie lacks.

For example, a browser sends two writes at once. One response puts the stamp X into a, b, c and d.
The other arrives later, puts Y into c, d, e and f, and lists only Y. The next request brings X in a
and b, but not in the list. That request therefore commits a *checkpoint*, a marker without data,
and reads only once the replica has it. One checkpoint covers any number of lost writes.

The list is `<expiry>.<expiry of the lost writes, or 0>.<stamps>.<signature>`. The next response
lists X too, so only the second field still shows the loss to later requests. DESIGN.md compares
this design with others.
"""

from __future__ import annotations

import hmac
import os
import re
from collections.abc import Iterator
from itertools import combinations, count

from rendezvous_raft.base.system import process

SEEN = "rendezvous-seen"
LETTERS = "abcdefghijklmnop"
"""How the names of the stamps end. Fixed names bound the cookies of any burst of requests."""
COPIES = 4
"""How many cookies get one response's stamp.

A parallel response overwrites all of them only if it makes the same choice, 1 of 1,820.
"""
NAMES = (SEEN, *(f"rendezvous-{letter}" for letter in LETTERS))
BYTES_MAX = 511
"""What all stamps and the longest list take in a `Cookie` header."""
NEW_BYTES_MAX = 249
"""What the names and values of one response's stamps and list take at most."""

_find_stamps = re.compile(r"rendezvous-[a-p]=([0-9a-f]{6})").findall
_find_list = re.compile(
    rf"{SEEN}=((\d{{1,12}})\.(\d{{1,12}})\.([0-9a-f-]{{,128}}))\.([0-9a-f]{{16}})", re.ASCII
).search


def lost_until_s(header: str, secret: str, *, has_neighbour: bool) -> int:
    """Returns when the writes that are missing from the cookie expire, or 0 if none is missing.

    `header` is the request's `Cookie` header. All applications on a host name share the stamps.
    `has_neighbour` says that an application with another secret has set the cookies last. The
    list's signature cannot be checked then, so the list is accepted without that check.
    """
    if (found := _find_list(header)) is None:
        return 0
    text, expires_s, until_s, seen, signature = found.groups()
    if not all(map(seen.__contains__, _find_stamps(header))):
        until_s = expires_s
    # A list that reports no loss has no effect, so its signature needs no check.
    if until_s == "0" or has_neighbour or hmac.compare_digest(signature, _signature(secret, text)):
        return int(until_s)
    return 0


def new_stamps(header: str, secret: str, expires_s: int, *, loss_until_s: int) -> list[str]:
    """Returns `name=value` of the cookies that go with a response to a `Cookie` header.

    `loss_until_s` is the expiry of the writes that this response's cookie lacks, or 0.
    """
    stamp = os.urandom(3).hex()
    seen = [stamp, *dict.fromkeys(_find_stamps(header)[-len(LETTERS) :])]
    text = f"{expires_s}.{loss_until_s}.{'-'.join(seen)}"
    choices, turns = _choices()
    stamps = (f"rendezvous-{letter}={stamp}" for letter in choices[next(turns) % len(choices)])
    return [f"{SEEN}={text}.{_signature(secret, text)}", *stamps]


@process.per_process
def _choices() -> tuple[list[str], Iterator[int]]:
    """Returns all choices of letters, and a counter with a random start for each process.

    A process takes the choices in turn, so its own parallel responses never make the same choice.
    """
    return list(map("".join, combinations(LETTERS, COPIES))), count(int.from_bytes(os.urandom(4)))


def _signature(secret: str, text: str) -> str:
    """Signs the list, so that strangers cannot make a server write checkpoints."""
    return hmac.digest(secret.encode(), f"{SEEN}-1:{text}".encode(), "sha256")[:8].hex()
