"""The programs of examples/, behind one nginx address while a leader is killed."""

import contextlib
import subprocess
import zlib

import client_builds
import pytest
from calls import TIMEOUT, read_all
from deploy_tools import program
from ports import free_port
from proxies import NGINX, documented, fix_ports, running
from servers import Servers, metadata, until

from liftbridge.proto import api_pb2

PARTITIONS = 3
ORDERS = [(f"customer-{number % 7}", "eu" if number % 2 else "us", f"item-{number}") for number in range(60)]


class Example:
    """A running example, whose output goes to a file."""

    def __init__(self, process, output):
        self._process = process
        self._output = output

    def order(self, orders):
        self._process.stdin.write("".join(" ".join(each) + "\n" for each in orders))
        self._process.stdin.flush()

    def items(self, verb):
        """The items of the lines that begin with a word."""
        text = self._output.read_text()
        assert self._process.poll() is None, text
        return [line.split()[1] for line in text.split("\n")[:-1] if line.startswith(f"{verb} ")]

    def wait_for(self, orders):
        items = {item for _, _, item in orders}
        until(lambda: set(self.items("published")) == set(self.items("shipped")) == items)
        until(lambda: set(self.items("read")) == {item for _, region, item in orders if region == "eu"})


@contextlib.contextmanager
def started(command, output):
    with (
        output.open("w") as file,
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file, stderr=file, text=True) as process,
    ):
        try:
            yield Example(process, output)
        finally:
            process.kill()
            print(output.read_text())


@pytest.fixture(name="cluster", scope="module")
def _cluster(tmp_path_factory):
    """Three servers, and the address of nginx in front of them."""
    program("nginx")
    directory = tmp_path_factory.mktemp("examples")
    servers = Servers(directory, 3, {"cursors.stream.partitions": 1})
    fix_ports(servers.all)
    with servers, running(documented(NGINX)[0], free_port(), servers.all, directory / "proxy") as address:
        yield servers, address


def all_in_sync(servers):
    streams = metadata(servers.any_api()).streamMetadata
    return all(len(partition.isr) == 3 for stream in streams for partition in stream.partitions.values())


@pytest.fixture(name="command", scope="module", params=client_builds.EXAMPLES)
def _command(request):
    directory = client_builds.example(request.param)
    return (
        [directory / "orders"] if request.param == "go" else [program("node"), directory / "dist/orders.js"]
    )


@pytest.mark.timeout(client_builds.BUILD_SECONDS)
def test_example_loses_nothing_when_a_leader_is_killed(command, cluster, tmp_path):
    servers, address = cluster
    stream = command[-1].name.replace(".", "-")
    for server in servers.all:
        if server.process is None:  # the example before has killed it
            server.start()
    servers.wait_members(3)  # the example's stream needs them all

    with started([*command, address, stream], tmp_path / "first") as example:
        example.order(ORDERS[:20])
        example.wait_for(ORDERS[:20])
        until(lambda: all_in_sync(servers))
        leader = servers.leader_of(stream)
        example.order(ORDERS[20:40])
        leader.kill()
        example.order(ORDERS[40:-2])
        example.wait_for(ORDERS[:-2])

        api = servers.any_api()
        for partition in range(PARTITIONS):
            mine = [each for each in ORDERS[:-2] if zlib.crc32(each[0].encode()) % PARTITIONS == partition]
            assert [each.value.decode() for each in read_all(api, stream, partition)] == [
                each[2] for each in mine
            ]
            last = max(offset for offset, (_, region, _) in enumerate(mine) if region == "eu")
            request = api_pb2.FetchCursorRequest(stream=stream, partition=partition, cursorId="eu")
            until(lambda request=request, last=last: api.FetchCursor(request, timeout=TIMEOUT).offset == last)

    with started([*command, address, stream], tmp_path / "second") as example:
        example.order(ORDERS[-2:])
        assert until(lambda: example.items("read")) == [ORDERS[-1][2]]  # it continues after its cursors
