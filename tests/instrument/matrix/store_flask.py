from __future__ import annotations

import store_logic  # first, because it starts the agents

# isort: split
import flask

app = flask.Flask("store")


@app.get("/<action>/<key>")
def serve(action, key):
    if action == "stream":
        return store_logic.stream(key)
    if action == "file":
        return flask.send_file(store_logic.Export(), "text/plain")
    return store_logic.ACTIONS[action](key)
