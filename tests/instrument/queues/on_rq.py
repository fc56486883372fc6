"""The ways of RQ. See `ways.py`."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

import rq
import ways
from redis import Redis
from rq.group import Group
from rq.job import Dependency, Job
from support.waiting import until_sync
from ways import NO_CONTEXT, READ, is_first, read_after, request, way, write

queue = rq.Queue(connection=Redis.from_url(ways.BROKER, socket_timeout=90))
NOTE, WRITE, AGAIN = "ways.note", "ways.write", "on_rq.again"


def again(name, how, writes=True):
    if not is_first(name):
        return ways.note(name)
    if writes:
        write()
    if how == "raise":
        raise ValueError
    return rq.Retry(max=1) if how == "return" else None


def call_back(job, *_):
    ways.note(job.meta["name"])


def handle(job, *_):
    if job.meta.get("is_handled"):
        call_back(job)


def failed_job(name):
    job = queue.enqueue(AGAIN, name, "raise", False)
    assert until_sync(lambda: job.id in queue.failed_job_registry)
    return job


@way(plain=True)
def enqueue(name):
    write()
    assert queue.enqueue(NOTE, name).get_meta() == {}


@way(READ)
def no_write(name):
    queue.enqueue(NOTE, name)


@way()
def write_before_the_pipeline_is_executed(name):
    with queue.connection.pipeline() as pipeline:
        queue.enqueue(NOTE, name, pipeline=pipeline)
        write()
        pipeline.execute()


@way()
def enqueue_many(name):
    write()
    queue.enqueue_many([queue.prepare_data(NOTE, [name])])


@way()
def group(name):
    write()
    Group.create(queue.connection).enqueue_many(queue, [queue.prepare_data(NOTE, [name])])


@way()
def enqueue_at(name):
    write()
    queue.enqueue_at(datetime.now(UTC), NOTE, name)


@way()
def enqueue_in(name):
    write()
    queue.enqueue_in(timedelta(0), NOTE, name)


@way()
def pipeline(name):
    write()
    with queue.connection.pipeline() as commands:
        queue.enqueue(NOTE, name, pipeline=commands)
        commands.execute()


@way()
def unique(name):
    write()
    queue.enqueue(NOTE, name, job_id=name, unique=True)


@way()
def created_earlier(name):
    with request():
        (job := queue.create_job(NOTE, [name])).save()
    write()
    queue.enqueue_job(Job.fetch(job.id, queue.connection))


@way(NO_CONTEXT, in_request=False)
def cron(name):
    from rq.cron import CronJob

    CronJob(func=ways.note, queue_name=queue.name, args=(name,), interval=60).enqueue(
        queue.connection
    )


@way(NO_CONTEXT, in_request=False)
def id_of_an_older_job(name):
    with request():
        queue.enqueue(WRITE, job_id=name).latest_result(60)
    queue.enqueue(NOTE, name, job_id=name)


@way(NO_CONTEXT, in_request=False)
def damaged(name):
    (job := queue.create_job(AGAIN, [name, "raise", False], retry=rq.Retry(1))).save()
    queue.connection.hset(job.key, mapping={"rendezvous_context": b"\xff", b"rendezvous_end": "?"})
    queue.enqueue_job(job)


@way()
def retry(name):
    queue.enqueue(AGAIN, name, "raise", retry=rq.Retry(1))


@way()
def returned_retry(name):
    queue.enqueue(AGAIN, name, "return")


@way()
def repeat(name):
    queue.enqueue(AGAIN, name, "succeed", repeat=rq.Repeat(1))


@way()
def requeue_after_repair(name):
    with request():
        job = failed_job(name)
    write()
    queue.failed_job_registry.requeue(job.id)


@way()
def requeue_by_another_writer(name):
    with request():
        write()
        job = failed_job(name)
    queue.connection.set("unrelated", 1)
    job.requeue()


@way()
def depends_on(name):
    queue.enqueue(NOTE, name, depends_on=[queue.enqueue(WRITE), queue.enqueue("os.getpid")])


@way()
def depends_on_failure(name):
    first = queue.enqueue(AGAIN, name, "raise")
    queue.enqueue(NOTE, name, depends_on=Dependency([first], allow_failure=True))


@way()
def depends_on_another_request(name):
    with request():
        first = queue.enqueue(WRITE)
    queue.enqueue(NOTE, name, depends_on=first)


@way()
def on_success(name):
    queue.enqueue(WRITE, meta={"name": name}, on_success=rq.Callback("on_rq.call_back"))


@way()
def on_failure(name):
    callback = rq.Callback("on_rq.call_back")
    queue.enqueue(AGAIN, name, "raise", meta={"name": name}, on_failure=callback)


@way()
def exception_handler(name):
    queue.enqueue(AGAIN, name, "raise", meta={"name": name, "is_handled": True})


@way()
def result(_):
    return read_after(queue.enqueue(WRITE).latest_result(60))


@way()
def status(_):
    job = queue.enqueue(WRITE)
    return read_after(until_sync(lambda: job.is_finished))


@way(READ)
def result_of_synchronous_queue(_):
    job = rq.Queue("now", queue.connection, is_async=False).enqueue("os.getpid")
    return read_after(job.return_value())


if __name__ == "__main__":
    ways.main()
