"""The C core builds and the server works on systems without epoll."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from calls import TIMEOUT, create
from harness import Server
from servers import values

from liftbridge.proto import api_pb2

ROOT = Path(__file__).parents[3]


@pytest.mark.timeout(600)
def test_server_without_epoll_publishes(tmp_path):
    build = [sys.executable, "setup.py", "--quiet", "build_ext"]
    subprocess.run(
        [*build, f"--build-lib={tmp_path}", f"--build-temp={tmp_path / 'temp'}"],
        cwd=ROOT,
        env=os.environ | {"LIFTBRIDGE_QUICK_BUILD": "native._wire", "CFLAGS": "-DLIFTBRIDGE_WITHOUT_EPOLL"},
        check=True,
    )
    (wire,) = (tmp_path / "liftbridge" / "native").glob("_wire*.so")
    prefix = (sys.executable, str(Path(__file__).with_name("without_epoll.py")), str(wire))
    with Server(tmp_path / "server", {"streams.sync.policy": "always"}, prefix=prefix) as server:
        api = server.api()
        create(api, "orders")
        requests = [api_pb2.PublishRequest(stream="orders", value=b"%d" % number) for number in range(100)]
        assert api.Publish(requests[0], timeout=TIMEOUT).ack.offset == 0
        offsets = [answer.ack.offset for answer in api.PublishAsync(iter(requests[1:]))]
        assert offsets == list(range(1, 100))
        assert values(api, "orders", 100) == [request.value for request in requests]
