"""The libraries have the same defaults and can do the same.

`DEFAULTS` and `CAPABILITIES` are the table that each library has to match. A capability is checked here at
one server, and test_sdk_faults.py repeats the checks of those that a failing server could break.
"""

import sys
from datetime import timedelta
from pathlib import Path

import grpc
import pytest
from calls import create, drain, fresh, partition_metadata, read_all, subscribe
from harness import Api
from queue_calls import wait_figures
from sdk_drivers import NO_KEY, PATIENCE, add, stored, values, violations
from sdk_pipelines import CLIENT

DEFAULTS = {
    "address": "127.0.0.1:9292",
    "delivery_timeout_ms": "120000",
    "append_timeout_ms": "60000",
    "buffer_bytes": str(32 << 20),
    "compression": "0",
    "spread": "0",
    "subscription_start": "earliest",
    "group_start": "earliest",
    "member_timeout_ms": "60000",
    "member_concurrency": "1",
    "worker_concurrency": "1",
}
# Python programs of 0.9.0 rely on these defaults. With another start, they would handle their stream again.
EXCEPTIONS = {"python": {"subscription_start": "new", "append_timeout_ms": "30000"}}
# These members keep their partitions when a call breaks. tests/client/groups lets them lose one.
RESUMING_MEMBERS = {"python"}
CAPABILITIES = {}


def capability(check):
    CAPABILITIES[check.__name__] = check
    return check


def position(client, stream, partition=0):
    """Return the last offset that the group with the name of the stream has stored."""
    return client.fetch_cursor(f"__group:{stream}", stream, partition)


def break_calls(relay, server):
    relay.reset(server.server_id, CLIENT)


def dated_stream(api):
    """Return a stream with five messages, and the time of each as an argument of a driver."""
    stream = create(api)
    for value in "abcde":
        add(api, stream, value)
    return stream, [f"time:{each.timestamp}" for each in read_all(api, stream)]


@capability
def subscription_starts_and_stops_at_an_offset_or_a_time(drivers, api, **_):
    stream, times = dated_stream(api)
    periods = {"start": times[1], "stop": 3}, {"start": 1, "stop": times[3]}
    for subscription in [drivers.start("subscribe", stream=stream, **each) for each in periods]:
        assert subscription.wait_exit() == (0, "closed"), subscription.describe()
        assert values(subscription) == ["b", "c", "d"]


@capability
def stop_at_the_newest_message_does_not_move_after_a_reconnect(drivers, api, server, relay, **_):
    stream, expected = create(api), [f"v{number}" for number in range(24)]
    for value in expected:
        add(api, stream, f"{value} {'x' * 900_000}")  # more in all than a library reads ahead
    subscription = drivers.start(
        "subscribe", servers=relay.addresses[0], stream=stream, stop="latest", delay_ms=20
    )
    subscription.wait(subscription.got)
    add(api, stream, "later")
    break_calls(relay, server)
    assert subscription.wait_exit() == (0, "closed"), subscription.describe()
    assert values(subscription) == expected


@capability
def end_of_a_readonly_stream_is_an_error_unless_the_reader_has_a_stop(drivers, api, client, **_):
    stream = create(api, partitions=2)
    add(api, stream, "a", "b")
    client.set_readonly(stream)
    ended = 1, "error END_OF_READONLY permanent"
    drivers.common |= {"stream": stream}
    readers = {
        drivers.start("subscribe", partition=0): ended,
        drivers.start("subscribe", partition="all"): ended,
        drivers.start("subscribe", partition=0, stop=5): (0, "closed"),
        drivers.start("consume", group=stream): ended,
    }
    for reader, end in readers.items():
        assert (reader.wait_exit(), values(reader)) == (end, ["a", "b"]), reader.describe()


@capability
def new_group_starts_at_an_offset_or_a_time(drivers, api, **_):
    stream, times = dated_stream(api)
    for member in [drivers.start("consume", stream=stream, group=fresh(), start=at) for at in (3, times[3])]:
        member.wait(lambda member=member: "e" in values(member))
        member.close()
        assert values(member) == ["d", "e"]


@capability
def messages_without_a_key_are_spread_on_request(drivers, api, **_):
    def has_reached_all_partitions():
        producer.send(100, key_prefix=NO_KEY)
        producer.wait_answered()
        return len({partition for _, partition, _ in producer.said("acked")}) == 3

    producer = drivers.start("produce", stream=(stream := create(api, partitions=3)), spread=1)
    producer.wait(has_reached_all_partitions)
    producer.send(50)
    producer.close()
    assert not producer.failed()
    assert violations(producer, stored(api, stream, 3), 3, spread=True) == {}


@capability
def handler_commits_part_of_its_batch(drivers, api, client, **_):
    add(api, stream := create(api), *(f"v{number}" for number in range(60)))
    member = drivers.start("consume", stream=stream, group=stream, commit_each=1, fail="v50")
    assert member.wait_exit() == (1, "error HANDLER permanent")
    assert member.said("committed") == [["0", str(offset)] for offset in range(50)]
    assert position(client, stream) == 49


@capability
def commit_on_a_broken_call_is_stored_or_fails(drivers, api, client, server, relay, **_):
    add(api, stream := create(api), "once more")
    arguments = {"servers": relay.addresses[0], "stream": stream, "group": stream}
    member = drivers.start("consume", **arguments, commit_each=1, block=0)
    member.wait(lambda: member.said("blocked"))
    break_calls(relay, server)
    member.tell("unblock")
    member.wait(lambda: member.said("committed"))
    assert position(client, stream) == 0
    member.close()
    losses = int(drivers.language not in RESUMING_MEMBERS)
    assert member.said("committed") == [["0", "0"]]
    assert [len(member.said(each)) for each in ("uncommitted", "lost", "assigned")] == [
        losses,
        losses,
        losses + 1,
    ]


@capability
def pause_outlasts_a_reconnect_and_a_member_learns_of_its_partitions(drivers, api, server, relay, **_):
    def pass_the_paused_partition(value):
        add(api, stream, value, partition=1)
        member.wait(lambda: value in values(member))
        assert "held" not in values(member)

    stream = create(api, partitions=2)
    drivers.common |= {"stream": stream, "group": stream}
    member = drivers.start("consume", servers=relay.addresses[0])
    member.wait(lambda: len(member.said("assigned")) == 2)
    member.ask("pause 0", "paused")
    add(api, stream, "held")
    pass_the_paused_partition("before")
    break_calls(relay, server)
    if drivers.language not in RESUMING_MEMBERS:
        member.wait(lambda: len(member.said("assigned")) == 4)
        assert sorted(member.said("lost")) == [[stream, "0"], [stream, "1"]]
    pass_the_paused_partition("after")
    member.ask("resume 0", "resumed")
    member.wait(lambda: "held" in values(member))
    assert not member.said("revoked")
    second = drivers.start("consume")
    second.wait(lambda: second.said("assigned"))
    member.wait(lambda: member.said("revoked"))
    assert member.said("revoked") == second.said("assigned")


@capability
def slow_partition_delays_no_other(drivers, api, client, **_):
    stream = create(api, partitions=2)
    member = drivers.start("consume", stream=stream, group=stream, concurrency=2, block=0)
    member.wait(lambda: len(member.said("assigned")) == 2)  # a slow batch would delay a later assignment
    add(api, stream, "slow")
    member.wait(lambda: member.said("blocked"))
    add(api, stream, *(quick := [f"v{number}" for number in range(20)]), partition=1)
    member.wait(lambda: position(client, stream, 1) == 19)
    add(api, stream, "next")
    assert position(client, stream, 0) < 0
    member.tell("unblock")
    member.wait(lambda: "next" in values(member))
    member.close()
    assert values(member) == [*quick, "slow", "next"]


@capability
def keyed_stream_is_appended_to_and_read(drivers, api, client, server, relay, **_):
    client.create_stream(stream := fresh(), keyed=True)
    keyed = drivers.start("keyed", servers=relay.addresses[0], stream=stream)
    dialogue = {
        "latest ann": "latest none",
        "append ann 0 early": "conflict -1",
        "append ann none a b": "appended 1",
        "append bob any x": "appended 2",
        "append ann none again": "conflict 1",
        "append ann 0 stale": "conflict 1",
        "append ann 1 c": "appended 3",
        "history ann": "history a b c",
        "history eve": "history",
        "latest bob": "latest 2 x",
    }
    keyed.tell(*dialogue)
    keyed.wait(lambda: len(keyed.lines) == len(dialogue))
    assert dict(zip(dialogue, map(" ".join, keyed.lines), strict=True)) == dialogue

    relay.swallow(server.server_id, CLIENT)
    keyed.tell("append ann 3 d")
    keyed.wait(lambda: partition_metadata(api, stream).newestOffset == 4)
    break_calls(relay, server)
    relay.heal_all()
    keyed.close()
    assert keyed.lines[-2] == ["appended", "4"], "a resent append has the result of the original"


@capability
def queue_has_a_limit_delays_and_an_order(drivers, api, client, **_):
    add(api, stream := create(api), "first", "bad", "last")
    producer = drivers.start("produce", stream=stream, job_delay_ms=3_600_000)
    settings = {"max_deliveries": 2, "retry_delay_ms": 50, "ordered": 1, "concurrency": 4}
    worker = drivers.start("work", stream=stream, group="g", fail_always="bad", **settings)
    producer.send()
    producer.close()
    worker.wait(lambda: len(worker.did()) == 2)
    wait_figures(api, stream, done=2, dead=1, delayed=1)
    worker.close()
    assert [line[-1] for line in worker.lines] == ["first", "bad", "bad", "last", "closed"]
    (queue,) = client.cluster.queues(stream)
    assert (queue.max_deliver, queue.retry_delay, queue.ordered) == (2, 0.05, True)


@capability
def stream_settings_are_typed(drivers, client, **_):
    arguments = {"partitions": 2, "retention_ms": 90_000, "retention_bytes": 5 << 30, "compact": 1}
    drivers.start("create", stream=(stream := fresh()), **arguments).close()
    created = client.cluster.streams([stream])[stream]
    assert len(created.partitions) == 2
    expected = {"retention_max_age": timedelta(seconds=90), "retention_max_bytes": 5 << 30}
    assert created.settings.overrides().items() >= (expected | {"compact_enabled": True}).items()


@capability
def hooks_count_the_work_and_carry_the_trace_context(drivers, api, server, relay, **_):
    def counted(driver, event, result):
        calls = [each[1:] for each in driver.said("hook") if each[0] == event]
        return sum(int(messages) for messages, outcome in calls if outcome == result)

    stream = create(api, partitions=2)
    drivers.common |= {"stream": stream, "hooks": 1}
    producer = drivers.start("produce")
    member = drivers.start("consume", servers=relay.addresses[0], group=stream)
    worker = drivers.start("work", group="g", reject="v3")
    member.wait(lambda: member.said("assigned"))
    break_calls(relay, server)
    member.wait(lambda: ["retry"] in member.said("hook"))
    sent = producer.send(10, key_prefix=NO_KEY)
    producer.close()
    member.wait(lambda: len(member.got()) == 10)
    worker.wait(lambda: len(worker.did()) == 9 and worker.said("raised"))
    member.close()
    worker.close()
    assert violations(producer, stored(api, stream, 2), 2) == {}
    assert (counted(producer, "published", "ok"), counted(member, "handled", "ok")) == (10, 10)
    assert (counted(worker, "handled", "ok"), counted(worker, "handled", "error")) == (9, 1)
    assert member.said("trace")[0] == ["00-v0"]
    assert sorted(worker.said("trace")) == [[f"00-{value}"] for value in sent]


@capability
def helper_starts_a_server_that_ends_even_if_its_test_is_killed(drivers, monkeypatch, **_):
    monkeypatch.setenv("LIFTBRIDGE_TEST_PROGRAM", str(Path(sys.executable).with_name("liftbridge")))
    orderly, killed = drivers.start("helper"), drivers.start("helper")
    for helper, end in (orderly, orderly.close), (killed, killed.kill):
        ((address,),) = helper.wait(lambda helper=helper: helper.said("server"))
        with grpc.insecure_channel(address) as channel:
            api = Api(channel)
            call = subscribe(api, create(api), timeout=PATIENCE)
            end()
            assert drain(call)[1] is not grpc.StatusCode.DEADLINE_EXCEEDED


def test_library_has_the_common_defaults(language, drivers):
    driver = drivers.start("defaults")
    driver.close()
    assert dict(driver.said("default")) == DEFAULTS | EXCEPTIONS.get(language, {})


@pytest.mark.parametrize("name", CAPABILITIES)
def test_library_has_the_capability(name, drivers, api, client, server, relay, monkeypatch):
    CAPABILITIES[name](drivers, api=api, client=client, server=server, relay=relay, monkeypatch=monkeypatch)
