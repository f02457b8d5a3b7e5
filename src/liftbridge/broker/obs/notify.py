"""Reports the server's state to the service manager with systemd's protocol, sd_notify(3).

A service of `Type=notify` gets the path of a Unix socket in `NOTIFY_SOCKET`. A message is one datagram of
lines `NAME=value`. This module sends:

- `READY=1` when the server accepts requests of clients, and again after a reload
- `RELOADING=1` and `STOPPING=1` when these begin
- `WATCHDOG=1` from a task of the event loop, so a hung process stops sending it
- `EXTEND_TIMEOUT_USEC` while the server starts, because it may have to wait for NATS or for its cluster
- `STATUS`, the line that `systemctl status` shows
- the addresses of the server, for programs that start one with `util/launcher.py`

Invariants:
- Sending never blocks the event loop. Messages that do not fit in the socket are retried at the next tick.
- The variables are removed from the environment, so that child processes cannot report for this one.
"""

from __future__ import annotations

import logging
import os
import socket
import time
from collections import deque
from collections.abc import Callable, MutableMapping

import trio

from liftbridge.broker.lifecycle import ServerPhase
from liftbridge.util.launcher import ServerReadyNotification
from liftbridge.util.printable import printable

SOCKET = "NOTIFY_SOCKET"
LIMIT = "WATCHDOG_USEC"
PROCESS = "WATCHDOG_PID"

# The longest time between two messages.
NOTIFY_INTERVAL = 5.0
# How long systemd waits for the next message of a server that is starting.
START_SECONDS = 60.0
MAX_WAITING = 64

logger = logging.getLogger("liftbridge")


class SystemdNotifier:
    """Reports the lifecycle phases and the liveness of a server to systemd.

    Arguments:
        manager: a datagram socket that is connected to the service manager. The notifier closes it.
        watchdog: the seconds without a message after which the manager kills this process. None for no limit.

    Attributes:
        reasons: returns why clients should not use the server now, for the status line.
    """

    def __init__(self, manager: socket.socket, watchdog: float | None = None) -> None:
        manager.setblocking(False)
        self._manager = manager
        self._watchdog = watchdog
        self._waiting: deque[bytes] = deque(maxlen=MAX_WAITING)
        self._phase = ServerPhase.STARTING
        self._status = ""
        self._failed = False
        self.reasons: Callable[[], list[str]] = lambda: ["the server is starting"]

    def enter(self, phase: ServerPhase) -> None:
        """Report a new phase."""
        self._phase = phase
        if phase is ServerPhase.SERVING:
            self._send("READY=1", *self._new_status())
        elif phase is ServerPhase.RELOADING:
            self._send("RELOADING=1", f"MONOTONIC_USEC={time.monotonic_ns() // 1000}")
        elif phase is ServerPhase.STOPPING:
            self._send("STOPPING=1", "STATUS=stopping")

    def announce(self, ready: ServerReadyNotification) -> None:
        """Report where the server accepts requests."""
        self._send(ready.encode())

    async def run(self) -> None:
        """Send periodic watchdog and status messages until cancelled."""
        pause = NOTIFY_INTERVAL if self._watchdog is None else min(NOTIFY_INTERVAL, self._watchdog / 3)
        try:
            while True:
                self.send_periodic()
                await trio.sleep(pause)
        finally:
            self.close()

    def close(self) -> None:
        """Close the socket. `run` calls this when it exits."""
        self._manager.close()

    def send_periodic(self) -> None:
        """Send the periodic messages, unless earlier ones are still queued."""
        self._flush()
        lines = [] if self._watchdog is None else ["WATCHDOG=1"]
        if self._phase is ServerPhase.STARTING:
            lines.append(f"EXTEND_TIMEOUT_USEC={START_SECONDS * 1e6:.0f}")
        if self._phase is not ServerPhase.STOPPING:
            lines += self._new_status()
        if lines and not self._waiting:
            self._send(*lines)

    def _new_status(self) -> list[str]:
        status = printable("; ".join(self.reasons()) or "serving clients")
        if status == self._status:
            return []
        self._status = status
        return [f"STATUS={status}"]

    def _send(self, *lines: str) -> None:
        self._waiting.append("\n".join(lines).encode())
        self._flush()

    def _flush(self) -> None:
        while self._waiting:
            try:
                self._manager.send(self._waiting[0])
            except BlockingIOError:
                return
            except OSError as error:
                if not self._failed:
                    logger.warning("the service manager cannot be reached: %s", error.strerror or error)
                self._failed = True
                self._waiting.clear()
                return
            self._waiting.popleft()


def from_environment(environ: MutableMapping[str, str]) -> SystemdNotifier | None:
    """Return a notifier for the service manager that has started this process. None if there is none."""
    address, limit, process = (environ.pop(name, "") for name in (SOCKET, LIMIT, PROCESS))
    if not address:
        return None
    manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    try:
        # A name that begins with @ is abstract: it has no file.
        manager.connect("\0" + address[1:] if address.startswith("@") else address)
    except OSError as error:
        manager.close()
        logger.warning("the service manager cannot be reached at %s: %s", address, error.strerror or error)
        return None
    watched = limit.isdecimal() and int(limit) > 0 and process in {"", str(os.getpid())}
    return SystemdNotifier(manager, int(limit) / 1e6 if watched else None)
