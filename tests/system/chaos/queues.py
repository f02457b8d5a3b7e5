"""The work queue workload of `chaos.py`: jobs, and worker processes that are killed and frozen.

`jobs.py` checks what they have done.
"""

from __future__ import annotations

import os
import signal
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness import start_python
from starter import Process

from . import queue_worker
from .clients import Scene, produce_numbered
from .jobs import Event
from .queue_worker import (
    CRASHES,
    FAILS,
    LEASE_SECONDS,
    REJECTED,
)

STYLES = ("loop", "loop", "work")  # one worker for each
SIGNALS = (signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP)
POLL_INTERVAL = 0.1


def produce_jobs(scene: Scene, who: str) -> None:
    """Publish jobs, of which one in 25 fails or is rejected, and a rare one crashes its workers."""

    def suffix(count: int) -> bytes:
        return CRASHES if count % 1000 == 10 else {5: FAILS, 30: REJECTED}.get(count % 50, b"")

    produce_numbered(scene, who, suffix)


class Workers:
    """The worker processes of a queue. They get random signals until the scene is over."""

    def __init__(self, scene: Scene) -> None:
        self.counts: Counter[str] = Counter()
        self._scene = scene
        self._event_files: list[Path] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the workers during a block, and replace each one that exits."""
        ended = threading.Event()
        thread = threading.Thread(target=self._supervise, args=(ended,), daemon=True)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    def events(self) -> list[Event]:
        """Return the events of all workers so far, without lines that are still being written."""
        lines = (line for file in self._event_files for line in file.read_bytes().split(b"\n")[:-1])
        return [(name, int(when), job) for name, when, job in map(bytes.split, lines)]

    def _supervise(self, ended: threading.Event) -> None:
        chance = self._scene.chance("workers")
        # Workers exit when this pipe closes, even if this process is killed.
        lifeline, held = os.pipe()
        processes = [self._start(style, lifeline) for style in STYLES]
        next_fault = time.monotonic() + chance.uniform(1, 8)
        try:
            while not ended.wait(POLL_INTERVAL):
                for number, process in enumerate(processes):
                    if process.poll() is not None:
                        processes[number] = self._start(STYLES[number], lifeline)
                if time.monotonic() > next_fault and not self._scene.over.is_set():
                    victim, fault = chance.choice(processes), chance.choice(SIGNALS)
                    self.counts[f"workers: {fault.name}"] += 1
                    victim.send_signal(fault)
                    if fault == signal.SIGSTOP:
                        ended.wait(chance.uniform(0.1, 3) * LEASE_SECONDS)
                        victim.send_signal(signal.SIGCONT)
                    next_fault = time.monotonic() + chance.uniform(1, 8)
        finally:
            for process in processes:
                process.kill()
                process.wait()
            os.close(lifeline)
            os.close(held)

    def _start(self, style: str, stdin: int) -> subprocess.Popen[bytes] | Process:
        network, stream = self._scene.network, self._scene.stream
        file = network.directory / f"{stream}-worker{len(self._event_files)}.events"
        file.touch()
        self._event_files.append(file)
        self.counts["workers: started"] += 1
        words = [queue_worker.__file__, style, stream, str(file), network.ca_file, *network.addresses]
        with file.with_suffix(".log").open("wb") as log:
            return start_python(words, {}, (stdin, log.fileno(), log.fileno()))
