"""Decides the colour of each tile of the console, and what its banner says. Does no I/O.

A level is `ok`, `warn`, `bad` or `unknown`. Only what is known to be healthy is `ok`.
"""

from __future__ import annotations

from rendezvous_raft.cluster.node.overview import OVERDUE_LAG_S, UNMONITORED_LAG_S
from rendezvous_raft.cluster.server.console.advice import HEALTHY_OPEN_S, View
from rendezvous_raft.cluster.server.console.merging import LISTED_MAX

HEALTHY_ENTRIES_BEHIND = 1_000
_STATES = {"not_ready": ("bad", "✕ not ready"), "down": ("bad", "✕ DOWN")}


def with_levels(page: View) -> View:
    """Adds the levels and the banner to an overview, which has the name of the serving node."""
    shards = [
        shard | {"members": [one | _member_tile(one, shard) for one in shard["members"]]}
        for shard in page["shards"]
    ]
    places = [one | _place_tile(one, page) for one in page["places"]]
    page = page | {"shards": shards, "places": places}
    level, texts = _banner(page)
    return page | {"banner": {"level": level, "texts": texts}}


def _member_tile(member: View, shard: View) -> View:
    leads, lag, is_up = member["name"] == shard["leader"], member["lag"], member["health"] == "up"
    warnings = [*member["failures"], *member["warnings"]]
    level, state = _STATES.get(member["health"], ("unknown", "? unknown"))
    if is_up:
        level = "warn" if warnings or _is_behind(member) else "ok"
        state = "★ leader" if leads else "follower"
    progress = "lag unknown" if lag is None else f"lag {lag:,} {'entry' if lag == 1 else 'entries'}"
    facts = [
        is_up and (f"term {shard['term']}" if leads else progress),
        member["problem"],
        member["is_own"] and "this node",
        member["standing"] != "voter" and member["standing"],
    ]
    lines = [" · ".join(filter(None, facts)), *(f"▲ {text}" for text in warnings)]
    return {"level": level, "state": state, "lines": lines}


def _is_behind(member: View) -> bool:
    return member["health"] == "up" and (member["lag"] or 0) > HEALTHY_ENTRIES_BEHIND


def _place_tile(place: View, page: View) -> View:
    """Returns a tile's level and texts. The page shows `no_lag` if it has no lag to show."""
    no_lag = "nothing open" if page["is_lag_complete"] else "no lag seen"
    count = place["monitors"]
    none = "no monitor seen" if place["are_monitors_known"] else "monitors unknown"
    return {
        "level": _place_level(place, page),
        "no_lag": no_lag if place["is_lag_known"] else "? unknown",
        "watchers": f"{count:,} monitor{'' if count == 1 else 's'}" if count else none,
    }


def _place_level(place: View, page: View) -> str:
    lag_s = place["lag_s"] or 0
    if lag_s >= (OVERDUE_LAG_S if place["monitors"] else UNMONITORED_LAG_S):
        return "bad"
    if lag_s >= HEALTHY_OPEN_S:
        return "warn"
    is_known = place["monitors"] and place["is_lag_known"] and page["is_lag_complete"]
    return "ok" if is_known else "unknown"


def _banner(page: View) -> tuple[str, list[str]]:
    """Names what needs attention. With times, a screen reader would repeat it each second."""
    members = [one for shard in page["shards"] for one in shard["members"]]
    waits, places = page["waits"], page["places"]
    warnings = [f"{one['name']}: {text}" for one in members for text in one["warnings"]]
    lags = [
        f"\u2068{one['service']}\u2069 lags in {one['region'] or 'some region'}"
        for one in places
        if one["level"] == "warn"
    ]
    texts = [
        *page["problems"],
        *(f"{one['name']} is behind" for one in members if _is_behind(one)),
        *_few(warnings + page["warnings"], "{} warnings: see Members"),
        *_few(lags, "visibility lags in {} places"),
    ]
    oldest = waits["oldest"] if waits else []
    if oldest and oldest[0]["first"]["blocked_for_s"] >= HEALTHY_OPEN_S:
        texts.append(f"waits are blocked for more than {HEALTHY_OPEN_S:g} s")
    if texts:
        return "bad" if page["problems"] else "warn", texts
    unknown = []
    if count := sum(one["health"] == "unknown" for one in members):
        unknown.append(f"the state of {count} member{'' if count == 1 else 's'}")
    if page["has_more_places"] or any(one["level"] == "unknown" for one in places):
        unknown.append("monitors or lag of some services")
    if not waits or waits["missing"]:
        unknown.append("blocked waits" + (f" at {', '.join(waits['missing'])}" if waits else ""))
    fine = f"{page['name']} sees no problem"
    if unknown:
        return "unknown", [fine, f"unknown here: {'; '.join(unknown)}"]
    return "ok", [f"✓ {fine}"]


def _few(texts: list[str], many: str) -> list[str]:
    """Counts the texts if there are many. Members often have the same trouble."""
    return texts if len(texts) < LISTED_MAX else [many.format(len(texts))]
