"""Runs a scenario once for each fault point, in processes that share the servers.

A run mostly waits, so many run side by side. Each is forked from one process that has imported the
drivers, and so begins without a memory of earlier faults, and without the cost of imports.
"""

from __future__ import annotations

import faulthandler
import gc
import multiprocessing
import os
import time
import traceback
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from functools import partial
from multiprocessing.connection import wait
from operator import call
from pathlib import Path
from random import Random
from typing import NamedTuple

from fault_applications import APPLICATIONS
from fault_proxy import FAULTS, Point, pause_until
from fault_scenarios import starved_s

from rendezvous_raft.monitor.settings import WatchConfig

RUNS_MAX = 40
SPACING_S = 0.2
"""The shortest time between two starts. None follows while the runs are short of CPU time."""
RUN_S_MAX = 240


class Run(NamedTuple):
    point: Point | None
    log: Path
    violations: list[str]
    trips: list
    is_reached: bool
    """Whether the run came to its round trip, which can depend on the moment when a lag ends."""

    def __str__(self):
        return f"{self.point or 'no fault'}: {'; '.join(self.violations)} (see {self.log})"


def sweep(scenario, datastore, directory, *, seed, count=None, only=""):
    """Returns the runs of a scenario. The calling process must have no threads.

    Args:
        scenario: A class of `fault_scenarios.py`.
        datastore: The servers.
        directory: Gets the log of each run.
        seed: Chooses the points and their order.
        count: The size of a sample, which allows for a slow machine. None: all points.
        only: A text that the name of each point must contain.
    """

    def run_all(points):
        return _run_all(partial(scenario, datastore, is_strict=not count), points, directory)

    os.environ["SSL_CERT_FILE"] = os.devnull  # PyMySQL would load every CA at each login.
    _import_drivers(datastore)
    runs = run_all([None]) + run_all([None])  # The first one also sets the database up.
    points = sorted(Point(fault, trip) for trip in runs[1].trips for fault in FAULTS)
    points = [one for one in points if only in str(one) and scenario.is_fault_point(one.trip)]
    Random(seed).shuffle(points)
    first = run_all(points[:count])
    missed = [] if count else [run for run in first if not (run.is_reached or run.violations)]
    return runs + [run for run in first if run not in missed] + run_all(one.point for one in missed)


def side_by_side(sweeps):
    """Returns the runs of several calls of `sweep`, which share the imports of this process."""
    with ProcessPoolExecutor(len(sweeps), multiprocessing.get_context("fork")) as pool:
        return [run for runs in pool.map(call, sweeps) for run in runs]


def _import_drivers(datastore):
    kind = APPLICATIONS[datastore.kind]
    rule = kind.instrumentor.rule_type(service="any")
    WatchConfig(service="any", region="us", probe=datastore.probe).probe.build()
    if hasattr(kind, "engine"):
        kind.engine(datastore.urls[0])
    kind.instrumentor([rule], standalone=True).instrument().uninstrument()
    gc.collect()
    gc.freeze()


def _run_all(new_scenario, points, directory):
    forks, waiting, running, runs = multiprocessing.get_context("fork"), list(points), {}, []
    last_s, debt_s = {}, 0.0
    while waiting or running:
        starved = {process.pid: starved_s(process.pid) for process, _ in running.values()}
        more_s = sum(starved[pid] - last_s.get(pid, 0.0) for pid in starved)
        last_s, debt_s = starved, 0.7 * debt_s + more_s  # about the last second
        if waiting and len(running) < RUNS_MAX and debt_s < 1.0:
            point, log = waiting.pop(), directory / f"{time.monotonic_ns()}.log"
            receiver, sender = forks.Pipe(duplex=False)
            with sender:
                process = forks.Process(target=_run, args=(new_scenario, point, log, sender))
                process.start()
            running[receiver] = process, Run(point, log, ["it hangs or has crashed"], [], True)
        pause_until(time.monotonic() + SPACING_S)
        for receiver in wait(running, 0):
            process, run = running.pop(receiver)
            with receiver, suppress(EOFError):
                run = receiver.recv()
            process.kill()
            process.join()
            runs.append(run)
    return runs


def _run(new_scenario, point, log, sender):
    with log.open("w") as file:
        os.dup2(file.fileno(), 1), os.dup2(file.fileno(), 2)
    faulthandler.dump_traceback_later(RUN_S_MAX, exit=True)
    scenario = new_scenario(point)
    try:
        scenario.run()
    except Exception as error:  # noqa: BLE001 - any error of a call is a finding
        traceback.print_exc()
        scenario.violations.append(f"{scenario.proxies.step}: {error!r:.200}")
    print(point, *scenario.violations, *scenario.proxies.trips, sep="\n", flush=True)  # noqa: T201
    is_reached = scenario.proxies.fault_ends_s is not None
    sender.send(Run(point, log, scenario.violations, scenario.trips, is_reached))
