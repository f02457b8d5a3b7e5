"""Starts a server as a child process, and finds out when it is ready and on which addresses.

The pytest fixture, the benchmark and `liftbridge dev --nodes` all use `ServerProcess`. The server reports its
addresses over systemd's notification protocol (`broker/obs/notify.py`), so nothing depends on the text of its
log.

Only the standard library is imported, so that the pytest fixture can start the server at once and import the
client in the meantime.
"""

from __future__ import annotations

import json
import os
import socket
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass

from liftbridge.util.processes import ChildProcess

COMMAND = (sys.executable, "-m", "liftbridge.cli.main")

_FIELD = "X_LIFTBRIDGE_ADDRESSES="  # systemd ignores fields that start with X_
_MAX_SOCKET_PATH = 100  # a length in bytes that every system allows for a Unix socket path
_MAX_MESSAGE = 1 << 16
_POLL_SECONDS = 0.05


@dataclass(frozen=True)
class ServerReadyNotification:
    """The addresses that a server reports when it is ready. The NATS URLs have no credentials."""

    host: str
    port: int
    nats: tuple[str, ...]

    def encode(self) -> str:
        """Return the notification line in which a server reports these addresses."""
        return _FIELD + json.dumps(asdict(self))


class ServerReadinessListener:
    """A socket that receives one server's readiness notification. Keep it open until that server exits.

    Add `environment` to the environment variables of the server.
    """

    def __init__(self) -> None:
        # The directory is private, so no other user can report addresses.
        parent = tempfile.gettempdir()
        fits = len(os.fsencode(parent)) + len("/liftbridge-12345678/notify") <= _MAX_SOCKET_PATH
        self._directory = tempfile.TemporaryDirectory(prefix="liftbridge-", dir=parent if fits else "/tmp")  # noqa: S108
        path = f"{self._directory.name}/notify"
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(path)
        self._socket.settimeout(_POLL_SECONDS)
        self.environment = {"NOTIFY_SOCKET": path}

    def wait(self, poll: Callable[[], int | None], seconds: float) -> ServerReadyNotification | None:
        """Block until the server is ready. Returns None if it exits first, or takes longer than `seconds`.

        `poll` returns the exit status of the server, or None while it runs.
        """
        deadline = time.monotonic() + seconds
        try:
            while poll() is None and time.monotonic() < deadline:
                with suppress(TimeoutError):
                    if ready := _decode(self._socket.recv(_MAX_MESSAGE).decode()):
                        return ready
            return None
        finally:
            self._directory.cleanup()  # remove the socket path now, so that no file is left if we are killed

    def close(self) -> None:
        self._socket.close()
        self._directory.cleanup()

    def __enter__(self) -> ServerReadinessListener:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()


class ServerProcess(ChildProcess):
    """A Liftbridge server as a child process, which reports its addresses at each start."""

    _readiness: ServerReadinessListener | None = None

    def start(self) -> None:
        self._readiness = ServerReadinessListener()
        self._environment |= self._readiness.environment
        super().start()

    def wait_ready(self, seconds: float) -> ServerReadyNotification | None:
        """Block until the server is ready. Returns None if it exits first, or takes longer than `seconds`."""
        assert self._readiness is not None, "it was never started"
        return self._readiness.wait(self.poll, seconds)

    async def wait_ready_async(self, seconds: float) -> ServerReadyNotification | None:
        """Like `wait_ready`, for Trio. It can be cancelled."""
        import trio

        def poll_unless_cancelled() -> int | None:
            trio.from_thread.check_cancelled()
            return self.poll()

        assert self._readiness is not None, "it was never started"
        return await trio.to_thread.run_sync(self._readiness.wait, poll_unless_cancelled, seconds)

    def kill(self) -> None:
        super().kill()
        if self._readiness is not None:
            self._readiness.close()


def _decode(message: str) -> ServerReadyNotification | None:
    if not message.startswith(_FIELD):
        return None
    fields = json.loads(message.removeprefix(_FIELD))
    return ServerReadyNotification(fields["host"], fields["port"], tuple(fields["nats"]))
