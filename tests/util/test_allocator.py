"""Threads share one arena of glibc's allocator."""

import os
import platform
import subprocess
import sys

import pytest

PROGRAM = """
import ctypes, threading
from liftbridge.util.allocator import share_one_arena

share_one_arena()
thread = threading.Thread(target=bytearray, args=[10_000])
thread.start()
thread.join()
ctypes.CDLL(None).malloc_stats()
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other C libraries have no such arenas")
@pytest.mark.parametrize(("setting", "arenas"), [({}, 1), ({"MALLOC_ARENA_MAX": "4"}, 2)])
def test_thread_gets_no_arena_unless_the_environment_allows_it(setting, arenas):
    environment = {name: value for name, value in os.environ.items() if name != "MALLOC_ARENA_MAX"} | setting
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, check=True)
    assert done.stderr.count(b"Arena ") == arenas
