"""Users of Redis with the rights that the manual names. Only `default` is an administrator."""

from __future__ import annotations

APPLICATION = "~* &* +@all -@admin -@dangerous +info"
MONITOR = "~rendezvous:* +mget +xread +scan +info"


def user_options(more_rights=""):
    """Returns options of redis-server that create the users `app` and `monitor`."""
    users = {"app": f"{APPLICATION} {more_rights}", "monitor": MONITOR}
    lines = (f"--user {name} on nopass {rights}" for name, rights in users.items())
    return tuple(" ".join(lines).split())


def as_user(name, url):
    return url.replace("//", f"//{name}:any@")
