"""Notices when a process starts to serve others, and wraps the application of its web server.

Each WSGI or ASGI server has one function that takes the application. After that function, the
application is replaced with a `_ServedApplication`, which runs each call in `ContextMiddleware`. So
the framework does not matter, and the request also spans the middleware around the framework.

Other servers, and the consumers of queues without hooks, get no request for their work. Their
process only stops being a script (`workload.note_server`), which lets its reads fall back. The
reads of a consumer also never give way (`workload.note_worker`). An import would be too early for
that, because a report imports the same modules as the application.

This module loads at the start of every process, and does without `patching/patcher.py`. That would
import the rest of Rendezvous together with the server, before gunicorn lets gevent patch Python.
"""
# ruff: noqa: PLC0415 - most processes never start a server

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from rendezvous_raft.instrument.patching.imports import after_import, forget

WEB_SERVERS = {
    "cheroot.server:HTTPServer.prepare": "wsgi_app",
    "daphne.server:Server.__init__": "application",
    "eventlet.wsgi:Server.__init__": "app",
    "gevent.pywsgi:WSGIServer.__init__": "application",
    "granian._internal:load_target": "",
    "gunicorn.workers.base:Worker.load_wsgi": "wsgi",
    "gunicorn.workers.gasgi:ASGIWorker.load_wsgi": "asgi",
    "hypercorn.app_wrappers:ASGIWrapper.__init__": "app",
    "hypercorn.app_wrappers:WSGIWrapper.__init__": "app",
    "tornado.wsgi:WSGIContainer.__init__": "wsgi_application",
    "uvicorn.config:Config.load": "loaded_app",
    "waitress.server:BaseWSGIServer.__init__": "application",
    "werkzeug.serving:BaseWSGIServer.__init__": "app",
    "wsgiref.simple_server:WSGIServer.set_app": "application",
}
"""The functions that take an application, and the attribute in which each of them leaves it. Empty:
the function returns the application."""
OTHER_SERVERS = (
    "aiohttp.web_server:Server.__init__",
    "robyn:Robyn.start",
    "sanic.server.protocols.base_protocol:SanicProtocol.__init__",
    "tornado.httpserver:HTTPServer.initialize",
    "twisted.web.server:Site.__init__",
)
"""The functions with which web servers start that are neither WSGI nor ASGI."""
CONSUMERS = (
    "apscheduler.schedulers.base:BaseScheduler.start",
    "azure.servicebus._servicebus_client:ServiceBusClient.get_queue_receiver",
    "azure.servicebus._servicebus_client:ServiceBusClient.get_subscription_receiver",
    "background_task.tasks:Tasks.run_next_task",
    "dbos._dbos:DBOS.launch",
    "django_q.worker:worker",
    "docket.worker:Worker.__init__",
    "faststream._internal.application:Application._startup",
    "google.cloud.pubsub_v1.subscriber.client:Client.subscribe",
    "hatchet_sdk.worker.worker:Worker.start",
    "kafka.consumer.group:KafkaConsumer.__init__",
    "kombu.mixins:ConsumerMixin.run",
    "nats.aio.client:Client.subscribe",
    "paho.mqtt.client:Client.subscribe",
    "pgqueuer.core.qm:QueueManager.run",
    "pika.channel:Channel.basic_consume",
    "pika.channel:Channel.basic_get",
    "procrastinate.worker:Worker.run",
    "pymongo.asynchronous.change_stream:AsyncChangeStream.__init__",
    "pymongo.synchronous.change_stream:ChangeStream.__init__",
    "redis.asyncio.client:PubSub.listen",
    "redis.asyncio.client:PubSub.run",
    "redis.client:PubSub.listen",
    "redis.client:PubSub.run_in_thread",
    "saq.worker:Worker.start",
    "schedule:Scheduler.run_pending",
    "streaq.worker:Worker.run_async",
    "taskiq.receiver.receiver:Receiver.listen",
    "tasktiger.worker:Worker.run",
    "temporalio.worker._worker:Worker.run",
)
"""The functions with which queues and schedulers without hooks start to hand out work."""
_GUNICORN_WSGI = frozenset(f"gunicorn.workers.{one}" for one in ("base_async", "gthread", "sync"))
"""The modules of the workers that call `Worker.wsgi` themselves. Any other worker hands that object
to another server, such as uvicorn or aiohttp, which looks at its type."""

Function = Callable[..., Any]

_undo: list[Callable[[], object]] = []
"""The steps that take back `watch`."""


def watch() -> None:
    """Hooks each of the functions above after its import. Calling it again has no effect."""
    if _undo:
        return
    hooks: dict[str, Function] = dict.fromkeys(OTHER_SERVERS, _start_server)
    hooks |= dict.fromkeys(CONSUMERS, _start_worker)
    hooks |= {place: partial(_take_application, name) for place, name in WEB_SERVERS.items()}
    for place, hook in hooks.items():
        patch = partial(_patch, place, hook)
        _undo.append(partial(forget, patch))
        after_import(place.partition(":")[0], patch)


def unwatch() -> None:
    """Restores the functions. A server that has started keeps its middleware."""
    while _undo:
        _undo.pop()()


class _ServedApplication:
    """Stands in for an application, whose attributes the server's own hooks may still use.

    Only a call shows the protocol: Granian takes WSGI, ASGI and its own RSGI in the same way.
    """

    def __init__(self, application: Function) -> None:
        from rendezvous_raft.propagation import asgi, wsgi

        self.__wrapped__ = application
        self._as_wsgi = wsgi.ContextMiddleware(application)
        self._as_asgi = asgi.ContextMiddleware(application)

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __call__(self, *arguments: Any, **options: Any) -> Any:
        match arguments:
            case (dict(), _):
                return self._as_wsgi(*arguments)
            case (_, _, _) | ():  # Daphne names the arguments.
                return self._as_asgi(*arguments, **options)
        return self.__wrapped__(*arguments, **options)


def _patch(place: str, hook: Function) -> None:
    """Replaces a function with `hook(original, *arguments)`, if the module has that function.

    The application may have a module of the same name, such as `schedule`.
    """
    from rendezvous_raft.instrument.patching.function_proxy import looking_like

    module, _, path = place.partition(":")
    kind, _, name = path.rpartition(".")
    owner = getattr(sys.modules[module], kind, None) if kind else sys.modules[module]
    if (original := getattr(owner, "__dict__", {}).get(name)) is None:
        return
    # A class method is only a function once it is bound.
    function = original.__func__ if isinstance(original, classmethod) else original
    patch: Any = looking_like(function, partial(hook, function))
    patch = classmethod(patch) if isinstance(original, classmethod) else patch

    def restore() -> None:
        if vars(owner).get(name) is patch:  # Another library may have wrapped it since.
            setattr(owner, name, original)

    setattr(owner, name, patch)
    _undo.append(restore)


def _start_server(original: Function, /, *arguments: Any, **options: Any) -> Any:
    from rendezvous_raft.context import workload

    workload.note_server(hides_calls=True)
    return original(*arguments, **options)


def _start_worker(original: Function, /, *arguments: Any, **options: Any) -> Any:
    from rendezvous_raft.context import workload

    workload.note_worker()
    return original(*arguments, **options)


def _take_application(name: str, original: Function, /, *arguments: Any, **options: Any) -> Any:
    # The server goes first. It may import the application, which may have to patch Python first.
    result = original(*arguments, **options)
    if not name:
        return _served(result)
    server = arguments[0]
    modules = (kind.__module__ for kind in type(server).__mro__)
    is_for_another_server = name == "wsgi" and _GUNICORN_WSGI.isdisjoint(modules)
    if not is_for_another_server and callable(application := getattr(server, name, None)):
        setattr(server, name, _served(application))
    return result


def _served(application: Function) -> Function:
    """Returns what a server should call in place of an application."""
    from rendezvous_raft.context import workload

    # Under `rendezvous run`, this import loads the rules of `[[receive]]`.
    from rendezvous_raft.propagation import nested_applications

    workload.note_server(hides_calls=not nested_applications.has_rules())
    if isinstance(application, _ServedApplication) or not nested_applications.has_rules():
        return application
    return _ServedApplication(application)
