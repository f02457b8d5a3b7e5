"""Ports for servers that tests start later, or start again.

Such a port is unbound for a while, during which neither the kernel nor this module may hand it out again.

Invariants:
- The ports are below the kernel's ephemeral range.
- No process gets a port that is among the last `KEPT` ones of a running process.

Tests: tests/support/test_ports.py.
"""

from __future__ import annotations

import fcntl
import os
import secrets
import socket
import tempfile
import threading
from collections import deque
from functools import cache
from pathlib import Path

PORTS = range(20_000, 32_000)
KEPT = 256

_given: deque[int] = deque()
_lock = threading.Lock()


def free_port(ports: range = PORTS) -> int:
    """Return a port that nobody listens on, and that no other test gets."""
    first = secrets.randbelow(len(ports))
    with _lock:
        for step in range(len(ports)):
            port = ports[(first + step) % len(ports)]
            if port not in _given and _claim(port):
                return port
    raise AssertionError(f"all ports from {ports[0]} to {ports[-1]} are taken")


@cache
def _claims() -> int:
    """Open the file in which a lock on byte N claims port N. Locks end with their process."""
    return os.open(
        Path(tempfile.gettempdir(), f"liftbridge-ports-{os.getuid()}"), os.O_CREAT | os.O_RDWR, 0o600
    )


def _claim(port: int) -> bool:
    claims = _claims()
    try:
        fcntl.lockf(claims, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
        socket.create_server(("127.0.0.1", port)).close()
    except OSError:
        fcntl.lockf(claims, fcntl.LOCK_UN, 1, port)
        return False
    _given.append(port)
    if len(_given) > KEPT:
        fcntl.lockf(claims, fcntl.LOCK_UN, 1, _given.popleft())
    return True
