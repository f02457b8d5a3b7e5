"""A server with more partitions than open files."""

import os
from pathlib import Path

import pytest
from calls import create, publish, read, until
from harness import Server

PARTITIONS = 140
FILES = 120
LIMITED = f"import resource; resource.setrlimit(resource.RLIMIT_NOFILE, ({FILES}, {FILES}))\n"


@pytest.mark.parametrize("policy", ["always", "never"])
def test_server_has_more_partitions_than_open_files(tmp_path, policy):
    with Server(tmp_path / "server", {"streams.sync.policy": policy}, prepare=LIMITED) as server:
        api = server.api()
        streams = [create(api, partitions=PARTITIONS // 4) for _ in range(4)]
        for turn in range(2):
            for stream in streams:
                for partition in range(PARTITIONS // 4):
                    assert publish(api, stream, b"%d" % turn, partition=partition).offset == turn
        until(lambda: len(os.listdir(Path("/proc", str(server.process.pid), "fd"))) < FILES * 3 // 4)
        server.kill()
        server.start()
        api = server.api()
        for stream in streams:
            for partition in range(0, PARTITIONS // 4, 7):
                assert [message.value for message in read(api, stream, 2, partition)] == [b"0", b"1"]
        assert server.stop() == 0
