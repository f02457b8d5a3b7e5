"""The C core builds and the server works on systems without epoll."""

import os
import shlex
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from calls import TIMEOUT, create
from harness import Server
from rounds import soak
from servers import values

from liftbridge.proto import api_pb2

ROOT = Path(__file__).parents[3]


# Calls each function as `poll.pxi` declares it.
PROGRAM = """
#include <assert.h>
#include "native/wire/poll.h"

#ifdef EPOLL_CLOEXEC
#error "epoll is included"
#endif

int main(void) {
    PollEvent events[POLL_MAX_EVENTS];
    assert(!POLL_POSSIBLE);
    assert(poll_create() == -1 && errno == ENOSYS);
    assert(poll_change(0, 1, POLL_READ, POLL_WRITE) == -1);
    assert(poll_wait(0, events, 1000) == 0);
    assert(poll_now() > 0);
    return 0;
}
"""


def test_poll_functions_compile_and_fail_without_epoll(tmp_path):
    source, program = tmp_path / "poll.c", tmp_path / "poll"
    source.write_text(PROGRAM)
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC"))
    flags = ["-Wall", "-Werror", "-DLIFTBRIDGE_WITHOUT_EPOLL", f"-I{ROOT / 'src' / 'liftbridge'}"]
    subprocess.run([*compiler, *flags, "-o", program, source], check=True)
    subprocess.run([program], check=True)


def disabled_by_variable(tmp_path):
    """Return the options of a server. It needs a new interpreter, because an import reads the variable."""
    check = "from liftbridge.net import poller; assert not poller.POSSIBLE"
    return {"prefix": ("env", "LIFTBRIDGE_NO_POLLER=1"), "prepare": check}


def compiled_out(tmp_path):
    """Build `_wire` without epoll, which takes half a minute. Returns the options of a server."""
    build = [sys.executable, "setup.py", "--quiet", "build_ext"]
    subprocess.run(
        [*build, f"--build-lib={tmp_path}", f"--build-temp={tmp_path / 'temp'}"],
        cwd=ROOT,
        env=os.environ | {"LIFTBRIDGE_QUICK_BUILD": "native._wire", "CFLAGS": "-DLIFTBRIDGE_WITHOUT_EPOLL"},
        check=True,
    )
    (wire,) = (tmp_path / "liftbridge" / "native").glob("_wire*.so")
    return {"prefix": (sys.executable, str(Path(__file__).with_name("without_epoll.py")), str(wire))}


@pytest.mark.soak
@pytest.mark.timeout(600)
@pytest.mark.parametrize("options", soak([disabled_by_variable], [disabled_by_variable, compiled_out]))
def test_server_without_epoll_publishes(tmp_path, options):
    with Server(tmp_path / "server", {"streams.sync.policy": "always"}, **options(tmp_path)) as server:
        api = server.api()
        create(api, "orders")
        requests = [api_pb2.PublishRequest(stream="orders", value=b"%d" % number) for number in range(100)]
        assert api.Publish(requests[0], timeout=TIMEOUT).ack.offset == 0
        offsets = [answer.ack.offset for answer in api.PublishAsync(iter(requests[1:]))]
        assert offsets == list(range(1, 100))
        assert values(api, "orders", 100) == [request.value for request in requests]
