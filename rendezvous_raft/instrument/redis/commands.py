"""Says which Redis commands read or write, and which keys.

The instrumentor needs that to decide whether a call waits for markers, gets a marker, or neither.
A command that the tables lack counts as a read and a write of any key. That is safe, but may cost a
needless wait or marker.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

Command = Sequence[Any]

_READING = """
BF.EXISTS BF.MEXISTS BITCOUNT BITFIELD_RO BITPOS CF.EXISTS DBSIZE DUMP EVALSHA_RO EVAL_RO EXISTS
EXPIRETIME FCALL_RO FT.AGGREGATE FT.INFO FT.SEARCH GEODIST GEOHASH GEOPOS GEORADIUSBYMEMBER_RO
GEORADIUS_RO GEOSEARCH GET GETBIT GETRANGE HEXISTS HEXPIRETIME HGET HGETALL HKEYS HLEN HMGET
HPEXPIRETIME HPTTL HRANDFIELD HSCAN HSTRLEN HTTL HVALS JSON.ARRINDEX JSON.ARRLEN JSON.GET JSON.MGET
JSON.OBJKEYS JSON.OBJLEN JSON.STRLEN JSON.TYPE KEYS LCS LINDEX LLEN LPOS LRANGE MEMORY MGET OBJECT
PEXPIRETIME PFCOUNT PTTL RANDOMKEY SCAN SCARD SDIFF SINTER SINTERCARD SISMEMBER SMEMBERS SMISMEMBER
SORT_RO SRANDMEMBER SSCAN STRLEN SUBSTR SUNION TOUCH TS.GET TS.MGET TS.MRANGE TS.RANGE TS.REVRANGE
TTL TYPE VCARD VEMB VSIM WATCH XINFO XLEN XPENDING XRANGE XREAD XREVRANGE ZCARD ZCOUNT ZDIFF ZINTER
ZINTERCARD ZLEXCOUNT ZMSCORE ZRANDMEMBER ZRANGE ZRANGEBYLEX ZRANGEBYSCORE ZRANK ZREVRANGE
ZREVRANGEBYLEX ZREVRANGEBYSCORE ZREVRANK ZSCAN ZSCORE ZUNION
"""
_WITHOUT_DATA = """
ACL ASKING AUTH BGREWRITEAOF BGSAVE CLIENT CLUSTER COMMAND CONFIG DEBUG DISCARD ECHO FAILOVER HELLO
HOTKEYS INFO LASTSAVE LATENCY LOLWUT MODULE MONITOR MULTI PING PSUBSCRIBE PSYNC PUBLISH PUBSUB
PUNSUBSCRIBE QUIT READONLY READWRITE REPLCONF REPLICAOF RESET ROLE SAVE SCRIPT SELECT SENTINEL
SHUTDOWN SLAVEOF SLOWLOG SPUBLISH SSUBSCRIBE SUBSCRIBE SUNSUBSCRIBE SYNC TIME UNSUBSCRIBE UNWATCH
WAIT WAITAOF
"""
_READING_ANY_KEY = """
DBSIZE EVAL EVALSHA EVALSHA_RO EVAL_RO FCALL FCALL_RO FT.AGGREGATE FT.INFO FT.SEARCH KEYS RANDOMKEY
SCAN SORT SORT_RO TS.MGET TS.MRANGE
"""
_WITH_KEYS_ANYWHERE = """
BLMOVE BLMPOP BLPOP BRPOP BRPOPLPUSH BZMPOP BZPOPMAX BZPOPMIN EVAL EVALSHA FCALL GEORADIUS
GEORADIUSBYMEMBER JSON.MGET MEMORY MIGRATE MSETEX OBJECT SORT XGROUP XINFO XREAD XREADGROUP
"""
_CHANGING = """
APPEND ARDEL ARDELRANGE ARINSERT ARMSET ARRING ARSEEK ARSET BITFIELD BITOP COPY DECR DECRBY DEL
DELEX EVAL EVALSHA EXPIRE EXPIREAT FCALL GEOADD GEORADIUS GEORADIUSBYMEMBER GEOSEARCHSTORE GETDEL
GETEX GETSET HDEL HEXPIRE HEXPIREAT HGETDEL HGETEX HINCRBY HINCRBYFLOAT HMSET HPERSIST HPEXPIRE
HPEXPIREAT HSET HSETEX HSETNX INCR INCRBY INCRBYFLOAT INCREX JSON.ARRAPPEND JSON.ARRINSERT
JSON.ARRPOP JSON.ARRTRIM JSON.CLEAR JSON.DEL JSON.FORGET JSON.MERGE JSON.MSET JSON.NUMINCRBY
JSON.NUMMULTBY JSON.SET JSON.STRAPPEND JSON.TOGGLE LINSERT LMOVE LMPOP LPOP LPUSH LPUSHX LREM LSET
LTRIM MOVE MSET MSETNX PERSIST PEXPIRE PEXPIREAT PFADD PFMERGE PSETEX RENAME RENAMENX RESTORE RPOP
RPOPLPUSH RPUSH RPUSHX SADD SDIFFSTORE SET SETBIT SETEX SETNX SETRANGE SINTERSTORE SMOVE SORT SPOP
SREM SUNIONSTORE UNLINK VADD VREM VSETATTR XACK XACKDEL XADD XAUTOCLAIM XCFGSET XCLAIM XDEL XDELEX
XIDMPRECORD XNACK XSETID XTRIM ZADD ZDIFFSTORE ZINCRBY ZINTERSTORE ZMPOP ZPOPMAX ZPOPMIN ZRANGESTORE
ZREM ZREMRANGEBYLEX ZREMRANGEBYRANK ZREMRANGEBYSCORE ZUNIONSTORE
"""
_WITH_SEVERAL_KEYS = {
    "DEL EXISTS MGET PFCOUNT PFMERGE SDIFF SDIFFSTORE SINTER SINTERSTORE SUNION SUNIONSTORE TOUCH"
    " UNLINK WATCH": slice(1, None),
    "COPY GEOSEARCHSTORE LCS LMOVE RENAME RENAMENX RPOPLPUSH SMOVE ZRANGESTORE": slice(1, 3),
    "MSET MSETNX": slice(1, None, 2),
    "JSON.MSET": slice(1, None, 3),
    "BITOP": slice(2, None),
}
_WITH_COUNTED_KEYS = {
    "EVAL EVALSHA EVALSHA_RO EVAL_RO FCALL FCALL_RO": 2,
    "LMPOP SINTERCARD ZDIFF ZINTER ZINTERCARD ZMPOP ZUNION": 1,
}

WRITES = frozenset(_CHANGING.split()) | {"MIGRATE", "MSETEX", "XGROUP"}
"""The commands that change keys and never block. `BLOCKING` has the other writes. A test compares
all of these tables with a server."""
KEYS = {name: keys for names, keys in _WITH_SEVERAL_KEYS.items() for name in names.split()}
"""For each command with several keys, which of its words are keys. The default is the first
argument. This table has nothing to do with the command KEYS."""
COUNTED = {name: place for names, place in _WITH_COUNTED_KEYS.items() for name in names.split()}
"""The position of the argument `numkeys` in commands that have one. The keys follow it."""
BLOCKING = frozenset(
    {"BLMOVE", "BLMPOP", "BLPOP", "BRPOP", "BRPOPLPUSH", "BZMPOP", "BZPOPMAX", "BZPOPMIN"}
) | {"XREADGROUP"}
"""The writes that may wait for data."""
READS = frozenset(_READING.split())
NEUTRAL = frozenset(_WITHOUT_DATA.split())
_KNOWN = WRITES | READS | NEUTRAL
_SCRIPTS = frozenset({"EVAL", "EVALSHA", "FCALL"})
_STORING = frozenset({"GEORADIUS", "GEORADIUSBYMEMBER", "SORT"})
"""The commands that write only with the option STORE."""
_MARKER_KEY = re.compile(
    r"stream:.+|.+-[0-9A-Z]{26}|counter:[0-9A-Z]{14}|note:(horizon|origin|counters|caller:.+)"
)
"""Matches the keys that Rendezvous stores, after their prefix: the forms of markers, and three
bookkeeping keys (`note:`). `primary_history.py` explains the counters and the notes."""
_ANY_KEY = frozenset(_READING_ANY_KEY.split())
"""The commands that may read keys which are not among their arguments."""
_REPEATABLE = READS - _ANY_KEY - {"MEMORY", "OBJECT", "TOUCH", "WATCH", "XREAD"}
"""The reads that are safe to send twice. Such a read can be sent along with its marker check, and
sent again if the check shows that the result may be stale."""
_PORTABLE = _REPEATABLE - {"HSCAN", "SSCAN", "ZSCAN"}
"""The reads that mean the same on a replica and on its primary. A cursor is valid only on the
server that has returned it."""
_ANYWHERE = frozenset(_WITH_KEYS_ANYWHERE.split())
"""The commands whose keys are not located exactly. Every argument counts as a possible key."""


class CommandEffects(NamedTuple):
    """What the commands of one call may do. `keys_of` returns the keys that they name."""

    reads: bool = False
    writes: bool = False
    reads_any: bool = False
    """A command may read keys that it does not name."""
    writes_any: bool = False
    """A command may write, and names no keys."""
    has_script: bool = False
    """A script may write other keys besides those that it names."""
    flushes: bool = False
    """A command may remove the markers of earlier writes."""
    may_block: bool = False
    """A command is a write in `BLOCKING`, a flush, or unknown. Commands that block without writing,
    such as XREAD and WAIT, do not count."""
    is_unrepeatable: bool = False
    """A command does more than read the keys that it names, so it must not be sent twice."""
    may_change_mode: bool = False
    """A command uses no data or is unknown. It may change its connection, as SELECT does."""


def effects_of(commands: Sequence[Command]) -> CommandEffects:
    """Returns what commands may do. Accepts malformed ones too, for Redis to refuse."""
    if len(commands) == 1:
        return effects_of_one(commands[0])
    # The call has each effect that any of its commands has.
    return CommandEffects(*map(any, zip(*set(map(effects_of_one, commands)), strict=True)))


def can_fall_back(commands: Iterable[Command]) -> bool:
    """Returns whether the primary can answer all these commands in place of a replica."""
    return all(name_of(one) in _PORTABLE for one in commands)


def keys_of(commands: Iterable[Command], *, written: bool) -> Iterator[str]:
    """Yields the keys that commands write, or those that they only read.

    It is a generator because most rules cover a whole server, and never look at the keys.
    """
    for command in commands:
        effects = effects_of_one(command)
        if effects.writes if written else effects.reads:
            words = words_of(command)
            yield from map(text, words[_key_positions(words[0], words)])


def effects_of_one(command: Command) -> CommandEffects:
    """Returns what one command may do."""
    effects = _EFFECTS.get(name := name_of(command), _UNKNOWN)
    if effects.has_script:
        # A script whose `numkeys` is 0 names no keys, so it may write any key.
        numkeys = words_of(command)[2:3]  # The slice is empty for a malformed command.
        return effects._replace(writes_any=list(map(text, numkeys)) == ["0"])
    if effects.writes and name in _STORING:
        stores = any(text(one).upper() in {"STORE", "STOREDIST"} for one in words_of(command)[2:])
        return effects._replace(reads=not stores, writes=stores)
    return effects


_WITHOUT_KEYS = CommandEffects(is_unrepeatable=True, may_change_mode=True)
_UNKNOWN = _WITHOUT_KEYS._replace(reads_any=True, writes_any=True, may_block=True)
_EFFECTS = {
    **dict.fromkeys(("FLUSHALL", "FLUSHDB", "SWAPDB"), _UNKNOWN._replace(flushes=True)),
    **{
        name: CommandEffects(
            reads=name not in WRITES and name not in BLOCKING,
            writes=name in WRITES or name in BLOCKING,
            reads_any=name in _ANY_KEY,
            has_script=name in _SCRIPTS,
            may_block=name in BLOCKING,
            is_unrepeatable=name not in _REPEATABLE,
        )
        for name in READS | WRITES | BLOCKING
    },
    **dict.fromkeys(NEUTRAL, _WITHOUT_KEYS),
}
"""The effects of each command, as far as its name decides them."""


def hide_markers(command: Command, answer: object, prefixes: tuple[str, ...]) -> None:
    """Removes the markers from the answer to KEYS or SCAN, unless the command asks for them."""
    name, *arguments = words_of(command)
    if name not in {"KEYS", "SCAN"} or any(text(one).startswith(prefixes) for one in arguments):
        return
    keys = answer[-1] if name == "SCAN" and isinstance(answer, list | tuple) else answer
    if isinstance(keys, list):
        keys[:] = [key for key in keys if not is_marker(key, prefixes)]


def words_of(command: Command) -> list[Any]:
    """Returns a command as the server gets it, with its name as text in upper case."""
    name, *rest = (text(command[0]).split() if command else ()) or [""]
    return [name.upper(), *rest, *command[1:]]


def name_of(command: Command) -> str:
    """Returns the name of a command in upper case."""
    if command and type(name := command[0]) is str and name in _KNOWN:
        return name
    return str(words_of(command[:1])[0])


def text(word: object) -> str:
    """Returns a word of a command or of an answer as text."""
    if isinstance(word, str):
        return str.__str__(word)  # For a member of an enum, `str()` may return its name.
    if isinstance(word, bytes | bytearray | memoryview):
        return bytes(word).decode("utf-8", "replace")
    return str(word)


def is_marker(key: object, prefixes: tuple[str, ...]) -> bool:
    """Returns whether Rendezvous has stored a key. The application may use the same prefix."""
    name = text(key)
    return any(name.startswith(one) and _MARKER_KEY.fullmatch(name, len(one)) for one in prefixes)


def _key_positions(name: str, words: Command) -> slice:
    """Returns which of a command's words may be keys."""
    if name in _ANYWHERE:
        return slice(1, None)
    if name in COUNTED:
        first = COUNTED[name] + 1
        count = "".join(map(text, words[first - 1 : first]))
        return slice(first, first + int(count) if count.isdecimal() else None)
    return KEYS.get(name, slice(1, 2))
