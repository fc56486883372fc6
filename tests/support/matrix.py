"""The servers and agents that test_server_matrix.py combines, and the manual's table of them."""

from __future__ import annotations

from dataclasses import dataclass

AGENTS = ("no agent", "OpenTelemetry", "Datadog", "Sentry")
_GUNICORN = "gunicorn --bind fd://{fd} --timeout 120 --no-control-socket"
_CELERY = "celery -A store_celery worker --without-mingle --without-gossip -c 2 --pool"


@dataclass(frozen=True)
class Server:
    """A web server or a task worker, with the command that starts the test's application."""

    name: str
    framework: str
    command: str
    uses_sendfile: bool = False


SERVERS = (
    Server("gunicorn, sync", "Django", f"{_GUNICORN} -w 2 store_django:app", True),
    Server("gunicorn, gthread", "Flask", f"{_GUNICORN} --threads 3 store_flask:app", True),
    Server("gunicorn, gevent", "Flask", f"{_GUNICORN} -k gevent store_flask:app"),
    Server(
        "gunicorn, gevent, preload", "Flask", f"{_GUNICORN} -k gevent --preload store_flask:app"
    ),
    Server(
        "uWSGI",
        "Flask",
        "uwsgi --http-socket fd://{fd} --master --processes 2 --offload-threads 1"
        " --socket-timeout 120 --need-app --virtualenv {prefix} --module store_flask:app",
        True,
    ),
    Server("uvicorn", "Starlette", "uvicorn --fd {fd} store_starlette:app"),
    Server("Celery, prefork", "tasks", f"{_CELERY} prefork"),
    Server("Celery, gevent", "tasks", f"{_CELERY} gevent"),
    Server("Celery, eventlet", "tasks", f"{_CELERY} eventlet"),
)


@dataclass(frozen=True)
class Cell:
    """One combination that the test runs."""

    server: Server
    agent: str
    has_cluster: bool
    is_ours_first: bool

    def __str__(self) -> str:
        mode = "cluster" if self.has_cluster else "standalone"
        return "-".join([*self.server.name.split(", "), self.agent.replace(" ", "_"), mode])


CELLS = [
    # Each pair of a server and an agent runs in both modes, and in both orders.
    Cell(server, agent, has_cluster, is_ours_first=has_cluster == bool(row % 2))
    for row, server in enumerate(SERVERS)
    for agent in AGENTS
    for has_cluster in (False, True)
]


def table() -> str:
    """Returns the table of docs/servers-and-agents.md."""
    head = ["server", "tested with", *AGENTS, "`sendfile`"]
    lines = [f"| {' | '.join(head)} |", "|---" * len(head) + "|"]
    for server in SERVERS:
        tested = {cell.agent for cell in CELLS if cell.server is server}
        marks = ["yes" if agent in tested else "no" for agent in AGENTS]
        row = [server.name, server.framework, *marks, "yes" if server.uses_sendfile else "-"]
        lines.append(f"| {' | '.join(row)} |")
    return "\n".join(lines)
