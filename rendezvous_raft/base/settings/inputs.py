"""Reads settings as people type them: in files, flags and environment variables.

Nodes, monitors, the command line and the SDK all use this module, so a spelling that works in one
place works in all. It needs only the standard library. It never changes a name that the user has
chosen, such as that of a service.

The functions raise `ValueError` with a message that continues the name of the setting.
"""
# ruff: noqa: PLC0415 - each process of an application loads this module, and uses little of it

from __future__ import annotations

import functools
import os
import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from enum import StrEnum
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Annotated, Any, Literal, Union, get_args, get_origin

if TYPE_CHECKING:
    from pathlib import Path

PREFIX = "RENDEZVOUS_"
DEFAULT_ENDPOINTS = "127.0.0.1:7600"
"""The node that a command calls if no flag or variable names one."""
VARIABLES = frozenset(
    {
        # The SDK
        *("AUTO", "AUTO_RULES", "ENDPOINTS", "REGION", "STRICT_NAMES", "TIMEOUT"),
        *("COOKIE_SECRET", "PIPELINE", "STANDALONE", "TLS_CA", "TLS_CERT", "TLS_KEY"),
        *("OBSERVE", "OBSERVE_PIPE", "OUTSIDE_REQUESTS", "PARENT_MARKERS", "REGISTER_ALL"),
        *("DISABLED", "METRICS"),
        # The command line
        *("CONFIG", "NO_COLOR", "OUTPUT", "QUIET"),
        # Nodes and monitors
        *("CLUSTER_ID", "COMPAT_MAIN_ADDRESS", "COMPAT_WORDS23_ADDRESS", "DATA_DIR"),
        *("DRAIN_TIMEOUT_S", "EARLY_RELEASE", "GRPC_ADDRESS", "GRPC_STREAMS_PER_CONNECTION_MAX"),
        *("GRPC_TLS_CERT", "GRPC_TLS_CLIENT_CA", "GRPC_TLS_KEY", "HTTP_ADDRESS", "INSECURE"),
        *("AUDIT_LOG", "AUDIT_LOG_BYTES_MAX", "AUTHORIZATION", "GRPC_TLS_CRL", "HTTP_TLS"),
        *("COMPAT_REGIONS", "COMPAT_ROLES", "COMPAT_SERVICES", "FRESH_FROM", "GRPC_SERVER"),
        *("QUOTA_CALLS_PER_S", "QUOTA_SUBSCRIPTIONS_MAX", "QUOTA_WAITS_MAX"),
        *("INSECURE_COMPAT", "INSECURE_HTTP", "INSECURE_RAFT"),
        *("JOIN", "LIMITS", "LOG_FORMAT", "LOG_LEVEL"),
        *("MEMBERS", "METRICS_NAMES_MAX", "NAME", "PARANOID", "RAFT_ADDRESS", "RAFT_TLS_CA"),
        *("RAFT_TLS_CERT", "RAFT_TLS_KEY", "READY_LAG_MAX", "REFLECTION", "TIMERS", "WATCH"),
        *("PREFERRED_LEADER_DELAY_S", "PREFERRED_LEADER_REGIONS"),
        # Gateways
        *("BATCH_DELAY_S",),
        # Replicas of an HTTP service
        *("APP_ADDRESS", "APP_INDEX_PATH", "APP_PORT", "APP_START_TIMEOUT_S", "APP_TEMPLATE"),
        *("APP_TIMEOUT_S", "BODY_BYTES_MAX", "HISTORY_BYTES_MAX", "IDEMPOTENCY_TTL_S"),
        *("LISTEN_ADDRESS", "READS", "RESTORE_COMMAND", "SNAPSHOT_COMMAND", "SNAPSHOT_DIRECTORY"),
        *("SNAPSHOT_EVERY", "UNCHECKED_PATHS", "ON_DIFFERENCE", "FORWARDED_HEADERS"),
        *("CHECK_LATE_WRITES",),
        # The project's own tests
        *("CRASH_POINTS", "REQUIRE_SERVERS"),
    }
)
"""The variables of all programs, without `PREFIX`. One shell often serves several of them."""
_OF_COMMAND = r"""(?x)
        ( DEMO | DEV | DOCTOR | INIT | RUN | VERSION | WATCH
        | BENCH_(CEILINGS|FAILOVER|GATEWAY|MEMORY|PATH|POST_NOTIFICATION|REPLICATE|SOCIAL)
        | BENCH_(HOOKS|IDLE|MARKERS|PLACEMENT|SIZING|STATE|THROUGHPUT|WAIT) | SCALE_(PLAN|RUN)
        | BRANCH_(CLOSE|REGISTER) | CERT_(CREATE|REVOKE|SHOW) | CHECK_(HEALTH|PERF)
        | CLUSTER_(ADD|CREATE|DIGEST|INIT|MEMBERS|RECOVER|REMOVE|STATUS|TRANSFER_LEADER)
        | DEBUG_BUNDLE | GATEWAY
        | MONITOR_(AUDIT|CLEAN|PROBE|RELEASE|RUN|SCHEMA)
        | REPLICATE
        | REQUEST_(CHECK|CLOSE|DEPENDENCIES|LIST|REGISTER|SHOW|WAIT)
        | SERVER_(REJOIN|RUN) | SERVICE_(FORGET|LIST) | SNAPSHOT_(INSPECT|RESTORE|SAVE|TAKE)
        | SHARD_(ADD|DRAIN|LIST|REMOVE)
        | WAL_(INSPECT|VERIFY)
        )_"""
"""Each flag of a command has a variable: `RENDEZVOUS_DEV_NODES`. The command line checks these."""
SYNONYMS = (
    ("postgres", "postgresql", "pg"),
    ("mysql", "mariadb"),
    ("mongodb", "mongo"),
    ("warning", "warn"),
)
FILE_BYTES_MAX = 16 * 1024 * 1024
"""Far more than any settings need. A larger file was given by mistake."""
DURATION_CHARACTERS_MAX = 200
"""Room for every unit in words. A duration also arrives over the network, in a hook's query."""

_BOOLEANS = {
    **dict.fromkeys(("true", "t", "yes", "y", "on", "1"), True),
    **dict.fromkeys(("false", "f", "no", "n", "off", "0"), False),
}
_MS_BY_UNIT = {
    **dict.fromkeys(("ms", "msec", "millisecond", "milliseconds"), 1),
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1_000),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60_000),
    **dict.fromkeys(("h", "hr", "hour", "hours"), 3_600_000),
    **dict.fromkeys(("d", "day", "days"), 86_400_000),
}
_NUMBER = r"[0-9]{1,20}(?:\.[0-9]{0,20})?|\.[0-9]{1,20}"
_DURATION_PART = rf"({_NUMBER})\s*([a-z]+)\s*"
_WORDS_FOR_SECONDS = frozenset(
    {"after", "s", "seconds", "timeout", "ttl", "age", "lifetime", "wait"}
)
_IN_BRACKETS = r"\[((?:[^\[\]]|\[[^\[\]]*\])*)\]"
_OF_KUBERNETES = re.compile(r"_SERVICE_(HOST$|PORT)|_PORT($|_\d)")
"""Kubernetes sets such variables in every pod, for a service whose name begins with ours."""


def read_text(file: Path | str) -> str:
    """Returns the text of a file in UTF-8.

    Raises:
        OSError: The file cannot be read.
        ValueError: It is too large, or has another encoding.
    """
    with open(os.path.expanduser(file), "rb") as stream:  # noqa: PTH111, PTH123 - without pathlib
        content = stream.read(FILE_BYTES_MAX + 1)
    if len(content) > FILE_BYTES_MAX:
        raise ValueError(f"is larger than {FILE_BYTES_MAX >> 20} MiB; is it the right file?")
    return decode_text(content)


def decode_text(content: bytes) -> str:
    """Returns the text in the bytes of a file. Raises `ValueError` unless they are UTF-8."""
    try:
        text = content.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise ValueError(f"line {line} is not UTF-8; save the file as UTF-8") from None
    if "\0" in text:  # valid in UTF-8, but no parser would name the cause
        raise ValueError("is not text in UTF-8; save the file as UTF-8")
    return re.sub(r"\r\n?", "\n", text)


def read_toml(file: Path | str) -> dict[str, Any]:
    """Returns the content of a TOML file. An error names its line, but never quotes it."""
    import tomllib

    text = read_text(file)
    try:
        return tomllib.loads(text)
    except RecursionError:
        raise ValueError("its lists or tables are nested too deeply") from None
    except tomllib.TOMLDecodeError as error:
        number = re.search(r"at line (\d+)", str(error))
        line = text.split("\n")[int(number[1]) - 1] if number else ""
        raise ValueError(f"{error}{_toml_advice(line)}") from None


def expand_path(path: str | os.PathLike[str]) -> Path:
    """Replaces a leading `~` by the home directory. A shell does that only for whole words."""
    from pathlib import Path

    return Path(os.path.expanduser(path))  # noqa: PTH111 - pathlib raises for an unknown user


Fingerprint = tuple[tuple[int, int, int, int] | None, ...]


def fingerprint(files: Iterable[Path]) -> Fingerprint:
    """Returns a value that changes when one of the files is written, replaced or removed."""
    return tuple(map(_stamp, files))


def _stamp(file: Path) -> tuple[int, int, int, int] | None:
    try:
        found = file.stat()
    except OSError:
        return None
    return found.st_mtime_ns, found.st_ctime_ns, found.st_size, found.st_ino


def parse_bool(text: str) -> bool:
    """Reads `true`, `yes`, `on` and `1`, or their opposites, in any letter case."""
    if (value := _BOOLEANS.get(text.strip().lower())) is None:
        raise ValueError(f"must be true or false, not {_hidden(text)!r}")
    return value


def parse_seconds(text: str) -> float:
    """Reads a duration such as `500ms` or `1m30s`. A number without a unit is in seconds."""
    return parse_duration(text, unit="s")


def parse_duration(text: str, *, unit: str) -> float:
    """Reads a duration. The result, and a number without a unit, are in `unit`, such as `ms`."""
    typed = text.strip().lower()
    if len(typed) > DURATION_CHARACTERS_MAX:
        raise ValueError(f"a text of {len(typed)} characters is not a duration such as 5s or 1m30s")
    if re.fullmatch(rf"\+?({_NUMBER})(e[+-]?[0-9]{{1,2}})?", typed.replace("_", "")):
        return float(typed)
    parts = re.findall(_DURATION_PART, typed)
    rest = re.sub(_DURATION_PART, "", typed)
    if not parts or rest or any(u not in _MS_BY_UNIT for _, u in parts):
        raise ValueError(f"{_hidden(text)!r} is not a duration such as 500ms, 5s or 1m30s")
    from decimal import Decimal

    return float(sum(Decimal(count) * _MS_BY_UNIT[u] for count, u in parts) / _MS_BY_UNIT[unit])


def parse_list(text: str) -> list[str]:
    """Reads `a, b` or `["a", "b"]`. A comma within a URL does not end it."""
    if is_quoted_list(text):
        import json
        import tomllib

        for parse in (json.loads, lambda array: tomllib.loads(f"list = {array}")["list"]):
            with suppress(ValueError, RecursionError):
                return [str(item) for item in parse(text)]
        raise ValueError('must be a list such as a,b or ["a", "b"]')
    if "," in text and (inner := re.fullmatch(_IN_BRACKETS, text.strip())):
        text = inner[1]  # a shell or systemd has removed the quotes
    # A password may have commas, and `hide_passwords` would not recognize its pieces.
    if "://" in text or _hidden(text) != text:
        from rendezvous_raft.base.settings.urls import NEXT_URL

        parts = re.split(rf"{NEXT_URL}|,\s*$", text)
    else:
        parts = text.split(",")
    return [part.strip() for part in parts if part.strip()]


def parse_endpoints(text: str) -> str:
    """Reads a list of nodes, and returns it as `host:port,host:port`."""
    if not (endpoints := parse_list(text)):
        raise ValueError("give at least one HOST:PORT")
    if _hidden(text) != text:
        raise ValueError("give HOST:PORT of Rendezvous nodes, not the URL of a datastore")
    return ",".join(endpoints)


def is_quoted_list(text: str) -> bool:
    """Returns whether a text begins like a list of JSON or TOML."""
    return bool(re.match(r"""\s*\[\s*["'\]]""", text))


def find_keyword(text: str, keywords: Collection[str]) -> str:
    """Returns the keyword that the text means, or the text if there is none.

    Letter case and surrounding spaces do not matter, `-` equals `_`, and `SYNONYMS` apply.
    """
    if text in keywords:
        return text
    known = {_folded(keyword): keyword for keyword in keywords}
    typed = _folded(text)
    synonyms = next((group for group in SYNONYMS if typed in group), ())
    return next((known[word] for word in (typed, *synonyms) if word in known), text)


def parse_keyword(text: str, keywords: Collection[str]) -> str:
    """Returns the keyword that the text means. See `find_keyword`."""
    if (keyword := find_keyword(text, keywords)) not in keywords:
        choices = " or ".join(f'"{one}"' for one in keywords)
        raise ValueError(f"must be {choices}, not {_hidden(text)!r}")
    return keyword


def with_known_keys(table: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
    """Returns a table whose keys are spelled like the names that they mean. Others stay."""
    found: dict[str, Any] = {}
    for key, value in table.items():
        name = find_keyword(str(key), names)
        if name in found:
            raise ValueError(f"{name}: is there twice, in different spellings; use one")
        found[name] = value
    return found


def convert(name: str, value: Any, annotation: Any) -> Any:
    """Turns the text of a setting into its declared type. Other values stay, and are not checked.

    The name says whether a number is a duration, and its unit: `rtt_max_ms`, `timeout`.
    """
    kind, arguments = get_origin(annotation) or annotation, get_args(annotation)
    if kind is Annotated:
        return convert(name, value, arguments[0])
    if kind in (Union, UnionType):
        kinds = [one for one in arguments if one is not NoneType]
        return convert(name, value, kinds[0]) if len(kinds) == 1 else value
    if kind is dict and arguments and isinstance(value, dict):
        return {key: convert(key, inner, arguments[1]) for key, inner in value.items()}
    if kind in (tuple, list, Sequence, Collection) and arguments:
        items = parse_list(value) if isinstance(value, str) else value
        if isinstance(items, list):
            return [convert(name, item, arguments[0]) for item in items]
    if kind is bool and isinstance(value, str | int):
        return parse_bool(str(value))
    is_path = isinstance(kind, type) and issubclass(kind, os.PathLike)
    if is_path and isinstance(value, str | os.PathLike):
        return expand_path(value)
    if not isinstance(value, str):
        return value
    if kind is Literal:
        return parse_keyword(value, [str(word) for word in arguments])
    if isinstance(kind, type) and issubclass(kind, StrEnum):
        return kind(parse_keyword(value, list(kind)))
    if kind in (int, float) and (unit := time_unit(name)):
        number = parse_duration(value, unit=unit)
        return int(number) if number.is_integer() else number
    return value


def time_unit(name: str) -> str:
    """Returns `ms` or `s` if a numeric setting of this name is a duration, and else nothing."""
    words = set(name.split("_"))
    return "ms" if "ms" in words else "s" if words & _WORDS_FOR_SECONDS else ""


def suggestion(typed: str, names: Iterable[str], prefix: str = "") -> str:
    """Returns the end of a message that offers the most similar name, if there is one."""
    import difflib

    similar = difflib.get_close_matches(typed, list(names), n=1, cutoff=0.7)
    return f"; did you mean {prefix}{similar[0]}?" if similar else ""


def is_switched_on(variable: str, environ: Mapping[str, str]) -> bool:
    """Returns whether a variable is true. A value that is neither true nor false gets a warning."""
    try:  # Docker's env files keep quotes.
        return parse_bool(environ.get(variable, "").strip().strip("\"'") or "false")
    except ValueError as error:
        _warn_once(f"{variable} is ignored: it {error}")
        return False


def warn_of_unknown_variables(
    variables: Iterable[str], of_flags: Collection[str] | None = None
) -> None:
    """Logs one warning for each `RENDEZVOUS_*` variable that no program reads.

    Args:
        variables: The names to check, such as `os.environ`.
        of_flags: The variables of flags, without `PREFIX`. With them, it checks only the variables
            that name a command. With None, it checks only the others.
    """
    known = VARIABLES.union(of_flags or ())
    for variable in variables:
        if not variable.startswith(PREFIX) or _OF_KUBERNETES.search(variable):
            continue
        name = variable.removeprefix(PREFIX)
        first, _, rest = name.partition("_")
        is_known = name.partition("__")[0] in known
        if is_known or bool(re.match(_OF_COMMAND, name)) == (of_flags is None):
            continue
        is_of_table = first in {"LIMITS", "TIMERS"}
        advice = suggestion(name.upper(), [f"{first}__{rest}"] if is_of_table else known, PREFIX)
        _warn_once(f"{variable} is ignored: Rendezvous has no such setting{advice}")


def _toml_advice(line: str) -> str:
    if line.startswith("```"):
        return "; remove the lines with ```"
    if re.search("[\u2018-\u201f]", line):
        return '; replace the typographic quotes by "'
    if re.search("[\u00a0\u200b\u202f]", line):
        return "; the line has a non-breaking or invisible space"
    if "\ufeff" in line:
        return "; remove the invisible byte order mark from this line"
    if "\\" in line:
        return "; put text with a backslash in single quotes"
    if re.fullmatch(r"[^=]*=[^\"'\[{]*", line):
        return '; TOML needs quotes around text, as in "5s", and true or false in lower case'
    return ""


@functools.lru_cache(maxsize=64)  # a destructor at the exit can read a variable, but not import
def _hidden(text: str) -> str:
    from rendezvous_raft.base.settings.urls import hide_passwords

    return hide_passwords(text)


def _folded(word: str) -> str:
    return word.strip().lower().replace("-", "_")


@functools.lru_cache(maxsize=1_000)
def _warn_once(message: str) -> None:
    import logging

    logging.getLogger(__name__).warning("%s", message)
