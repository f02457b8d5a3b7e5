"""Restores and copies keep everything that a stream consists of: settings, consumers, queues and dead
letters."""

from __future__ import annotations

import time
from datetime import timedelta

import grpc
import pytest
import released
from backup_support import at, back_up, megabytes, noise, position, values
from calls import TIMEOUT, create, fresh, nullable, publish, publish_many, read_all, until
from cli_support import CONFIG, NOBODY, cli, started
from harness import Server
from queue_calls import Worker
from queue_support import GROUP, counted, filled, with_jobs_in_each_state
from secured import Files
from servers import described

from liftbridge.client import sync

KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef"}
IN_EACH_STATE = {"done": 1, "dead": 1, "delayed": 1, "waiting": 2}


@pytest.fixture
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


@pytest.fixture(scope="module")
def other(tmp_path_factory, deployment):
    """A cluster with another namespace, other defaults and a master key."""
    config = CONFIG | {
        "clustering.namespace": "elsewhere",
        "streams.retention.max.age": "1h",
        "streams.compression": "zstd",
        "streams.encryption": True,
        "limits.request.max.bytes": 200_000,
    }
    with deployment(tmp_path_factory.mktemp("other"), config, environment=KEY) as running:
        yield running


@pytest.fixture
def file(tmp_path):
    return str(tmp_path / "backup")


@pytest.fixture
def url(s3):
    return f"s3://bucket/{fresh()}"


def settings(server, name):
    with sync.connect(server.address) as client:
        return client.cluster.streams([name])[name].settings


def take(client, name, count):
    """Finish the next jobs, and return their values and delivery numbers."""
    with client.queue(name, group=GROUP) as jobs:
        taken = [next(jobs) for _ in range(count)]
        for job in taken:
            job.done()
    return sorted((job.value, job.delivery) for job in taken)


@pytest.mark.parametrize("way", ["file", "storage", "copy"])
def test_queue_continues_in_another_cluster(shared, client, other, file, url, way):
    name = with_jobs_in_each_state(client)
    new = name if way == "file" else fresh()
    if way == "copy":
        cli(shared, "stream", "copy", name, new, "--to-server", other.address)
    else:
        place, began = file if way == "file" else url, time.time_ns()
        assert back_up(shared, place, name)["streams"] == [name, f"{name}.dead"]
        renaming = () if new == name else ("--as", new)
        (done,) = cli(other, "restore", place, "--stream", name, *renaming, "--json").documents
        assert done["streams"] == [new, f"{new}.dead"]
        assert began < done["consumer_state_time"] < time.time_ns()
    with sync.connect(other.address) as there:
        counted(there, new, **IN_EACH_STATE)
        assert take(there, new, 2) == [(b"3", 1), (b"4", 1)]
        assert there.cluster.retry_dead_jobs(new, GROUP).retried == 1
        with there.queue(new, group=GROUP) as jobs:
            job = next(jobs)
            assert job.value == b"1"
            job.reject("bad again")
        counted(there, new, done=3, dead=1, delayed=1, waiting=0)
        assert there.stream(f"{new}.dead").subject.startswith("elsewhere.dead.")
    assert len(read_all(other.api(), f"{new}.dead")) == 2


def test_delivery_counts_and_jobs_in_progress_are_kept(shared, client, file):
    name, copy = filled(client, 2), fresh()
    with client.queue(name, group=GROUP) as jobs:
        first, _running = next(jobs), next(jobs)
        first.retry(after=0)
        assert next(jobs).delivery == 2
        counted(client, name, in_progress=2)
        cli(shared, "backup", name, "-o", file)
        jobs.stop()
    cli(shared, "restore", file, "--as", copy)
    assert take(client, copy, 2) == [(b"0", 2), (b"1", 1)]


def test_dead_letters_that_outlived_their_stream_are_kept(shared, client, file):
    name = with_jobs_in_each_state(client)
    cli(shared, "backup", name, "-o", file)
    client.delete_stream(name)
    assert "still has the dead letters" in cli(shared, "restore", file).err
    assert client.cluster.retry_dead_jobs(name, GROUP).retried == 1
    # Another stream of that name is not taken for them.
    client.delete_stream(name)
    client.delete_stream(f"{name}.dead")
    client.create_stream(f"{name}.dead")
    assert f"there is a stream '{name}.dead'" in cli(shared, "restore", file, status=4).err
    assert name not in client.metadata().streams


def test_unrelated_stream_with_the_suffix_does_not_follow(shared, client, file):
    name = filled(client, 1)
    client.create_stream(f"{name}.dead")
    assert back_up(shared, file, name)["streams"] == [name]


def test_consumers_can_be_left_out(shared, client, file):
    name, copy = with_jobs_in_each_state(client), fresh()
    client.set_cursor("mine", name, 0, 3)
    cli(shared, "backup", name, "-o", file)
    cli(shared, "restore", file, "--as", copy, "--without-positions")
    assert (client.cluster.queues(copy), position(shared.api(), "mine", copy)) == ([], -1)


def test_workers_wait_until_the_restore_has_ended(shared, stubs, client, tmp_path, file):
    name, copy = create(stubs), fresh()
    publish_many(stubs, name, megabytes(2))
    assert len(take(client, name, 3)) == 3
    cli(shared, "backup", name, "-o", file)
    data = (tmp_path / "backup").read_bytes()
    with started(shared, "restore", "-", "--as", copy) as process:
        process.stdin.write(data[:1_500_000])
        process.stdin.flush()
        until(lambda: copy in client.metadata().streams and described(stubs, copy).readonly)
        with pytest.raises(grpc.RpcError) as refusal:
            Worker(stubs, copy)
        assert "is being restored" in refusal.value.details()
        process.communicate(data[1_500_000:], timeout=TIMEOUT)
    with client.queue(copy, group=GROUP) as jobs:
        assert next(jobs).offset == 3


def test_settings_stay_as_they_were_in_effect(shared, stubs, other, file):
    name, overridden = create(stubs), fresh()
    cli(shared, "backup", name, "-o", file)
    cli(other, "restore", file)
    before, after = settings(shared, name), settings(other, name)
    assert (after.retention_max_age, after.compression) == (before.retention_max_age, before.compression)
    assert after.encryption  # the policy of the target
    assert "retention_max_bytes" not in after.own
    cli(other, "restore", file, "--as", overridden, "--compression", "lz4", "--retention-max-age", "2h")
    after = settings(other, overridden)
    assert (after.retention_max_age, after.compression) == (timedelta(hours=2), "lz4")


def test_encrypted_stream_is_not_stored_as_plain_text_unasked(shared, client, other, file):
    plain, name = create(other.api(), encryption=nullable(False)), create(other.api())
    publish(other.api(), name, b"secret")
    cli(other, "backup", plain, name, "-o", file, "--no-encryption")
    for arguments in (["restore", file], ["restore", file, "--dry-run"]):
        said = cli(shared, *arguments, status=1).err
        assert ("no master key" in said, "--no-encryption" in said, "has been deleted" in said) == (
            True,
            True,
            False,
        )
    assert (
        "--no-encryption"
        in cli(other, "stream", "copy", name, name, "--to-server", shared.address, status=1).err
    )
    assert not {plain, name} & client.metadata().streams.keys()
    assert "was encrypted" in cli(shared, "restore", file, "--no-encryption").err
    assert not settings(shared, name).encryption


def test_dry_run_has_the_checks_of_a_restore(shared, stubs, other, server, file):
    name, second = create(stubs), create(stubs)
    publish(stubs, name, bytes(300_000))
    publish_many(stubs, second, noise(50, 10_000))
    cli(shared, "cursor", "set", "mine", name, "0")
    cli(shared, "backup", name, second, "-o", file)
    for target, arguments, status, text in (
        (None, ("--subject", "x"), 2, "choose one with --stream"),
        (None, ("--as", "x"), 2, "choose it with --stream"),
        (None, ("--stream", "none"), 3, "has no stream"),
        (None, ("--stream", name, "--subject", "a..b"), 1, "empty token"),
        (other, ("--stream", name, "--subject", "elsewhere.x"), 1, "belong to the servers"),
        (other, ("--stream", name), 1, "raise limits.request.max.bytes"),
        (server, (), 1, "cursors are off"),
    ):
        assert text in cli(target or NOBODY, "restore", file, *arguments, "--dry-run", status=status).err
        assert text in cli(target or other, "restore", file, *arguments, status=status).err
    assert "would be refused now: there is a stream" in cli(shared, "restore", file, "--dry-run").err
    assert "only the backup is checked" in cli(NOBODY, "restore", file, "--dry-run").err
    # Blocks are larger than the requests that this cluster takes.
    assert "50 messages" in cli(other, "restore", file, "--stream", second).out


def test_ids_are_known_after_a_restore_and_a_restart(tmp_path, file):
    with Server(tmp_path / "server") as server:
        create(server.api(), "s", dedupWindow=nullable(3_600_000))
        publish(server.api(), "s", b"a", headers={"Nats-Msg-Id": b"1"})
        cli(server, "backup", "s", "-o", file)
        cli(server, "restore", file, "--as", "copy")
        for _ in range(2):
            assert publish(server.api(), "copy", b"a", headers={"Nats-Msg-Id": b"1"}).offset == 0
            server.stop()
            server.start()


def test_paused_stream_stays_paused(tmp_path, url, file):
    with Server(tmp_path / "server") as server:
        create(server.api(), "s", partitions=2)
        publish_many(server.api(), "s", [b"a", b"b"])
        cli(server, "stream", "pause", "s")
        paused = described(server.api(), "s").pauseTimestamps
        assert back_up(server, url, "s")["messages"] == 2
        server.stop()
        server.start()  # it does not know where the logs end
        assert (back_up(server, url, "s")["sent_messages"], back_up(server, file, "s")["messages"]) == (0, 2)
        cli(server, "stream", "copy", "s", "copy")
        assert [described(server.api(), "s", number).pauseTimestamps for number in (0, 1)] == [paused] * 2
        assert publish(server.api(), "s", b"c").offset == 2


def test_expired_messages_leave_later_backups_and_restores(shared, stubs, s3, url, file):
    name = create(stubs)
    publish(stubs, name, b"first")
    back_up(shared, url, name)
    publish(stubs, name, b"private", headers={"nats-ttl": b"10s"})
    publish(stubs, name, b"last")
    back_up(shared, url, name)
    cli(shared, "backup", name, "-o", file)
    assert len(read_all(stubs, name)) == 3, "the message has expired before the backups"
    until(lambda: len(read_all(stubs, name)) == 2)
    assert back_up(shared, url, name, "--keep", "1")["sent_messages"] <= 1
    assert b"private" not in b"".join(s3.objects(url).values())
    assert "2 messages" in cli(shared, "restore", file, "--as", fresh()).out


@pytest.mark.parametrize("erased", [1, 2100])
def test_restore_to_a_later_time_lacks_erased_messages(shared, stubs, client, url, erased):
    """The source remembers only the last thousand erasures."""
    name, copy = create(stubs), fresh()
    with client.publisher(name) as publisher:
        publisher.send_batch([b"purged", *[b"private"] * erased, b"kept"])
    back_up(shared, url, name)
    for first in range(1, erased + 1, 1000):
        client.cluster.delete_message(name, range(first, min(first + 1000, erased + 1)))
    moment = time.time_ns()
    cli(shared, "stream", "purge", name, "--before", "1", "--yes")
    publish(stubs, name, b"later")
    back_up(shared, url, name)
    cli(shared, "restore", url, "--as", copy, "--until", at(moment))
    assert [each.value for each in read_all(stubs, copy)] == [b"purged", b"kept"]
    assert values(name, url, stop=sync.Timestamp(moment)) == [b"purged", b"kept"]


def test_restore_to_a_time_lets_no_consumer_skip_or_lose_a_job(shared, client, file):
    name, copy = filled(client, 2, partitions=1), fresh()
    client.cluster.add_partitions(name, 2)
    moment = time.time_ns()
    for partition in (0, 1):
        client.publish(name, b"later", partition=partition)
    with client.queue(name, group=GROUP) as jobs:
        for _ in range(4):
            job = next(jobs)
            job.done() if job.value == b"0" else job.reject("bad")
    until(lambda: client.cluster.queues(name, GROUP)[0].dead == 3)
    assert len(cli(shared, "subscribe", name, "--group", "readers", "--count", "4").out.splitlines()) == 4
    cli(shared, "backup", name, "-o", file)
    cli(shared, "restore", file, "--as", copy, "--until", at(moment))
    for partition in (0, 1):
        client.publish(copy, b"new", partition=partition)
    assert client.cluster.retry_dead_jobs(copy, GROUP).retried == 1
    assert take(client, copy, 3) == [(b"1", 1), (b"new", 1), (b"new", 1)]
    with client.consumer("readers", streams=[copy], start="new") as messages:
        assert [next(messages).value for _ in range(2)] == [b"new", b"new"]


def test_erasure_names_the_remaining_copies(shared, client):
    name = with_jobs_in_each_state(client)
    said = cli(shared, "stream", "delete-message", name, "0", "1", "--yes").err
    assert (f"in stream {name}.dead are erased too" in said, "backup files" in said) == (True, True)
    assert client.latest(f"{name}.dead") is None
    assert f"stream {name} too" in cli(shared, "stream", "delete-message", f"{name}.dead", "0", "--yes").err
    (again,) = cli(shared, "stream", "delete-message", name, "1", "--yes", "--json").documents
    assert again["dead_letters"] == []


def test_erasure_only_names_a_dead_letter_that_may_be_from_a_predecessor(shared, client):
    name = with_jobs_in_each_state(client)
    client.delete_stream(name)
    filled(client, 2, name=name)
    assert f"delete-message {name}.dead 0`" in cli(shared, "stream", "delete-message", name, "1").err
    assert client.latest(f"{name}.dead").value == b"1"


def test_documented_rights_are_enough_and_missing_ones_are_named(tmp_path, file, url):
    files = Files(tmp_path / "files")
    everywhere = ("FetchMetadata", "Status", "DescribeStreams", "ExportStream", "DescribeQueues")
    on_stream = ("CreateStream", "RecordSubject", "Publish", "Subscribe", "SetCursor")
    files.write_policy(
        *(f"p, ann, *, {each}" for each in everywhere),
        f"p, ann, {GROUP}, JoinConsumerGroup",
        *(f"p, ann, {name}, {each}" for name in ("s", "compacted") for each in on_stream),
        *(f"p, bob, *, {each}" for each in ("FetchMetadata", "BeginRestore", "RestoreMessages")),
        *(
            f"p, bob, {name}, {each}"
            for name in ("copy", "copy.dead")
            for each in ("Subscribe", "SetStreamReadonly")
        ),
        "p, bob, copy, RecordSubject",
    )
    restorer = files.add_token("bob")
    token, tls = files.add_token("ann"), sync.tls_context(ca=files.directory / "ca.pem")
    config = CONFIG | files.config(tls_client_auth_enabled=False, tls_client_authz_tokens=str(files.tokens))
    with Server(tmp_path / "server", config) as server:
        with sync.connect(server.address, tls=tls, token=token) as client:
            with_jobs_in_each_state(client, "s")
            client.create_stream("compacted", compact_enabled=True)
            client.publish("compacted", b"value", key=b"key")
        login = {
            "LIFTBRIDGE_CLIENT_TOKEN": token,
            "LIFTBRIDGE_CLIENT_TLS_CA": str(files.directory / "ca.pem"),
        }
        for _ in range(2):  # the second backup also checks for removed deletions
            cli(server, "backup", "compacted", "-o", url, **login)
        assert "allow this login Subscribe" in cli(server, "backup", "s", "-o", file, **login).err
        said = cli(server, "restore", file, "--dry-run", **login).err
        assert ("lacks the dead letters" in said, "BeginRestore" in said) == (True, True)
        restoring = {**login, "LIFTBRIDGE_CLIENT_TOKEN": restorer}
        as_copy = ("restore", file, "--as", "copy")
        assert "RecordSubject" in cli(server, *as_copy, "--subject", "payroll", status=6, **restoring).err
        assert "5 messages of 2 streams" in cli(server, *as_copy, **restoring).out


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_backups_pass_between_this_version_and_the_previous_one(shared, client, tmp_path, file):
    old = released.environment()
    with Server(tmp_path / "old", CONFIG, environment=old) as server, sync.connect(server.address) as there:
        name = with_jobs_in_each_state(there)
        there.set_cursor("mine", name, 0, 3)
        cli(server, "backup", "--all", "-o", file, **old)
        cli(shared, "restore", file)
        counted(client, name, done=1, dead=1, delayed=1, waiting=2)
        assert (len(read_all(shared.api(), f"{name}.dead")), position(shared.api(), "mine", name)) == (1, 3)

        name = with_jobs_in_each_state(client)
        client.set_cursor("mine", name, 0, 2)
        cli(shared, "backup", name, "-o", file)
        cli(server, "restore", file)
        cli(server, "restore", file, "--stream", name, "--as", "by-old-program", **old)
        assert [position(server.api(), "mine", each) for each in (name, "by-old-program")] == [2, 2]
        for each in name, "by-old-program":
            counted(there, each, done=1, dead=1, delayed=1, waiting=2)
