"""What the tests of repair share: a leader's log, a copy of it, and what a server does to repair one."""

from __future__ import annotations

from pathlib import Path

from log_helpers import indexes, numbered, numbers, open_log, read_all, read_all_reverse

from liftbridge.log import DamagedLogRange, Log, ReceivedBatches, ReplicaBatchRange, read_range

LIMITS = {"segment_max_bytes": 1500}
RECORDS = 60


def build(directory: Path, **options: int) -> Log:
    """A log of a leader, with several epochs."""
    log = open_log(directory, **{**LIMITS, **options})
    for n in range(0, RECORDS, 3):
        if n % 12 == 0:
            log.writer.begin_epoch(n // 6 + 1)
        log.writer.append(numbered(n, 3), epoch=log.last_epoch)
    log.writer.sync()
    return log


def follow(leader: Log, directory: Path, **options: int) -> Log:
    """A copy of a log, as a follower makes it."""
    log = open_log(directory, **{**LIMITS, **options})
    while log.next_offset < leader.next_offset or log.last_epoch < leader.last_epoch:
        payload, _ = leader.reader.read_batches(log.next_offset, log.last_epoch, 400)
        received = ReceivedBatches(payload, log.next_offset)
        log.writer.append_batches(received, len(received))
    log.writer.sync()
    return log


def copied_from(source: Log, first: int, following: int, max_bytes: int = 500) -> list[ReplicaBatchRange]:
    """What a log has of a range, as it comes over the network."""
    found, place = [], first
    while place < following or not found:
        pieces = read_range(source, place, following, max_bytes)
        found += pieces
        if pieces[-1].next_offset == place:
            break
        place = pieces[-1].next_offset
    return [
        ReplicaBatchRange(
            each.first, each.next_offset, ReceivedBatches(each.batches, each.first) if each.batches else None
        )
        for each in found
        if not each.damaged
    ]


def damage_of(log: Log) -> list[tuple[int, list[DamagedLogRange]]]:
    """Everything that is damaged, by segment: offset and holes."""
    found, offset = [], log.start_offset
    while offset < log.next_offset:
        if damage := log.reader.damage_at(offset):
            found.append((offset, damage))
        offset = log.segments.holder(offset).next_offset if log.segments.holder(offset) else log.next_offset
    return found


def repair(log: Log, *sources: Log) -> None:
    """Do what a server does: fetch what is damaged, first from the first source."""
    for _ in range(50):
        todo = damage_of(log)
        before = [each for _, damage in todo for each in damage]
        for offset, damage in todo:
            for source in sources:
                copied = [
                    each
                    for hole in damage
                    for each in copied_from(source, hole.first_offset, hole.next_offset)
                ]
                damage = log.repair.fill(offset, copied)
        if [each for _, damage in damage_of(log) for each in damage] == before:
            return
    raise AssertionError("it never ends")


def spoil(path: Path, position: int, length: int = 1) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        old = file.read(length)
        file.seek(position)
        file.write(bytes(byte ^ 0x41 for byte in old))


def zero(path: Path, position: int, length: int) -> None:
    with path.open("r+b") as file:
        length = min(length, path.stat().st_size - position)
        file.seek(position)
        file.write(bytes(length))


def check_whole(log: Log, directory: Path, **options: int) -> None:
    """Every record is there, also for the next ones who open the log, and it takes more."""
    for _ in range(2):
        assert numbers(read_all(log)) == list(range(RECORDS))
        assert numbers(read_all_reverse(log, RECORDS - 1)) == list(range(RECORDS))[::-1]
        for offset in range(RECORDS):
            assert log.reader.offset_at_or_after(1000 * offset) == offset
        assert damage_of(log) == []
        log.close()
        for index in indexes(directory):
            index.unlink()
        log = open_log(directory, power_lost=True, **{**LIMITS, **options})
        assert log.damage == ()
    assert log.writer.append(numbered(RECORDS, 3), epoch=log.last_epoch) == RECORDS
    assert numbers(read_all(log)) == list(range(RECORDS + 3))
    log.close()
