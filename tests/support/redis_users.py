"""Users of Redis with the rights that the manual names. Only `default` is an administrator."""

from __future__ import annotations

APPLICATION = "~* &* +@all -@admin -@dangerous +info"
MONITOR = "~rendezvous:* +mget +xread +scan +info"
WRITER = "~rendezvous:* +set +mget +info +time +zadd +zrangebyscore +zrem +del"


def user_options(more_rights=""):
    """Returns options of redis-server that create the users `app`, `monitor` and `writer`."""
    users = {"app": f"{APPLICATION} {more_rights}", "monitor": MONITOR, "writer": WRITER}
    lines = (f"--user {name} on nopass {rights}" for name, rights in users.items())
    return tuple(" ".join(lines).split())


def as_user(name, url):
    return url.replace("//", f"//{name}:any@")
