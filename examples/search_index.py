"""A search page that waits until a worker has indexed the post that its user has just written.

Run each command in its own terminal, the last three in `examples`. The last one writes a post, and
follows the redirect:

    rendezvous dev
    rendezvous run --rules search_index.toml celery --app search_index.queue worker
    rendezvous run --rules search_index.toml flask --app search_index run
    curl --location --cookie "" --data text=hello http://127.0.0.1:5000/posts
"""

import sqlite3
import tempfile
import time
from contextlib import closing
from pathlib import Path

from celery import Celery
from flask import Flask, redirect, request, url_for
from werkzeug import Response

from rendezvous_raft.instrument import Work

indexing = Work("search-index", timeout=20, on_timeout="proceed")
app = Flask("posts")

# A directory takes the place of a message broker, and SQLite that of a search engine.
directory = Path(tempfile.gettempdir(), "rendezvous-search-example")
(directory / "queue").mkdir(parents=True, exist_ok=True)
queue = Celery("posts", broker="filesystem://")
folders = ["data_folder_in", "data_folder_out", "control_folder"]
queue.conf.broker_transport_options = dict.fromkeys(folders, str(directory / "queue"))


def in_index(statement: str, text: str) -> list[str]:
    """Runs a statement in the search engine."""
    with closing(sqlite3.connect(directory / "index.db", isolation_level=None)) as index:
        index.execute("CREATE TABLE IF NOT EXISTS posts (text)")
        return [row[0] for row in index.execute(statement, [text])]


@queue.task(name="add_to_index")
@indexing.performed()
def add_to_index(text: str) -> None:
    """Indexes a post, which takes a while."""
    time.sleep(1)
    in_index("INSERT INTO posts VALUES (?)", text)


@app.post("/posts")
def publish() -> Response:
    """Sends a post to the worker, and the browser to the search for it."""
    with indexing.expected():
        add_to_index.delay(request.form["text"])
    return redirect(url_for("search", text=request.form["text"]), 303)


@app.get("/search")
def search() -> dict[str, object]:
    """Finds posts. Only a user with a post that is not indexed yet has to wait."""
    with indexing.awaited() as is_current:
        posts = in_index("SELECT text FROM posts WHERE instr(text, ?)", request.args["text"])
    return {"posts": posts, "is_current": is_current}
