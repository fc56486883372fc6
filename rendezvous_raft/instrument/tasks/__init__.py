"""Carries the context through task queues.

A task belongs to the request that has sent it. Its result carries the context back, so whoever
depends on the task learns of its writes: the caller, the callback of a chord, or a dependent task.

`jobs.py` has the steps that all queues share. Each other module says where one queue keeps the
context, and at which of its functions the steps happen. The context always travels where a process
without Rendezvous ignores it. `transports/servers.py` notices other queues.
"""

from __future__ import annotations

from rendezvous_raft.instrument.tasks import arq, celery, django, dramatiq, huey, rq

_QUEUES = {
    "celery": celery,
    "rq": rq,
    "dramatiq": dramatiq,
    "huey": huey,
    "arq": arq,
    "django-tasks": django,
}
SENDERS = {name: queue.SENDER for name, queue in _QUEUES.items()}
"""The hooks that send tasks and read results, for `[[propagate]]`."""
RECEIVERS = {name: queue.RECEIVER for name, queue in _QUEUES.items()}
"""The hooks that run tasks and store results, for `[[receive]]`."""
