"""The steps of the model test. Each does something to a real server, and the same to the model.

A step is a method of `Scenario` with arguments that fit into JSON, so a list of steps can be saved, replayed
and reduced without Hypothesis. Any list is valid: numbers that choose a partition, a message or a backup wrap
around, and a step that has nothing to act on returns `SKIPPED`.
"""

from __future__ import annotations

import itertools
import time
from collections import Counter
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import NamedTuple

import pytest
from s3_server import BUCKET

from liftbridge.client import sync
from model import comparisons, consumers, deleted_values
from model.comparisons import CURSOR, eventually, same, same_messages
from model.consumers import message_of, place_of
from model.stream_model import Message, Place, State, Stream

SKIPPED = "skipped"
SECOND = 1_000_000_000
SHORT, LONG = timedelta(milliseconds=200), timedelta(hours=1)

_numbers = itertools.count(1)


class Backup(NamedTuple):
    address: str
    stream: Stream


@dataclass
class Mirror:
    """A mirror on the other site, with the settings that were edited there."""

    edits: dict = field(default_factory=dict)


def _choose(items, number):
    return items[number % len(items)]


def _setting(value):
    """Steps give durations as `{"hours": 2}`."""
    return timedelta(**value) if isinstance(value, dict) else value


class Scenario:
    """One stream at a time, which moves between two sites. The first step is `create`.

    Attributes:
        steps: those that have begun, as `[name, arguments]`.
        counts: how often each kind of step had something to act on.
        erasures: the places and messages that were erased in this stream. Dead letters have no place.
        history: the model after each step, with the time by which the server had reached that state.
    """

    def __init__(self, sites, counts=None):
        self.sites = sites
        self.steps = []
        self.counts = Counter() if counts is None else counts
        self.site = self.stream = self.mirror = self.newest_in_s3 = None
        self.backups = []
        self.erasures = []
        self.history = []

    @property
    def client(self):
        return self.site.client

    def run(self, name, arguments, *, compare=True):
        """Take a step, and compare the server with the model."""
        self.steps.append([name, arguments])
        if getattr(self, name)(**arguments) is SKIPPED:
            return
        self.counts[name] += 1
        if compare:
            comparisons.check_stream(self.client, self.stream)
        self.history.append((time.time_ns(), deepcopy(self.stream)))
        for site in self.sites.values():
            site.check_log()

    def finish(self):
        """Let every consumer get what is left."""
        if self.stream is not None:
            self.resume()
            comparisons.check_recovery(self.client, [self.stream], time.time_ns())

    def create(self, site="east", partitions=1, encryption=None, keyed=False):
        for each in self.sites.values():
            each.delete_streams()
        self.site, self.mirror, self.newest_in_s3, self.backups = self.sites[site], None, None, []
        self.erasures = []
        name = f"orders{next(_numbers)}"
        own = {} if encryption is None else {"encryption": encryption}
        self.client.create_stream(name, partitions=partitions, keyed=keyed or None, **own)
        settings = self._defaults(keyed) | own | {"keyed": keyed}
        self.stream = Stream(name, [name], settings, [0] * partitions, [0] * partitions, bool(own))
        self.history = [(0, deepcopy(self.stream))]

    def _defaults(self, keyed):
        return self.site.defaults | ({"retention_max_age": timedelta(0)} if keyed else {})

    # Publishers.

    def publish(self, messages):
        for each in messages:
            self._publish(**each)

    def _publish(self, partition=0, key="", message_id=None, delay=None, headers=None):
        stream, headers = self.stream, dict(headers or {})
        by_key = stream.keyed and key
        partition = stream.partition_of(key.encode()) if by_key else _choose(stream.partitions, partition)
        value = f"value {next(_numbers)}".encode()
        if stream.key_of_id(partition, message_id) not in (b"", key.encode()):
            message_id += f" of {key}"  # the model has one message for each id
        if message_id:
            headers["Nats-Msg-Id"] = message_id.encode()
        duration = {None: timedelta(0), "short": SHORT, "long": LONG}[delay]
        if delay:
            headers["Liftbridge-Delay"] = f"{duration // timedelta(milliseconds=1)}ms".encode()

        def send():
            ack = self.client.publish(
                stream.name, value, partition=None if by_key else partition, key=key.encode(), headers=headers
            )
            stream.paused.discard(partition)
            return ack

        first = stream.ids.get((partition, message_id))
        if duration > (stream.settings["retention_max_age"] or timedelta.max):
            if first is None and partition not in stream.paused:
                with pytest.raises(sync.LiftbridgeError, match="retention"):
                    send()
            return None
        ack = send()
        if first is not None and (ack.duplicate or (partition, message_id) not in stream.uncertain_ids):
            same(f"duplicate and offset of id {message_id}", (ack.duplicate, ack.offset), (True, first))
            return None
        same("duplicate and offset", (ack.duplicate, ack.offset), (False, stream.ends[partition]))
        message = Message(key.encode(), value, headers, ack.reception_timestamp)
        due = message.timestamp + int(duration.total_seconds() * SECOND)
        return stream.append(
            partition, message, message_id, State.DELAYED if delay == "long" else State.DUE, due
        )

    def append(self, key="ann", count=1, after="newest"):
        """`after` is the key's "newest" offset, an "older" one, "none", or "any" for no condition."""
        stream, key = self.stream, key.encode()
        if not stream.keyed:
            return SKIPPED
        self.resume()
        offsets = [None, *(place.offset for place in stream.places_of(key))]
        named = {"newest": offsets[-1], "older": offsets[-2:][0], "none": None, "any": sync.ANY_OFFSET}[after]
        values = [f"value {next(_numbers)}".encode() for _ in range(count)]
        if named not in (offsets[-1], sync.ANY_OFFSET):
            with pytest.raises(sync.ConflictError) as conflict:
                self.client.append(stream.name, key, values, after=named)
            return same("offset of the conflict", conflict.value.actual_offset, offsets[-1])
        ack = self.client.append(stream.name, key, values, after=named)
        for value in values:
            message = Message(key, value, {}, ack.reception_timestamp, continued=value != values[-1])
            place = stream.append(stream.partition_of(key), message)
        return same("place of the append", place_of(ack), place)

    # Consumers.

    def work(self, group="mail", outcomes=("done",)):
        """A worker takes all due jobs, and gives them these outcomes in turn."""
        stream = self.stream
        if stream.queue(group).paused:
            self.client.cluster.resume_queue(stream.name, group)
            stream.queue(group).paused = False
        due = stream.queue(group).having(State.DUE)
        if not due:  # otherwise it could leave before it has created the queue
            self._publish()
            due = stream.queue(group).having(State.DUE)

        def results(taken):
            taken.sort(key=lambda each: place_of(each[0]))
            same(f"jobs of {group}", [place_of(job) for job, _ in taken], sorted(due))
            for (job, arrived), outcome in zip(taken, itertools.cycle(outcomes)):
                place, reason = place_of(job), f"reason {next(_numbers)}"
                expected = due[place]
                same(f"job {place}", (job.key, job.value), expected.message[:2])
                same(f"delivery of job {place}", job.delivery, expected.failures + 1)
                assert arrived >= expected.not_before, f"job {place} came before it was due"
                stream.finish(group, place, outcome, reason)
                yield job, outcome, reason

        consumers.work(self.client, stream.name, group, lambda places: len(places) == len(due), results)
        if stream.paused:  # the worker may have left before it had reached all partitions
            self.resume()

    def retry_dead(self, group="mail"):
        if group not in self.stream.queues:
            return SKIPPED
        self.resume()
        retried = self.client.cluster.retry_dead_jobs(self.stream.name, group).retried
        return same("retried jobs", retried, self.stream.retry_dead(group))

    def retry_job(self, group="mail", job=0):
        place = self._choose_job(group, job, State.DEAD, State.DELAYED)
        if place is None:
            return SKIPPED
        self.client.cluster.retry_job(self.stream.name, group, place.offset, partition=place.partition)
        return self.stream.retry(group, place)

    def drop_job(self, group="mail", job=0):
        place = self._choose_job(group, job, State.DUE, State.DEAD, State.DELAYED)
        if place is None:
            return SKIPPED
        self.client.cluster.drop_job(self.stream.name, group, place.offset, partition=place.partition)
        self.stream.queues[group].jobs[place].state = State.DROPPED
        return None

    def _choose_job(self, group, number, *states):
        stream = self.stream
        jobs = stream.queues[group].having(*states) if group in stream.queues else {}
        places = [at for at, job in jobs.items() if job.state is not State.DEAD or stream.has_letter(at, job)]
        if not places:
            return None
        self.resume()
        return _choose(places, number)

    def seek_queue(self, group="mail", message=0):
        if group not in self.stream.queues or not self.stream.messages:
            return SKIPPED
        self.resume()
        place = _choose(list(self.stream.messages), message)
        self.client.cluster.seek_queue(self.stream.name, group, place.offset, partitions=[place.partition])
        return self.stream.seek(group, place)

    def pause_queue(self, group="mail"):
        """The next worker resumes it."""
        if group not in self.stream.queues:
            return SKIPPED
        self.resume()
        self.stream.queues[group].paused = True
        return self.client.cluster.pause_queue(self.stream.name, group)

    def purge_queue(self, group="mail", what="open"):
        if group not in self.stream.queues:
            return SKIPPED
        self.resume()
        self.client.cluster.purge_queue(self.stream.name, group, what)
        return self.stream.purge_queue(group, what)

    def read_group(self, group="billing", count=1):
        stream = self.stream
        backlog = stream.backlog(group)
        if not backlog:
            return SKIPPED
        self.resume()
        # With `new`, a group that has lost its positions skips its backlog.
        start, count = "new" if group in stream.groups else "earliest", min(count, len(backlog))
        received = consumers.read_as_group(
            self.client, stream.name, group, start, lambda got: len(got) == count
        )
        same(f"number of messages for {group}", len(received), count)
        for each in received:
            following = [place for place in stream.backlog(group) if place.partition == each.partition]
            same(f"next message for {group}", [place_of(each)], following[:1])
            same(f"message for {group}", message_of(each), stream.messages[place_of(each)])
            stream.groups.setdefault(group, {})[each.partition] = each.offset
        return None

    def set_cursor(self, message=0):
        if not self.stream.published:
            return SKIPPED
        partition, offset = _choose(list(self.stream.published), message)
        self.stream.cursors[partition] = offset
        return self.client.set_cursor(CURSOR, self.stream.name, partition, offset)

    # Operators.

    def edit(self, setting, value):
        """Change a setting. With None, it follows the server again."""
        change = {"reset": [setting]} if value is None else {setting: _setting(value)}
        self.client.cluster.edit_stream(self.stream.name, **change)
        default = self._defaults(self.stream.keyed)[setting]
        self.stream.settings[setting] = default if value is None else _setting(value)

    def make_keyed(self):
        stream, cluster = self.stream, self.client.cluster
        if stream.keyed:
            return SKIPPED
        self.resume()
        if stream.has_misplaced_keys():
            with pytest.raises(sync.RpcError, match="partition"):
                cluster.edit_stream(stream.name, keyed=True)
            return None
        if "retention_max_age" not in cluster.streams([stream.name])[stream.name].settings.own:
            stream.settings["retention_max_age"] = timedelta(0)
        stream.settings["keyed"] = True
        cluster.edit_stream(stream.name, keyed=True)
        return None

    def edit_subjects(self):
        stream = self.stream
        if len(stream.subjects) > 1:
            self.client.cluster.edit_stream(stream.name, remove_subjects=stream.subjects.pop())
        else:
            stream.subjects.append(f"more{next(_numbers)}")
            self.client.cluster.edit_stream(stream.name, add_subjects=stream.subjects[-1])

    def add_partition(self):
        stream = self.stream
        if len(stream.ends) >= 3:
            return SKIPPED
        if stream.keyed:
            with pytest.raises(sync.RpcError, match="keyed"):
                self.client.cluster.add_partitions(stream.name, len(stream.ends) + 1)
            return None
        stream.ends.append(0)
        stream.starts.append(0)
        return self.client.cluster.add_partitions(stream.name, len(stream.ends))

    def pause(self):
        self.client.pause_stream(self.stream.name)
        self.stream.paused = set(self.stream.partitions)

    def resume(self):
        if not self.stream.paused:
            return SKIPPED
        self.site.command("stream", "resume", self.stream.name)
        return self.stream.paused.clear()

    def restart(self, kill=False, other=False):
        """Restart the server of the stream, or the other one, which may have a mirror."""
        if other and not self.mirror:
            return SKIPPED
        site = self.site.other if other else self.site
        site.stop(kill=kill)
        site.start()
        return comparisons.check_ids(self.client, self.stream)

    # Ways in which messages disappear.

    def erase(self, message=0):
        if not self.stream.messages:
            return SKIPPED
        place = _choose(list(self.stream.messages), message)
        if self.stream.is_erasable(place):
            done = self.client.cluster.delete_message(
                self.stream.name, place.offset, partition=place.partition
            )
            assert done.complete
            self.erasures.append((place, self.stream.messages[place]))
            self.erasures += ((None, each) for each in self.stream.letters if each.place == place)
            self.stream.erase_with_letters(place)
        else:
            with pytest.raises(sync.RpcError, match="newest"):
                self.client.cluster.delete_message(self.stream.name, place.offset, partition=place.partition)
        return self._allow_resumed(place.partition)

    def erase_letter(self, letter=0):
        if not self.stream.letters:
            return SKIPPED
        chosen, name = _choose(self.stream.letters, letter), self.stream.name
        (offset,) = (at for at, each in consumers.read_letters(self.client, name).items() if each == chosen)
        self.site.command("stream", "delete-message", f"{name}.dead", offset)
        self.erasures.append((None, chosen))
        return self.stream.erase_letter(chosen)

    def expire(self, partition=0):
        place = self._publish(partition, headers={"Nats-TTL": b"100ms"})
        expiry = self.stream.messages[place].timestamp + SECOND // 10
        time.sleep(max(0, expiry - time.time_ns()) / SECOND)
        self.stream.erase(place)

    def purge(self, message=0):
        """Purge a partition up to and including a message, but leave an append that it would split."""
        if not self.stream.messages:
            return SKIPPED
        self.resume()
        partition, offset = _choose(list(self.stream.messages), message)
        self.client.cluster.purge_stream(self.stream.name, before_offset={partition: offset + 1})
        return self.stream.purge(*self.stream.start_of_append(Place(partition, offset + 1)))

    def retention(self, keep=1):
        """Retention removes whole files, so the messages that it must keep get a file each."""
        stream, edit = self.stream, self.client.cluster.edit_stream
        edit(stream.name, segment_max_bytes=1)
        for partition in stream.partitions:
            for _ in range(keep):
                self._publish(partition)
            stream.trim(partition, stream.ends[partition] - keep)
        edit(stream.name, retention_max_messages=keep)
        eventually(self._check_messages, self.client, stream.messages)
        edit(stream.name, reset=["segment_max_bytes", "retention_max_messages"])

    def compact(self):
        """Compact the stream and its mirror. A keyless message ends the active file, which would stay."""
        stream, clients = self.stream, [self.client, *([self.site.other.client] if self.mirror else [])]

        def edit(**changes):
            for client in clients:
                client.cluster.edit_stream(stream.name, **changes)

        edit(segment_max_bytes=1)
        for partition in stream.partitions:
            self._publish(partition)
        if self.mirror:
            self.await_mirror()
        edit(compact_enabled=True)
        stream.compact()
        eventually(self._check_messages, self.client, stream.messages)
        if self.mirror:
            self.await_mirror()
        edit(reset=["segment_max_bytes", "compact_enabled"])

    def change_values(self, seed=0):
        deleted_values.change_values(self.site, f"values{next(_numbers)}", seed)

    def _check_messages(self, client, expected):
        found = consumers.read_messages(client, self.stream.name, self.stream.partitions)
        same_messages("messages", found, expected)

    def _allow_resumed(self, partition):
        if partition not in comparisons.paused_partitions(self.client, self.stream.name):
            self.stream.paused.discard(partition)

    # Backups.

    def backup(self, s3=False, everything=False):
        stream = self.stream
        file = self.site.server.directory / f"{next(_numbers)}.backup"
        target = f"s3://{BUCKET}/{self.site.name}/{stream.name}" if s3 else file
        made = self.site.command(
            "backup", "--all" if everything else stream.name, "-o", target, "--no-encryption"
        )
        self.backups.append(Backup(made["file"], deepcopy(stream)))
        if s3:
            self.newest_in_s3 = self.backups[-1].stream
            for older in self.backups[:-1]:
                if older.address.startswith(f"{target}#"):
                    self._erase_in(older.stream)

    def _erase_in(self, saved):
        """A backup to a bucket applies the stream's erasures to all older backups there."""
        for place, erased in self.erasures:
            if place is None and erased in saved.letters:
                saved.erase_letter(erased)
            elif place is not None and saved.messages.get(place) == erased:
                saved.erase(place)

    def restore(self, backup=None, s3=False, elsewhere=False, rename=False):
        """Replace the stream with an older backup, or with a new one."""
        if backup is None or not self.backups:
            self.backup(s3)
        address, saved = _choose(self.backups, -1 if backup is None else backup)
        stream = deepcopy(saved)
        flags = self._rename(stream, "--stream", saved.name, "--as") if rename else []
        for each in self.sites.values():
            each.delete_streams()
        site = self.site.other if elsewhere else self.site
        site.command("restore", address, *flags, "--dry-run")
        site.command("restore", address, *flags)
        self._continue_with(site, stream)

    def restore_until(self):
        """Restore the present from the S3 backups before and after it. Then begin with a new stream."""
        if not self.newest_in_s3:
            self.backup(s3=True)
        earlier, present, moment = deepcopy(self.newest_in_s3), deepcopy(self.stream), time.time_ns()
        earlier.erased = present.erased
        self._publish()
        self.backup(s3=True)
        site, path = self.site.other, self.backups[-1].address.partition("#")[0]
        site.delete_streams()
        site.command("restore", path, "--until", f"@{moment // SECOND}.{moment % SECOND:09}")
        comparisons.check_recovery(site.client, [earlier, present], complete_until=moment)
        self.create(site.name, len(present.ends), keyed=present.keyed)

    def copy(self, elsewhere=False):
        stream, site = deepcopy(self.stream), self.site.other if elsewhere else self.site
        names = self._rename(stream, stream.name)
        self.site.other.delete_streams()
        self.site.command("stream", "copy", *names, "--to-server", site.server.address)
        comparisons.check_stream(self.client, self.stream)
        for each in self.sites.values():
            each.delete_streams(keep=stream.name)
        self._continue_with(site, stream)

    def _rename(self, stream, *words):
        stream.name = f"copy{next(_numbers)}"
        stream.subjects = [stream.name]
        return [*words, stream.name]

    def _continue_with(self, site, stream):
        """Go on with a copy. Whether the copy of a paused partition is paused is not specified."""
        self.site, self.stream, self.mirror, self.newest_in_s3 = site, stream, None, None
        self.erasures = []
        if not stream.has_own_encryption:
            stream.settings["encryption"] |= site.defaults["encryption"]
        stream.paused &= comparisons.paused_partitions(self.client, stream.name)
        self.history = [(0, deepcopy(stream))]
        comparisons.check_encrypted(site, stream)
        comparisons.check_stream(self.client, stream)
        comparisons.check_ids(self.client, stream)

    # Mirrors.

    def create_mirror(self):
        if self.mirror:
            return SKIPPED
        self.site.other.command("mirror", "create", self.stream.name, "--from", self.site.name)
        self.mirror = Mirror()
        return None

    def edit_mirror(self, setting, value):
        self.create_mirror()
        self.site.other.client.cluster.edit_stream(self.stream.name, **{setting: _setting(value)})
        self.mirror.edits[setting] = _setting(value)

    def await_mirror(self):
        """A mirror gets new messages, erasures and dead letters by itself."""
        self.create_mirror()
        self.resume()
        eventually(self._check_mirror)

    def _check_mirror(self):
        stream, client = self.stream, self.site.other.client
        same("partitions of the mirror", len(client.stream(stream.name).partitions), len(stream.ends))
        found = consumers.read_messages(client, stream.name, stream.partitions)
        # It keeps what a purge or retention has removed from its source, if it has copied that before.
        kept = {each for each in found.keys() - stream.erased if each.offset < stream.starts[each.partition]}
        same_messages("mirror", found, stream.messages | {each: stream.published[each] for each in kept})
        same("whether the mirror is keyed", client.stream(stream.name).keyed, stream.keyed)
        if stream.keyed:
            comparisons.check_keys(client, stream, found, stream.partitions)
        comparisons.check_letters(client, stream)

    def promote(self):
        """Move to the mirror while its source is up, which loses nothing."""
        self.create_mirror()
        stream, site = deepcopy(self.stream), self.site.other
        site.command("mirror", "promote", stream.name, "--catch-up", "45s")
        comparisons.check_stream(self.client, self.stream)
        self._check_mirror()
        self.site.delete_streams()
        site.client.cluster.purge_stream(stream.name, before_offset=dict(enumerate(stream.starts)))
        stream.settings |= self.mirror.edits
        self._continue_with(site, stream)

    def lose_source(self):
        """Kill the source and promote the mirror, however far that is. Then begin with a new stream."""
        if not self.mirror:
            return SKIPPED
        lost, site = self.site, self.site.other
        complete_until = site.command("stream", "info", self.stream.name)["mirror"]["complete_until"] or 0
        lost.stop(kill=True)
        reported = site.command("mirror", "promote", self.stream.name)["consumer_state_time"]
        if reported:
            first = max(number for number, (reached, _) in enumerate(self.history) if reached <= reported)
            states = [stream for _, stream in self.history[first:]]
        else:  # the mirror may have no consumer state at all
            states = [stream for _, stream in self.history]
            states.insert(0, replace(states[0], groups={}, queues={}, erased=set()))
        comparisons.check_recovery(site.client, states, complete_until)
        lost.start()
        return self.create(site.name, len(self.stream.ends), keyed=self.stream.keyed)


def play(sites, steps, counts=None):
    """Take a list of steps, and let every consumer get what is left."""
    scenario = Scenario(sites, counts)
    for name, arguments in steps:
        scenario.run(name, arguments)
    scenario.finish()
