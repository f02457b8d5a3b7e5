"""Members of a consumer group in processes of their own, and what they have handled."""

from __future__ import annotations

import os
import signal
from pathlib import Path
from typing import NamedTuple

from harness import start_python

SCRIPT = Path(__file__).parents[1] / "client" / "group_member.py"


class Handled(NamedTuple):
    """A line of a member's records."""

    time: int
    partition: int
    offset: int
    value: int
    member: str = ""


class Member:
    """A member in a process of its own."""

    def __init__(
        self,
        address: str,
        directory: Path,
        name: str,
        group: str,
        stream: str,
        *,
        backend: str = "trio",
        environment: dict[str, str] | None = None,
    ) -> None:
        self.name = name
        self.environment = environment or {}
        self.partitions: set[int] = set()
        """Those it has handled messages of."""
        self.values: set[int] = set()
        """What is new among the values it has handled."""
        self.records: list[Handled] = []
        self._file = directory / f"{name}.records"
        self._log = (directory / f"{name}.log").open("w+")
        self._rest = b""
        self._position = 0
        words = [str(SCRIPT), backend, address, group, name, stream, str(self._file)]
        with Path(os.devnull).open() as nothing:
            files = nothing.fileno(), self._log.fileno(), self._log.fileno()
            self.process = start_python(words, self.environment, files)

    def read(self) -> list[Handled]:
        """Everything it has handled so far."""
        if self._file.exists():
            with self._file.open("rb") as file:
                file.seek(self._position)
                *lines, self._rest = (self._rest + file.read()).split(b"\n")
                self._position = file.tell()
            records = [Handled(*map(int, line.split()), member=self.name) for line in lines]
            self.records.extend(records)
            self.partitions.update(record.partition for record in records)
            self.values.update(record.value for record in records)
        return self.records

    def leave(self) -> None:
        """Have it leave in order."""
        self.process.send_signal(signal.SIGTERM)
        status = self.process.wait(30)
        self._log.seek(0)
        assert (status, self._log.read()) == (0, "")

    def kill(self) -> None:
        """kill -9."""
        self.process.kill()
        self.process.wait(30)

    def close(self) -> None:
        """Leave nothing running."""
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait(30)
        self._log.close()
