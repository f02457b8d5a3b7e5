"""Requests handled while reading from the socket, without waking the task (`Request.inlet`)."""

import gzip
import tracemalloc

import pytest
import trio
import trio.testing
from hyperframe.frame import DataFrame, HeadersFrame, WindowUpdateFrame
from rpc_support import length_prefixed, serve

from liftbridge.net.rpc import EncodedGrpcMessages, RpcLimits, raw_requests
from liftbridge.proto import api_grpc


class Api(api_grpc.APIServicer):
    """PublishAsync answers with what its task got; `most` messages of each turn are taken without it."""

    def __init__(self, most=1000):
        self.most = most
        self.taken = []

    def take(self, frames):
        used = 0
        for _ in range(self.most):
            if used == len(frames):
                break
            size = 5 + int.from_bytes(frames[used + 1 : used + 5], "big")
            self.taken.append(frames[used + 5 : used + size])
            used += size
        return used

    @raw_requests
    async def PublishAsync(self, input_messages, request):
        request.inlet.inline_handler = self.take
        async for batch in input_messages:
            yield EncodedGrpcMessages(batch.data)


async def start(nursery, connect, api, extra=(), **limits):
    _, port = await serve(nursery, api, limits=RpcLimits(**limits))
    client = await connect(port)
    stream_id = await client.call("PublishAsync", b"first", end=False, extra=extra)
    await client.until(lambda frame: isinstance(frame, DataFrame))
    await trio.testing.wait_all_tasks_blocked()  # its task has answered, and waits again
    return client, stream_id


async def answers(client, stream_id):
    """End the request; return the messages that the task got after the first one."""
    await client.send(DataFrame(stream_id, b"", flags=["END_STREAM"]))
    data = b""
    while not isinstance(frame := await client.read(), HeadersFrame):
        if isinstance(frame, DataFrame):
            data += frame.data
    assert frame.fields["grpc-status"] == "0"
    return data


async def test_requests_are_handled_without_waking_the_task(nursery, connect):
    api = Api()
    client, stream_id = await start(nursery, connect, api)
    await client.send(*(DataFrame(stream_id, length_prefixed(b"%d" % n)) for n in range(5)))
    assert await answers(client, stream_id) == b""
    assert api.taken == [b"0", b"1", b"2", b"3", b"4"]


async def test_request_in_several_frames_is_handled(nursery, connect):
    api = Api()
    client, stream_id = await start(nursery, connect, api)
    data = length_prefixed(b"one", b"two" * 1000, b"three")
    for at in range(0, len(data), 701):
        await client.send(DataFrame(stream_id, data[at : at + 701]))
        await trio.testing.wait_all_tasks_blocked()
    assert await answers(client, stream_id) == b""
    assert api.taken == [b"one", b"two" * 1000, b"three"]


async def test_task_gets_the_remaining_requests(nursery, connect):
    api = Api(most=2)
    client, stream_id = await start(nursery, connect, api)
    await client.send(DataFrame(stream_id, length_prefixed(b"a", b"b", b"c", b"d")))
    assert await answers(client, stream_id) == length_prefixed(b"c", b"d")
    assert api.taken == [b"a", b"b"]


@pytest.mark.parametrize("begin", [b"\1\0\0\0\1x", b"\0\0\1\0\0"], ids=["compressed", "too long"])
async def test_task_refuses_invalid_requests(nursery, connect, begin):
    api = Api()
    client, stream_id = await start(nursery, connect, api, max_request_message=100)
    await client.send(DataFrame(stream_id, length_prefixed(b"good") + begin))
    trailers = await client.trailers(stream_id)
    assert trailers["grpc-status"] == ("13" if begin[0] else "8")
    assert api.taken == [b"good"]


GZIP = [("grpc-encoding", "gzip")]


def compressed(data):
    return b"\1" + length_prefixed(data)[1:]


@pytest.mark.parametrize("frame_size", [7, 16_000])
async def test_compressed_and_plain_requests_keep_their_order(nursery, connect, frame_size):
    client, stream_id = await start(nursery, connect, Api(most=0), GZIP, max_request_message=100)
    messages = [b"a" * 100, b"plain", b"", b"b" * 50]
    data = b"".join(
        length_prefixed(each) if each == b"plain" else compressed(gzip.compress(each)) for each in messages
    )
    for at in range(0, len(data), frame_size):
        await client.send(DataFrame(stream_id, data[at : at + frame_size]))
        await trio.testing.wait_all_tasks_blocked()
    assert await answers(client, stream_id) == length_prefixed(*messages)


@pytest.mark.parametrize(
    ("data", "status"),
    [
        (gzip.compress(bytes(20_001)), "8"),
        (gzip.compress(bytes(15 << 20)), "8"),
        (gzip.compress(b"cut off")[:-1], "13"),
        (gzip.compress(b"one") + b"more", "13"),
        (b"not gzip", "13"),
    ],
    ids=["one byte too long", "far too long", "cut off", "trailing bytes", "not gzip"],
)
async def test_invalid_compressed_request_fails_after_the_earlier_ones(nursery, connect, data, status):
    client, stream_id = await start(nursery, connect, Api(most=0), GZIP, max_request_message=20_000)
    tracemalloc.start()
    try:
        await client.send(DataFrame(stream_id, compressed(gzip.compress(b"good")) + compressed(data)))
        assert (await client.trailers(stream_id))["grpc-status"] == status
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
    assert [each.data for each in client.frames if isinstance(each, DataFrame)][-1] == length_prefixed(
        b"good"
    )


async def test_handled_requests_return_their_window(nursery, connect):
    api = Api()
    client, stream_id = await start(nursery, connect, api, stream_window=65536, connection_window=65536)
    message = length_prefixed(b"x" * 1000)
    window = 65536
    for _ in range(300):
        while window < len(message):
            frame = await client.until(
                lambda frame: isinstance(frame, WindowUpdateFrame) and frame.stream_id == stream_id
            )
            window += frame.window_increment
        await client.send(DataFrame(stream_id, message))
        window -= len(message)
    assert await answers(client, stream_id) == b""
    assert len(api.taken) == 300
