"""Oversized and repetitive requests to every RPC are answered or refused, with little memory.

The cases come from the descriptors (`large_requests.py`), so a new RPC or field is covered by itself. All use
one server, in the order of the table in every_rpc.py, whose rows create what later ones need.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from typing import Any

import grpc
import pytest
from calls import TIMEOUT, create, nullable, publish
from every_rpc import METHODS, ROWS
from harness import Server
from large_requests import Case, cases

from liftbridge.proto import api_pb2 as api
from liftbridge.proto import cluster_pb2 as cluster

CONFIG = {"clustering.server.id": "one", "cursors.stream.partitions": 1}
MAX_ADDED_MEMORY = 256 << 20
MAX_LOG_PER_CASE = 4096
# The native pipeline reads these requests in place, and refuses single messages instead of the call.
PIPELINED = ("Publish", "Append", "PublishAsync", "PublishBatches")
# Requests with which a handler gets further than with that of the table.
DEEPER = {
    "Append": api.AppendRequest(stream="keyed", key=b"k", events=[{"value": b"1"}]),
    "FetchKey": api.FetchKeyRequest(stream="keyed", key=b"k"),
    "ReassignPartitions": cluster.ReassignPartitionsRequest(),
    "ResetGroup": cluster.ResetGroupRequest(group="c", dry_run=True),
}


def prepare(server: Server) -> None:
    stubs = server.api()
    create(stubs, "s", "s.in", partitions=8)
    create(stubs, "keyed", keyed=nullable(True))
    create(stubs, "other")
    publish(stubs, "s", b"0")


def requests() -> Iterator[tuple[str, Case, bytes]]:
    """Yield the path, the case and the request of each call."""
    for path, row in ROWS.items():
        if (method := METHODS[path]) is not None:
            ordinary = row.request.SerializeToString()
            deeper = DEEPER.get(method.name, row.request).SerializeToString()
            for case in cases(method.input_type):
                yield path, case, deeper + case.data
            yield path, Case("", "ordinary", b""), ordinary


def begin(channel: grpc.Channel, path: str, data: bytes) -> Iterator[bytes]:
    """Send a request, and return an iterator over its responses. Of a subscription, it yields the first."""
    method = METHODS[path]
    call = channel.stream_stream(path)(iter([data]), timeout=TIMEOUT)

    def responses() -> Iterator[bytes]:
        for response in call:
            yield response
            if method.server_streaming and not method.client_streaming:
                call.cancel()
                return

    return responses()


def outcome(responses: Iterator[bytes]) -> tuple[grpc.StatusCode, str, int]:
    """Return the status of a call, its text, and the size of the responses."""
    try:
        return grpc.StatusCode.OK, "", sum(map(len, responses))
    except grpc.RpcError as error:
        return error.code(), error.details(), 0


def use_settings(stubs: Any, name: str, case: Case) -> None:
    """Publish to a stream that has accepted extreme settings. Delete a new one, for the next case."""
    if name == "EditStream":
        publish(stubs, "s", b"edited")
    elif name == "CreateStream" and case.field:
        publish(stubs, "new", b"created", expectedOffset=-1)
        stubs.DeleteStream(api.DeleteStreamRequest(name="new"), timeout=TIMEOUT)


@pytest.mark.skipif(sys.platform != "linux", reason="memory is read from /proc")
@pytest.mark.timeout(600)
def test_large_requests_to_every_rpc_are_answered_or_refused(tmp_path):
    wrong = []
    with Server(tmp_path / "server", CONFIG) as server:
        prepare(server)
        other_client = server.api()
        options = [("grpc.max_receive_message_length", -1), ("grpc.enable_http_proxy", 0)]
        memory = server.resident_bytes(peak=True) + MAX_ADDED_MEMORY
        with grpc.insecure_channel(server.address, options) as channel:
            for path, case, data in requests():
                name, lines = METHODS[path].name, len(server.lines)
                responses = begin(channel, path, data)
                if case.kind in ("too many", "repeated", "distinct"):
                    publish(other_client, "other", b"meanwhile")
                code, text, size = outcome(responses)
                if code is grpc.StatusCode.OK:
                    use_settings(other_client, name, case)
                is_refused = code is grpc.StatusCode.INVALID_ARGUMENT and f".{case.field} has " in text
                peak = server.resident_bytes(peak=True)
                faults = {
                    "it is not refused": case.exceeds_limit and not is_refused and name not in PIPELINED,
                    "it fails": code in (grpc.StatusCode.INTERNAL, grpc.StatusCode.DEADLINE_EXCEEDED),
                    f"the error has {len(text)} characters": len(text) > 1024,
                    f"the responses have {size} bytes": size > 3 * len(data) + (64 << 10),
                    f"the server has taken {peak >> 20} MiB": peak > memory,
                    "it floods the log": sum(map(len, server.lines[lines:])) > MAX_LOG_PER_CASE,
                }
                memory = max(memory, peak)
                where = f"{name}, {case.field} {case.kind}, {code.name} {text[:100]}"
                wrong += [f"{where}: {fault}" for fault, is_present in faults.items() if is_present]
        assert "Traceback" not in server.log, server.log
    assert not wrong, "\n".join(wrong)
