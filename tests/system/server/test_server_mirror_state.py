"""A mirror follows the settings, consumers, queues, dead letters and erasures of its source."""

from __future__ import annotations

import time
from contextlib import contextmanager
from datetime import timedelta
from typing import NamedTuple

import pytest
from calls import fresh, read, until
from harness import Server
from mirroring import column, content, delete_streams, wait_copied, write_sources
from queue_support import GROUP, counted, filled, with_jobs_in_each_state
from secured import Files

from liftbridge.client import sync

CURSORS = {"cursors.stream.partitions": 2}
KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef"}
MINUTE = timedelta(minutes=1)


class Pair(NamedTuple):
    source: Server
    target: Server
    there: sync.Client
    here: sync.Client

    def mirror(self, name, **arguments):
        return self.here.cluster.create_mirror(name, "eu", **arguments)

    def wait_state(self, name):
        """Wait until the mirror has the state that its source has now."""
        now = time.time_ns()
        until(lambda: (self.here.cluster.contents([name])[name, 0].mirror_state_time or 0) > now)

    def settings(self, name):
        return self.here.cluster.streams([name])[name].settings

    def values(self, name):
        return [each[3] for each in content(self.target.api(), name)]


@contextmanager
def running(directory, source_config=CURSORS, target_config=CURSORS):
    with Server(directory / "source", source_config, environment=KEY) as source:
        sources = write_sources(directory / "sources.yaml", eu={"servers": [source.address]})
        with (
            Server(
                directory / "target", {**target_config, **sources, "clustering.namespace": "us"}
            ) as target,
            sync.connect(source.address) as there,
            sync.connect(target.address) as here,
        ):
            yield Pair(source, target, there, here)


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with running(tmp_path_factory.mktemp("mirrors"), CURSORS | {"streams.retention.max.age": "90d"}) as found:
        yield found


@pytest.fixture
def pair(shared):
    yield shared
    delete_streams(shared.target)


def finish(client, name, count):
    with client.queue(name, group=GROUP) as jobs:
        taken = [next(jobs) for _ in range(count)]
        for job in taken:
            job.done()
    return sorted(job.value for job in taken)


def test_state_that_is_ahead_of_the_mirror_skips_no_new_message(pair):
    name = filled(pair.there, 2)
    pair.there.set_cursor("mine", name, 0, 100)
    pair.there.cluster.add_partitions(name, 2)
    pair.there.set_cursor("__group:readers", name, 1, 100)
    pair.mirror(name)
    pair.here.cluster.promote(name, catch_up=MINUTE)
    assert pair.here.fetch_cursor("mine", name, 0) == 1
    pair.here.publish(name, b"new", partition=1)
    with pair.here.consumer("readers", streams=[name], start="new") as messages:
        assert next(messages).value == b"new"


def test_positions_at_offset_zero_and_in_an_emptied_partition_are_copied(pair):
    name = filled(pair.there, 6, partitions=2)
    pair.there.set_cursor("__group:readers", name, 0, 0)
    pair.there.set_cursor("__group:readers", name, 1, 2)
    pair.there.cluster.purge_stream(name, everything=True, partitions=[1])
    pair.mirror(name)
    pair.here.cluster.promote(name, catch_up=MINUTE)
    assert pair.here.publish(name, b"new", partition=1).offset == 3
    with pair.here.consumer("readers", streams=[name]) as messages:
        assert sorted(next(messages).value for _ in range(3)) == [b"2", b"4", b"new"]


def test_source_may_delete_and_create_its_dead_letter_stream_again(pair):
    name = with_jobs_in_each_state(pair.there)
    pair.mirror(name)
    pair.wait_state(name)
    pair.there.delete_stream(f"{name}.dead")
    with pair.there.queue(name, group=GROUP) as jobs:
        next(jobs).reject("bad")
    counted(pair.there, name, dead_letters=2)
    pair.wait_state(name)
    assert pair.values(f"{name}.dead") == [b"3"]
    pair.there.delete_stream(f"{name}.dead")
    assert pair.here.cluster.promote(name, catch_up=MINUTE).warnings == ()


def test_promotion_copies_the_last_state_and_the_first_dead_letter(pair):
    name = filled(pair.there, 3)
    pair.mirror(name)
    pair.wait_state(name)
    with pair.there.queue(name, group=GROUP) as jobs:
        next(jobs).done()
        next(jobs).reject("bad")
    counted(pair.there, name, done=1, dead=1)
    pair.here.cluster.promote(name, catch_up=MINUTE)
    with pair.here.queue(name, group=GROUP) as jobs:
        job = next(jobs)
        assert job.value == b"2"
        job.reject("bad too")
    counted(pair.here, name, done=1, dead=2, waiting=0)
    assert pair.values(f"{name}.dead") == [b"1", b"2"]


@pytest.mark.parametrize("side", ["there", "here"])
def test_promoted_dead_letters_have_a_retention_that_was_just_raised(pair, side):
    name = with_jobs_in_each_state(pair.there)
    pair.mirror(name)
    pair.wait_state(name)
    getattr(pair, side).cluster.edit_stream(name, retention_max_age=timedelta(days=200))
    pair.here.cluster.promote(name, catch_up=MINUTE)
    assert pair.settings(f"{name}.dead").retention_max_age == timedelta(days=200)


def test_own_consumers_of_a_mirror_keep_their_state_and_deleted_ones_vanish(pair):
    name = filled(pair.there, 5)
    for cursor in ("own", "copied", "__group:gone"):
        pair.there.set_cursor(cursor, name, 0, 1)
    with pair.there.queue(name, group="gone") as jobs:
        next(jobs).done()
    pair.mirror(name)
    wait_copied(pair.target, name, 5)
    pair.wait_state(name)
    assert [each.group for each in pair.here.cluster.queues(name)] == ["gone"]
    pair.here.set_cursor("own", name, 0, 0)
    assert finish(pair.here, name, 1) == [b"0"]
    for cursor in ("own", "copied"):
        pair.there.set_cursor(cursor, name, 0, 4)
    finish(pair.there, name, 5)
    pair.there.cluster.delete_group("gone")
    pair.there.cluster.purge_queue(name, "gone", "queue")
    pair.wait_state(name)
    assert [pair.here.fetch_cursor(each, name, 0) for each in ("own", "copied", "__group:gone")] == [0, 4, -1]
    assert [each.group for each in pair.here.cluster.queues(name)] == [GROUP]
    assert finish(pair.here, name, 1) == [b"1"]


def test_settings_and_subjects_follow_unless_the_mirror_has_its_own(pair):
    name, renamed = fresh(), fresh()
    pair.there.create_stream(name, [name, f"{name}-a"])
    pair.mirror(name, compression="lz4")
    pair.mirror(renamed, source_stream=name)
    assert pair.settings(name).retention_max_age == timedelta(days=90)
    pair.here.cluster.edit_stream(name, retention_max_messages=0, add_subjects=[f"{name}-own"])
    pair.there.cluster.edit_stream(
        name,
        retention_max_messages=10,
        retention_max_bytes=10**9,
        compression="zstd",
        add_subjects=[f"{name}-b"],
        remove_subjects=[f"{name}-a"],
    )
    until(lambda: pair.settings(name).retention_max_bytes == 10**9)
    assert (pair.settings(name).retention_max_messages, pair.settings(name).compression) == (0, "lz4")
    assert pair.here.stream(name).subjects == (name, f"{name}-own", f"{name}-b")
    until(lambda: pair.settings(renamed).compression == "zstd")
    assert pair.here.stream(renamed).subjects == (renamed,)
    pair.here.cluster.edit_stream(name, reset=["compression"])
    pair.there.cluster.edit_stream(name, reset=["retention_max_bytes"])
    pair.here.cluster.promote(name, catch_up=MINUTE)
    assert (pair.settings(name).retention_max_bytes, pair.settings(name).compression) == (0, "zstd")


def test_encrypted_stream_needs_a_master_key_or_a_choice(pair):
    name = filled(pair.there, 1, encryption=True)
    with pytest.raises(sync.RpcError, match=r"no master key.*--no-encryption"):
        pair.mirror(name)
    assert name not in pair.here.metadata().streams
    with pair.there.queue(name, group=GROUP) as jobs:
        next(jobs).reject("bad")
    counted(pair.there, name, dead=1)
    pair.mirror(name, encryption=False)
    pair.wait_state(name)
    assert pair.values(f"{name}.dead") == [b"0"]


def test_erasures_reach_the_mirror_even_if_the_source_has_forgotten_them(pair):
    name = filled(pair.there, 3000)
    pair.mirror(name)
    wait_copied(pair.target, name, 3000)
    pair.there.cluster.delete_message(name, 2999)
    until(lambda: pair.here.latest(name).offset == 2998)
    assert len(pair.values(name)) == 2999
    pair.here.pause_stream(name)
    pair.there.cluster.purge_stream(name, before_offset=5)
    for first in (10, 1010, 1990):
        pair.there.cluster.delete_message(name, range(first, first + 1000))
    with pair.here.subscribe(name, resume=True):
        pass
    kept = [b"%d" % number for number in (*range(10), *range(2990, 2999))]
    api = pair.target.api()
    until(lambda: [each.value for each in read(api, name, len(kept))] == kept)
    assert pair.values(name) == kept


def test_login_without_rights_on_dead_letters_can_catch_up_and_gets_a_warning(tmp_path):
    files = Files(tmp_path / "files")
    actions = ("CreateStream", "RecordSubject", "Publish", "Subscribe", "SetCursor")
    files.write_policy(
        *(f"p, app, jobs, {action}" for action in actions),
        f"p, app, {GROUP}, JoinConsumerGroup",
        *(f"p, app, *, {action}" for action in ("FetchMetadata", "DescribeQueues", "ExportStream")),
    )
    (tmp_path / "token").write_text(token := files.add_token("app"))
    config = files.config(tls_client_auth_enabled=False, tls_client_authz_tokens=str(files.tokens))
    with Server(tmp_path / "source", config | CURSORS) as source:
        entry = {"servers": [source.address], "tls.ca": "files/ca.pem", "token.file": "token"}
        with (
            Server(
                tmp_path / "target", write_sources(tmp_path / "sources.yaml", eu=entry) | CURSORS
            ) as target,
            sync.connect(
                source.address, tls=sync.tls_context(ca=files.directory / "ca.pem"), token=token
            ) as there,
            sync.connect(target.address) as here,
        ):
            with_jobs_in_each_state(there, name="jobs")
            here.cluster.create_mirror("jobs", "eu")
            promotion = here.cluster.promote("jobs", catch_up=MINUTE)
    assert promotion.partitions[0].last_offset == 4
    assert any("may not read jobs.dead" in each for each in promotion.warnings)
    assert any("needs Subscribe on that stream" in each for each in promotion.warnings)


def test_what_cannot_be_copied_is_reported_before_the_mirror_exists(tmp_path):
    with running(tmp_path, target_config={}) as pair:
        name, warnings = with_jobs_in_each_state(pair.there), []
        pair.there.set_cursor("mine", name, 0, 1)
        pair.mirror(name, warn=lambda text: warnings.append((text, column(pair.target, name, "next"))))
        assert [("no cursors" in text, exists) for text, exists in warnings] == [(True, {})]
        promotion = pair.here.cluster.promote(name, catch_up=MINUTE)
        assert promotion.consumer_state_time is None
        assert any("skips its backlog" in each for each in promotion.warnings)
        assert pair.values(f"{name}.dead") == [b"1"]


def test_promotion_erases_dead_letters_although_other_state_cannot_be_copied(tmp_path):
    with running(tmp_path, target_config={}) as pair:
        name = with_jobs_in_each_state(pair.there)
        pair.there.set_cursor("mine", name, 0, 1)
        pair.mirror(name, warn=lambda text: None)
        wait_copied(pair.target, f"{name}.dead", 1)  # it is in the metadata before its log is open
        assert pair.values(f"{name}.dead") == [b"1"]
        pair.there.cluster.delete_message(f"{name}.dead", 0)
        pair.here.cluster.promote(name, catch_up=MINUTE)
        assert pair.values(f"{name}.dead") == []
