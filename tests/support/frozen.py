"""Data directories and backups that each release has written, from the archives in tests/frozen_releases.

The README there says what the archives contain. Nothing here builds or runs a release. To let the previous
release open a directory, set the server's `environment` to `released.environment() | KEY`.

Invariant: servers run with `CONFIG`, both when their directories are frozen and when a test opens them.
"""

from __future__ import annotations

import json
import tarfile
from pathlib import Path
from typing import Any

from calls import TIMEOUT, read_all
from erasure_support import KEY
from harness import Api, Server
from servers import NO_FAILOVER, Servers, metadata

from liftbridge.proto import api_pb2

ARCHIVES = Path(__file__).parents[1] / "frozen_releases"
CONFIG = {
    "cursors.stream.partitions": 1,
    "clustering.secret": "secret" * 6,
    "streams.retention.max.age": 0,  # the messages outlive the default of releases up to 0.9.0
}
CURSORS = ("reader", "__group:billing")


def numbers_of(version: str) -> tuple[int, ...]:
    """Return a key by which versions can be compared."""
    return tuple(map(int, version.split(".")))


def is_since(version: str, first: str) -> bool:
    """Whether a release is `first` or a later one."""
    return numbers_of(version) >= numbers_of(first)


def versions(first: str = "0.1.0") -> list[str]:
    """Return the frozen releases from `first` on, oldest first."""
    frozen = (path.name for path in ARCHIVES.glob("*.*.*") if path.is_dir())
    return sorted((each for each in frozen if is_since(each, first)), key=numbers_of)


def unpack(version: str, name: str, directory: Path) -> Any:
    """Extract an archive of a release, and return the contents that the release has reported for it."""
    with tarfile.open(ARCHIVES / version / f"{name}.tar.xz") as archive:
        # Python 3.12 warns without a filter, and earlier versions may have none.
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(directory)
    return json.loads((directory / "expected.json").read_text())


def upload(s3: Any, url: str, directory: Path) -> None:
    """Put the objects of an extracted archive into a bucket of the S3 server of the tests."""
    for path in (directory / "bucket").rglob("*"):
        if path.is_file():
            s3.put(url, path.relative_to(directory / "bucket").as_posix(), path.read_bytes())


class FrozenServer(Server):
    """A single server on a copy of a frozen directory. `expected` is the result of `unpack`."""

    def __init__(self, directory: Path, version: str, archive: str = "server") -> None:
        super().__init__(directory, CONFIG, environment=dict(KEY))
        self.expected = unpack(version, archive, directory)


class FrozenCluster(Servers):
    """Three servers on copies of frozen directories. `expected` is the result of `unpack`.

    Entering the context starts only NATS, so that the test can choose the servers for `start_together`.
    """

    def __init__(
        self, directory: Path, version: str, archive: str = "cluster", config: dict[str, Any] | None = None
    ) -> None:
        super().__init__(directory, 3, CONFIG | NO_FAILOVER | (config or {}))
        self.expected = unpack(version, archive, directory)

    def __enter__(self) -> FrozenCluster:
        self.nats.start()
        for server in self.all:
            server.config["nats.servers"] = self.nats_urls()
            server.environment |= KEY
        return self


def records(messages: Any) -> list[dict[str, Any]]:
    """Return messages in the form of `expected.json`, which has bytes as Latin-1."""
    return [
        {
            "offset": each.offset,
            "timestamp": each.timestamp,
            "subject": each.subject,
            "key": each.key.decode("latin-1"),
            "value": each.value.decode("latin-1"),
            "headers": {name: value.decode("latin-1") for name, value in each.headers.items()},
        }
        for each in messages
    ]


def stream_contents(api: Api) -> dict[str, list[list[dict[str, Any]]]]:
    """Return the messages of each partition of each stream, except for the internal streams."""
    return {
        stream.name: [records(read_all(api, stream.name, number)) for number in range(len(stream.partitions))]
        for stream in metadata(api).streamMetadata
        if not stream.name.startswith("__")
    }


def cursor_contents(api: Api) -> dict[str, list[int]]:
    """Return the positions of a cursor and a group in each partition of the stream `plain`."""

    def fetch(cursor: str, partition: int) -> int:
        request = api_pb2.FetchCursorRequest(stream="plain", partition=partition, cursorId=cursor)
        return api.FetchCursor(request, timeout=TIMEOUT).offset

    return {cursor: [fetch(cursor, partition) for partition in range(3)] for cursor in CURSORS}
