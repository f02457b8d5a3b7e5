"""The smallest scenarios of the bugs that the matrix and the random runs have found."""

import itertools
import re
import shutil
from datetime import timedelta

import pytest
import trio
from chaos.progress import CUT_OFF_SECONDS, DISK_SECONDS
from test_virtual_lost_data import accept_loss
from virtual_cluster import calls, raw_rpc
from virtual_cluster.disk import JOURNAL, LOGS
from virtual_cluster.moments import create_unfinished_upgrade
from virtual_cluster.nats_client import nats_subscriber
from virtual_cluster.raw_rpc import CallEndedError
from virtual_cluster.scenarios import scenario
from virtual_cluster.servers import (
    choose_leader,
    files_with,
    flip_bit,
    form_quiet,
    leader,
    log_of,
    restart,
    segments,
    start,
    stop,
    wait_log,
    wait_state,
)
from virtual_cluster.steps import (
    FREQUENT_SNAPSHOTS,
    KEY,
    STREAM,
    leaderships,
    move,
    numbers,
    prepare,
    publish,
    read_all,
    read_replica,
    take_snapshot,
    wait_healthy,
    wait_line,
    within,
)
from virtual_cluster.workers import worker_at
from virtual_cluster.world import world

from liftbridge.broker.datadir.format_version import FORMAT_FILE, read_format_version
from liftbridge.broker.datadir.revision import REVISION_FILE
from liftbridge.client import NotFoundError, StatusCode, UnavailableError
from liftbridge.core.metadata.features import FEATURE_LEVEL
from liftbridge.log.layout import BATCH_HEADER, BATCH_MAGIC
from liftbridge.proto import api_pb2
from liftbridge.protocol.keys import partition_of_key
from liftbridge.protocol.reasons import TRAILER, Reason


@scenario
async def test_empty_disk_is_not_mistaken_for_an_outdated_copy(cluster):
    """The only server that knows the revision of the lost directory appears after the new one has joined."""
    await cluster.form()
    await prepare(cluster)
    await restart(cluster, "s3")
    await wait_healthy(cluster)
    cluster.pause("s2")
    cluster.kill("s1", "s3")  # s1 has not stored the revisions of the others yet
    shutil.rmtree(cluster.directories["s3"])
    cluster.start("s1")
    cluster.start("s3")
    await trio.sleep(5)
    cluster.resume("s2")
    await wait_healthy(cluster)
    assert await read_replica("s3") == numbers(1, 10)


@scenario
async def test_leader_that_returns_drops_what_it_held_beside_its_successor(cluster):
    """The successor gets no response from the old leader, so both receive every message for a while."""
    await cluster.form()
    await prepare(cluster, "s2")
    cluster.network.cut("s2", "s3")
    await calls.rpc("s1", "ElectLeaders", stream=STREAM, leader="s3")
    await wait_log("s3", f"{STREAM}/0 leads at")
    cluster.network.heal()
    await calls.send_all("s1", [b"%d" % number for number in numbers(11, 20)])
    await choose_leader(cluster, "s2")
    await calls.send("s2", b"21")
    assert await read_all(cluster) == numbers(1, 21)


@scenario
async def test_coordinator_that_learns_of_its_group_from_a_snapshot_serves_it(cluster):
    await cluster.form(FREQUENT_SNAPSHOTS | {"clustering.raft.cache.size": 1})
    await prepare(cluster, "s3")
    member = {"consumerId": "c", "streams": [STREAM]}
    await calls.rpc("s1", "JoinConsumerGroup", groupId="of-s1", **member)
    cluster.network.refuse("s1", "s2")
    cluster.network.refuse("s2", "s1")
    joined = await calls.rpc("s1", "JoinConsumerGroup", groupId="g", **member)
    assert joined.coordinator == "s2"
    async with cluster.client("s1") as client:
        await take_snapshot(cluster, client, "s1")
    cluster.network.heal()
    await wait_healthy(cluster)
    found = await calls.rpc(
        "s2", "FetchConsumerGroupAssignments", groupId="g", consumerId="c", epoch=joined.epoch
    )
    assert [each.stream for each in found.assignments] == [STREAM]


@scenario
async def test_setting_that_changes_while_a_log_opens_takes_effect(cluster):
    await cluster.form()
    quick = {"segment_max_bytes": 256, "cleaner_interval": timedelta(seconds=1)}
    await prepare(cluster, "s2", retention_max_age=timedelta(seconds=5), **quick)
    await stop(cluster, "s3")
    async with cluster.client("s1") as client:
        await client.cluster.edit_stream(STREAM, retention_max_age=timedelta(days=1))
    cluster.disks["s3"].slow_down(0.5, only=LOGS)  # it catches up with the metadata before the log is open
    await start(cluster, "s3")
    cluster.disks["s3"].repair()
    await wait_healthy(cluster)
    await choose_leader(cluster, "s3")
    await trio.sleep(8)
    for name in cluster.names:
        assert await read_replica(name) == numbers(1, 10), name


@scenario
async def test_new_leader_that_cannot_commit_reports_no_old_high_watermark(cluster):
    await cluster.form(size=5)
    async with cluster.client() as client:
        await client.create_stream(STREAM, replication_factor=2, min_isr=2)
        await move(client, "s4", "s5")
        await publish(client, numbers(1, 10))
    cluster.kill("s4", "s5")  # before either has stored the high watermark
    await wait_state("s1", "s5", "FENCED")
    await start(cluster, "s4")
    await calls.poll_for("s4", lambda: leader(cluster))
    with calls.refused(StatusCode.UNAVAILABLE, "cannot tell which messages are committed"):
        await calls.rpc("s4", "FetchPartitionMetadata", stream=STREAM)
    await start(cluster, "s5")
    await wait_healthy(cluster)
    assert (await calls.rpc("s4", "FetchPartitionMetadata", stream=STREAM)).metadata.highWatermark == 9


@scenario
async def test_copy_that_lacks_recent_metadata_is_recognized(cluster):
    """Otherwise it and a server that has missed the operation could elect a controller without it."""
    await cluster.form()
    await prepare(cluster)
    await trio.sleep(2)
    shutil.copytree(cluster.directories["s3"], "copy")
    await calls.create("s3", "recent")
    await trio.sleep(2)
    cluster.kill("s3")
    shutil.rmtree(cluster.directories["s3"])
    shutil.copytree("copy", cluster.directories["s3"])
    cluster.start("s3")
    await wait_log("s3", "restored from an outdated copy")
    await wait_healthy(cluster)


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


@pytest.mark.parametrize("learns_from", ["request", "journal", "snapshot"])
@scenario
async def test_format_version_is_stored_beside_the_event_loop_and_before_its_level(cluster, learns_from):
    async def is_finished():
        return (await calls.status("s3")).upgrade.finished

    create_unfinished_upgrade(cluster.machine("s1").disk.directory, "s1")
    await form_quiet(
        cluster, FREQUENT_SNAPSHOTS | {"clustering.raft.cache.size": 1 if learns_from == "snapshot" else 512}
    )
    await prepare(cluster, "s1")
    if learns_from != "request":
        cluster.cut_off("s3")
        await wait_state("s1", "s3", "FENCED")
        await calls.rpc("s1", "FinishUpgrade")
    if learns_from == "snapshot":
        async with cluster.client("s1") as client:
            await take_snapshot(cluster, client, "s1")
    cluster.disks["s3"].hang(only=f"{FORMAT_FILE}.tmp")
    cluster.network.heal()
    if learns_from == "request":
        with calls.refused(StatusCode.FAILED_PRECONDITION, "s3 does not answer"):
            await calls.rpc("s1", "FinishUpgrade")
    await trio.sleep(4)
    assert read_format_version(cluster.directories["s3"]) < FEATURE_LEVEL
    assert learns_from == "request" or not await is_finished()
    cluster.disks["s3"].repair()
    await calls.poll(is_finished)
    await calls.poll_for(FEATURE_LEVEL, lambda: read_format_version(cluster.directories["s3"]))


@pytest.mark.parametrize("policy", ["always", "never"])
@pytest.mark.parametrize("copied", ["leader", "follower"])
@scenario
async def test_copy_that_lacks_only_recent_messages_does_not_lead(cluster, copied, policy):
    """The other replica is down for longer than an election waits, and would truncate its log afterwards."""
    await form_quiet(cluster, {"streams.sync.policy": policy})
    async with cluster.client() as client:
        await client.create_stream(STREAM, replication_factor=2, min_isr=1)
        await move(client, *(("s3", "s2") if copied == "leader" else ("s2", "s3")))
        await publish(client, numbers(1, 10))
        await trio.sleep(2)
        shutil.copytree(cluster.directories["s3"], "copy")
        await publish(client, numbers(11, 20))
    await trio.sleep(2)
    cluster.kill("s2", "s3")
    shutil.rmtree(cluster.directories["s3"])
    shutil.copytree("copy", cluster.directories["s3"])
    cluster.start("s3")
    await trio.sleep(15)
    cluster.start("s2")
    await wait_healthy(cluster)
    assert await read_all(cluster) == numbers(1, 20)


@scenario
async def test_silent_server_does_not_delay_revisions(cluster):
    await form_quiet(cluster, {"clustering.session.timeout": "30s"})  # so its link stays open
    await calls.create("s1")
    await calls.reassign("s1", ["s2"])
    cluster.pause("s3")
    revisions = set()
    for _ in range(4):
        await calls.send("s2")
        await trio.sleep(2.5)
        lines = (cluster.directories["s1"] / REVISION_FILE).read_text().splitlines()
        revisions |= {line for line in lines if line.startswith("s2 ")}
    assert len(revisions) == 4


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
async def test_copy_does_not_catch_up_with_its_revision_by_starting_repeatedly(cluster):
    await form_quiet(cluster)
    await prepare(cluster, "s1")
    await trio.sleep(2)
    shutil.copytree(cluster.directories["s3"], "copy")
    await calls.send("s1", b"11")
    await trio.sleep(2)
    cluster.kill("s3")
    shutil.rmtree(cluster.directories["s3"])
    shutil.copytree("copy", cluster.directories["s3"])
    cluster.cut_off("s3", keep_nats=True)
    for _ in range(3):
        cluster.start("s3")
        await trio.sleep(2)
        cluster.kill("s3")
    cluster.network.heal()
    cluster.start("s3")
    await wait_log("s3", "restored from an outdated copy")


@scenario
async def test_leader_that_abandons_its_link_to_nats_during_a_transfer_stores_each_message_once(cluster):
    await form_quiet(cluster)
    await prepare(cluster, "s2")
    cluster.network.forget("s3", cluster.nats)
    async with nats_subscriber(cluster, "unused") as nats, trio.open_nursery() as nursery:
        nursery.start_soon(choose_leader, cluster, "s3")
        for value in range(11, 1500):
            await nats.publish(STREAM, api_pb2.Message(value=b"%d" % value))
            await trio.sleep(0.01)
    stored = await read_all(cluster)
    assert stored[-100:] == numbers(1400, 1499)
    assert len(stored) == len(set(stored))


@pytest.mark.parametrize("min_isr", ["1", "2"])
@scenario
async def test_cursors_after_the_last_running_server_loses_its_disk(cluster, min_isr):
    await cluster.form({"clustering.min.insync.replicas": int(min_isr)})
    await prepare(cluster)
    async with cluster.client() as client:
        await client.set_cursor("c", STREAM, 0, 7)
    await stop(cluster, "s1", "s2")
    cluster.kill("s3")
    shutil.rmtree(cluster.directories["s3"])
    await start(cluster, *cluster.names)
    async with cluster.client() as client:
        if min_isr == "1":
            with pytest.raises(UnavailableError, match="cluster elect STREAM --unclean"):
                await client.fetch_cursor("c", STREAM, 0)
            await client.cluster.elect("__cursors", unclean=True)
        assert await client.fetch_cursor("c", STREAM, 0) == 7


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
async def test_eligible_replica_that_replaces_its_log_lets_no_stale_replica_lead(cluster):
    await cluster.form()
    await prepare(cluster, "s2")
    await stop(cluster, "s1")
    async with cluster.client("s2") as client:
        await publish(client, numbers(11, 20))
    await stop(cluster, "s3")  # it stays eligible, because s2 cannot commit alone
    for segment in cluster.directories["s3"].glob(f"streams/*/0/{0:020}.log"):
        shutil.copy(segment, segment.with_name(f"{10**9:020}.log"))
    cluster.start("s3")
    await wait_line(f"{STREAM}/0: its log is deleted")
    cluster.kill("s2")
    await start(cluster, "s1")
    await trio.sleep(12)
    assert leaderships(since=world.now() - 12) == []
    await start(cluster, "s2")
    await wait_healthy(cluster)
    assert await read_all(cluster) == numbers(1, 20)


@scenario
async def test_client_creates_a_stream_although_its_server_is_cut_off(cluster):
    await cluster.form()
    await wait_healthy(cluster)
    async with cluster.client("s1") as client:
        cluster.cut_off("s1")
        await trio.sleep(2)
        await client.create_stream("new", timeout=20)


@scenario
async def test_second_server_reports_a_misspelled_stream(cluster):
    await cluster.form()
    await wait_healthy(cluster)
    async with cluster.client("s1") as client:
        cluster.cut_off("s1")
        await trio.sleep(2)
        with pytest.raises(NotFoundError):
            await client.delete_stream("misspelled", timeout=20)


@pytest.mark.parametrize("kind", [pytest.param("plain", marks=pytest.mark.long), "keyed"])
@scenario
async def test_new_leader_that_cannot_commit_says_why_it_delivers_nothing(cluster, kind):
    await cluster.form(size=5)
    async with cluster.client() as client:
        await client.create_stream(STREAM, replication_factor=2, min_isr=2, keyed=kind == "keyed")
        await move(client, "s4", "s5")
        await publish(client, numbers(1, 10))
    cluster.kill("s4", "s5")
    await wait_state("s1", "s5", "FENCED")
    await start(cluster, "s4")
    await calls.poll_for("s4", lambda: leader(cluster))
    with within(10, "the subscription ends"), calls.refused(StatusCode.UNAVAILABLE, "cannot tell which"):
        async with raw_rpc.open_call("s1", "Subscribe", stream=STREAM, startPosition="EARLIEST") as call:
            while True:
                await call.receive()
    if kind == "keyed":
        with within(10, "the read of a key ends"), calls.refused(StatusCode.UNAVAILABLE, "cannot tell which"):
            await calls.rpc("s1", "FetchKey", stream=STREAM, key=KEY)
    async with cluster.client("s1") as client, client.subscribe(STREAM, start="earliest") as messages:
        with trio.move_on_after(45):  # longer than the client's timeout for retries
            pytest.fail(f"the leader has delivered {await anext(messages)}")
        assert "delivers nothing, subscribing again: the new leader" in log_of("client")
        await start(cluster, "s5")
        assert (await anext(messages)).offset == 0
    assert await read_all(cluster) == numbers(1, 10)


@pytest.mark.parametrize("fault", ["kill", "lost-disk"])
@scenario
async def test_drained_server_keeps_the_majority_while_the_others_fail_in_turn(cluster, fault):
    await cluster.form()
    await prepare(cluster)
    async with cluster.client() as client:
        await client.cluster.drain("s2")
    await stop(cluster, "s1")
    await trio.sleep(5)
    cluster.kill("s3")
    if fault == "lost-disk":
        shutil.rmtree(cluster.directories["s3"])
        cluster.start("s3")
    cluster.start("s1")
    async with cluster.client("s2") as client:
        await trio.sleep(10)
        await client.create_stream("new")
    assert await read_all(cluster) == numbers(1, 10)


@pytest.mark.parametrize("segment_bytes", ["1", "1000000"])
@pytest.mark.parametrize("replicas", ["1", "3"])
@scenario
async def test_message_ids_in_and_after_damage_are_known_after_a_restart(cluster, replicas, segment_bytes):
    await form_quiet(cluster)
    values = [b"<before>", b"<damaged>", b"<after>"]
    async with cluster.client() as client:
        await client.create_stream(
            STREAM, replication_factor=int(replicas), segment_max_bytes=int(segment_bytes)
        )
        await wait_healthy(cluster)
        for value in values:
            await client.publish(STREAM, value, headers={"Nats-Msg-Id": value})
    name = await leader(cluster)
    await stop(cluster, name)
    (path,) = files_with(cluster, name, b"<damaged>")
    flip_bit(path, path.read_bytes().index(b"<damaged>"))
    await start(cluster, name)
    if replicas == "3":
        await wait_healthy(cluster)
        await choose_leader(cluster, name)
    async with cluster.client() as client:
        acks = [await client.publish(STREAM, each, headers={"Nats-Msg-Id": each}) for each in values]
    # Without another replica the damaged message is lost, so its copy has to be stored.
    assert [ack.offset for ack in acks] == ([0, 1, 2] if replicas == "3" else [0, 3, 2])


@pytest.mark.parametrize("hanging", ["logs", "logs-then-journal"])
@scenario
async def test_no_call_waits_for_a_log_that_cannot_be_opened(cluster, hanging):
    """The logs of s2 never open. If its journal hangs too, it cannot learn that it has been replaced.

    A call that needs neither s2 as the leader nor a commit is served. Any other may end with an error that
    lets the client retry.
    """
    await cluster.form()
    await trio.sleep(1)  # the internal streams get their replicas
    await wait_healthy(cluster)
    cluster.disks["s2"].hang(only=LOGS)
    async with cluster.client("s1") as client:
        with trio.move_on_after(1):  # the call waits for the logs
            await client.create_stream(STREAM, partitions=3, replication_factor=3, keyed=True)
        leaders = [each.leader for each in (await client.stream(STREAM)).partitions.values()]
    assert "s2" in leaders and len(set(leaders)) == 3
    if hanging == "logs-then-journal":
        cluster.disks["s2"].hang()

    keys = {partition_of_key(b"%d" % number, 3): b"%d" % number for number in range(20)}

    async def subscribe(number):
        async with calls.subscription("s2", partition=number):
            pass

    async def resume(number):
        async with calls.subscription("s2", partition=number, resume=True):
            pass

    async def read_replica(number):
        async with raw_rpc.open_call(
            "s2", "Subscribe", stream=STREAM, partition=number, readISRReplica=True
        ) as call:
            await call.receive()

    async def work(number):
        async with worker_at("s2", partition=number) as worker:
            await worker.receive()

    async def fetch_key(number):
        await raw_rpc.call("s2", "FetchKey", stream=STREAM, key=keys[number])

    async def send(number):
        await raw_rpc.call("s2", "Publish", stream=STREAM, partition=number, key=keys[number])

    async def check(call, number):
        # The other leaders can commit once s2 has left their in-sync replicas.
        is_quick = leaders[number] != "s2" and call in (subscribe, resume, read_replica, send)
        with within(1 if is_quick else DISK_SECONDS, f"{call.__name__} of partition {number} ends"):
            try:
                await call(number)
            except CallEndedError as error:
                reason = error.trailers.get(TRAILER)
                may_retry = error.code is StatusCode.UNAVAILABLE or reason == Reason.PUBLISH_AGAIN
                assert may_retry and not is_quick, error

    async with trio.open_nursery() as tasks:
        kinds = subscribe, resume, read_replica, work, fetch_key, send
        for call, number in itertools.product(kinds, range(3)):
            tasks.start_soon(check, call, number)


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


@scenario
@pytest.mark.parametrize("damaged", ["last", "earlier"])
@pytest.mark.parametrize("role", ["leader", "follower"])
async def test_damaged_batch_length_after_a_kill_loses_nothing(cluster, role, damaged):
    """The length of an encrypted batch reaches past the end of the file, and the manifest lacks the batch."""
    await form_quiet(cluster)
    await prepare(cluster, "s2", encryption=True)
    victim = "s2" if role == "leader" else "s3"
    cluster.kill(victim)
    (path,) = segments(cluster, victim)
    batches = [match.start() for match in re.finditer(re.escape(BATCH_MAGIC), path.read_bytes())]
    flip_bit(path, batches[-1 if damaged == "last" else -3] + 6)
    await start(cluster, victim)
    await wait_log(victim, "the next offset is 9" if damaged == "last" else "the offsets 7 to 7 are repaired")
    await wait_healthy(cluster)
    for name in cluster.names:
        assert await read_replica(name) == numbers(1, 10)


@scenario
@pytest.mark.parametrize("victim", ["s2", "s3"])
async def test_replica_whose_end_a_repair_has_truncated_waits_for_the_others(cluster, victim):
    """The operator repairs a damaged header, and the command also removes the damaged last batch."""
    await form_quiet(cluster)
    await prepare(cluster, "s2")
    await stop(cluster, "s1")
    async with cluster.client("s2") as client:
        await publish(client, [11])
    cluster.kill("s2", "s3")
    (path,) = segments(cluster, victim)
    flip_bit(path, path.read_bytes().rindex(BATCH_MAGIC) + BATCH_HEADER)
    flip_bit(path, 20)
    accept_loss(cluster, victim)
    await start(cluster, "s1", victim)
    await trio.sleep(10)
    assert not (await calls.described("s1")).leader
    await start(cluster, "s3" if victim == "s2" else "s2")
    await wait_healthy(cluster)
    assert await read_all(cluster) == numbers(1, 11)


@scenario
@pytest.mark.parametrize("victim", ["s2", "s3"])
async def test_replica_with_a_truncated_end_still_waits_after_a_second_restart(cluster, victim):
    """The first recovery removes the damaged batch, so the files no longer show that the log was longer."""
    await form_quiet(cluster)
    await prepare(cluster, "s2")
    await stop(cluster, "s1")
    async with cluster.client("s2") as client:
        await publish(client, [11])
    cluster.kill("s2", "s3")
    (path,) = segments(cluster, victim)
    flip_bit(path, path.read_bytes().rindex(BATCH_MAGIC) + BATCH_HEADER)
    await start(cluster, "s1", victim)
    await wait_log(victim, "the next offset is 10")
    await trio.sleep(10)
    cluster.kill(victim)
    await start(cluster, victim)
    await trio.sleep(10)
    await start(cluster, "s3" if victim == "s2" else "s2")
    await wait_healthy(cluster)
    assert await read_all(cluster) == numbers(1, 11)
