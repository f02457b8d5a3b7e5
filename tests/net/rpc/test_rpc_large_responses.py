"""Large responses, which go to the socket without a copy, survive partial writes."""

import pytest
import trio.testing
from hyperframe.frame import DataFrame
from rpc_support import LARGE, Api, length_prefixed, serve

from liftbridge.proto import api_pb2
from liftbridge.protocol import http2


@pytest.mark.parametrize("frame_size", [16384, 20_001, 1 << 20])
async def test_responses_stay_whole_when_the_socket_fills(nursery, connect, frame_size):
    _, port = await serve(nursery, Api())
    settings = {http2.SETTINGS_INITIAL_WINDOW_SIZE: 1 << 30, http2.SETTINGS_MAX_FRAME_SIZE: frame_size}
    client = await connect(port, settings=settings, window=1 << 30)
    call = await client.call("Subscribe", api_pb2.SubscribeRequest(stream="frames").SerializeToString())
    await client.until(lambda frame: isinstance(frame, DataFrame))
    await trio.testing.wait_all_tasks_blocked()
    await client.ping()  # its answer overtakes queued data, but must not split a frame
    assert (await client.trailers(call))["grpc-status"] == "0"
    data = [frame.data for frame in client.frames if isinstance(frame, DataFrame)]
    assert max(map(len, data)) <= frame_size
    assert b"".join(data) == length_prefixed(*[LARGE] * 10_000)
