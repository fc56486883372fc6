"""Delays background registrations on request, as a busy machine does now and then.

A test that looks for a write's branch without waiting for its registration passes on an idle
machine. With `--late-registrations`, such a test fails each time.
"""

from __future__ import annotations

import time

import pytest

DELAY_S = 0.5


def pytest_addoption(parser):
    parser.addoption("--late-registrations", action="store_true", help=__doc__.splitlines()[0])


def pytest_configure(config):
    if not config.option.late_registrations:
        return
    from rendezvous_raft.client import background
    from rendezvous_raft.client.batches import StreamBatches

    run = background.run_in_thread
    patch = pytest.MonkeyPatch()
    patch.setattr(StreamBatches, "_send", delayed(StreamBatches._send))
    patch.setattr(background, "run_in_thread", lambda client, call: run(client, delayed(call)))
    config.add_cleanup(patch.undo)


def delayed(function):
    def call(*arguments):
        time.sleep(DELAY_S)  # tidy: allow sleeping-tests: the delay is the injected fault
        return function(*arguments)

    return call
