"""A starting or stopping server answers truthfully, and does not wait for a server that has failed."""

import pytest
import trio
from chaos.progress import CUT_OFF_SECONDS, DISK_SECONDS
from virtual_cluster import calls, raw_rpc
from virtual_cluster.disk import JOURNAL
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import form_quiet, stop
from virtual_cluster.steps import STREAM, prepare, within

from liftbridge.broker.datadir.format_version import FORMAT_FILE


@pytest.mark.parametrize("fault", ["cut-from-servers", "cut-from-controller"])
@scenario
async def test_server_that_is_cut_off_while_it_stops_does_not_wait_for_a_controller(cluster, fault):
    await form_quiet(cluster)
    await prepare(cluster, "s3")
    async with calls.subscription("s3") as call:
        cluster.network.cut("s3", *(["s1", "s2"] if fault == "cut-from-servers" else ["s1"]))
        cluster.stop("s3")
        with within(CUT_OFF_SECONDS, "s3 ends the subscription and exits"):
            with pytest.raises(CallEndedError):
                await call.receive()
            assert await cluster.wait_exit("s3") is None


@scenario
async def test_controller_whose_disk_hangs_while_it_stops_is_replaced(cluster):
    await form_quiet(cluster)
    await prepare(cluster, "s1")
    cluster.disks["s1"].hang(only=JOURNAL)
    cluster.stop("s1")
    with within(DISK_SECONDS, "acks resume"):
        await calls.send_until_acked("s2", b"11")
        await calls.poll(lambda: calls.create("s2", "new", timeout=1), lambda _: True)


@scenario
async def test_starting_server_is_not_called_too_old(cluster):
    await form_quiet(cluster)
    await prepare(cluster, "s1")
    cluster.kill("s3")
    cluster.disks["s3"].hang(only=FORMAT_FILE + ".tmp")  # it then has links, but no handlers of requests
    (cluster.directories["s3"] / FORMAT_FILE).write_text("1\n")
    cluster.start("s3")
    await trio.sleep(1.5)
    (reason,) = (await calls.rpc("s1", "DescribeReaders", stream=STREAM)).incomplete
    assert "s3" in reason and "no handler" in reason, reason


@scenario
async def test_server_that_waits_for_nats_at_its_start_refuses_calls(cluster):
    await cluster.form()
    await stop(cluster, "s1")
    cluster.lose_nats("s1", "silent")
    cluster.start("s1")
    await trio.sleep(1)
    with within(1, "s1 responds"):
        assert await cluster.health("s1") == "NOT_SERVING"
        with pytest.raises(CallEndedError, match="is starting"):
            await raw_rpc.call("s1", "FetchMetadata")


@scenario
async def test_starting_server_does_not_wait_for_a_stuck_one_to_register_it(cluster):
    await form_quiet(cluster)
    cluster.disks["s1"].hang(only=JOURNAL)
    cluster.kill("s3")
    await trio.sleep(5)  # s1 tries to fence s3, and so finishes no further operation
    cluster.network.cut("s3", "s2")  # so that s3 asks s1
    cluster.start("s3")
    await trio.sleep(2)
    cluster.network.heal()
    with within(DISK_SECONDS, "s3 serves clients"):
        await cluster.wait_serving("s3")
