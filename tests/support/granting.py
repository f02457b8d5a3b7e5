"""A server whose clients have only what stored grants allow."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness import Done, Server, run_command
from secured import Files

from liftbridge.admin.token_updates import change_token_file
from liftbridge.client import sync
from liftbridge.protocol import token_file
from liftbridge.protocol.grants import checked_grant


class GrantingServer:
    """A running server with TLS and tokens, and the client of its first administrator."""

    def __init__(self, files: Files, server: Server, admin: sync.Client) -> None:
        self.files = files
        self.server = server
        self.admin = admin
        self.ca = str(files.directory / "ca.pem")

    def client(self, *grants: tuple[str, ...]) -> str:
        """Create a token with these grants, which lack their first field, and return its name."""
        name = f"client-{secrets.token_hex(4)}"
        _write_token(self.token_file(name), self.admin.cluster.create_token(name).token)
        self.admin.cluster.change_grants(add=[checked_grant(name, *each) for each in grants])
        return name

    def token_file(self, name: str) -> Path:
        return self.files.directory / f"{name}.token"

    def connect(self, name: str) -> sync.Client:
        return sync.connect(
            self.server.address, tls=sync.tls_context(ca=self.ca), token=self.token_file(name)
        )

    def flags(self, name: str) -> tuple[str, ...]:
        return "--tls-ca", self.ca, "--token-file", str(self.token_file(name))

    def run(self, name: str, *arguments: str, status: int = 0, **more: Any) -> Done:
        """Run a command with the token of a client. It must end with this status."""
        done = run_command(*arguments, "--server", self.server.address, *self.flags(name), **more)
        assert done.status == status, done
        return done


def _write_token(path: Path, secret: str) -> None:
    path.touch(0o600)
    path.write_text(secret)


@contextmanager
def granting_server(directory: Path) -> Iterator[GrantingServer]:
    """Start a server. The token of its administrator has the name `admin`."""
    files = Files(directory / "files")
    entry, secret = token_file.with_token("admin", token_file.NEVER, is_admin=True)
    change_token_file(files.tokens, lambda _: (entry,))
    _write_token(files.directory / "admin.token", secret)
    config = files.config(
        authz=False,
        tls_client_authz_enabled=True,
        tls_client_authz_tokens=str(files.tokens),
        cursors_stream_partitions=1,
        activity_stream_enabled=True,
    )
    with Server(directory / "server", config) as server:
        tls = sync.tls_context(ca=str(files.directory / "ca.pem"))
        with sync.connect(server.address, tls=tls, token=secret) as admin:
            yield GrantingServer(files, server, admin)
