"""The models: which members exist, and which events can happen how often.

Every model begins with `a` as the leader of term 1, and with its no-op committed everywhere. The
events of a model can then happen at any moment, between any two messages or syncs. The name of an
event is a method of `Member`, or `lose`, `reconnect` or `replace` (`cluster.py`).
"""

from __future__ import annotations

from typing import NamedTuple


class May(NamedTuple):
    """An event that can happen at any of some members, so many times in all."""

    event: str
    at: str
    times: int = 1


class First(NamedTuple):
    """An event that happens before the search begins, so that the search reaches deeper states."""

    event: str
    at: str
    among: str = ""
    """These members then exchange messages until they are quiet. All other messages are lost."""
    only_votes: bool = False
    """Whether even they exchange only votes, so that a new leader replicates nothing."""
    delayed: str = ""
    """The members whose messages stay in flight instead."""


class Model:
    """The bounds of one search. Each letter is a member.

    Args:
        voters: the members that vote at the start.
        events: what happens first, and what may happen then.
        non_voters: the other members.
        slow_disks: the members whose syncs are separate steps. The others sync within each event.
        entries_per_message: with 1, replication can stop after any entry.
        late_messages: whether messages of earlier terms stay in flight, and members answer them.
            Otherwise the network loses such a message as soon as its receiver would ignore it.
    """

    def __init__(
        self,
        voters: str,
        *events: First | May,
        non_voters: str = "",
        slow_disks: str = "",
        entries_per_message: int = 1,
        late_messages: bool = False,
    ) -> None:
        self.voters = voters
        self.non_voters = non_voters
        self.names = voters + non_voters
        self.slow_disks = slow_disks
        self.entries_per_message = entries_per_message
        self.late_messages = late_messages
        self.opening = [event for event in events if isinstance(event, First)]
        self.events = [event for event in events if isinstance(event, May)]


_WRITE = May("write", "a")
_READ = May("read", "abc")

QUICK = {
    # One leader
    "steady": Model("abc", May("write", "a", 2), _READ, slow_disks="ab"),
    "restart": Model(
        "abc", _WRITE, _READ, May("restart", "abc"), May("resign", "a"), slow_disks="ab"
    ),
    "lost-messages": Model(
        "abc",
        May("write", "a", 2),
        May("lose", "ab", 2),
        May("heartbeat", "a"),
        entries_per_message=2,
    ),
    "repeated-entries": Model("abc", May("write", "a", 2), May("reconnect", "b"), slow_disks="b"),
    "full-disks": Model(
        "abc",
        First("fill_or_free", "b"),
        _WRITE,
        May("read", "a"),
        May("fill_or_free", "bc", 2),
        May("heartbeat", "a"),
    ),
    "reconnect": Model("abc", _WRITE, _READ, May("fill_or_free", "c"), May("reconnect", "abc")),
    "non-voter": Model("abc", _WRITE, May("read", "abcd"), non_voters="d", slow_disks="abcd"),
    "five": Model("abcde", _WRITE, May("read", "b")),
    # Elections
    "election": Model("abc", May("write", "abc"), May("campaign", "ab"), slow_disks="abc"),
    "election-read": Model("abc", May("write", "abc"), May("campaign", "ab"), _READ),
    "election-two-reads": Model("abc", May("campaign", "b"), May("read", "a", 2)),
    "election-restart": Model(
        "abc", _WRITE, May("campaign", "b"), May("restart", "ac"), slow_disks="a"
    ),
    "pre-vote": Model("abc", _WRITE, May("time_out", "b"), May("resign", "a")),
    "transfer": Model(
        "ab",
        _WRITE,
        May("transfer b", "a"),
        May("transfer c", "a"),
        May("time_out", "c"),
        non_voters="c",
    ),
    "five-election": Model("abcde", First("campaign", "c", among="cde"), May("read", "bad")),
    "unverified-entry": Model(
        "abc",
        First("write", "a", among="ad"),
        First("campaign", "b", among="bc"),
        May("write", "b"),
        May("read", "d"),
        non_voters="d",
    ),
    "late-replies": Model(
        "abc",
        First("write", "a", among="ad", delayed="d"),
        First("campaign", "b", among="abc", delayed="d"),
        May("campaign", "a"),
        non_voters="d",
        late_messages=True,
    ),
    "split-vote": Model("abc", May("campaign", "bc", 2)),
    "late-messages": Model(
        "ab", _WRITE, May("campaign", "ab", 2), May("read", "ab"), late_messages=True
    ),
    "vote-restart": Model(
        "abc",
        First("campaign", "b", among="ab", only_votes=True),
        May("restart", "ab"),
        May("campaign", "c"),
    ),
    "longer-log": Model(
        "abc", First("write", "a"), First("write", "a"), May("campaign", "b"), May("campaign", "a")
    ),
    "figure-8": Model(
        "abc",
        First("write", "a"),
        First("campaign", "b", among="abc", only_votes=True),
        May("campaign", "ab"),
        May("write", "ab"),
        slow_disks="c",
    ),
    "second-leadership": Model(
        "abcde",
        First("write", "a", among="ab"),
        First("campaign", "c", among="acde"),
        First("campaign", "a", among="ade"),
        _WRITE,
    ),
    "non-voter-election": Model("abc", May("campaign", "bd"), May("read", "ad"), non_voters="d"),
    # Membership changes
    "2-to-3": Model("ab", May("promote c", "a"), _WRITE, _READ, non_voters="c", slow_disks="a"),
    "3-to-2": Model("abc", May("remove c", "a"), _WRITE, _READ, slow_disks="abc"),
    "3-to-4": Model("abc", May("promote d", "a"), _WRITE, May("read", "b"), non_voters="d"),
    "4-to-3": Model("abcd", May("remove d", "a"), _WRITE, May("read", "bd")),
    "3-to-1": Model("abc", May("remove c", "a"), May("remove b", "a"), _WRITE, slow_disks="a"),
    "2-to-3-election": Model(
        "ab", May("promote c", "a"), _WRITE, May("campaign", "bc"), non_voters="c"
    ),
    "3-to-2-election": Model("abc", May("remove c", "a"), _WRITE, May("campaign", "bc")),
    "3-to-4-election": Model(
        "abc", First("promote d", "a", among="ad"), May("campaign", "bd"), non_voters="d"
    ),
    "4-to-3-election": Model("abcd", May("remove d", "a"), May("campaign", "bd")),
    "rival-changes": Model(
        "abcd", First("remove b", "a"), May("campaign", "b"), May("remove a", "b")
    ),
    # Snapshots
    "snapshot": Model(
        "abc",
        First("write", "a", among="ab"),
        May("compact", "ac", 2),
        _WRITE,
        May("restart", "c"),
        slow_disks="c",
    ),
    "snapshot-election": Model(
        "abc",
        First("write", "a", among="ab"),
        First("compact", "a"),
        _WRITE,
        May("campaign", "bc"),
    ),
    "snapshot-membership": Model(
        "abc",
        First("write", "a", among="ab"),
        May("remove b", "a"),
        May("compact", "a"),
        May("campaign", "b"),
    ),
    "needless-snapshot": Model(
        "abc",
        First("write", "a"),
        First("compact", "b"),
        First("campaign", "b", among="bc"),
        May("reconnect", "a"),
        May("write", "b"),
    ),
    "outdated-snapshot": Model(
        "abc",
        First("write", "a", among="abc", delayed="c"),
        First("compact", "a", delayed="c"),
        First("write", "a", among="abc", delayed="c"),
        May("compact", "c"),
        May("reconnect", "c"),
    ),
    "snapshot-in-log": Model(
        "abc", May("write", "a", 2), May("compact", "a"), May("reconnect", "c"), slow_disks="a"
    ),
    "snapshot-conflict": Model(
        "abc",
        First("remove c", "a"),
        First("write", "a"),
        First("campaign", "b", among="bc"),
        May("compact", "b"),
        May("heartbeat", "b"),
        May("restart", "a"),
        May("reconnect", "a"),
    ),
    # A replaced data directory
    "new-directory": Model(
        "abc",
        May("admit c", "a"),
        May("replace", "c"),
        May("promote c", "a"),
        _WRITE,
        May("read", "c"),
    ),
    "new-directory-election": Model(
        "abc",
        May("admit c", "a"),
        May("replace", "c"),
        May("promote c", "a"),
        May("campaign", "bc"),
    ),
}
"""The models that every CI run checks."""

LARGE = {
    "large-two-elections": Model(
        "abc", _WRITE, May("campaign", "b"), May("campaign", "a"), slow_disks="c"
    ),
    "large-full-disks": Model(
        "abc", _WRITE, _READ, May("fill_or_free", "bc", 3), May("heartbeat", "a")
    ),
    "large-election": Model(
        "abc", May("write", "abc"), May("campaign", "ab"), _READ, slow_disks="abc"
    ),
    "large-3-to-4": Model(
        "abc", May("promote d", "a"), _WRITE, May("campaign", "bd"), non_voters="d"
    ),
    "large-4-to-3": Model(
        "abcd", May("remove d", "a"), _WRITE, May("campaign", "bd"), May("read", "cd")
    ),
    "large-3-to-2": Model(
        "abc", May("remove c", "a"), _WRITE, May("campaign", "bc"), _READ, May("fill_or_free", "b")
    ),
}
"""Models with up to millions of states. Run them after a change of the protocol."""

MODELS = QUICK | LARGE
