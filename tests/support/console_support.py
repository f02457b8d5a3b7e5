"""The console in this process, in front of a real server: requests as the page sends them."""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2 as httpx
from harness import start_command
from starlette.testclient import TestClient
from waiting import TIMEOUT, until

from liftbridge.admin.connection import ConnectionTarget
from liftbridge.admin.token_updates import change_token_file
from liftbridge.client import BrokerState, BrokerStatus
from liftbridge.console.actions import ACTIONS
from liftbridge.console.app import ConsoleSettings, make_app
from liftbridge.console.poller import ClusterPoller, PollFailure
from liftbridge.protocol import token_file

CONFIG = {"cursors.stream.partitions": 2, "activity.stream.enabled": True, "groups.consumer.timeout": "1h"}
PASSWORD = "correct horse battery"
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
        """Change something as a dialog does: with the plan that it has fetched, if the action has one."""
        preview = self.http.post(f"/api/preview/{action}", content=json.dumps(given))
        if action in ACTIONS and ACTIONS[action].plan and preview.status_code == status != 200:
            return preview.json()  # the dialog shows this error instead of a plan
        return self.post(f"do/{action}?plan={preview.json().get('plan_id', '')}", status, **given)


class _PatientPoller(ClusterPoller):
    """A poller for which it makes no difference how long a busy machine takes for a poll."""

    @property
    def late(self) -> PollFailure | None:
        return self.fault

    async def refresh(self, seconds: float = TIMEOUT) -> None:
        await super().refresh(TIMEOUT)


@contextlib.contextmanager
def opened(address: str, **settings: Any) -> Iterator[Console]:
    """A console for the server at that address, whose first poll has succeeded or failed."""
    poller = _PatientPoller(ConnectionTarget((address,), None, TIMEOUT))
    app = make_app(poller, ConsoleSettings(**settings))
    with TestClient(app, base_url=URL, headers=OURS) as http:
        until(lambda: poller.fault or (poller.snapshot and not poller.snapshot.partial))
        yield Console(http)


def wait_for_cluster(url: str, http: httpx.Client | None = None) -> None:
    """Wait until a console has polled its cluster. It prints its URL before it connects."""
    with contextlib.nullcontext(http) if http else httpx.Client(headers=OURS, timeout=TIMEOUT) as client:
        until(lambda: client.get(f"{url}api/streams").status_code == 200)


def password_entry(name: str) -> token_file.TokenEntry:
    """An entry for `PASSWORD` that takes microseconds to check, instead of a quarter of a second."""
    salt = name.encode().ljust(16)
    key = hashlib.scrypt(PASSWORD.encode(), salt=salt, n=2, r=1, p=1, dklen=32)
    return token_file.TokenEntry(name, token_file.NEVER, cost=(2, 1, 1), salt=salt, key=key)


def write_passwords(file: Path, *names: str) -> Path:
    """Make these the users of a file for --auth-file, and return the file."""
    change_token_file(file, lambda _: tuple(map(password_entry, names)))
    return file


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
