from __future__ import annotations

import store_logic  # first, because it starts the agents

# isort: split
from starlette import applications, responses, routing


def serve(request):
    action, key = request.path_params["action"], request.path_params["key"]
    if action == "stream":
        return responses.StreamingResponse(store_logic.stream(key))
    if action == "file":
        return responses.FileResponse("export.txt")
    return responses.PlainTextResponse(store_logic.ACTIONS[action](key))


app = applications.Starlette(routes=[routing.Route("/{action}/{key}", serve)])
