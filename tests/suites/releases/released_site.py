"""A site with Flask that `rendezvous run` instruments. Every SDK from 60db8ccb on must run it.

Usage: released_site.py DATASTORE URL. Each line of standard input is a call in JSON: the method
and the headers. Each line of standard output is its result.
"""

from __future__ import annotations

import json
import sys
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import flask

import rendezvous_raft as rv
from rendezvous_raft.client.evidence import reads_without_evidence

DATASTORE, URL = sys.argv[1:]
site = flask.Flask("notes")


def sql(write):
    if DATASTORE == "postgres":
        import psycopg

        connection = psycopg.connect(URL, autocommit=True)
    else:
        import pymysql

        url = urlsplit(URL)
        place = {"host": url.hostname, "port": url.port, "database": url.path[1:]}
        connection = pymysql.connect(**place, user=url.username, autocommit=True)
    with closing(connection), connection.cursor() as cursor:
        if write:
            cursor.execute("INSERT INTO posts VALUES (%s, 'text')", [f"{write}-alone"])
            cursor.execute("BEGIN")
            cursor.execute("INSERT INTO posts VALUES (%s, 'text')", [f"{write}-together"])
            cursor.execute("COMMIT")
            return []
        cursor.execute("SELECT id FROM posts WHERE id LIKE 'note%'")
        return [name for (name,) in cursor.fetchall()]


def redis(write):
    from redis import Redis

    with Redis.from_url(URL, decode_responses=True) as server:
        if write:
            server.set(f"{write}-alone", "text")
            server.pipeline().set(f"{write}-together", "text").execute()
            return []
        return server.keys("note*")


def mongodb(write):
    from pymongo import MongoClient

    with MongoClient(URL, directConnection=True, w=1) as client:
        notes = client.blog.notes
        if write:
            notes.insert_one({"_id": f"{write}-alone"})
            with client.start_session() as session, session.start_transaction():
                notes.insert_one({"_id": f"{write}-together"}, session=session)
            return []
        return [note["_id"] for note in notes.find()]


@site.route("/", methods=["GET", "POST"])
def serve():
    """Writes two notes, one of them in a transaction, or returns the names of all notes."""
    use = {"redis": redis, "mongodb": mongodb}.get(DATASTORE, sql)
    try:
        notes = use(flask.request.headers["Note"] if flask.request.method == "POST" else None)
    except rv.RendezvousError:
        return {"refused": True}
    return {"notes": sorted(notes), "context": rv.current_context().encode()}


def counted():
    """Returns how many reads may have missed the writes that their call names."""
    return sum(n for reason, n in reads_without_evidence().items() if reason != "own_writes")


if __name__ == "__main__":
    assert Path(rv.__file__).parent.parent.samefile(Path.cwd()), "another SDK runs"
    for line in sys.stdin:
        method, headers = json.loads(line)
        before = counted()
        response = site.test_client(use_cookies=False).open(method=method, headers=headers)
        result = {
            **response.json,
            "cookie": response.headers.get("Set-Cookie", "").partition(";")[0],
            "cookies": [one.partition(";")[0] for one in response.headers.getlist("Set-Cookie")],
            "token": response.headers.get("rendezvous-token"),
            "counted": counted() > before,
        }
        sys.stdout.write(json.dumps(result) + "\n")
        sys.stdout.flush()
