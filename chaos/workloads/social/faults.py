"""The faults between the application, its datastore, its brokers and the monitors.

Each function causes one fault, undoes it, and returns a sentence that proves its effect. A fault
without an effect raises `Void`. The proofs do not depend on the cluster, except that a reader
reports a message only after its wait.
"""

from __future__ import annotations

import asyncio
import json
import signal
import time

import aio_pika

from chaos.running.history import Written
from chaos.running.nodes import NotRecovered
from chaos.running.stage import Turn, Void, evidence
from chaos.workloads.social.users import Users
from rendezvous_raft.devcluster.node_process import NodeFailed
from rendezvous_raft.devcluster.topology import keep_port
from rendezvous_raft.lab.channels import STREAM
from rendezvous_raft.lab.social.network import READY_TIMEOUT_S
from rendezvous_raft.lab.social.services import COMPOSE, STORAGE, TIMELINE

BURST = 20
"""Posts that a service gets right before it is killed, so that it dies in the middle of some."""
OVERDUE_LAGS = 3
"""A post is overdue if it has taken this many times as long as the replication should."""


async def kill_monitor(users: Users, turn: Turn) -> str:
    """Kills a monitor, mostly that of the reader."""
    writer, reader = users.network.writer_region, users.network.reader_region
    return await _kill(users, turn, f"monitor-{turn.rng.choice((reader, reader, writer))}")


async def kill_writer(users: Users, turn: Turn) -> str:
    """Kills compose-post or post-storage in the middle of requests."""
    return await _kill(users, turn, turn.rng.choice((COMPOSE, STORAGE, STORAGE)))


async def kill_reader(users: Users, turn: Turn) -> str:
    """Kills write-home-timeline, whose messages RabbitMQ then delivers again."""
    return await _kill(users, turn, TIMELINE)


async def _kill(users: Users, turn: Turn, name: str) -> str:
    """Kills a process during a burst of posts, and starts it again when the fault ends."""
    process = users.network.processes[name]
    if not process.running:
        raise NotRecovered(f"{name} has exited by itself:\n{process.log_tail()}")
    turn.begin(name)
    burst = [users.post() for _ in range(BURST)]
    await asyncio.wait(burst, timeout=1, return_when=asyncio.FIRST_COMPLETED)
    pid, in_flight = process.pid, len(users.in_flight)
    process.kill()
    status = await process.wait_exit()
    keep_port(int(process.http_address.rpartition(":")[2]))  # or another program may get it
    await asyncio.sleep(turn.hold_s)
    await process.start()
    try:
        await process.wait_until_ready(time.monotonic() + READY_TIMEOUT_S)
    except NodeFailed as error:
        raise NotRecovered(f"{error}\n{error.log_tail}") from error
    if status != -signal.SIGKILL:
        raise Void(f"{name} exited with status {status}")
    return f"process {pid} died of SIGKILL with {in_flight} requests in flight"


async def pause_replication(users: Users, turn: Turn) -> str:
    """Pauses the replay on the standby of PostgreSQL."""
    region = users.network.reader_region
    standby = users.network.store.connect(region)
    turn.begin(region)
    try:
        await standby.run("SELECT pg_wal_replay_pause()")
        return f"the standby lacked {len(await _overdue_posts(users, turn))} overdue posts"
    finally:
        await standby.run("SELECT pg_wal_replay_resume()")
        await standby.close()


async def fail_over_datastore(users: Users, turn: Turn) -> str:
    """Promotes the standby of PostgreSQL while it lacks posts, and later switches back."""
    store = users.network.store
    turn.begin(store.writer_region)
    store.link.cut()
    try:
        overdue = await _overdue_posts(users, turn)
    except Void:
        store.link.heal()
        raise
    await store.fail_over()
    promoted_s = time.monotonic()

    async def new_posts() -> list[Written]:
        return users.acknowledged_since(promoted_s)

    try:
        await evidence(new_posts, "the promoted standby took no post")
    except Void:
        await store.fail_back()
        raise
    await store.fail_back()
    if not (lost := overdue - await users.arrived(list(overdue))):
        raise Void("the failover lost no post")
    return f"the promoted standby took new posts, and at least {len(lost)} posts were lost"


async def _overdue_posts(users: Users, turn: Turn) -> set[str]:
    """Lets the fault last, and returns acknowledged posts that should have arrived by then."""
    began_s = time.monotonic()
    await asyncio.sleep(turn.hold_s)

    async def check() -> set[str]:
        due_s = time.monotonic() - OVERDUE_LAGS * users.network.store.link.one_way_s
        due = [write.key for write in users.acknowledged_since(began_s) if write.at_s < due_s]
        return set(due) - await users.arrived(due) if due else set()

    return await evidence(check, "no post was overdue")


async def block_writes(users: Users, turn: Turn) -> str:
    """Locks the table of posts on the primary, so that messages overtake their writes."""
    store = users.network.store
    primary = store.connect(store.writer_region)

    async def blocked() -> int:
        query = "SELECT count(*) FROM pg_locks WHERE relation = 'posts'::regclass AND NOT granted"
        return int((await primary.run(query))[0][0])

    turn.begin(store.writer_region)
    try:
        await primary.run("BEGIN")
        await primary.run("LOCK TABLE posts IN SHARE MODE")  # a stronger lock reaches the standby
        await asyncio.sleep(turn.hold_s)
        return f"{await evidence(blocked, 'no write was blocked')} writes waited for the lock"
    finally:
        await primary.close()


async def late_messages(users: Users, turn: Turn) -> str:
    """Holds the messages between the two brokers back."""
    link, first = users.network.brokers.link, len(users.deliveries)
    turn.begin("federation")
    link.cut()
    cut_s = time.monotonic()

    async def published() -> dict[str, float]:
        return {post_id: at_s for post_id, at_s in users.published_at_s.items() if at_s > cut_s}

    try:
        held = await evidence(published, "no message was published")
        await asyncio.sleep(turn.hold_s)
    finally:
        link.heal()

    async def delay_s() -> float:
        steps = (step for step in users.deliveries[first:] if step["post"] in held)
        longest_s = max((step["began_s"] - held[step["post"]] for step in steps), default=0.0)
        return longest_s if longest_s >= turn.hold_s else 0.0

    return f"a message took {await evidence(delay_s, 'no message arrived late'):.1f} s"


async def duplicate_messages(users: Users, turn: Turn) -> str:
    """Copies the messages in the reader's broker, and delivers the copies later, newest first."""
    copies: list[aio_pika.abc.AbstractIncomingMessage] = []

    async def keep(message: aio_pika.abc.AbstractIncomingMessage) -> None:
        copies.append(message)

    async def copied() -> int:
        return len(copies)

    turn.begin(TIMELINE)
    async with await aio_pika.connect(users.network.brokers.urls[1]) as connection:
        channel = await connection.channel()
        queue = await channel.declare_queue(exclusive=True)
        await queue.bind(STREAM, "")
        await queue.consume(keep, no_ack=True)
        await asyncio.sleep(turn.hold_s)
        await evidence(copied, "no message arrived")
        sent = copies[::-1]
        for message in sent:
            copy = aio_pika.Message(message.body, headers=message.headers)
            await channel.default_exchange.publish(copy, TIMELINE)

    async def repeated() -> int:
        return sum(users.times_delivered[json.loads(one.body)["post_id"]] > 1 for one in sent)

    return f"the reader handled {await evidence(repeated, 'no message came twice')} messages twice"
