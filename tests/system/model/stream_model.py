"""What a stream and its consumers must look like, in plain Python and without any I/O.

A backup is a deep copy of a `Stream`, and a restore or a promotion changes nothing but its server. That is
the whole specification of both.

Where the manual allows two results, the model has both: `Queue.removed` and `Stream.uncertain_ids`.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass, field
from enum import Enum
from typing import Any, NamedTuple

MAX_DELIVER = 3
KEYS = ("ann", "bob", "eve")


class Place(NamedTuple):
    partition: int
    offset: int


class Message(NamedTuple):
    """A message as subscribers get it. Each has a value of its own."""

    key: bytes
    value: bytes
    headers: dict[str, bytes]
    timestamp: int
    continued: bool = False


class Letter(NamedTuple):
    """A dead letter. Each has a reason of its own."""

    reason: str
    group: str
    place: Place
    key: bytes
    value: bytes
    deliveries: int


class State(Enum):
    DUE = "due now, or within a second"
    DELAYED = "delayed beyond the end of the test"
    DEAD = "dead"
    DONE = "done"
    DROPPED = "purged from the queue, or removed from the stream"


@dataclass
class Job:
    """A message for one queue.

    Attributes:
        not_before: the time in ns before which no worker may get it.
        letter: its latest dead letter, which replaces the message if that is removed.
    """

    message: Message
    state: State
    not_before: int
    failures: int = 0
    letter: Letter | None = None


@dataclass
class Queue:
    """The jobs of a group.

    Attributes:
        done: how many confirmations it has had.
        removed: open jobs whose messages were removed. The server counts them until it tries to read them.
        unusable: dead jobs that were erased, or whose letters were. The server counts them until all dead
            jobs are retried or purged.
    """

    jobs: dict[Place, Job] = field(default_factory=dict)
    done: int = 0
    removed: int = 0
    unusable: int = 0
    paused: bool = False

    def having(self, *states: State) -> dict[Place, Job]:
        return {place: job for place, job in self.jobs.items() if job.state in states}


@dataclass
class Stream:
    """A stream with everything that belongs to it.

    Attributes:
        settings: those in effect, whether the stream or its server has set them.
        ends: the next offset of each partition.
        starts: the offset of each partition below which a purge or retention has removed everything.
        has_own_encryption: if not, a server that encrypts by default also encrypts its copy of the stream.
        messages: what subscribers get.
        published: every message that the stream has ever had.
        erased: where messages were erased or have expired. No later copy may have them, nor any worker.
        delays: the state in which a new queue finds the job of a message, and when that is due.
        ids: the offset of the message with a `Nats-Msg-Id`, by partition and id.
        uncertain_ids: ids of removed messages, which a server forgets at some point.
        groups: the last offset that each group has handled, by partition.
        paused: the partitions that are paused.
    """

    name: str
    subjects: list[str]
    settings: dict[str, Any]
    ends: list[int]
    starts: list[int]
    has_own_encryption: bool = False
    messages: dict[Place, Message] = field(default_factory=dict)
    published: dict[Place, Message] = field(default_factory=dict)
    erased: set[Place] = field(default_factory=set)
    delays: dict[Place, tuple[State, int]] = field(default_factory=dict)
    ids: dict[tuple[int, str], int] = field(default_factory=dict)
    uncertain_ids: set[tuple[int, str]] = field(default_factory=set)
    cursors: dict[int, int] = field(default_factory=dict)
    groups: dict[str, dict[int, int]] = field(default_factory=dict)
    queues: dict[str, Queue] = field(default_factory=dict)
    letters: list[Letter] = field(default_factory=list)
    paused: set[int] = field(default_factory=set)

    @property
    def partitions(self):
        return range(len(self.ends))

    @property
    def keyed(self):
        return self.settings["keyed"]

    # Keys.

    def partition_of(self, key):
        return zlib.crc32(key) % len(self.ends)

    def places_of(self, key):
        return sorted(place for place, message in self.messages.items() if message.key == key)

    def has_misplaced_keys(self):
        return any(
            each.key and at.partition != self.partition_of(each.key) for at, each in self.messages.items()
        )

    def is_erasable(self, place):
        """Without its newest message, a key would return to an offset that a stale writer may still have."""
        key = self.messages[place].key
        return not (self.keyed and key and place in self.places_of(key)[1:][-1:])

    def start_of_append(self, place):
        while (before := Place(place.partition, place.offset - 1)) in self.messages:
            if not self.messages[before].continued:
                break
            place = before
        return place

    # Messages.

    def append(self, partition, message, message_id=None, state=State.DUE, not_before=0):
        place = Place(partition, self.ends[partition])
        self.ends[partition] += 1
        self.messages[place] = self.published[place] = message
        self.delays[place] = state, not_before
        if message_id:
            self.ids[partition, message_id] = place.offset
            self.uncertain_ids.discard((partition, message_id))
        for queue in self.queues.values():
            queue.jobs[place] = Job(message, state, not_before)
        return place

    def key_of_id(self, partition, message_id):
        """Return the key for which a known id counts, or b"" if it counts for the whole partition."""
        offset = self.ids.get((partition, message_id))
        return self.published[Place(partition, offset)].key if self.keyed and offset is not None else b""

    def erase(self, place):
        self.erased.add(place)
        for queue in self.queues.values():
            queue.unusable += place in queue.having(State.DEAD)
        self._remove({place})

    def erase_with_letters(self, place):
        self.erase(place)
        self.letters = [each for each in self.letters if each.place != place]

    def trim(self, partition, start):
        """Retention removes the messages below an offset."""
        self.starts[partition] = max(self.starts[partition], start)
        self._remove({each for each in self.messages if each.partition == partition and each.offset < start})

    def purge(self, partition, start):
        """Unlike retention, a purge frees the ids of its messages at once."""
        certain = {key for key in self.ids.keys() - self.uncertain_ids if key[0] == partition}
        self.ids = {key: at for key, at in self.ids.items() if key not in certain or at >= start}
        self.trim(partition, start)

    def compact(self):
        newest = {(place.partition, each.key): place for place, each in sorted(self.messages.items())}
        self._remove({place for place, each in self.messages.items() if each.key} - set(newest.values()))

    def _remove(self, places):
        for place in places:
            del self.messages[place]
        self.uncertain_ids |= {key for key, offset in self.ids.items() if (key[0], offset) in places}
        self._drop_unreadable_jobs()

    # Consumer groups.

    def backlog(self, group):
        """The messages that a group has still to read, in the order of each partition."""
        positions = self.groups.get(group, {})
        return sorted(place for place in self.messages if place.offset > positions.get(place.partition, -1))

    # Queues.

    def queue(self, group):
        """The first worker creates a queue, which begins with the oldest message."""
        if group not in self.queues:
            jobs = {place: Job(message, *self.delays[place]) for place, message in self.messages.items()}
            self.queues[group] = Queue(jobs)
        return self.queues[group]

    def finish(self, group, place, outcome, reason):
        """A worker reports `done`, `retry` (at once), `postpone` (for long) or `reject`."""
        job = self.queues[group].jobs[place]
        if outcome == "done":
            job.state = State.DONE
            self.queues[group].done += 1
            return
        job.failures += 1
        if outcome == "reject" or job.failures >= MAX_DELIVER:
            job.state = State.DEAD
            job.letter = Letter(reason, group, place, job.message.key, job.message.value, job.failures)
            self.letters.append(job.letter)
        elif outcome == "postpone":
            job.state = State.DELAYED

    def retry(self, group, place):
        """An operator retries a dead or delayed job. Returns whether it is due, and not lost."""
        job = self.queues[group].jobs[place]
        if job.state is State.DEAD:
            job.state, job.failures = State.DUE if self.has_letter(place, job) else State.DROPPED, 0
        else:
            job.state, job.not_before = State.DUE, 0
        return job.state is State.DUE

    def retry_dead(self, group):
        """Returns how many dead jobs are due again."""
        self.queues[group].unusable = 0
        return sum(self.retry(group, place) for place in self.queues[group].having(State.DEAD))

    def seek(self, group, start):
        """The messages from a place on are new jobs, and earlier open jobs of that partition are dropped."""
        jobs = self.queues[group].jobs
        for place in [each for each in self.published if each.partition == start.partition]:
            if place >= start and place in self.messages:
                jobs[place] = Job(self.messages[place], *self.delays[place])
            elif place in jobs and (place >= start or jobs[place].state in (State.DUE, State.DELAYED)):
                jobs[place].state = State.DROPPED

    def has_letter(self, place, job):
        """Whether a job can be delivered from its dead letter."""
        return job.letter in self.letters and place not in self.erased

    def purge_queue(self, group, what):
        queue = self.queues[group]
        for job in queue.having(*{"open": [State.DUE, State.DELAYED], "dead": [State.DEAD]}[what]).values():
            job.state = State.DROPPED
        if what == "dead":
            queue.unusable = 0

    def erase_letter(self, letter):
        self.letters.remove(letter)
        queue = self.queues[letter.group]
        queue.unusable += any(job.letter == letter for job in queue.having(State.DEAD).values())
        self._drop_unreadable_jobs()

    def _drop_unreadable_jobs(self):
        for queue in self.queues.values():
            for place, job in queue.having(State.DUE, State.DELAYED).items():
                if place not in self.messages and not self.has_letter(place, job):
                    job.state = State.DROPPED
                    queue.removed += 1
