"""The subscriptions, members and workers of the libraries, at one server."""

import os
import subprocess
from pathlib import Path

import client_builds
import pytest
from calls import create, fresh, read_all
from queue_calls import call, figures, wait_figures
from sdk_drivers import Drivers, add, built_languages, stored, values
from sdk_pipelines import CLIENT, Together
from servers import until

GROUP = "g"
# Longer than a job's default lease, and than the silence after which a library leaves a server.
SLOW_HANDLER_MS = 22_000


def members(client, group):
    found = client.cluster.groups().groups.get(group)
    return found.members if found else []


def lags(client, group):
    return {position.lag for position in client.cluster.groups([group]).groups[group].positions}


def test_missing_stream_is_a_permanent_error_in_each_role(drivers):
    drivers.common["stream"] = fresh()
    producer = drivers.start("produce")
    readers = [
        drivers.start("subscribe"),
        *(drivers.start(each, group=fresh()) for each in ("consume", "work")),
    ]
    (value,) = producer.send()
    producer.wait_answered()
    assert producer.failed() == {value: ("STREAM_NOT_FOUND", "permanent")}
    assert [each.wait_exit() for each in readers] == [(1, "error STREAM_NOT_FOUND permanent")] * 3


def test_subscription_starts_at_an_offset_and_ends_when_its_stream_is_deleted(drivers, api, client):
    stream = create(api, partitions=2)
    add(api, stream, "zero", "one", "two", partition=1)
    subscription = drivers.start("subscribe", stream=stream, partition=1, start=1)
    subscription.wait(lambda: "two" in values(subscription))
    assert subscription.got() == stored(api, stream, 2)[1:]
    client.delete_stream(stream)
    assert subscription.wait_exit() == (1, "error STREAM_DELETED permanent")


def test_subscription_without_a_partition_reads_all_of_them(drivers, api, client):
    stream = create(api, partitions=2)
    add(api, stream, "a0", partition=0)
    add(api, stream, "b0", "b1", partition=1)
    from_offset = drivers.start("subscribe", stream=stream, partition="all", start=1)
    assert from_offset.wait_exit() == (1, "error INVALID_ARGUMENT permanent")
    subscription = drivers.start("subscribe", stream=stream, partition="all")
    subscription.wait(lambda: len(subscription.got()) == 3)
    client.set_readonly(stream, [0])
    client.cluster.add_partitions(stream, 3)
    add(api, stream, "c0", partition=2)
    subscription.wait(lambda: "c0" in values(subscription))
    client.set_readonly(stream, [0], readonly=False)
    add(api, stream, "a1", partition=0)
    subscription.wait(lambda: "a1" in values(subscription))
    assert sorted(subscription.got()) == sorted(stored(api, stream, 3))
    client.delete_stream(stream)
    assert subscription.wait_exit()[0] == 1


@pytest.mark.parametrize("start", ["new", 1000])
def test_subscription_from_the_end_or_beyond_misses_nothing_if_its_call_breaks_before_the_first_message(
    start, drivers, api, client, server, relay
):
    stream, way = create(api), (server.server_id, CLIENT)
    add(api, stream, "old")
    subscription = drivers.start("subscribe", servers=relay.addresses[0], stream=stream, start=start)
    subscription.wait(lambda: client.cluster.readers(stream).subscriptions)
    passed = relay.passed(*way)
    subscription.wait(lambda: relay.passed(*way) > passed)  # the confirmation, or a heartbeat after it
    relay.swallow(*way)
    add(api, stream, "first")
    relay.reset(*way)
    relay.heal_all()
    add(api, stream, "second")
    subscription.wait(lambda: "second" in values(subscription))
    subscription.close()
    assert values(subscription) == ["first", "second"]
    assert ("beyond the end" in subscription.describe()) == (start != "new")


def test_subscription_reports_a_paused_partition_wherever_it_starts(drivers, api, client):
    client.pause_stream(stream := create(api))
    started = [drivers.start("subscribe", stream=stream, start=each) for each in ("earliest", "new", 1)]
    assert [each.wait_exit() for each in started] == [(1, "error PARTITION_PAUSED permanent")] * 3


@built_languages
def test_compressed_responses_can_be_read(language, api, server, relay):
    """Java and TypeScript use plain stubs for this, as docs/guides/other-languages.md describes."""
    stream = create(api)
    add(api, stream, "x" * 500_000)
    command = client_builds.source_command(language, Path(__file__).with_name("compressed_reader"))
    environment = os.environ | {"CGO_ENABLED": "0"}  # as in the library's build, whose packages Go reuses
    assert int(subprocess.check_output([*command, relay.addresses[0], stream], env=environment)) == 500_000
    assert relay.passed(server.server_id, CLIENT) < 50_000


def test_member_starts_at_its_own_offset_and_leaves_when_its_handler_fails(drivers, api, client):
    stream = create(api)
    add(api, stream, "zero", "one", "two", "bad", "four")
    first = drivers.start("consume", stream=stream, group=stream, fail="bad", **{"from": 1})
    assert first.wait_exit() == (1, "error HANDLER permanent")
    assert values(first) == ["one", "two"]
    assert not members(client, stream)
    second = drivers.start("consume", stream=stream, group=stream)
    second.wait(lambda: "four" in values(second))
    second.close()
    # A call begins with one record, so "one" is committed. "two" may share a response with "bad".
    assert values(second) in (["two", "bad", "four"], ["bad", "four"])


def test_members_hand_partitions_over_without_repeats(drivers, api, client):
    def add_more(*readers):
        """Keep a backlog, so that partitions move while a handler is busy."""
        if len(added) * 3 - sum(len(each.got()) for each in readers) < 60:
            added.extend(batch := [f"v{len(added) + number}" for number in range(20)])
            for partition in range(3):
                add(api, stream, *batch, partition=partition)

    stream, added = create(api, partitions=3), []
    drivers.common |= {"stream": stream, "group": stream, "delay_ms": 10}
    first = drivers.start("consume")
    first.wait(lambda: add_more(first) or first.got())
    second = drivers.start("consume")
    second.wait(lambda: add_more(first, second) or second.got())
    add_more(first, second)
    first.close()
    assert len(members(client, stream)) == 1
    log = stored(api, stream, 3)
    second.wait(lambda: {*first.got(), *second.got()} == set(log))
    second.close()
    assert sorted(first.got() + second.got()) == log
    assert lags(client, stream) == {0}


def test_worker_retries_a_failed_job_rejects_another_and_serves_added_partitions(drivers, api, client):
    stream = create(api)
    add(api, stream, "first", "flaky", "poison", "last")
    worker = drivers.start("work", stream=stream, group=GROUP, fail="flaky", reject="poison")
    worker.wait(lambda: len(worker.did()) >= 3)
    wait_figures(api, stream, done=3, dead=1, redeliveries=1)
    assert [each.value for each in until(lambda: read_all(api, f"{stream}.dead"))] == [b"poison"]
    client.cluster.add_partitions(stream, 2)
    add(api, stream, "added", partition=1)
    worker.wait(lambda: len(worker.did()) >= 4)
    worker.close()
    assert sorted(worker.did()) == [(0, 0, "first"), (0, 1, "flaky"), (0, 3, "last"), (1, 0, "added")]
    assert worker.said("raised") == [["flaky"], ["poison"]]


class SlowHandlers(Drivers):
    """A member with one record, and a worker with three jobs that is stopped while it runs two."""

    def begin(self, api):
        self.records, self.jobs = create(api), create(api)
        add(api, self.records, "slow")
        add(api, self.jobs, "one", "two", "left")
        self.member = self.start("consume", stream=self.records, group=self.records)
        self.worker = self.start("work", stream=self.jobs, group=GROUP, concurrency=2)
        self.worker.wait(lambda: self._running(api) == 2)
        self.worker.end_input()

    def _running(self, api):
        return sum(each.in_progress for queue in queues(api, self.jobs) for each in queue.partitions)

    def finish(self, api, client):
        self.worker.close()
        assert sorted(self.worker.did()) == [(0, 0, "one"), (0, 1, "two")]
        counted = figures(api, self.jobs)
        assert (counted.done, counted.deliveries, counted.waiting) == (2, 2, 1)
        self.member.wait(lambda: self.member.got() and lags(client, self.records) == {0})
        self.member.close()
        assert values(self.member) == ["slow"]


def queues(api, stream):
    return [each for each in call(api, "DescribeQueues").queues if each.stream == stream]


@pytest.fixture(name="after_slow_handlers", scope="module")
def _after_slow_handlers(languages, server, api, client, tmp_path_factory):
    directory, common = (
        tmp_path_factory.mktemp("slow"),
        {"servers": server.address, "delay_ms": SLOW_HANDLER_MS},
    )
    with Together(languages, lambda each: SlowHandlers(each, directory, **common)) as together:
        together.each(SlowHandlers.begin, api)
        together.each(SlowHandlers.finish, api, client)
    return together


def test_slow_handlers_keep_their_work_and_a_stopped_worker_finishes_it(language, after_slow_handlers):
    after_slow_handlers.report(language)
