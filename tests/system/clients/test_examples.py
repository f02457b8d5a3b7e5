"""The programs of examples/, behind one nginx address while servers are killed and members change."""

import contextlib
import itertools
import subprocess
import zlib
from pathlib import Path
from typing import NamedTuple

import client_builds
import pytest
from calls import TIMEOUT, drain, read_all
from deploy_tools import program
from ports import free_port
from proxies import NGINX, documented, fix_ports, running
from record_batches import subscribe_batches
from servers import SLOW_FAILOVER, Servers, metadata, until

from liftbridge.client import AckPolicy, sync
from liftbridge.proto import api_pb2

PARTITIONS = 3
SLOW_MEMBER = Path(__file__).with_name("slow_member")
FAILING_MEMBER = Path(__file__).with_name("failing_member")
BACKLOG = 800  # in each partition, which is more than a slow member handles within the default timeoutMs
ORDERS = [(f"customer-{number % 7}", "eu" if number % 2 else "us", f"item-{number}") for number in range(60)]


class Example:
    """A running example, whose output goes to a file."""

    def __init__(self, process, output):
        self._process = process
        self._output = output

    def order(self, orders):
        self._process.stdin.write("".join(" ".join(each) + "\n" for each in orders))
        self._process.stdin.flush()

    def finish(self):
        """End the input, and return the exit status and the output."""
        self._process.stdin.close()
        return self._process.wait(TIMEOUT), self._output.read_text()

    def items(self, verb):
        """The items of the lines that begin with a word."""
        text = self._output.read_text()
        assert self._process.poll() is None, text
        return [line.split()[1] for line in text.split("\n")[:-1] if line.startswith(f"{verb} ")]

    def wait_for(self, orders, verbs):
        """Wait until it has printed each verb for these orders and no others. It reads only those of "eu"."""
        for verb in verbs:
            items = {item for _, region, item in orders if verb != "read" or region == "eu"}
            until(lambda verb=verb, items=items: set(self.items(verb)) == items)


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
    servers = Servers(directory, 3, {"cursors.stream.partitions": 1} | SLOW_FAILOVER)
    fix_ports(servers.all)
    with servers, running(documented(NGINX)[0], free_port(), servers.all, directory / "proxy") as address:
        yield servers, address


def has_caught_up(client, group):
    return {position.lag for position in client.cluster.groups([group]).groups[group].positions} == {0}


def all_in_sync(servers):
    streams = metadata(servers.any_api()).streamMetadata
    return all(len(partition.isr) == 3 for stream in streams for partition in stream.partitions.values())


def example_command(language, name):
    """The command line of the program "orders" or "bulk"."""
    if language == "java":
        return client_builds.java_command(name.capitalize())
    directory = client_builds.example(language)
    if language == "go":
        return [directory / {"orders": "orders", "bulk": "bulk/bulk"}[name]]
    return [program("node"), directory / f"dist/{name}.js"]


def member_command(language, sources):
    """The command line of a member in TypeScript or Java that is written for these tests."""
    if language == "java":
        return client_builds.java_command(sources / "Main.java")
    return [program("node"), sources / "main.js", client_builds.example(language)]


@pytest.fixture(name="servers")
def _servers(cluster):
    servers, _ = cluster
    for server in servers.all:
        if server.process is None:  # an earlier test has killed it
            server.start()
    servers.wait_members(3)  # the example's stream needs them all
    return servers


@pytest.mark.timeout(client_builds.BUILD_SECONDS)
@pytest.mark.parametrize("language", client_builds.EXAMPLES)
def test_members_share_the_orders_and_hand_them_over_without_repeats(language, cluster, servers, tmp_path):
    stream = f"shared-{language}"
    command, group = [*example_command(language, "orders"), cluster[1], stream], f"{stream}-billing"

    def assigned():
        """The numbers of partitions of the members."""
        found = client.cluster.groups().groups.get(group)
        return sorted(len(each.streams.get(stream, ())) for each in found.members) if found else []

    def billed(*examples):
        return sorted(item for each in examples for item in each.items("billed"))

    def order_more(*members):
        """Order for all partitions, and return whether the last member has billed anything."""
        orders = [(customer, region, f"{item}-{len(items)}") for customer, region, item in ORDERS[:14]]
        items.extend(item for _, _, item in orders)
        first.order(orders)
        until(lambda: set(items[-len(orders) :]) <= set(billed(*members)))
        return bool(billed(members[-1]))

    items = []
    with sync.connect(cluster[1]) as client, started(command, tmp_path / "first") as first:
        order_more(first)
        with started(command, tmp_path / "second") as second:
            until(lambda: order_more(first, second))
            until(lambda: assigned() == [1, 2])
            assert billed(first, second) == sorted(items)
            # A member that is killed with uncommitted records would keep its partitions for a while.
            until(lambda: has_caught_up(client, group))
        order_more(first)
        until(lambda: assigned() == [3])


@pytest.mark.timeout(client_builds.BUILD_SECONDS)
@pytest.mark.parametrize("language", ["typescript", "java"])
def test_member_starts_at_its_own_offset_and_leaves_when_its_handler_fails(language, cluster, servers):
    def run(*start):
        return subprocess.check_output([*command, *start], text=True, timeout=TIMEOUT).split()

    stream = f"failing-{language}"
    command = [*member_command(language, FAILING_MEMBER), cluster[1], stream]
    with sync.connect(cluster[1]) as client:
        client.create_stream(stream, replication_factor=3)
        for value in (b"zero", b"one", b"two", b"bad", b"four"):
            client.publish(stream, value)
        first = run("1")
        assert not client.cluster.groups().groups[stream].members
        second = run()
    # A call begins with one record. In the first call, "two" may share a response with "bad".
    assert first.pop() == second.pop() == "refused"
    assert first + second == ["one", "two"]


def orders_in(partition):
    return [each for each in ORDERS[:-2] if zlib.crc32(each[0].encode()) % PARTITIONS == partition]


def order_through_a_failover(example, verbs, servers, stream):
    """Order all but the last two items while a leader is killed, and check that each is stored once."""
    example.order(ORDERS[:20])
    example.wait_for(ORDERS[:20], verbs)
    until(lambda: all_in_sync(servers))
    leader = servers.leader_of(stream)
    example.order(ORDERS[20:40])
    leader.kill()
    example.order(ORDERS[40:-2])
    example.wait_for(ORDERS[:-2], verbs)
    for partition in range(PARTITIONS):
        stored = [each.value.decode() for each in read_all(servers.any_api(), stream, partition)]
        assert stored == [item for _, _, item in orders_in(partition)]


@pytest.mark.timeout(client_builds.BUILD_SECONDS)
def test_java_example_loses_nothing_when_a_leader_is_killed(cluster, servers, tmp_path):
    """It has only the producer and the member."""
    with started([*example_command("java", "orders"), cluster[1], "java"], tmp_path / "output") as example:
        order_through_a_failover(example, ("published", "billed"), servers, "java")


@pytest.mark.timeout(client_builds.BUILD_SECONDS)
@pytest.mark.parametrize("language", ["go", "typescript"])
def test_example_loses_nothing_when_a_leader_is_killed(language, cluster, servers, tmp_path):
    command, address, stream = example_command(language, "orders"), cluster[1], f"orders-{language}"
    with started([*command, address, stream], tmp_path / "first") as example:
        order_through_a_failover(example, ("published", "billed", "shipped", "read"), servers, stream)
        api = servers.any_api()
        for partition in range(PARTITIONS):
            last = max(offset for offset, (_, region, _) in enumerate(orders_in(partition)) if region == "eu")
            request = api_pb2.FetchCursorRequest(stream=stream, partition=partition, cursorId="eu")
            until(lambda request=request, last=last: api.FetchCursor(request, timeout=TIMEOUT).offset == last)

        steps = [each for number in range(PARTITIONS) for each in read_all(api, f"{stream}-history", number)]
        for customer in {each[0] for each in ORDERS}:
            history = [each.value.decode().split(" ", 1) for each in steps if each.key == customer.encode()]
            items = [item for name, _, item in ORDERS[:-2] if name == customer]
            assert [int(number) for number, _ in history] == list(range(1, 2 * len(items) + 1))
            assert {step for _, step in history} == {
                f"{verb} {item}" for verb in ("billed", "shipped") for item in items
            }

    with started([*command, address, stream], tmp_path / "second") as example:
        example.order(ORDERS[-2:])
        assert until(lambda: example.items("read")) == [ORDERS[-1][2]]  # it continues after its cursors


class Handling(NamedTuple):
    """What a slow member prints for each record. The times are milliseconds."""

    began: int
    ended: int
    partition: int
    offset: int


def handlings(*members):
    items = [item for member in members for item in member.items("handled")]
    return sorted(Handling(*map(int, item.split(","))) for item in items)


@pytest.fixture(name="slow_commands", scope="module")
def _slow_commands(tmp_path_factory):
    built = tmp_path_factory.mktemp("slow") / "member"
    client_builds.build_with_go_example(SLOW_MEMBER / "main.go", built)
    return [built], member_command("typescript", SLOW_MEMBER), member_command("java", SLOW_MEMBER)


@pytest.mark.timeout(client_builds.BUILD_SECONDS)
def test_slow_members_clear_a_backlog_through_a_rolling_restart(slow_commands, cluster, servers, tmp_path):
    def wait_handled(member, count):
        goal = min(len(handlings(member)) + count, BACKLOG // 2)
        until(lambda: len(handlings(member)) >= goal)

    partitions = range(len(slow_commands))
    with sync.connect(cluster[1]) as client, contextlib.ExitStack() as stack:
        client.create_stream("slow", partitions=len(partitions), replication_factor=3)
        with client.publisher("slow", ack_policy=AckPolicy.ALL) as publisher:
            for partition, _ in itertools.product(partitions, range(BACKLOG)):
                publisher.send(b"order", partition=partition)
        members = [
            stack.enter_context(started([*command, cluster[1]], tmp_path / f"member{number}"))
            for number, command in enumerate(slow_commands)
        ]
        for server in servers.all:
            servers.wait_in_sync("__cursors", 3)
            for partition, member in enumerate(members):
                servers.wait_in_sync("slow", 3, partition)
                wait_handled(member, 10)
            assert server.stop() == 0
            server.start()
        for count in range(0, len(partitions) * BACKLOG + 1, 100):
            until(lambda count=count: len(handlings(*members)) >= count)
        until(lambda: has_caught_up(client, "slow"))
        assert all(member.items("retrying:") for member in members)
        handled = handlings(*members)
    for partition in partitions:
        records = [record for record in handled if record.partition == partition]
        assert [record.offset for record in records] == list(range(BACKLOG))
        assert all(earlier.ended <= later.began for earlier, later in itertools.pairwise(records))


def bulk_command(language, address, stream):
    return [*example_command(language, "bulk"), address, stream]


def stored_lines(api, stream, partition):
    positions = {"startPosition": api_pb2.EARLIEST, "stopPosition": api_pb2.STOP_LATEST}
    batches, _ = drain(subscribe_batches(api, stream, partition=partition, **positions))
    return [(each.key.decode(), each.value.decode()) for batch in batches for each in batch.records]


@pytest.mark.timeout(client_builds.BUILD_SECONDS)
@pytest.mark.parametrize("language", client_builds.EXAMPLES)
def test_producer_stores_each_key_once_and_in_order_while_servers_are_killed(
    language, cluster, servers, tmp_path
):
    stream = f"bulk-{language}"
    sent = []

    def send(count):
        lines = [(f"key-{n % 101}", f"{n:060}") for n in range(len(sent), len(sent) + count)]
        sent.extend(lines)
        example.order(lines)

    def all_answered():
        return sum(map(int, example.items("published"))) == len(sent)

    with started(bulk_command(language, cluster[1], stream), tmp_path / "output") as example:
        send(1000)
        until(all_answered)
        for server in servers.all:  # one of them has the call
            # The pipe holds about one batch, so this returns while the last ones are in flight.
            send(15_000)
            server.kill()
            send(2000)
            until(all_answered)
            server.start()
            for partition in range(PARTITIONS):
                servers.wait_in_sync(stream, 3, partition)
        send(10)  # less than a batch
        status, output = example.finish()
    assert status == 0
    assert "retrying" in output
    for partition in range(PARTITIONS):
        expected = [each for each in sent if zlib.crc32(each[0].encode()) % PARTITIONS == partition]
        assert stored_lines(servers.any_api(), stream, partition) == expected
        assert f"read {len(expected)} messages from partition {partition}" in output


@pytest.mark.timeout(client_builds.BUILD_SECONDS)
@pytest.mark.parametrize("language", client_builds.EXAMPLES)
def test_producer_gives_up_a_request_that_is_too_large(language, cluster, servers, tmp_path):
    with started(bulk_command(language, cluster[1], f"large-{language}"), tmp_path / "output") as example:
        example.order([("key", "x" * 50_000)] * 100)
        status, output = example.finish()
    assert status == 1
    assert "limits.request.max.bytes" in output
