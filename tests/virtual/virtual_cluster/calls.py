"""What scenarios ask of one particular server, where `steps.py` lets the client choose.

Invariants:
- The first argument is the name of the server. No call is retried, except by `poll`.
- The stream is `STREAM` and the partition is 0, unless an argument says otherwise.
"""

from __future__ import annotations

import inspect
from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any

import pytest
import trio

from liftbridge.client import StatusCode
from liftbridge.proto import api_pb2
from virtual_cluster import raw_rpc
from virtual_cluster.raw_rpc import CallEndedError, RawCall
from virtual_cluster.steps import STREAM

TIMEOUT = 30  # only failing scenarios wait so long
# Between two attempts of `poll`. A call costs as much processor time as a cluster that idles for 0.1 s.
FIRST_DELAY, MAX_DELAY = 0.02, 0.5


async def poll(get: Callable[[], Any], accept: Callable[[Any], Any] = bool, seconds: float = TIMEOUT) -> Any:
    """Call a function or a coroutine function until its result is accepted, and return that result.

    A failed call counts as "not yet", because a server that is starting answers with errors.
    """
    last, delay = None, FIRST_DELAY
    with trio.move_on_after(seconds):
        while True:
            try:
                last = await result if inspect.isawaitable(result := get()) else result
            except (CallEndedError, ConnectionError) as error:
                last = error
            else:
                if accept(last):
                    return last
            await trio.sleep(delay)
            delay = min(2 * delay, MAX_DELAY)
    raise AssertionError(f"not within {seconds:g} s; the last result was {last!r}")


async def poll_for(expected: Any, get: Callable[[], Any], seconds: float = TIMEOUT) -> None:
    await poll(get, lambda found: found == expected, seconds)


@contextmanager
def refused(code: StatusCode, text: str = "") -> Iterator[None]:
    """The block ends with this status, whose message contains `text`."""
    with pytest.raises(CallEndedError) as ended:
        yield
    assert ended.value.code is code and text in str(ended.value), ended.value


def deadline(seconds: float) -> dict[str, str]:
    return {"grpc-timeout": f"{round(seconds * 1000)}m"}


async def rpc(server: str, method: str, /, *, timeout: float = TIMEOUT, **fields: Any) -> Any:
    """Make a unary call with a deadline, without which `Publish` would not wait for an ack."""
    return await raw_rpc.call(server, method, metadata=deadline(timeout), **fields)


# Metadata.


async def create(server: str, stream: str = STREAM, **fields: Any) -> Any:
    return await rpc(server, "CreateStream", **{"name": stream, "subject": stream} | fields)


async def described(server: str, stream: str = STREAM, partition: int = 0) -> Any:
    """Return what the metadata of a server says of a partition. Its fields are empty if it is unknown."""
    (found,) = (await rpc(server, "FetchMetadata", streams=[stream])).streamMetadata
    return found.partitions[partition]


async def isr(server: str, stream: str = STREAM, partition: int = 0) -> set[str]:
    return set((await described(server, stream, partition)).isr)


async def status(server: str) -> Any:
    return await rpc(server, "Status")


async def broker_states(server: str) -> dict[str, int]:
    return {broker.id: broker.state for broker in (await status(server)).brokers}


async def voters(server: str) -> set[str]:
    return {broker.id for broker in (await status(server)).brokers if broker.votes}


async def reassign(server: str, replicas: Iterable[str], stream: str = STREAM) -> None:
    """Move the replicas of a partition, and wait until they have arrived."""
    await rpc(server, "ReassignPartitions", moves=[{"stream": stream, "replicas": replicas}])
    await wait_moved(server)


async def wait_moved(server: str) -> None:
    await poll(lambda: status(server), lambda found: not found.moving)


# Messages.


async def send(server: str, value: bytes = b"", stream: str = STREAM, **fields: Any) -> Any:
    """Publish a message, by default with the policy ALL, and return its ack."""
    fields = {"ackPolicy": api_pb2.ALL} | fields
    return (await rpc(server, "Publish", stream=stream, value=value, **fields)).ack


async def send_all(server: str, values: Iterable[bytes], stream: str = STREAM, **fields: Any) -> None:
    """Publish messages in one call, and wait for their acks with the policy ALL."""
    first, *others = ({"stream": stream, "value": each, "ackPolicy": api_pb2.ALL} | fields for each in values)
    with trio.fail_after(TIMEOUT):
        async with raw_rpc.open_call(server, "PublishAsync", **first) as call:
            responses = [await call.receive()]  # the server has then widened the window of the call
            for request in others:
                await call.send(**request)
            responses += [await call.receive() for _ in others]
    assert not [response for response in responses if response.HasField("asyncError")]


async def send_until_acked(server: str, value: bytes, stream: str = STREAM, **fields: Any) -> Any:
    """Publish a message again each second, as its sender would. It may be stored several times."""
    return await poll(lambda: send(server, value, stream, timeout=1, **fields))


@asynccontextmanager
async def subscription(server: str, stream: str = STREAM, **fields: Any) -> AsyncIterator[RawCall]:
    """Subscribe, and take the empty message that confirms it. A replica is read only from its own log."""
    metadata = raw_rpc.NO_FORWARDING if fields.get("readISRReplica") else {}
    async with raw_rpc.open_call(server, "Subscribe", metadata=metadata, stream=stream, **fields) as call:
        assert not (await call.receive()).ByteSize()
        yield call


async def messages(server: str, count: int, stream: str = STREAM, **fields: Any) -> list[Any]:
    """Return the first messages of a partition."""
    with trio.fail_after(TIMEOUT):
        async with subscription(server, stream, startPosition=api_pb2.EARLIEST, **fields) as call:
            return [await call.receive() for _ in range(count)]


async def values(server: str, count: int, stream: str = STREAM, **fields: Any) -> list[bytes]:
    return [message.value for message in await messages(server, count, stream, **fields)]


async def own_values(server: str, count: int, stream: str = STREAM) -> list[bytes]:
    """Return the first values in the log of a server, as soon as it has learned that it is in sync."""
    return await poll(lambda: values(server, count, stream, readISRReplica=True))


async def all_messages(server: str, stream: str = STREAM, **fields: Any) -> list[Any]:
    """Return all committed messages of a partition that has any."""
    found = []
    fields |= {"startPosition": api_pb2.EARLIEST, "stopPosition": api_pb2.STOP_LATEST}
    with trio.fail_after(TIMEOUT):
        async with subscription(server, stream, **fields) as call:
            with refused(StatusCode.RESOURCE_EXHAUSTED):  # says that the stop position was reached
                while True:
                    found.append(await call.receive())
    return found


async def all_values(server: str, stream: str = STREAM, **fields: Any) -> list[bytes]:
    return [message.value for message in await all_messages(server, stream, **fields)]
