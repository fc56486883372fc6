"""The kinds of work. Each is a coroutine function that runs a stream of work in an `Application`.

A stream has 20 pieces: two a second for 7 s, and then one every 20 s for two minutes.
"""

from __future__ import annotations

import asyncio
import ssl
from contextlib import contextmanager, suppress
from contextvars import Context
from functools import partial

import httpx
import pytest
from outcome_servers import ANSWER_S, elapsed_s
from support.browsers import PAGE_HEADERS
from support.generated_rules import generated_file

from chaos.benches.virtual_time import advance
from rendezvous_raft.context import CONTEXT_HEADER, Session, current_session, use_session, workload
from rendezvous_raft.context.deadline import timeout_headers
from rendezvous_raft.instrument.propagate import ContextInstrumentor, Propagation
from rendezvous_raft.instrument.request.incoming import new_request, new_request_id
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.propagation import context_headers, signatures, update_context
from rendezvous_raft.propagation.cookie import TOKEN_HEADER
from rendezvous_raft.tracking.read_source import Snapshot
from rendezvous_raft.tracking.script_session import ScriptSession

TIMES_S = (*(n / 2 for n in range(14)), *range(20, 140, 20))
BUSY_S = tuple(range(120))
RUSH_S = tuple(n / 3 for n in range(24))
"""The times of the work that competes with bystanders."""
VISITS_S = tuple(n * 0.55 for n in range(20))
OLD_ROW = "an old row"
API_HEADERS = {"accept": "application/json", "authorization": "Bearer 1234"}


async def stream(piece, times_s=TIMES_S):
    """Starts each piece at its time, whether or not the earlier ones have ended."""

    async def at(time_s):
        await advance(time_s - elapsed_s())
        await piece()

    await asyncio.gather(*map(at, times_s))


async def in_turn(piece, times_s=TIMES_S, workers=1):
    """Runs the pieces of a queue. `piece` is called on time, and returns the queued part."""
    free = asyncio.Semaphore(workers)

    async def queued():
        job = piece()
        async with free:
            await job

    await stream(queued, times_s)


def worst(outcomes):
    return max(outcomes, key=["fresh", "own", "counted", "silent", "failed"].index)


# Pages


async def page(app, steps, cookies=None, headers=PAGE_HEADERS, method="GET"):
    """Serves a page, by default to a browser. Returns the result of its steps, and the response."""
    results = []

    async def handler(respond):
        results.append(await steps())
        await respond()

    response = await app.serve(handler, headers, cookies, method)
    return results[0], response


async def save(app):
    return app.write()


def write_of_another(app):
    """Returns a new row, which the context of the current request does not name."""
    with use_session(new_request()):
        app.rows_of_others.add(row := app.write())
    return row


async def write_and_read(app):
    return await app.read(app.write())


async def next_pages(app, *, after_s, pages=1, reads=1, writes=False):
    """A user saves something, and then opens pages. The cookie names the write."""

    async def show(row):
        outcomes = [await app.read(row) for _ in range(reads)]
        return worst([*outcomes, await write_and_read(app)] if writes else outcomes)

    async def piece():
        row, _ = await page(app, partial(save, app), cookies := {}, method="POST")
        for _ in range(pages):
            await advance(after_s)
            due_s = elapsed_s()
            app.note((await page(app, partial(show, row), cookies))[0], due_s)

    await stream(piece, TIMES_S[::pages])


async def bystander(app, *, threads=None):
    """Visitors who have written nothing share the process with the pages of writers."""
    free, app.is_async = asyncio.Semaphore(threads or 1_000), not threads

    async def writer():
        row, _ = await page(app, partial(save, app), cookies := {}, method="POST")
        await advance(2.5)
        async with free:
            await page(app, partial(app.read, row), cookies)
        async with free:
            await page(app, partial(write_and_read, app), method="POST")

    async def visitor():
        due_s = elapsed_s()
        async with free:
            app.note((await page(app, partial(app.read, OLD_ROW)))[0], due_s)

    await asyncio.gather(stream(writer, RUSH_S), stream(visitor, VISITS_S))


async def fresh_read(app):
    """Another user has just written, so no context names the write."""

    async def steps(row):
        with use_session(current_session().fresh_from_now()):
            return await app.read(row)

    async def piece():
        due_s, row = elapsed_s(), write_of_another(app)
        app.note((await page(app, partial(steps, row)))[0], due_s)

    await stream(piece)


async def steps_of_page(app, steps, **request):
    """Serves pages that run `steps(app)`."""

    async def piece():
        due_s = elapsed_s()
        app.note((await page(app, partial(steps, app), **request))[0], due_s)

    await stream(piece)


async def read_old_row(app):
    app.write()
    return await app.read(OLD_ROW)


async def read_before_commit(app):
    row, commit = app.begin()
    outcome = await app.read(row)
    commit()
    return outcome


async def read_in_snapshot(app, *, writes_between):
    """Reads twice at REPEATABLE READ."""
    snapshot, row = Snapshot(), app.write()
    first = await app.read(row, snapshot=snapshot)
    return worst([first, await app.read(app.write() if writes_between else row, snapshot=snapshot)])


async def read_unnamed_write(app, *, queries=1):
    """Reads a write that the request's context does not name."""
    row = write_of_another(app)
    return worst([await app.read(row) for _ in range(queries)])


async def read_freshly(app, **options):
    row = write_of_another(app)
    with use_session(current_session().fresh_from_now()):
        await advance(ANSWER_S)  # A checkpoint serves only the blocks that began before it.
        return worst([await app.read(row, **options) for _ in range(3)])


async def read_freshly_in_snapshot(app):
    return await read_freshly(app, snapshot=Snapshot())


async def after_lost_response(app):
    """A called service has written, and a proxy has damaged the context in its response."""
    update_context({CONTEXT_HEADER: "damaged"})
    return await read_unnamed_write(app, queries=3)


async def after_another_write(app, method="GET"):
    """A page reads a row that another user has just changed, and would save what it has read.

    That is also the page of a user whose browser has not sent the cookie, as on another host name.
    """

    async def piece():
        due_s, row = elapsed_s(), write_of_another(app)
        app.note((await page(app, partial(app.read, row), method=method))[0], due_s)

    await stream(piece)


async def read_after_news(app, hear):
    """A page reads, and then hears of a newer row. Only the second read counts."""
    await app.read(OLD_ROW)
    row = write_of_another(app)
    await hear(app)
    return await app.read(row)


async def newest_row_twice(app):
    """A page finds the newest row, and keeps fetching it. A row that vanishes fails the page."""

    async def steps():
        outcomes = [await app.read(OLD_ROW)]
        row = write_of_another(app)
        await app.read(row)  # The row is newer than the request, so this read may miss it.
        for _ in range(5):
            had_row = app.found
            await advance(0.2)
            await app.read(row)
            outcomes += ["failed"] * bool(had_row and not app.found)
        return worst(outcomes)

    async def piece():
        due_s = elapsed_s() + 1
        app.note((await page(app, steps))[0], due_s)

    await stream(piece, range(0, 140, 7))


async def read_under_lock(app):
    """A request reads, and waits for a lock. It then reads what the lock's last holder wrote."""

    async def steps():
        first, row = await app.read(OLD_ROW), write_of_another(app)
        await advance(ANSWER_S)
        app.note_lock()
        return worst([first, await app.read(row)])

    async def piece():
        due_s = elapsed_s()
        app.note((await page(app, steps, headers=API_HEADERS, method="POST"))[0], due_s)

    await stream(piece)


async def after_late_write(app, **response):
    """A request saves after its response's headers, and the user then opens a page."""

    async def piece():
        rows, cookies = [], {}

        async def handler(respond):
            await respond(**response)
            rows.append(app.write())

        await app.serve(handler, PAGE_HEADERS, cookies, "POST")
        await advance(0.005)
        due_s = elapsed_s()
        app.note((await page(app, partial(app.read, *rows), cookies))[0], due_s)

    await stream(piece)


async def after_task(app):
    """A request sends a task. The user learns that the task has ended, and opens its result."""

    async def send():
        return jobs.fields_to_send()

    async def piece():
        fields, _ = await page(app, send, cookies := {}, method="POST")
        with jobs.running(app.incoming, fields, name="export"):
            row = app.write()
        await advance(0.005)
        due_s = elapsed_s()
        app.note((await page(app, partial(app.read, row), cookies))[0], due_s)

    await stream(piece)


async def read_news(app):
    """Hears of other users' rows, one after the other, and reads each."""

    async def run(row, due_s):
        await advance(ANSWER_S)
        app.note(await app.read(row), due_s)

    await in_turn(lambda: run(write_of_another(app), elapsed_s()))


async def subscription(app):
    """One response streams events for two minutes, as a subscription of GraphQL does."""

    async def handler(respond):
        await respond(is_complete=False, content_type="text/event-stream")
        await read_news(app)

    await app.serve(handler, PAGE_HEADERS | {"accept": "text/event-stream"})


async def shared_loader(app):
    """The first request starts an asyncio task, which then reads for all later requests."""

    async def start():
        return asyncio.ensure_future(read_news(app))

    await (await page(app, start))[0]


async def websocket(app):
    """One request writes and reads for two minutes."""
    session = new_request()

    async def run(due_s):
        with use_session(session):
            app.note(await write_and_read(app), due_s)

    await in_turn(lambda: run(elapsed_s()), BUSY_S)


async def scheduler(app):
    """A script writes once, and then reads each minute."""
    session = ScriptSession(new_request_id, {}, lambda: False)
    with use_session(session):
        row = app.write()

    async def piece():
        due_s = elapsed_s()
        with use_session(session.swept()):
            app.note(await app.read(row), due_s)

    await stream(piece, range(0, 1_200, 60))


# API clients


async def create_and_fetch(app, *, returns_token=False):
    """A client without cookies creates a row, and fetches it. Returns the outcome and its time."""
    row, response = await page(app, partial(save, app), headers=API_HEADERS, method="POST")
    await advance(0.005)
    token = {TOKEN_HEADER: response.headers[TOKEN_HEADER]} if returns_token else {}
    due_s = elapsed_s()
    return (await page(app, partial(app.read, row), headers=API_HEADERS | token))[0], due_s


async def api_client(app, **options):
    async def piece():
        app.note(*await create_and_fetch(app, **options))

    await stream(piece)


async def api_client_with_jars(app):
    """Two workers have one key and their own cookies. The reader has written once."""
    writer, reader = {}, {}
    await page(app, partial(save, app), reader, API_HEADERS, "POST")

    async def piece():
        row, _ = await page(app, partial(save, app), writer, API_HEADERS, "POST")
        await advance(0.005)
        due_s = elapsed_s()
        app.note((await page(app, partial(app.read, row), reader, API_HEADERS))[0], due_s)

    await stream(piece)


async def bystander_of_api_clients(app):
    """Browsers that have written nothing share the pool with API clients that only read."""

    async def client():
        await page(app, partial(app.read, OLD_ROW), headers=API_HEADERS)

    await asyncio.gather(stream(client, RUSH_S), stream(partial(visit, app), VISITS_S))


async def visit(app):
    due_s = elapsed_s()
    app.note((await page(app, partial(app.read, OLD_ROW)))[0], due_s)


# Calls between services


@contextmanager
def signing(app):
    """Signs contexts as the application's own services do. An unsigned one is not trusted."""
    signatures.sign_with(app.incoming.secret)
    try:
        yield
    finally:
        signatures.sign_with("")


def call_after_write(app, timeout_s):
    """Writes in another service, and returns the row and the headers of that service's call."""
    with use_session(caller := new_request()), signing(app):
        timeout = timeout_headers(caller, timeout_s) | {"rendezvous-timeout-scope": "part"}
        return app.write(), context_headers() | timeout


async def call(app, *, timeout_s, queries=1, is_fresh=False, **options):
    async def steps(row):
        session = current_session()
        with use_session(session.fresh_from_now() if is_fresh else session):
            return worst([await app.read(row, **options) for _ in range(queries)])

    async def piece():
        due_s, (row, headers) = elapsed_s(), call_after_write(app, timeout_s)
        outcome, response = await page(app, partial(steps, row), headers=headers)
        app.note("failed" if response.began_s - due_s > timeout_s else outcome, due_s)

    await stream(piece)


async def after_response(app, *, responds_after_s=0):
    """The service answers soon, and reads in a background task."""

    async def piece():
        due_s, (row, headers) = elapsed_s(), call_after_write(app, timeout_s=1)

        async def handler(respond):
            if responds_after_s:
                reading = asyncio.ensure_future(app.read(row))
                await advance(responds_after_s)
            await respond()
            app.note(await (reading if responds_after_s else app.read(row)), due_s)

        await app.serve(handler, headers)

    await stream(piece)


async def streamed_response(app):
    """The service reads between two parts of its body. The caller waits 1 s for each part."""

    async def piece():
        due_s, (row, headers) = elapsed_s(), call_after_write(app, timeout_s=1)

        async def handler(respond):
            await advance(0.7)
            await respond(is_complete=False)
            outcome = await app.read(row)
            app.note("failed" if elapsed_s() - due_s > 1.7 else outcome, due_s + 0.7)

        await app.serve(handler, headers)

    await stream(piece)


async def parallel_write(app):
    """A service calls two others at once. One writes, and then the other reads."""

    async def piece():
        due_s = elapsed_s()
        with use_session(caller := new_request()), signing(app):
            headers = context_headers()
        with use_session(Session(caller.context)):
            row = app.write()
        if app.node is None:  # Only a cluster connects the call to that write.
            app.rows_of_others.add(row)
        app.note((await page(app, partial(app.read, row), headers=headers))[0], due_s)

    await stream(piece)


async def call_without_context(app):
    """A service writes and calls another, through a gateway that drops unknown headers."""

    async def piece():
        due_s, (row, _) = elapsed_s(), call_after_write(app, timeout_s=5)
        app.rows_of_others.add(row)  # Nothing connects the call to that write.
        app.note((await page(app, partial(app.read, row), headers={"accept": "*/*"}))[0], due_s)

    await stream(piece)


async def after_call(app, *, service):
    """A page calls `http://orders:8000` with httpx, and reads what that service has written."""
    rows = {}

    async def send(_transport, request):
        def write():
            rows[request.url.path] = app.write()

        headers = await asyncio.create_task(service(app, request, write), context=Context())
        return httpx.Response(200, headers=headers)

    async def steps():
        path = f"/{elapsed_s()}"
        with suppress(httpx.ReadTimeout):
            await client.post(path)
        return await app.read(rows[path])

    async def piece():
        due_s = elapsed_s()
        app.note((await page(app, steps))[0], due_s)

    (rule,) = generated_file()["propagate"]
    instrumentor = ContextInstrumentor([Propagation(**rule | {"clients": ["httpx"]})])
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(httpx.AsyncHTTPTransport, "handle_async_request", send)
        no_cas = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # They load slowly.
        client = httpx.AsyncClient(base_url="http://orders:8000", trust_env=False, verify=no_cas)
        instrumentor.instrument()
        try:
            with signing(app):
                await stream(piece)
        finally:
            instrumentor.uninstrument()


async def own_service(app, request, write):
    """A service under Rendezvous. Returns the headers of its response."""

    async def steps():
        write()

    return (await page(app, steps, headers=request.headers, method="POST"))[1].headers


async def plain_service(_app, _request, write):
    """A service without Rendezvous, or behind a gateway that drops unknown headers."""
    with use_session(new_request()):
        write()
    await advance(ANSWER_S)
    return {}


async def service_without_answer(app, request, write):
    await own_service(app, request, write)
    await advance(ANSWER_S)
    raise httpx.ReadTimeout("the response is lost")


# Queues and scripts


async def queue(app, *, attempts=1, forks=False, is_fresh=False, transaction_s=0, **queueing):
    """A request writes, and sends a task. A failed task is delivered again."""

    async def run(row, fields, due_s):
        for _ in range(attempts):
            if forks:
                app.restart()
            with jobs.running(app.incoming, fields, name="mail"):
                session = current_session()
                with use_session(session.fresh_from_now() if is_fresh else session):
                    outcome = await app.read(row)
            if outcome != "failed":
                break
        app.note(outcome, due_s)

    def send():
        with use_session(new_request()):
            return run(app.write(transaction_s), jobs.fields_to_send(), elapsed_s())

    await in_turn(send, **queueing)


async def tasks_in_turn(app):
    """A user presses "pay" twice. The second task must see what the first one has saved."""

    async def run(first, second, due_s):
        with jobs.running(app.incoming, first, name="pay"):
            row = app.write()
        await advance(ANSWER_S)
        with jobs.running(app.incoming, second, name="pay"):
            app.note(await app.read(row), due_s)

    def press():
        with use_session(new_request()):
            return jobs.fields_to_send()

    await in_turn(lambda: run(press(), press(), elapsed_s()))


async def task_without_context(app):
    """A scheduler, or a program without Rendezvous, sends a task about a new row."""

    async def run(row, due_s):
        await advance(ANSWER_S)
        with jobs.running(app.incoming, {}, name="index"):
            app.note(await app.read(row), due_s)

    await in_turn(lambda: run(write_of_another(app), elapsed_s()))


async def task_before_commit(app):
    """A task is sent five minutes before its sender commits, and is retried each minute."""

    async def piece():
        due_s = elapsed_s() + 300
        with use_session(new_request()):
            (row, commit), fields = app.begin(), jobs.fields_to_send()
        for minute in range(6):
            if minute == 5:
                commit()
            with jobs.running(app.incoming, fields, name="mail"):
                outcome = await app.read(row)
            if outcome != "failed":
                break
            await advance(due_s - 240 + 60 * minute - elapsed_s())
        app.note(outcome if minute == 5 else "silent", due_s)

    await stream(piece)


async def bystander_of_tasks(app):
    """A web process also consumes messages, any number at once, and shares its pool with them."""

    async def task():
        with use_session(new_request()):
            row, fields = app.write(), jobs.fields_to_send()
        with jobs.running(app.incoming, fields):
            await app.read(row)

    await asyncio.gather(stream(task, RUSH_S), stream(partial(visit, app), VISITS_S))


async def unknown_worker(app):
    """A process that is known to serve others takes jobs from a queue that has no hook."""
    workload.note_worker()
    with use_session(ScriptSession(new_request_id, {}, lambda: True, lambda: True)):
        await read_news(app)


async def script(app, *, is_server=False, times_s=TIMES_S):
    """A script polls for the rows that other programs write."""
    session = ScriptSession(new_request_id, {}, lambda: is_server, lambda: False)

    async def run(row, due_s):
        with use_session(session):
            app.note(await app.read(row), due_s)

    def send():
        return run(write_of_another(app), elapsed_s())

    await in_turn(send, times_s)


def _page(steps, method="GET", **options):
    return partial(steps_of_page, steps=partial(steps, **options), method=method)


WORK = {
    "page that reads its write": _page(write_and_read, "POST"),
    "page after a redirect": partial(next_pages, after_s=0.05),
    "page 2.5 s after the write": partial(next_pages, after_s=2.5),
    "bystander, shares the pool": bystander,
    "call with a 1 s timeout": partial(call, timeout_s=1),
    "work after the response": after_response,
    "streamed response": streamed_response,
    "task from a queue": queue,
    "task, up to 3 deliveries": partial(queue, attempts=3),
    "script": script,
    "fresh read": fresh_read,
    "API client without a cookie": api_client,
    "bystander of API clients": bystander_of_api_clients,
    "task without a context": task_without_context,
}
"""The kinds of work that meet every incident."""

UNNAMED_WORK = {
    "API client with the token": partial(api_client, returns_token=True),
    "form after another's write": partial(after_another_write, method="POST"),
    "page after another's write": after_another_write,
    "long poll": _page(read_after_news, hear=lambda _: advance(0.3)),
    "page after a primary's row": _page(read_after_news, hear=lambda app: app.read_primary()),
    "page that reads a row again": newest_row_twice,
    "task after another task": tasks_in_turn,
    "API client with cookie jars": api_client_with_jars,
    "read under a lock": read_under_lock,
    "page after a stream's write": partial(
        after_late_write, is_complete=False, content_type="text/event-stream"
    ),
    "page after a late commit": after_late_write,
    "page after a task's write": after_task,
    "subscription to events": subscription,
    "loader after its request": shared_loader,
    "worker of an unknown queue": unknown_worker,
    "call that lost its context": call_without_context,
    "page after a call": partial(after_call, service=own_service),
    "page after a plain service": partial(after_call, service=plain_service),
    "page after a failed call": partial(after_call, service=service_without_answer),
}
"""The kinds whose write no cookie or received context names, and two relatives that have one."""

RARE_WORK = {
    "page with 10 queries": partial(next_pages, after_s=0.05, reads=10),
    "4 pages, 25 s apart": partial(next_pages, after_s=25, pages=4),
    "4 pages, 1 s apart": partial(next_pages, after_s=1, pages=4),
    "bystander, 1 thread": partial(bystander, threads=1),
    "bystander, 4 threads": partial(bystander, threads=4),
    "bystander of tasks": bystander_of_tasks,
    "call with a 5 s timeout": partial(call, timeout_s=5),
    "call with 3 queries": partial(call, timeout_s=5, queries=3),
    "fresh call with a timeout": partial(call, timeout_s=1, queries=3, is_fresh=True),
    "call that reads S3": partial(call, timeout_s=5, queries=3, has_markers=False),
    "call that reads S3 in 1 s": partial(call, timeout_s=1, queries=3, has_markers=False),
    "read of an old row": _page(read_old_row),
    "read of a parallel write": parallel_write,
    "task each second": partial(queue, times_s=BUSY_S),
    "task each second, forking": partial(queue, times_s=BUSY_S, forks=True),
    "task, 4 threads": partial(queue, workers=4),
    "task after a long import": partial(queue, transaction_s=100, forks=True),
    "task of an open transaction": task_before_commit,
    "task with a fresh read": partial(queue, is_fresh=True),
    "starting server": partial(script, is_server=True),
    "script, a job each second": partial(script, times_s=BUSY_S),
    "server without requests": partial(script, is_server=True, times_s=BUSY_S),
    "scheduler": scheduler,
    "websocket": websocket,
    "work during the response": partial(after_response, responds_after_s=0.1),
    "page that writes again": partial(next_pages, after_s=0.05, writes=True),
    "page in its own transaction": _page(read_before_commit),
    "page with a snapshot": _page(read_in_snapshot, writes_between=False),
    "page with an old snapshot": _page(read_in_snapshot, writes_between=True),
    "page with a fresh snapshot": _page(read_freshly_in_snapshot),
    "page with 3 fresh reads": _page(read_freshly),
    "fresh read of S3": _page(read_freshly, has_markers=False),
    "page after a lost response": _page(after_lost_response),
    "call with a damaged context": partial(
        steps_of_page, steps=read_unnamed_write, headers={CONTEXT_HEADER: "damaged"}
    ),
}
"""The kinds that meet only the incidents in which they differ from their nearest relative."""
