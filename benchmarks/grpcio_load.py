"""The load of `throughput.py` from the stubs that grpcio generates, with single messages or with batches.

It has the interface of `go_load/main.go`, for one client and one stream.
"""

from __future__ import annotations

import argparse
import itertools
import os
import sys
import time
from pathlib import Path

import grpc

BATCH_MESSAGES = 1000

sys.path.append(str(Path(__file__).parent.parent / "proto"))
api, services = grpc.protos_and_services("api.proto")


def publish_singly(stub: services.APIStub, stream: str, value: bytes, count: int) -> int:
    requests = (api.PublishRequest(stream=stream, value=value, expectedOffset=-1) for _ in range(count))
    return sum(not response.HasField("asyncError") for response in stub.PublishAsync(requests))


def publish_batches(stub: services.APIStub, stream: str, value: bytes, count: int) -> int:
    def request(first: int) -> api.PublishBatchRequest:
        batch = api.PublishBatchRequest(stream=stream)
        for _ in range(min(BATCH_MESSAGES, count - first)):
            batch.messages.add(value=value)
        return batch

    responses = stub.PublishBatches(map(request, range(0, count, BATCH_MESSAGES)))
    return sum(len(response.offsets) for response in responses if not response.refusals)


def replay_singly(stub: services.APIStub, stream: str, value: bytes, count: int) -> int:
    messages = stub.Subscribe(api.SubscribeRequest(stream=stream, startPosition=api.EARLIEST))
    return sum(message.value == value for message in itertools.islice(messages, 1, 1 + count))


def replay_batches(stub: services.APIStub, stream: str, value: bytes, count: int) -> int:
    batches = stub.SubscribeBatches(api.SubscribeRequest(stream=stream, startPosition=api.EARLIEST))
    records = itertools.chain.from_iterable(batch.records for batch in batches)
    return sum(record.value == value for record in itertools.islice(records, count))


WORKLOADS = {
    ("liftbridge", "pipeline"): publish_singly,
    ("liftbridge", "replay"): replay_singly,
    ("batches", "pipeline"): publish_batches,
    ("batches", "replay"): replay_batches,
}


def main(options: argparse.Namespace) -> None:
    stream, value, count = options.prefix, os.urandom(options.size), options.messages
    with grpc.insecure_channel(options.address, [("grpc.enable_http_proxy", 0)]) as channel:
        stub = services.APIStub(channel)
        stub.CreateStream(api.CreateStreamRequest(name=stream, subject=stream))
        if options.mode == "replay":
            publish_batches(stub, stream, value, count)
        print("ready", flush=True)
        for _ in sys.stdin:
            start = time.perf_counter()
            if (done := WORKLOADS[options.system, options.mode](stub, stream, value, count)) != count:
                raise SystemExit(f"only {done} of {count} messages have succeeded")
            print(count / (time.perf_counter() - start), flush=True)
        stub.DeleteStream(api.DeleteStreamRequest(name=stream))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for name in ("system", "address", "mode", "prefix"):
        parser.add_argument(f"--{name}", required=True)
    for name in ("messages", "size"):
        parser.add_argument(f"--{name}", type=int, required=True)
    for name in ("clients", "streams"):
        parser.add_argument(f"--{name}", choices=["1"])
    main(parser.parse_args())
