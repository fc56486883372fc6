from __future__ import annotations

import os

import store_logic  # first, because it starts the agents

# isort: split
import celery

if store_logic.AGENT == "OpenTelemetry" and "OTEL_PYTHON_DISABLED_INSTRUMENTATIONS" in os.environ:
    from opentelemetry.instrumentation.celery import CeleryInstrumentor

    CeleryInstrumentor().instrument()

app = celery.Celery("store", broker=f"redis://127.0.0.1:{os.environ['STORE_PORTS'].split()[2]}")
app.conf.task_default_queue = os.environ["STORE_QUEUE"]


@app.task(name="serve")
def serve(action, key, reply_to):
    try:
        answer = store_logic.ACTIONS[action](key)
    except Exception as error:  # noqa: BLE001 - the test shows it
        answer = repr(error)
    store_logic.notes.rpush(reply_to, answer)
