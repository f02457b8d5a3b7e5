"""What the tests of mirrors share: the file of sources, and comparing a mirror with its source."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import yaml
from calls import TIMEOUT, read_all
from harness import Api, Server
from operating import Operator
from servers import metadata, until

from liftbridge.proto import api_pb2


def write_sources(file: Path, **sources: dict[str, Any]) -> dict[str, str]:
    """Replace a file of sources. Returns the configuration of a server that uses it."""
    new = file.with_suffix(".new")
    new.write_text(yaml.safe_dump(sources))
    os.replace(new, file)
    return {"mirrors.sources.file": str(file)}


def stored_form(message: Any) -> tuple[Any, ...]:
    """What has to be the same in a mirror and in its source."""
    headers = sorted(message.headers.items())
    return message.offset, message.timestamp, message.key, message.value, message.subject, headers


def content(api: Api, stream: str, partition: int = 0) -> list[tuple[Any, ...]]:
    """What a partition has now. Ask its leader."""
    return [stored_form(message) for message in read_all(api, stream, partition)]


def column(server: Server, stream: str, name: str) -> dict[int, int]:
    """A column of `DescribeStreams`, by partition."""
    described = Operator(server).DescribeStreams(streams=[stream]).streams
    return {
        number: value
        for each in described
        for number, value in zip(each.partitions, getattr(each, name), strict=True)
    }


def wait_copied(server: Server, stream: str, *ends: int) -> None:
    """Wait until the partitions of a mirror have committed everything below these offsets."""
    until(lambda: column(server, stream, "high_watermark") == {n: end - 1 for n, end in enumerate(ends)})


def problem(server: Server, stream: str, cause: str) -> Any:
    """Wait until a partition of a stream has a problem of this cause, and return it."""
    operator = Operator(server)

    def found() -> Any:
        problems = operator.DescribeStreams(streams=[stream]).problems
        return next((each.problem for each in problems if each.problem.cause == cause), None)

    return until(found)


def delete_streams(server: Server) -> None:
    """Delete the streams that a test has left on a shared server, where they would go on polling."""
    api = server.api()
    for name in sorted(each.name for each in metadata(api).streamMetadata):
        if not name.startswith("__"):
            api.DeleteStream(api_pb2.DeleteStreamRequest(name=name), timeout=TIMEOUT)
