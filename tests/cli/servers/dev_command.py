"""Runs `liftbridge dev` for a test."""

from __future__ import annotations

import os
import signal
import threading
from pathlib import Path

from calls import TIMEOUT
from cli_support import environment
from harness import start_command
from servers import until


class Dev:
    """A running `liftbridge dev` with its output."""

    def __init__(
        self, directory: Path, nodes: int, nats_port: int = 0, prepare: str = "", nats: str = ""
    ) -> None:
        ports = (
            "--port",
            "0",
            *(("--embedded-nats-config", nats) if nats else ("--nats-port", str(nats_port))),
        )
        # The console has tests of its own, and needs an input that processes of tests cannot give it.
        command = ("dev", *ports, "-d", str(directory), "--nodes", str(nodes), "--without-console")
        read, write = os.pipe()
        with open(os.devnull) as nothing, os.fdopen(write) as output:
            files = (nothing.fileno(), output.fileno(), output.fileno())
            self.process = start_command(command, environment(), files, prepare=prepare)
        self._output = os.fdopen(read)
        self.printed = ""
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        with self._output:
            for line in self._output:
                self.printed += line

    def wait(self, text: str) -> None:
        """Wait until it has printed something."""
        until(lambda: text in self.printed or not self._reader.is_alive(), 3 * TIMEOUT)
        assert text in self.printed, self.printed

    def stop(self) -> int:
        """Ctrl-C; returns its exit status."""
        self.process.send_signal(signal.SIGINT)
        status = self.process.wait(3 * TIMEOUT)
        self._reader.join(TIMEOUT)
        return status
