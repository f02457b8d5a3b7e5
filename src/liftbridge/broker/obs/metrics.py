"""Collects the metrics of a server and its process on request, from the counters of its services.

The data path maintains no counters just for metrics. The number of time series grows only with the number of
partitions. `http.metrics.max.partitions` limits it, and `series_omitted` counts what is left out.
"""

from __future__ import annotations

import gc
import os
import platform
import resource
import sys
import threading
import time
from collections import Counter
from pathlib import Path

import trio

from liftbridge import __version__
from liftbridge.broker.obs import stalls
from liftbridge.broker.obs.log_output import STANDARD_ERROR
from liftbridge.broker.services import ServiceRegistry
from liftbridge.util.containment import contained
from liftbridge.util.prometheus import MetricFamilies, MetricFamily

_STARTED = time.time()


def collect(services: ServiceRegistry, loop: stalls.LoopStallMonitor) -> list[MetricFamily]:
    """Return all current metrics of the process and of the services that have started."""
    found = MetricFamilies()
    info = found.gauge("build_info", "1; the labels have the versions.")
    info.add(1, version=__version__, python=platform.python_version(), trio=trio.__version__)
    found.gauge("ready", "1 when the server is ready for clients.", not services.unready())
    text = "How late the event loop woke a sleeping task, seconds."
    delays = found.add("histogram", "loop_delay_seconds", text)
    delays.add_histogram(stalls.BOUNDS, loop.counts, loop.total)
    found.gauge("loop_delay_max_seconds", "The longest event loop delay since the start.", loop.longest)
    text = "Lines of the log that were dropped, because its reader was too slow."
    found.counter("log_lines_dropped_total", text).add(STANDARD_ERROR.dropped)
    for service in services:
        with contained("monitoring", type(service).__name__):
            service.add_metrics(found)
    problems = found.gauge("server_problems", "Current problems of this server, by cause.")
    with contained("monitoring"):
        for cause, count in Counter(each.cause for each in services.problems()).items():
            problems.add(count, cause=cause.label)
    text = "Tasks that have failed with an unexpected exception in the last minute."
    found.gauge("tasks_failing", text, len(services.failures.current()))
    totals = found.counter("task_failures_total", "Unexpected exceptions that were contained, by task.")
    for task, count in services.failures.totals.items():
        totals.add(count, task=task)
    return [*found, *_of_process()]


def _of_process() -> list[MetricFamily]:
    """Return the process metrics: CPU time, memory, descriptors, threads and garbage collections."""
    used = resource.getrusage(resource.RUSAGE_SELF)
    found = []

    def gauge(name: str, text: str, value: float | None) -> None:
        if value is not None:
            family = MetricFamily(name, "gauge", text)
            family.add(value)
            found.append(family)

    cpu = MetricFamily("process_cpu_seconds_total", "counter", "User and system CPU time, seconds.")
    cpu.add(used.ru_utime + used.ru_stime)
    found.append(cpu)
    gauge("process_start_time_seconds", "When the process started, seconds since 1970.", _STARTED)
    gauge("process_resident_memory_bytes", "Resident memory, bytes.", _resident())
    gauge("process_open_fds", "Open file descriptors.", _descriptors())
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[0]
    gauge("process_max_fds", "Limit of open file descriptors.", limit)
    gauge("process_threads", "Python threads.", threading.active_count())
    collections = MetricFamily(
        "python_gc_collections_total", "counter", "Garbage collections, by generation."
    )
    for generation, stats in enumerate(gc.get_stats()):
        collections.add(stats["collections"], generation=str(generation))
    found.append(collections)
    return found


def _resident() -> float | None:
    try:
        pages = int(Path("/proc/self/statm").read_text().split()[1])
    except (OSError, IndexError, ValueError):
        # Without /proc, fall back to the peak resident set size.
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024
    return pages * os.sysconf("SC_PAGE_SIZE")


def _descriptors() -> float | None:
    place = Path("/proc/self/fd" if sys.platform == "linux" else "/dev/fd")
    try:
        return len(list(place.iterdir())) - 1  # exclude the descriptor that `iterdir` itself opens
    except OSError:
        return None
