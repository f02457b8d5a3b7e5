"""Compares a server with the model.

`check_stream` runs after each step and changes nothing. `check_recovery` ends a stream: it lets every
consumer read all that it can still get.
"""

from __future__ import annotations

from datetime import timedelta

from waiting import until

from model import consumers
from model.consumers import message_of, place_of
from model.sites import TIMEOUT
from model.stream_model import KEYS, Job, Queue, State

CURSOR = "report"


def same(what, found, expected):
    assert found == expected, f"{what}:\n  server: {found}\n  model:  {expected}"


def same_messages(what, found, expected):
    same(f"{what}, by partition and offset", [*map(tuple, sorted(found))], [*map(tuple, sorted(expected))])
    for place, message in found.items():
        same(f"{what}, at {place}", message, expected[place])


def eventually(check, *arguments):
    """Repeat a check of something that servers do in the background until it passes."""
    try:
        until(lambda: check(*arguments) is None, TIMEOUT, retry_on=AssertionError)
    except AssertionError as timeout:
        raise timeout.__cause__ from None  # the difference that remained


def check_stream(client, stream):
    info = client.stream(stream.name)
    same("partitions", len(info.partitions), len(stream.ends))
    same("subjects", list(info.subjects), stream.subjects)
    same("paused partitions", paused_partitions(client, stream.name), stream.paused)
    same("read-only partitions", [number for number, each in info.partitions.items() if each.readonly], [])
    # Reading would resume a paused partition.
    running = [number for number in stream.partitions if number not in stream.paused]
    expected = {place: each for place, each in stream.messages.items() if place.partition in running}
    same_messages("messages", consumers.read_messages(client, stream.name, running), expected)
    if stream.keyed:
        check_keys(client, stream, expected, running)
    eventually(check_letters, client, stream)
    described = client.cluster.streams([stream.name, f"{stream.name}.dead"])
    _check_settings(described, stream)
    for number in running:
        same("next offset", described[stream.name].partitions[number].next_offset, stream.ends[number])
    _check_positions(client, stream)
    eventually(_check_queues, client, stream)


def check_keys(client, stream, messages, partitions):
    """The index of a keyed stream agrees with these messages, which are all that the partitions have."""
    newest = {}
    for key in (each.encode() for each in KEYS if stream.partition_of(each.encode()) in partitions):
        expected = [(place, each) for place, each in sorted(messages.items()) if each.key == key]
        history = [(place_of(each), message_of(each)) for each in client.history(stream.name, key)]
        same(f"history of {key}", history, expected)
        latest = client.latest(stream.name, key=key)
        same(f"latest of {key}", [(place_of(latest), message_of(latest))] if latest else [], expected[-1:])
        newest.update(expected[-1:])
    for number in partitions:
        table = {
            at: each for at, each in consumers.read_table(client, stream.name, number).items() if each.key
        }
        same_messages("current values", table, {at: newest[at] for at in newest if at.partition == number})


def paused_partitions(client, name):
    return {number for number, each in client.stream(name).partitions.items() if each.paused}


def check_letters(client, stream):
    same("dead letters", sorted(consumers.read_letters(client, stream.name).values()), sorted(stream.letters))


def _check_settings(described, stream):
    settings = described[stream.name].settings
    same("settings", {name: getattr(settings, name) for name in stream.settings}, stream.settings)
    if stream.letters:
        dead = described[f"{stream.name}.dead"].settings
        same("encryption of dead letters", dead.encryption, settings.encryption)
        letters, jobs = (each.retention_max_age or timedelta.max for each in (dead, settings))
        assert letters >= jobs, f"dead letters are kept for {letters}, and their jobs for {jobs}"


def _check_positions(client, stream):
    for number in stream.partitions:
        same("cursor", client.fetch_cursor(CURSOR, stream.name, number), stream.cursors.get(number, -1))
    for group, positions in stream.groups.items():
        for number, position in positions.items():
            same(
                f"position of {group}", client.fetch_cursor(f"__group:{group}", stream.name, number), position
            )


def _check_queues(client, stream):
    described = {each.group: each for each in client.cluster.queues(stream.name)}
    same("queues", sorted(described), sorted(stream.queues))
    for group, queue in stream.queues.items():
        found = described[group]
        if stream.paused and any(each.error for each in found.partitions):
            continue  # a partition that has been paused since its server started has no figures
        same(f"errors of {group}", [each.error for each in found.partitions if each.error], [])
        same(f"done jobs of {group}", found.done, queue.done)
        same(f"pause of {group}", found.paused, queue.paused)
        same(f"running jobs of {group}", found.in_progress, 0)
        # A job with a delay counts as waiting until the leader has read it.
        least = len(queue.having(State.DUE, State.DELAYED))
        _between(f"open jobs of {group}", found.waiting + found.delayed, least, least + queue.removed)
        dead = queue.having(State.DEAD)
        letters = sorted(job.letter.reason for place, job in dead.items() if stream.has_letter(place, job))
        _between(f"dead jobs of {group}", found.dead, len(letters), len(letters) + queue.unusable)
        if not stream.paused:
            listed = client.cluster.dead_jobs(stream.name, group, limit=1000)
            same(f"list of dead jobs of {group}", sorted(each.reason for each in listed), letters)


def _between(what, found, least, most):
    assert least <= found <= most, f"{what}:\n  server: {found}\n  model:  {least} to {most}"


def check_ids(client, stream):
    """A message with a known id is a duplicate, and is not stored."""
    for (partition, message_id), offset in stream.ids.items():
        if (partition, message_id) not in stream.uncertain_ids and partition not in stream.paused:
            headers = {"Nats-Msg-Id": message_id.encode()}
            key = stream.key_of_id(partition, message_id)
            ack = client.publish(stream.name, b"again", key=key, partition=partition, headers=headers)
            same(f"duplicate and offset of id {message_id}", (ack.duplicate, ack.offset), (True, offset))


def check_encrypted(site, stream):
    """No file of a server has a value of an encrypted stream."""
    if stream.settings["encryption"]:
        for contents in site.client.cluster.contents([stream.name, f"{stream.name}.dead"]).values():
            for file in (site.server.data_dir / "streams").glob(f"{contents.stream_id}/*/*.log"):
                try:
                    assert b"value " not in file.read_bytes(), f"{file} has plain text"
                except FileNotFoundError:  # noqa: PERF203
                    continue  # the cleaner has just removed it


def check_recovery(client, states, complete_until):
    """Check that consumers skip nothing, and repeat nothing that they had finished in the first of `states`.

    Each consumer of the server is as in one of these models, of which the last is the newest. The server may
    lack the messages after the time `complete_until`.
    """
    earlier, latest = states[0], states[-1]
    name = latest.name
    partitions = sorted(client.stream(name).partitions)
    # A consumer has seen all of a partition when it gets this message.
    last = {place_of(client.publish(name, b"last", partition=number)) for number in partitions}
    stored = consumers.read_messages(client, name, partitions)
    stored = {place: message for place, message in stored.items() if place not in last}
    published = {place: message for place, message in latest.published.items() if place in stored}
    same_messages("messages", stored, published)
    ends = dict(last)
    cut = {
        place
        for place, each in latest.published.items()
        if each.continued and (place[0], place[1] + 1) in last
    }
    same("appends that are cut off", cut, set())
    if client.stream(name).keyed:
        check_keys(client, latest, stored, partitions)
    copied = {
        place
        for place, message in latest.messages.items()
        if place.offset < ends.get(place.partition, 0) or message.timestamp <= complete_until
    }
    same("lost messages", copied - stored.keys(), set())
    same("erased messages that are back", earlier.erased & stored.keys(), set())
    for group in latest.groups:
        required = last | copied.intersection(latest.backlog(group))
        _recover_group(client, name, group, earlier.groups.get(group), required)
    for group in latest.queues:
        required = {
            place for place in latest.published if _is_required(states, group, place, place in copied)
        }
        forbidden = {place for place in latest.published if _is_forbidden(states, group, place)}
        _recover_queue(client, name, group, last | required, forbidden - last)


def _jobs(states, group, place):
    """The job of a message in each state. It is a new one where the queue does not have it yet."""
    latest = states[-1]
    new = Job(latest.published[place], *latest.delays[place])
    return [each.queues.get(group, Queue()).jobs.get(place, new) for each in states]


def _is_required(states, group, place, is_copied):
    """Whether a worker must get a job when the dead ones are retried."""
    jobs = _jobs(states, group, place)
    return all(
        (job.state is State.DUE and is_copied)
        or (
            job.state in (State.DUE, State.DEAD)
            and states[-1].has_letter(place, job)
            and (is_copied or job.letter == jobs[0].letter)
        )
        for job in jobs
    )


def _is_forbidden(states, group, place):
    # A copy may keep a message that a purge has removed from the original, and then its job too.
    return all(
        job.state in (State.DONE, State.DELAYED)
        or place in state.erased
        or (job.state is State.DROPPED and place in state.messages)
        for state, job in zip(states, _jobs(states, group, place), strict=True)
    )


def _recover_group(client, name, group, positions, required):
    # With `new`, a group that has lost its positions skips its backlog.
    start = "earliest" if positions is None else "new"
    received = {*map(place_of, consumers.read_as_group(client, name, group, start, required.issubset))}
    same(f"messages that {group} skips", required - received, set())
    handled = {
        each for each in received - required if each.offset <= (positions or {}).get(each.partition, -1)
    }
    same(f"older messages that {group} repeats", handled, set())


def _recover_queue(client, name, group, required, forbidden):
    def all_done(taken):
        return [(job, "done", "") for job, _ in taken]

    if client.cluster.queues(name, group):
        client.cluster.resume_queue(name, group)
        client.cluster.retry_dead_jobs(name, group)
    received = [place_of(job) for job in consumers.work(client, name, group, required.issubset, all_done)]
    same(f"jobs that {group} skips", required.difference(received), set())
    same(f"finished or delayed jobs that {group} gets", forbidden.intersection(received), set())
    same(
        f"jobs that {group} gets twice",
        {each for each in received if received.count(each) > 1},
        set(),
    )
