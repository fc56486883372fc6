"""One application in many frameworks. A POST writes its path, and a GET reads it from a replica.

The name of an attribute selects the framework, as in `any_framework:falcon`. Run as a program, the
file starts the server that its first argument names.
"""

from __future__ import annotations

import os
import sys

import redis

primary, replica = (redis.Redis("127.0.0.1", int(one)) for one in os.environ["PORTS"].split())


def answer(method, path):
    if method == "POST":
        primary.set(path, "found")
        return b"saved"
    return replica.get(path) or b"missed"


def wsgi(environ, start_response):
    start_response("200 OK", [("Content-Type", "text/plain")])
    return [answer(environ["REQUEST_METHOD"], environ["PATH_INFO"])]


async def asgi(scope, receive, send):
    if scope["type"] == "lifespan":
        await receive()
        await send({"type": "lifespan.startup.complete"})
        await receive()
        await send({"type": "lifespan.shutdown.complete"})
    elif scope["type"] == "websocket":
        await receive()
        await send({"type": "websocket.accept"})
        await send({"type": "websocket.send", "bytes": answer("GET", scope["path"])})
        await send({"type": "websocket.close"})
    else:
        body = answer(scope["method"], scope["path"])
        headers = [(b"content-length", b"%d" % len(body))]
        await send({"type": "http.response.start", "status": 200, "headers": headers})
        await send({"type": "http.response.body", "body": body})


def make_wrapped():
    from rendezvous_raft.propagation.wsgi import ContextMiddleware

    return ContextMiddleware(wsgi)


def make_bottle():
    import bottle

    app = bottle.Bottle()
    app.route("/<key>", ["GET", "POST"], lambda key: answer(bottle.request.method, f"/{key}"))
    return app


def make_falcon():
    import falcon

    def sink(request, response):
        response.data = answer(request.method, request.path)

    app = falcon.App()
    app.add_sink(sink)
    return app


def make_litestar():
    import litestar

    async def view(scope: dict) -> bytes:
        return answer(scope["method"], scope["path"])

    route = litestar.route("/{key:str}", http_method=["GET", "POST"], status_code=200)
    return litestar.Litestar([route(view)])


def make_quart():
    import quart

    app = quart.Quart(__name__)

    @app.route("/<key>", methods=["GET", "POST"])
    async def view(key):
        return answer(quart.request.method, f"/{key}")

    return app


def make_aiohttp():
    from aiohttp import web

    async def view(request):
        return web.Response(body=answer(request.method, request.path))

    app = web.Application()
    app.router.add_route("*", "/{key}", view)
    return app


def make_channels():
    from django.conf import settings

    settings.configure()
    from channels.generic.websocket import WebsocketConsumer
    from channels.routing import ProtocolTypeRouter

    class Reader(WebsocketConsumer):
        def connect(self):
            self.accept()
            self.send(bytes_data=answer("GET", self.scope["path"]))

    return ProtocolTypeRouter({"http": asgi, "websocket": Reader.as_asgi()})


def __getattr__(name):
    if f"make_{name}" not in globals():
        raise AttributeError(name)
    return globals()[f"make_{name}"]()


def serve_wsgiref(address):
    from wsgiref.simple_server import make_server

    make_server(*address, wsgi).serve_forever()


def serve_werkzeug(address):
    from werkzeug.serving import run_simple

    run_simple(*address, wsgi)


def serve_gevent(address):
    from gevent.pywsgi import WSGIServer

    WSGIServer(address, wsgi).serve_forever()


def serve_eventlet(address):
    import eventlet.wsgi

    eventlet.wsgi.server(eventlet.listen(address), wsgi)


def serve_aiohttp(address):
    import uvloop
    from aiohttp import web

    web.run_app(make_aiohttp(), host=address[0], port=address[1], loop=uvloop.new_event_loop())


def serve_tornado(address):
    from tornado import ioloop, web

    class View(web.RequestHandler):
        def get(self):
            self.write(answer(self.request.method, self.request.path))

        post = get

    web.Application([(".*", View)]).listen(address[1], address[0])
    ioloop.IOLoop.current().start()


if __name__ == "__main__":
    globals()[f"serve_{sys.argv[1]}"](("127.0.0.1", int(sys.argv[2])))
