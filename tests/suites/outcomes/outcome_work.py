"""The kinds of work. Each is a coroutine function that runs a stream of work in an `Application`.

A stream has 20 pieces: two a second for 7 s, and then one every 20 s for two minutes.
"""

from __future__ import annotations

import asyncio
from functools import partial

from outcome_servers import ANSWER_S, elapsed_s

from chaos.benches.virtual_time import advance
from rendezvous_raft.context import CONTEXT_HEADER, Session, current_session, use_session
from rendezvous_raft.context.deadline import timeout_headers
from rendezvous_raft.instrument.request.incoming import new_request, new_request_id
from rendezvous_raft.instrument.tasks import jobs
from rendezvous_raft.propagation import context_headers, signatures, update_context
from rendezvous_raft.tracking.read_source import Snapshot
from rendezvous_raft.tracking.script_session import ScriptSession

TIMES_S = (*(n / 2 for n in range(14)), *range(20, 140, 20))
BUSY_S = tuple(range(120))
RUSH_S = tuple(n / 3 for n in range(24))
"""The times of the work that competes with bystanders."""
VISITS_S = tuple(n * 0.55 for n in range(20))
OLD_ROW = "an old row"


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
    return max(outcomes, key=["fresh", "counted", "silent", "failed"].index)


# Pages


async def page(app, steps, cookies=None, headers=()):
    """Serves a page. Returns the result of its steps, and when its response began."""
    results = []

    async def handler(respond):
        results.append(await steps())
        await respond()

    began_s = await app.serve(handler, headers, cookies)
    return results[0], began_s


async def write_and_read(app):
    return await app.read(app.write())


async def next_pages(app, *, after_s, pages=1, reads=1, writes=False):
    """A user saves something, and then opens pages. The cookie names the write."""

    async def save():
        return app.write()

    async def show(row):
        outcomes = [await app.read(row) for _ in range(reads)]
        return worst([*outcomes, await write_and_read(app)] if writes else outcomes)

    async def piece():
        row, _ = await page(app, save, cookies := {})
        for _ in range(pages):
            await advance(after_s)
            due_s = elapsed_s()
            app.note((await page(app, partial(show, row), cookies))[0], due_s)

    await stream(piece, TIMES_S[::pages])


async def bystander(app, *, threads=None):
    """Visitors who have written nothing share the process with the pages of writers."""
    free, app.is_async = asyncio.Semaphore(threads or 1_000), not threads

    async def save():
        return app.write()

    async def writer():
        row, _ = await page(app, save, cookies := {})
        await advance(2.5)
        async with free:
            await page(app, partial(app.read, row), cookies)
        async with free:
            await page(app, partial(write_and_read, app))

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
        due_s = elapsed_s()
        with use_session(new_request()):
            row = app.write()
        app.note((await page(app, partial(steps, row)))[0], due_s)

    await stream(piece)


async def steps_of_page(app, steps, headers=()):
    """Serves pages that run `steps(app)`."""

    async def piece():
        due_s = elapsed_s()
        app.note((await page(app, partial(steps, app), headers=headers))[0], due_s)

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
    with use_session(new_request()):
        row = app.write()
    return worst([await app.read(row) for _ in range(queries)])


async def read_freshly(app, **options):
    with use_session(new_request()):
        row = app.write()
    with use_session(current_session().fresh_from_now()):
        await advance(ANSWER_S)  # A checkpoint serves only the blocks that began before it.
        return worst([await app.read(row, **options) for _ in range(3)])


async def read_freshly_in_snapshot(app):
    return await read_freshly(app, snapshot=Snapshot())


async def after_lost_response(app):
    """A called service has written, and a proxy has damaged the context in its response."""
    update_context({CONTEXT_HEADER: "damaged"})
    return await read_unnamed_write(app, queries=3)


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


# Calls between services


def call_after_write(app, timeout_s):
    """Writes in another service, and returns the row and the headers of that service's call."""
    with use_session(caller := new_request()):
        timeout = timeout_headers(caller, timeout_s) | {"rendezvous-timeout-scope": "part"}
        signatures.sign_with(app.incoming.secret)
        try:
            return app.write(), context_headers() | timeout
        finally:
            signatures.sign_with("")


async def call(app, *, timeout_s, queries=1, is_fresh=False, **options):
    async def steps(row):
        session = current_session()
        with use_session(session.fresh_from_now() if is_fresh else session):
            return worst([await app.read(row, **options) for _ in range(queries)])

    async def piece():
        due_s, (row, headers) = elapsed_s(), call_after_write(app, timeout_s)
        outcome, began_s = await page(app, partial(steps, row), headers=headers)
        app.note("failed" if began_s - due_s > timeout_s else outcome, due_s)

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
        with use_session(caller := new_request()):
            headers = context_headers()
        with use_session(Session(caller.context)):
            row = app.write()
        app.note((await page(app, partial(app.read, row), headers=headers))[0], due_s)

    await stream(piece)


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

    async def visitor():
        due_s = elapsed_s()
        app.note((await page(app, partial(app.read, OLD_ROW)))[0], due_s)

    await asyncio.gather(stream(task, RUSH_S), stream(visitor, VISITS_S))


async def script(app, *, is_server=False, times_s=TIMES_S):
    """A script polls for the rows that other programs write."""
    session = ScriptSession(new_request_id, {}, lambda: is_server, lambda: False)

    async def run(row, due_s):
        with use_session(session):
            app.note(await app.read(row), due_s)

    def send():
        with use_session(new_request()):
            return run(app.write(), elapsed_s())

    await in_turn(send, times_s)


def _page(steps, **options):
    return partial(steps_of_page, steps=partial(steps, **options))


WORK = {
    "page that reads its write": _page(write_and_read),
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
}
"""The kinds of work that meet every incident."""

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
