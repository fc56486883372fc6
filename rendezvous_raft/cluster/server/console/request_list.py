"""Merges a page of each shard into one page of the console's list, newest first. Does no I/O.

Each shard has its own order and its own positions. So the token of a merged page names a position
for each shard, as in `home:812,s2:77`. A shard that the token lacks begins at its newest request.
"""

from __future__ import annotations

import heapq
from collections.abc import Mapping

from rendezvous_raft import errors
from rendezvous_raft.cluster.node.names import nearest
from rendezvous_raft.cluster.server.console.advice import View

PAGE_SIZE = 20
"""Requests on one page."""
END = "1"
"""The position before which a shard has no request."""


def positions_of(token: str) -> dict[str, str]:
    """Returns the position of each shard in a token. The node that lists checks the position."""
    parts = [part.partition(":") for part in token.split(",") if token]
    if not all(position for _, _, position in parts):
        raise errors.InvalidArgument.for_field("page_token", "must be from an earlier page")
    return {shard: position for shard, _, position in parts}


def merged_page(
    pages: Mapping[str, View], problems: Mapping[str, str], *, service: str, token: str
) -> View:
    """Returns the newest requests of the pages, and the token for the older ones.

    Args:
        pages: The page of each shard that has answered.
        problems: For each shard whose requests may be missing, the reason.
        service: The service of the filter.
        token: The token for which the shards were asked.
    """
    unread = {
        shard: [
            {**one, "shard": shard, "age_ms": page["now_ms"] - one["registered_at_ms"]}
            for one in page["requests"]
        ]
        for shard, page in pages.items()
    }
    # Merging keeps the order of each shard, also where the clocks of its nodes differ.
    merged = list(heapq.merge(*unread.values(), key=lambda one: -one["registered_at_ms"]))
    shown = []
    for request in merged[:PAGE_SIZE]:
        # The next page of a shard may begin with a newer request than this one.
        if any(not unread[shard] and page["next_position"] for shard, page in pages.items()):
            break
        shown.append(unread[request["shard"]].pop(0))
    following = {
        shard: str(rest[0]["position"] + 1 if rest else pages[shard]["next_position"] or END)
        for shard, rest in unread.items()
    }
    has_more = any(position != END for position in following.values())
    parts = (f"{shard}:{at}" for shard, at in (positions_of(token) | following).items())
    is_unknown = not problems and all(page["is_service_unknown"] for page in pages.values())
    similar = (page["nearest_service"] for page in pages.values())
    return {
        "requests": shown,
        "next_page_token": ",".join(parts) if has_more else "",
        "problems": problems,
        "is_service_unknown": is_unknown,
        "nearest_service": nearest(service, similar) if is_unknown else "",
    }
