"""The console in this process, in front of a real server: requests as the page sends them."""

from __future__ import annotations

import contextlib
import json
import os
import socket
from collections.abc import Iterator
from typing import Any

from harness import start_command
from starlette.testclient import TestClient

from liftbridge.admin.connection import ConnectionTarget
from liftbridge.client import BrokerState, BrokerStatus
from liftbridge.console.app import ConsoleSettings, make_app
from liftbridge.console.poller import ClusterPoller

CONFIG = {"cursors.stream.partitions": 2, "activity.stream.enabled": True}
OURS = {"x-liftbridge-console": "1"}
URL = "http://127.0.0.1:8292"


class Console:
    """A browser on the page of the console."""

    def __init__(self, http: TestClient) -> None:
        self.http = http

    def get(self, page: str, status: int = 200, /, **parameters: Any) -> Any:
        """Ask for data; it must be answered with this status."""
        response = self.http.get(f"/api/{page}", params=parameters)
        assert response.status_code == status, response.text
        return response.json()

    def post(self, page: str, status: int = 200, /, **document: Any) -> Any:
        """Send a JSON object."""
        response = self.http.post(f"/api/{page}", content=json.dumps(document))
        assert response.status_code == status, response.text
        return response.json()

    def do(self, action: str, status: int = 200, /, **given: Any) -> Any:
        """Change something."""
        return self.post(f"do/{action}", status, **given)


@contextlib.contextmanager
def opened(address: str, **settings: Any) -> Iterator[Console]:
    """A console for the server at that address."""
    poller = ClusterPoller(ConnectionTarget((address,), None, 10.0))
    app = make_app(poller, ConsoleSettings(**settings))
    with TestClient(app, base_url=URL, headers=OURS) as http:
        yield Console(http)


@contextlib.contextmanager
def started(address: str, *flags: str) -> Iterator[tuple[str, Any]]:
    """The console as a process on a free port; yields its URL and the process."""
    command = ("console", "--listen", "127.0.0.1:0", "--server", address, "--json", *flags)
    process = start_command(command, environment())
    try:
        yield json.loads(process.stdout.readline())["url"], process
    finally:
        process.kill()
        process.wait()
        for pipe in (process.stdin, process.stdout, process.stderr):
            pipe.close()


@contextlib.contextmanager
def nobody() -> Iterator[str]:
    """An address of ours where nobody listens."""
    with socket.socket() as kept:
        kept.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{kept.getsockname()[1]}"


def environment() -> dict[str, str]:
    """An environment in which nothing of whoever runs the tests is seen."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith(("LIFTBRIDGE_", "XDG_"))}
    return {**kept, "XDG_CONFIG_HOME": "/nonexistent"}


def server_status(name: str, state: BrokerState = BrokerState.ACTIVE, **fields: Any) -> BrokerStatus:
    """What a cluster says of a server; `a` is the controller."""
    defaults = {"epoch": 1, "replicas": 3, "leaders": 1, "votes": True, "controller": name == "a"}
    more = {"feature_level": 1, "hindrance": ""}
    return BrokerStatus(name, (f"{name}:1",), "", state, **{**defaults, **more, **fields})
