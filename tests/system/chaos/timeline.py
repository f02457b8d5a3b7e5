"""The timeline of a run, with the same timestamps as the servers' logs."""

from __future__ import annotations

import logging
import time
from datetime import datetime, timezone
from pathlib import Path


class Timeline:
    """Prints events, and appends them to `timeline.log` in a directory."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / "timeline.log"
        self._begun = time.monotonic()

    @property
    def seconds(self) -> float:
        """The time since the run began."""
        return time.monotonic() - self._begun

    def note(self, text: str) -> None:
        """Record an event that happens now."""
        now = datetime.now(timezone.utc).isoformat(timespec="milliseconds").replace("+00:00", "Z")
        line = f"{now} {self.seconds:7.1f} {text}"
        print(line, flush=True)
        with self._file.open("a") as file:
            print(line, file=file)


def log_clients(file: Path) -> None:
    """Write what the clients log to a file, with the same timestamps as the timeline."""
    logging.Formatter.converter = time.gmtime
    layout = "%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s: %(message)s"
    logging.basicConfig(filename=file, level=logging.INFO, format=layout, datefmt="%Y-%m-%dT%H:%M:%S")
