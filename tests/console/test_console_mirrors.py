"""Mirrors in the console: their source, their lag, and a finding when they do not copy."""

from __future__ import annotations

from calls import create, until
from console_support import opened
from harness import Server
from mirroring import write_sources
from operating import Operator

from liftbridge.proto import api_pb2


def test_lag_and_problem_of_a_mirror(shared, stubs, tmp_path):
    name = create(stubs)
    config = write_sources(tmp_path / "sources.yaml", eu={"servers": [shared.address]})
    with Server(tmp_path / "target", config) as target:
        Operator(target).CreateMirror(stream=name, source="eu")
        with opened(target.address) as console:
            wanted = {"source": "eu", "stream": name, "lag": 0}
            until(lambda: console.get("stream", name=name)["stream"]["mirror"] == wanted)
            assert {"title": "Lag", "kind": "number"} in console.get("stream", name=name)["partitions"][
                "columns"
            ]
            stubs.DeleteStream(api_pb2.DeleteStreamRequest(name=name))
            until(lambda: "a source that was deleted" in str(console.get("overview")))
            until(lambda: console.get("stream", name=name)["stream"]["mirror"]["lag"] is None)
