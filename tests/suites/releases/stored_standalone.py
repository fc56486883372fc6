"""Records what a release writes without a cluster.

That is the rules file of `init`, the data with its markers, counters, origin and horizon, and the
contexts, the cookie and the token that name the markers.
"""

from __future__ import annotations

import asyncio
import json
import re
from urllib.parse import urlsplit

from stored_markers import STORES, create_tables, dump, schema_of, site_with, url_of, write_notes
from support.released import PATIENCE_S


def with_values(rules, **values):
    """Returns the text of a rules file with other values in some of its lines."""
    for name, value in values.items():
        rules, count = re.subn(rf"(?m)^{name} = .*", f"{name} = {value}", rules)
        assert count == 1
    return rules


def ports_of(store):
    """Returns the ports of the primary and the replica."""
    return [urlsplit(url_of(store, region)).port for region in store.regions]


def rules_for(store, written):
    """Returns recorded rules, whose `pairs` name the servers of this store."""
    ports = dict(zip(written.get("ports", ()), ports_of(store), strict=False))
    return re.sub(r"(?<=127.0.0.1:)\d+", lambda port: str(ports[int(port[0])]), written["rules"])


async def record(version, directory, target):
    """Sets each datastore up with `init --standalone`, and lets the site write to it."""
    contents = {}
    for name, kind in STORES.items():
        (files := directory / name).mkdir(parents=True)
        async with kind(files, one_way_s=0) as store:
            contents[name] = await asyncio.to_thread(_record_writes, version, store)
    (target / "standalone.json").write_text(json.dumps(contents, indent=1) + "\n")


def _record_writes(version, store):
    create_tables(store, "")
    urls = [url_of(store, region) + "/blog" * (store.name == "mongodb") for region in ("eu", "us")]
    init = ["init", "--standalone", "--apply-schema", "--service", "notes", *urls]
    with version.python("-m", "rendezvous_raft", *init) as process:
        assert process.wait(PATIENCE_S) == 0
    file = version.tree / "rendezvous-rules.toml"
    rules = file.read_text()
    file.write_text(with_values(rules, cookie_max_age=10**9))  # so the stored token stays valid
    with site_with(version, store, "eu", file) as call:
        carriers = write_notes(call) | {"ports": ports_of(store)}
    file.unlink()
    return {"rules": rules, "schema": schema_of(version, store), "data": dump(store), **carriers}
