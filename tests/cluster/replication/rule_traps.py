"""Bugs that the model checker must find. They show that its bounds are large enough.

Each trap replaces a piece of the rules' source. If that piece changes, change the trap with it.
"""

from __future__ import annotations

import inspect
import re
import sys
from types import CodeType

_PAIR = "self.quorum == 2 and self.log.membership_index <= self.commit_index"
_UP_TO_DATE = "theirs >= (self.log.last_term(), self.log.last_index())"

TRAPS = {
    # Commits by a follower ("One round trip" in replication/DESIGN.md)
    "the leader announces what is not synced": (
        "steady",
        (
            "self.announced_index = self.log.durable_index()",
            "self.announced_index = self.log.last_index()",
        ),
    ),
    "a follower counts what is not synced": (
        "steady",
        ("self.announced_index, self.log.durable_index(), ", "self.announced_index, "),
    ),
    "a follower commits an earlier term": (
        "figure-8",
        ("and self.log.term_at(index) == self.term", ""),
    ),
    "an announcement outlives its term": (
        "election",
        ("self.announced_index, self._ = 0,", "_, self._ = 0,"),
    ),
    "a former leader pairs with itself": (
        "restart",
        (", self.log.durable_index(), self._())", ", self.log.durable_index())"),
    ),
    "a non-voter commits": (
        "non-voter",
        (".pairs and peer in self.voters", ".pairs"),
        ("and self.is_voter and self._ )", ")"),
    ),
    "two of five are a pair": ("five", (_PAIR, _PAIR.replace("== 2", "<= 3"))),
    "a fourth voter counts only once committed": (
        "3-to-4",
        (_PAIR, "len(self.log.membership_at(self.commit_index).voters()) in (2, 3)"),
    ),
    # Read indexes
    "the read index is the commit index": (
        "steady",
        ("read_id, reader, index))", "read_id, reader, self.commit_index))"),
    ),
    "a paired read gets the commit index": (
        "steady",
        ("(reader, read_id, index)", "(reader, read_id, self.commit_index)"),
    ),
    "a non-voter reads without a round": (
        "non-voter-election",
        ("reader is not None and self._(reader)", "reader is not None"),
    ),
    "a non-voter confirms a read": (
        "non-voter-election",
        ("acked_round for v in self.voters", "acked_round for v in self.peers"),
    ),
    "a new leader reads before it commits": (
        "election-read",
        ("if not self.has_committed_in_term: return False", "pass"),
    ),
    "a read joins a round that has begun": (
        "election-two-reads",
        ("PendingRead(self._ + 1,", "PendingRead(max(self._, 2),"),
    ),
    "a reconnect forgets the announcement": (
        "reconnect",
        ("if one.may_commit >", "if one.durable_sent >"),
    ),
    "a full disk of an earlier round counts": (
        "full-disks",
        ("if any(one.acked_round <", "if all(one.acked_round <"),
    ),
    "two of five confirm a read": (
        "five-election",
        ("rounds[len(rounds) - self.quorum]", "rounds[-2]"),
    ),
    # Votes
    "a non-voter takes over": ("transfer", ("from_leader and self.is_voter", "from_leader")),
    "a member votes twice": ("split-vote", ("and self.voted_for in (None, sender)", "")),
    "a restart forgets the vote": ("vote-restart", ("= recovered.voted_for", "= None")),
    "a vote leaves before the sync": (
        "election",
        (
            "if not queue and positions.synced >= position:",
            'if message["type"] == "vote_reply" or not queue and positions.synced >= position:',
        ),
    ),
    "a shorter log wins": ("election", (_UP_TO_DATE, "theirs[0] >= self.log.last_term()")),
    "a longer log beats a later term": (
        "longer-log",
        (_UP_TO_DATE, "theirs[1] >= self.log.last_index()"),
    ),
    "votes of an earlier term count": (
        "late-messages",
        ('self._ = {} self._("vote"', 'self._("vote"'),
    ),
    "half of the voters are a majority": (
        "4-to-3",
        ("(len(self.voters) + 1) // 2 + 1", "len(self.voters) // 2 + 1"),
    ),
    # Replication
    "the leader commits an earlier term": (
        "figure-8",
        ("<= self.commit_index or self.log.term_at(index) != self.term", "<= self.commit_index"),
    ),
    "the leader counts what is not synced": (
        "steady",
        ("own = self.log.durable_index()", "own = self.log.last_index()"),
    ),
    "an acknowledgement leaves before the sync": (
        "steady",
        (", positions.position", ", positions.term_position"),
    ),
    "a leader keeps the progress of its last term": (
        "second-leadership",
        ("{peer: self._() for peer in self.peers}", "self.progress"),
    ),
    "a follower truncates matching entries": (
        "repeated-entries",
        ("if self.log.term_at(index + 1) == term:", "if index < self.commit_index:"),
    ),
    "a follower keeps conflicting entries": (
        "election",
        ("if self.log.term_at(index + 1) == term:", "if True:"),
    ),
    "a follower ignores prevLogTerm": (
        "figure-8",
        (
            'self.log.term_at(prev_index) != message["prev_term"]',
            "prev_index > self.log.last_index()",
        ),
    ),
    "a follower commits an unverified entry": (
        "longer-log",
        ('min(message["commit"], self._())', 'min(message["commit"], self.log.last_index())'),
    ),
    "a replaced entry counts as synced": ("election", ("min(self._, index - 1)", "self._")),
    "a restart commits the whole log": (
        "restart",
        ("min(recovered.commit_index, self._)", "self._"),
    ),
    "a verification outlives its term": (
        "unverified-entry",
        ("index if term == self.term else 0", "index"),
    ),
    "acknowledgements of an earlier term count": (
        "late-replies",
        ("if term < self.term and", 'if kind != "append_reply" and term < self.term and'),
    ),
    # Membership changes
    "changes overlap": (
        "3-to-1",
        ("if self.log.membership_index > self.commit_index:", "if False:"),
    ),
    "a new leader changes members before it commits": (
        "rival-changes",
        ('if not self.has_committed_in_term: return "', 'if False: return "'),
    ),
    "a truncated membership stays in force": (
        "3-to-2-election",
        ("while self._[-1][0] >= index:", "while False:"),
    ),
    "a non-voter counts for a commit": (
        "non-voter",
        ("match_index for voter in self.voters)", "match_index for voter in self.peers)"),
    ),
    # Snapshots
    "a snapshot replaces a log that contains it": (
        "snapshot-in-log",
        ("if self.log.term_at(index) != term:", "if True:"),
    ),
    "a snapshot commits a conflicting log": (
        "snapshot-conflict",
        ("if self.log.term_at(index) != term:", "if index > self.log.last_index():"),
    ),
    "a snapshot keeps the old membership": (
        "snapshot-conflict",
        ("restart_at(index, term, membership,", "restart_at(index, term, self.membership,"),
    ),
    "a follower appends during an installation": (
        "snapshot-election",
        ("if not prev_index or self.installing:", "if not prev_index:"),
    ),
    "a snapshot gets an uncommitted membership": (
        "snapshot-membership",
        ("(index, self.membership_at(index))", "(index, self.membership)"),
    ),
    "a needless snapshot confirms the whole log": (
        "needless-snapshot",
        ("installed=self.commit_index)", "installed=self.log.last_index())"),
    ),
    "an outdated snapshot is installed": (
        "outdated-snapshot",
        ("if index <= self.commit_index:", "if False:"),
    ),
    # A replaced data directory
    "a new directory inherits matchIndex": (
        "new-directory",
        ("known is None or known.incarnation != member.incarnation", "known is None"),
    ),
    "the old directory still counts": (
        "new-directory",
        ("return birth.incarnation == member.incarnation", "return True"),
    ),
}
"""The model that finds each bug, and the edits that plant the bug."""

_PACKAGE = "rendezvous_raft.cluster.replication.raft"


def plant(patch, edits):
    """Edits the running code of the rules, until the end of the test.

    A space in the old text matches any white space, and `self._` matches any private attribute.
    In the new text, `self._` is the last attribute that was matched in this way.
    """
    sources = {
        module: inspect.getsource(module)
        for name, module in sys.modules.items()
        if name.startswith((f"{_PACKAGE}.rules.", f"{_PACKAGE}.links.outbox"))
    }
    for old, new in edits:
        pattern = re.escape(old).replace(r"\ ", r"\s+").replace(r"self\._", r"(self\._\w+)")
        found = [(one, at) for one, text in sources.items() for at in re.finditer(pattern, text)]
        assert len(found) == 1, f"the rules contain `{old}` {len(found)} times; adapt this trap"
        ((module, match),) = found
        text = new.replace("self._", match[match.lastindex or 0])
        sources[module] = match.string[: match.start()] + text + match.string[match.end() :]
        _replace_functions(patch, module, compile(sources[module], module.__file__, "exec"))


def _replace_functions(patch, owner, code):
    for inner in code.co_consts:
        target = vars(owner).get(inner.co_name) if isinstance(inner, CodeType) else None
        target = getattr(target, "fget", target)
        if inspect.isclass(target):
            _replace_functions(patch, target, inner)
        elif inspect.isfunction(target) and target.__code__.co_argcount == inner.co_argcount:
            patch.setattr(target, "__code__", inner)
