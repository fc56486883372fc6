from __future__ import annotations

import store_logic  # first, because it starts the agents

# isort: split
from django import http, urls
from django.core.wsgi import get_wsgi_application


def serve(_, action, key):
    if action == "stream":
        return http.StreamingHttpResponse(store_logic.stream(key))
    if action == "file":
        return http.FileResponse(store_logic.Export())
    return http.HttpResponse(store_logic.ACTIONS[action](key))


urlpatterns = [urls.path("<action>/<key>", serve)]
app = get_wsgi_application()
