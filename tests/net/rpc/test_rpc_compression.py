"""Compressed requests and responses: who gets them, their limits, and the work that calls share."""

import gzip
import random
import tracemalloc
import zlib

import grpc
import pytest
import trio
import trio.testing
import zstandard
from hyperframe.frame import DataFrame, HeadersFrame
from hypothesis import given
from hypothesis import strategies as st
from rpc_support import grpcio, length_prefixed, serve

from liftbridge.net.rpc import EncodedGrpcMessages, MessageCompressor, RpcLimits, inline, raw_requests
from liftbridge.net.rpc.headers import response_encoding
from liftbridge.proto import api_grpc, api_pb2
from liftbridge.protocol.grpc_compression import CODECS, DecompressedTooLargeError

TEXT = b"".join(b'{"user": %d, "page": "/products"}' % number for number in range(300))
MUCH_NOISE = random.Random(1).randbytes(100_000)
NOISE = MUCH_NOISE[:5000]
MESSAGE = api_pb2.Message(value=TEXT).SerializeToString()
HEAD = api_pb2.Message(offset=7).SerializeToString()
ENCODINGS = pytest.mark.parametrize("encoding", CODECS)


def zstd_stream(content, **parameters):
    """Compress as the writers of Go and Java do, which do not know the size in advance."""
    options = zstandard.ZstdCompressionParameters(**parameters)
    compressor = zstandard.ZstdCompressor(compression_params=options).compressobj()
    return compressor.compress(content) + compressor.flush()


def flagged(data):
    return b"\1" + length_prefixed(data)[1:]


def parse(data, encoding):
    """Return the flag and the content of each message."""
    messages = []
    while data:
        end = 5 + int.from_bytes(data[1:5], "big")
        content = data[5:end]
        if data[0] and encoding == "gzip":
            decompressor = zlib.decompressobj(31)
            content = decompressor.decompress(content)
            assert decompressor.eof
            assert not decompressor.unused_data
        elif data[0]:
            content = zstandard.ZstdDecompressor().decompress(content, allow_extra_data=False)
        messages.append((data[0], content))
        data = data[end:]
    return messages


class Api(api_grpc.APIServicer):
    """Sends MESSAGE in the way that the name of the stream says."""

    def __init__(self):
        self.inline_requests = []
        self.task_requests = []

    def begin(self, data, call):
        if api_pb2.PublishRequest.FromString(data).stream != "inline":
            return False
        call.respond(length_prefixed(MESSAGE))
        return True

    @inline(begin)
    async def Publish(self, input_message, request):
        return EncodedGrpcMessages(length_prefixed(MESSAGE))

    async def Subscribe(self, input_message, request):
        frame = length_prefixed(MESSAGE)
        outlet = request.outlet
        if input_message.stream == "send":
            await request.send(EncodedGrpcMessages(frame))
        elif input_message.stream == "at once":
            assert outlet.send_at_once(frame)
        elif input_message.stream == "reserved":
            request.begin_response(())
            await outlet.send_reserved(memoryview(frame), is_complete=True)
        elif input_message.stream == "parts":
            await outlet.send_reserved(frame[:1000], is_complete=False)
            await outlet.send_reserved(frame[1000:], is_complete=True)
        else:
            assert outlet.send_at_once(outlet.compressor.with_header(HEAD, frame))

    def take(self, frames):
        self.inline_requests += [content for _, content in parse(frames, "")]
        return len(frames)

    @raw_requests
    async def PublishAsync(self, input_messages, request):
        request.inlet.inline_handler = self.take
        request.begin_response(())
        async for batch in input_messages:
            self.task_requests += [content for _, content in parse(batch.data, "")]


async def response(client, method, stream, extra):
    request_type = api_pb2.PublishRequest if method == "Publish" else api_pb2.SubscribeRequest
    stream_id = await client.call(method, request_type(stream=stream).SerializeToString(), extra=extra)
    assert (await client.trailers(stream_id))["grpc-status"] == "0"
    frames = [frame for frame in client.frames if frame.stream_id == stream_id]
    encoding = frames[0].fields.get("grpc-encoding")
    data = b"".join(frame.data for frame in frames if isinstance(frame, DataFrame))
    return encoding, parse(data, encoding)


def asking(encoding):
    return [("liftbridge-compression", encoding), ("grpc-accept-encoding", "gzip, zstd")]


@pytest.mark.parametrize(
    ("wanted", "request_encoding", "accepted", "chosen"),
    [
        ("", "identity", "gzip,zstd", ""),
        ("", "gzip", "gzip,zstd", ""),
        ("", "zstd", "gzip,zstd", "zstd"),
        ("", "zstd", "gzip", ""),
        ("identity", "zstd", "gzip,zstd", ""),
        ("gzip", "zstd", "gzip,zstd", "gzip"),
        ("zstd, gzip", "identity", "gzip,zstd", "zstd"),
        ("zstd, gzip", "identity", "identity, deflate, gzip", "gzip"),
        ("brotli", "identity", "brotli,gzip", ""),
        ("gzip", "gzip", "", ""),
    ],
)
def test_encoding_of_responses(wanted, request_encoding, accepted, chosen):
    assert response_encoding(wanted, request_encoding, accepted) == chosen


@ENCODINGS
async def test_every_way_of_responding_compresses_only_for_a_caller_that_asks(nursery, connect, encoding):
    client = await connect((await serve(nursery, Api()))[1], window=1 << 20)
    unasked = [("grpc-accept-encoding", "gzip,zstd"), ("grpc-encoding", "gzip")]
    for method, streams in {
        "Publish": ["inline", "task"],
        "Subscribe": ["send", "at once", "reserved"],
    }.items():
        for stream in streams:
            assert await response(client, method, stream, asking(encoding)) == (encoding, [(1, MESSAGE)])
            assert await response(client, method, stream, unasked) == (None, [(0, MESSAGE)])
    assert await response(client, "Subscribe", "parts", asking(encoding)) == (encoding, [(0, MESSAGE)])
    assert await response(client, "Subscribe", "head", asking(encoding)) == (encoding, [(1, HEAD + MESSAGE)])


async def test_grpcio_reads_compressed_responses(nursery):
    server, port = await serve(nursery, Api())
    async with grpcio(port) as client:
        for stream, offset in (("send", 0), ("head", 7)):
            call = client.method("Subscribe")(
                api_pb2.SubscribeRequest(stream=stream, resume=True),
                metadata=[("liftbridge-compression", "zstd,gzip")],
                compression=grpc.Compression.Gzip,
            )
            assert await trio.to_thread.run_sync(list, call) == [api_pb2.Message(offset=offset, value=TEXT)]
    assert list(server.budget.compressors) == ["gzip"]


@ENCODINGS
def test_small_random_and_compressed_messages_stay_as_they_are(encoding):
    compressor = MessageCompressor(encoding)
    relayed = flagged(compressor.codec.compress(TEXT + NOISE))
    unchanged = length_prefixed(bytes(511), NOISE, b"") + relayed
    assert compressor.compress(unchanged) is unchanged
    assert parse(compressor.compress(unchanged + length_prefixed(TEXT, b"last")), encoding) == [
        *((0, bytes(511)), (0, NOISE), (0, b"")),
        *((1, TEXT + NOISE), (1, TEXT), (0, b"last")),
    ]


@ENCODINGS
@pytest.mark.parametrize(
    "head",
    [b"", HEAD, NOISE * 14, NOISE * 27],
    ids=["empty", "small", "above a gzip block", "above a zstd block"],
)
@pytest.mark.parametrize("content", [b"", NOISE, TEXT], ids=["empty", "noise", "text"])
def test_header_comes_before_the_shared_content(encoding, head, content):
    message = MessageCompressor(encoding).with_header(head, length_prefixed(content))
    assert parse(message, encoding) == [(content is TEXT, head + content)]


@ENCODINGS
@pytest.mark.parametrize("size", [512, 65_790, 65_792, 128 << 10, (512 << 10) - 1, 512 << 10, 3 << 20])
@pytest.mark.parametrize(
    "pattern", [b"\0", TEXT, MUCH_NOISE[:30_000] + TEXT * 3], ids=["zeros", "text", "mixed"]
)
def test_header_and_content_of_any_size_are_one_frame(encoding, size, pattern):
    """The sizes are those at which the header of a zstd frame, its blocks or its window change."""
    codec = CODECS[encoding]()
    content = (pattern * (size // len(pattern) + 1))[:size]
    compressed = codec.compress(content)
    for head in (HEAD, MUCH_NOISE[:60_000]):
        joined = codec.join(head, memoryview(content), memoryview(compressed))
        assert len(joined) <= len(compressed) + len(head) + 8
        assert parse(flagged(joined), encoding) == [(1, head + content)]
        assert codec.decompress(joined, len(head) + size) == head + content
        if encoding == "zstd":  # a streaming decoder has only the declared window to find matches in
            assert (
                zstandard.ZstdDecompressor().decompressobj(write_size=4096).decompress(joined)
                == head + content
            )


@ENCODINGS
@pytest.mark.parametrize("first", [b"", HEAD, TEXT], ids=["empty", "small", "text"])
def test_nothing_after_the_first_frame_is_ignored(encoding, first):
    """Version 0.8.0 sent the header of a `Consume` response as a zstd frame of its own."""
    codec = CODECS[encoding]()
    frames = [codec.compress(first), *([zstd_stream(first)] if encoding == "zstd" else [])]
    for frame in frames:
        for rest in (codec.compress(TEXT), codec.compress(b""), b"\0", b"\x50\x2a\x4d\x18" + bytes(4)):
            with pytest.raises(ValueError, match=r"not exactly one|not valid"):
                codec.decompress(frame + rest, 1 << 20)


@ENCODINGS
def test_readers_share_one_compression_and_old_results_are_forgotten(encoding, monkeypatch):
    compressor = MessageCompressor(encoding)
    sizes = []
    compress = compressor.codec.compress
    monkeypatch.setattr(compressor.codec, "compress", lambda data: sizes.append(len(data)) or compress(data))
    batch = length_prefixed(TEXT)
    for _ in range(3):
        compressor.compress(batch)
        compressor.with_header(HEAD, batch)
        compressor.compress_response(EncodedGrpcMessages(batch))
    assert sizes.count(len(TEXT)) == 1
    for _ in range(5):
        compressor.compress(length_prefixed(bytes(1 << 20)))
    compressor.compress(batch)
    assert sizes.count(len(TEXT)) == 2


@pytest.mark.parametrize("content", [MUCH_NOISE, MUCH_NOISE + bytes(50_000)], ids=["random", "shrinks"])
def test_sending_responses_with_headers_compresses_their_content_once(content, monkeypatch):
    compressor = MessageCompressor("gzip")
    sizes = []
    monkeypatch.setattr(
        compressor.codec, "compress", lambda data: sizes.append(len(data)) or gzip.compress(data)
    )
    batch = length_prefixed(content)
    for _ in range(100):
        message = compressor.with_header(HEAD, batch)
        assert compressor.compress(message) is message
    assert sizes == [len(content)]


@ENCODINGS
async def test_dropped_response_is_compressed_to_the_same_bytes_again(encoding):
    async def reread():
        return length_prefixed(TEXT)

    compressed = MessageCompressor(encoding).compress_response(EncodedGrpcMessages(await reread(), reread))
    assert compressed.data[0] == 1
    assert await compressed.reread() == compressed.data


async def publish(nursery, connect, api, encoding, data, **limits):
    """Send requests in one frame to a call that waits for them, and return its status."""
    client = await connect((await serve(nursery, api, limits=RpcLimits(**limits)))[1])
    head = client.headers("/proto.API/PublishAsync", grpc_encoding=encoding)
    await client.send(head)
    await client.until(lambda frame: isinstance(frame, HeadersFrame))
    await trio.testing.wait_all_tasks_blocked()
    await client.send(DataFrame(head.stream_id, data))
    await client.ping()
    await client.send(DataFrame(head.stream_id, b"", flags=["END_STREAM"]))
    return (await client.trailers(head.stream_id))["grpc-status"]


@pytest.mark.parametrize(
    ("encoding", "compress"), [("gzip", gzip.compress), ("zstd", zstandard.compress), ("zstd", zstd_stream)]
)
async def test_compressed_requests_wake_no_task(nursery, connect, encoding, compress):
    api = Api()
    data = (
        flagged(compress(TEXT)) + length_prefixed(b"plain") + flagged(compress(b"")) + flagged(compress(b"z"))
    )
    assert await publish(nursery, connect, api, encoding, data) == "0"
    assert (api.inline_requests, api.task_requests) == ([TEXT, b"plain", b"", b"z"], [])


async def test_one_read_decompresses_a_bounded_amount_inline(nursery, connect):
    api = Api()
    requests = [bytes([number]) * (1 << 20) for number in range(8)]
    data = b"".join(flagged(zstandard.compress(each)) for each in requests)
    assert await publish(nursery, connect, api, "zstd", data) == "0"
    assert (api.inline_requests, api.task_requests) == (requests[:2], requests[2:])


def with_declared_size(frame, size):
    """Return a frame of `zstd_stream` with a header that declares a size."""
    return frame[:4] + bytes([frame[4] | 0x80]) + frame[5:6] + size.to_bytes(4, "little") + frame[6:]


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (zstandard.compress(bytes(20_001)), DecompressedTooLargeError),
        (zstd_stream(bytes(20_001)), DecompressedTooLargeError),
        (zstd_stream(bytes(30 << 20)), DecompressedTooLargeError),
        (with_declared_size(zstd_stream(bytes(30 << 20), window_log=10), 0), ValueError),
        (with_declared_size(zstd_stream(bytes(30 << 20), window_log=10), 5000), ValueError),
        (zstd_stream(b"x", window_log=24), ValueError),
        (zstandard.compress(TEXT)[:-1], ValueError),
        (zstd_stream(TEXT)[:-1], ValueError),
        (zstandard.compress(b"one") * 2, ValueError),
        (zstd_stream(b"one") * 2, ValueError),
        (zstandard.compress(b"") + zstandard.compress(b"two"), ValueError),
        (b"", ValueError),
        (b"not zstd", ValueError),
    ],
    ids=lambda value: getattr(value, "__name__", "frame"),
)
def test_invalid_zstd_is_rejected_within_bounded_memory(data, error):
    codec = CODECS["zstd"]()
    tracemalloc.start()
    try:
        with pytest.raises(error):
            codec.decompress(data, 20_000)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
    assert codec.decompress(zstd_stream(bytes(20_000), window_log=23), 20_000) == bytes(20_000)


@pytest.mark.parametrize(("data", "status"), [(zstd_stream(bytes(20_001)), "8"), (b"not zstd", "13")])
async def test_invalid_zstd_request_fails_after_the_earlier_ones(nursery, connect, data, status):
    api = Api()
    data = flagged(zstandard.compress(b"good")) + flagged(data)
    client = await connect((await serve(nursery, api, limits=RpcLimits(max_request_message=20_000)))[1])
    head = client.headers("/proto.API/PublishAsync", grpc_encoding="zstd")
    await client.send(head, DataFrame(head.stream_id, data))
    assert (await client.trailers(head.stream_id))["grpc-status"] == status
    assert api.inline_requests + api.task_requests == [b"good"]


@given(
    st.sampled_from([("gzip", gzip.compress), ("zstd", zstandard.compress), ("zstd", zstd_stream)]),
    st.lists(st.tuples(st.integers(0, 99), st.integers(0, 255)), max_size=4),
    st.integers(0, 100),
)
def test_damaged_input_raises_only_value_errors(codec, changes, cut):
    encoding, compress = codec
    data = bytearray(compress(TEXT))
    for position, byte in changes:
        data[position] = byte
    try:
        content = CODECS[encoding]().decompress(bytes(data[: len(data) - cut]), len(TEXT))
    except ValueError:
        return
    assert len(content) <= len(TEXT)
