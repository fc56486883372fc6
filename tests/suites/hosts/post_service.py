"""The load: writes posts to the primary, waits for each, and reads it from the replica.

It runs on the operator's machine, and prints one line for each event.
"""

from __future__ import annotations

import signal
import sys
import threading
import time
import uuid

from redis import Redis

from rendezvous_raft import Client
from rendezvous_raft.errors import RendezvousError
from rendezvous_raft.shims.redis import RedisShim

WRITERS, PAUSE_S, LIFETIME_S = 4, 0.1, 2400


def report(*words):
    sys.stdout.write(" ".join(words) + "\n")
    sys.stdout.flush()


def write_and_read(client, stopped):
    """Reports each post as `acknowledged`, and its read as `fresh`, `stale` or `timeout`.

    `late` says that the replica lacked the post before the wait, so that the wait mattered.
    """
    # No monitor closes the region us, so no request expires before the test looks for it.
    posts = RedisShim(client, Redis(sys.argv[1]), "post-storage", regions=["eu", "us"])
    replica = Redis(sys.argv[2])
    deadline_s = time.monotonic() + LIFETIME_S
    while not stopped.wait(PAUSE_S) and time.monotonic() < deadline_s:
        post = uuid.uuid4().hex
        try:
            with client.request(post):
                report("acknowledged", post, posts.write(post, "hello"))
                if not replica.exists(post):
                    report("late", post)
                if client.wait_request(service="post-storage", timeout=10).timed_out:
                    report("timeout", post)
                else:
                    report("fresh" if replica.exists(post) else "stale", post)
        except RendezvousError as error:
            report("error", post, repr(error))


def main():
    stopped = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stopped.set())
    threading.excepthook = lambda failure: report("crash", repr(failure.exc_value))
    with Client.from_env() as client:
        writers = [
            threading.Thread(target=write_and_read, args=(client, stopped)) for _ in range(WRITERS)
        ]
        for writer in writers:
            writer.start()
        for writer in writers:
            writer.join()


if __name__ == "__main__":
    main()
