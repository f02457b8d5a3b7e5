"""What a client reports when its timeouts and intervals expire."""

import time
from datetime import datetime, timedelta, timezone
from pathlib import Path

import pytest
import trio
from virtual_cluster.calls import all_values, create, poll_for
from virtual_cluster.network import HOST, PORTS
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, log_of
from virtual_cluster.steps import STREAM, within
from virtual_cluster.workers import QUEUE, wait_figures

import liftbridge.client as lc
from liftbridge.admin.errors import CommandError, explain
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.messages.publish import command as publish_command
from liftbridge.client._connections.routing import open_router

DEFAULTS = lc.Options()


async def form_with_stream(cluster, size=1):
    await form_quiet(cluster, size=size)
    await create("s1")


@scenario
async def test_message_sent_before_a_refusal_may_be_stored(cluster):
    """The server accepts a message and is killed. It restarts without a majority, and refuses the retry."""
    await form_with_stream(cluster, size=3)
    async with (
        cluster.client("s1", retry_timeout=30) as client,
        client.publisher(STREAM, at_least_once=True) as publisher,
    ):
        assert (await (await publisher.send(b"zero"))).offset == 0
        for name in cluster.names:
            cluster.pause(name)
        future = await publisher.send(b"one")
        await trio.sleep(0.1)
        cluster.kill(*cluster.names)
        cluster.start("s1")
        with pytest.raises(lc.UnknownOutcomeError) as lost:
            await future
        assert lost.value.may_have_run


@scenario
async def test_missing_ack_raises_a_timeout(cluster):
    await form_with_stream(cluster)
    async with cluster.client() as client, client.publisher(STREAM, ack_timeout=0.3) as publisher:
        await (await publisher.send(b"zero"))
        cluster.pause("s1")
        future = await publisher.send(b"one")
        with within(0.5, "both messages time out"):
            with pytest.raises(lc.AckTimeoutError):
                await client.publish(STREAM, b"two", timeout=0.3)
            with pytest.raises(lc.AckTimeoutError):
                await future
        cluster.resume("s1")
        assert (await (await publisher.send(b"three"))).stream == STREAM


@scenario
async def test_unreachable_server_ends_all_calls_in_time(cluster):
    await form_with_stream(cluster)
    async with (
        cluster.client() as client,
        client.subscribe(STREAM) as messages,
        client.publisher(STREAM) as publisher,
    ):
        await (await publisher.send(b""))
        await anext(messages)
        cluster.kill("s1")
        with within(DEFAULTS.retry_timeout + 1, "the subscription ends"), pytest.raises(lc.UnavailableError):
            await anext(messages)
        with (
            within(DEFAULTS.publisher_retry_timeout + 1, "the publisher gives up"),
            pytest.raises(lc.UnavailableError),
        ):
            await (await publisher.send(b""))
        for call, seconds in (
            (client.metadata(), DEFAULTS.timeout),
            (client.publish(STREAM, b""), DEFAULTS.retry_timeout),
            (client.delete_stream(STREAM), DEFAULTS.timeout),
        ):
            with within(seconds, "the call ends"), pytest.raises(lc.UnavailableError, match="cannot connect"):
                await call
    with within(DEFAULTS.timeout, "connect ends"), pytest.raises(lc.UnavailableError, match="cannot connect"):
        async with cluster.client():
            pass


@scenario
async def test_calls_that_wait_for_a_connection_share_its_failure(cluster):
    frozen = cluster.network.listen(PORTS["s1"])

    async def call():
        with pytest.raises(lc.UnavailableError, match="no HTTP/2 settings"):
            await router.any_connection()

    async with open_router([f"{HOST}:{PORTS['s1']}"], None, None, DEFAULTS) as router:
        async with trio.open_nursery() as tasks:
            for _ in range(5):
                tasks.start_soon(call)
    await frozen.accept()
    with trio.move_on_after(1):
        await frozen.accept()
        pytest.fail("the calls have opened a second connection")


@scenario
async def test_publish_command_reports_a_message_without_ack_as_unknown(cluster):
    await form_quiet(cluster, size=1)
    await create("s1", group="workers")  # its messages pass through NATS
    Path("lines").write_text("a\nb\n")
    options = publish_command.parser().parse_args(["--stream", STREAM, "--file", "lines"])
    cluster.nats_cluster.freeze(cluster.nats)
    async with cluster.client(ack_timeout=1, retry_timeout=3) as client:
        with pytest.raises(CommandError) as raised:
            await publish_command.publish_to_stream(options, client, CommandOutput(as_json=False))
    status, text = explain(raised.value)
    assert status == 8
    assert "(0 stored, 2 perhaps stored)" in text
    assert "read the end of the stream before sending it again" in text
    cluster.nats_cluster.repair(cluster.nats)
    await poll_for([b"a", b"b"], lambda: all_values("s1"))


@scenario
async def test_added_partitions_are_read_without_a_warning(cluster):
    await form_with_stream(cluster)
    async with cluster.client() as client, client.subscribe(STREAM) as messages:
        await client.cluster.add_partitions(STREAM, 2)
        await client.publish(STREAM, b"added", partition=1)
        with trio.fail_after(2 * DEFAULTS.metadata_interval):
            assert (await anext(messages)).value == b"added"
    assert "WARNING" not in log_of("client")


@scenario
async def test_delayed_job_arrives_on_time_and_holds_up_no_other(cluster):
    await cluster.form(size=1)
    async with cluster.client() as client:
        await client.create_stream(STREAM)
        due = time.time() + 10
        soon = datetime.fromtimestamp(due, timezone.utc)
        await client.publish(STREAM, b"tomorrow", deliver_at=timedelta(days=1))
        await client.publish(STREAM, b"soon", deliver_at=soon, headers={"kept": b"1"})
        await client.publish(STREAM, b"past", deliver_at=datetime(1960, 1, 1, tzinfo=timezone.utc))
        async with client.queue(STREAM, group=QUEUE["group"]) as jobs:
            assert (await anext(jobs)).value == b"past"
            job = await anext(jobs)
            assert due <= time.time() < due + 1
            assert (job.value, job.headers["kept"]) == (b"soon", b"1")
            await wait_figures("s1", delayed=1, in_progress=2)
