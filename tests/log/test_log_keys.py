"""The index of a keyed log: it always agrees with the records, whatever happens to the log and its files."""

import errno
import random
import resource
import signal

import pytest
from keyed_helpers import KEYS, NOW, append, check, open_keyed, replicate, search
from log_helpers import SEGMENT_HEADER, STREAM, segments

from liftbridge._log import UNKNOWN_OFFSET, KeyTable, ReceivedBatches
from liftbridge.log import DiskBandwidthThrottle, LogOptions
from liftbridge.log.compaction import DeletionRemoval
from liftbridge.log.range_repair import ReplicaBatchRange
from liftbridge.protocol.keys import partition_of_key


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_index_agrees_with_the_records_after_any_operations(tmp_path, seed):
    choices, throttle = random.Random(seed), DiskBandwidthThrottle(0)
    options = {"segment_max_bytes": 9000, "compact": True, "compact_min_dirty_ratio": 0, "tombstones": True}
    options |= {"encryption": seed % 3 == 1}
    options |= {"compression": "lz4" if seed % 3 == 2 else "none"}
    log, follower = open_keyed(tmp_path / "log", **options), open_keyed(tmp_path / "follower", **options)
    committed = 0
    for step in range(100):
        action = choices.choice(["append"] * 6 + ["truncate", "compact", "erase", "drop", "index", "reopen"])
        if action == "append":
            keys = choices.choices(KEYS[: choices.randint(1, 12)], k=choices.randint(1, 60))
            append(log, *choices.choice([(keys, b"value"), ([*keys, None], b"value"), (keys, None)]))
            replicate(log, follower)
        elif action == "reopen":
            log.close()
            log = open_keyed(tmp_path / "log", **options)
        elif action != "truncate":
            committed = log.next_offset
        offset = (
            choices.randint(committed, log.next_offset)
            if action == "truncate"
            else choices.randint(0, committed)
        )
        erased = [offset, max(0, log.keys.newest(choices.choice(KEYS)))]
        for each in (log, follower):
            if action == "truncate":
                each.truncation.truncate(offset)
            elif action == "compact":
                each.compaction.compact(
                    NOW + step * 10**9, committed, throttle, removal=DeletionRemoval(committed)
                )
            elif action == "erase":
                each.erasure.erase(erased, throttle)
            elif action == "drop":
                each.retention.drop_before(offset // 2)
            if action in ("compact", "drop", "index"):
                each.key_index.refresh()
        check(log)
        if step % 5 == 0:
            check(follower)
    log.close()
    follower.close()


def test_history_takes_one_read_per_message_in_a_long_log(tmp_path):
    log = open_keyed(tmp_path, segment_max_bytes=1 << 20)
    for first in range(0, 200_000, 200):
        append(log, [b"%d" % (number % 40_000) for number in range(first, first + 200)])
    expected = list(range(7, 200_000, 40_000))
    assert search(log, [b"7"], reverse=True) == (expected, 5)
    found, reads = search(log, [b"7"], reverse=False)
    assert (found, reads <= 6) == (expected, True)
    assert search(log, [b"missing"], reverse=True) == ([], 1)
    assert not list(tmp_path.glob("*.summary"))
    log.close()


def filled(directory, **options):
    log = open_keyed(directory, segment_max_bytes=1, **options)
    for first in range(0, 12, 3):
        append(log, KEYS[first : first + 3])
    log.key_index.refresh()
    return log


@pytest.mark.parametrize("harm", ["deleted", "emptied", "changed", "swapped"])
def test_a_bad_file_is_rebuilt(tmp_path, harm):
    filled(tmp_path).close()
    first, second, _ = sorted(tmp_path.glob("*.keys"))
    content = first.read_bytes()
    first.unlink()
    if harm != "deleted":
        changed = content[:-20] + bytes([content[-20] ^ 1]) + content[-19:]
        first.write_bytes({"emptied": b"", "changed": changed, "swapped": second.read_bytes()}[harm])
    log = open_keyed(tmp_path)
    check(log)
    assert first.read_bytes() == content
    log.close()


def test_opening_reads_the_files_instead_of_the_sealed_segments(tmp_path):
    filled(tmp_path).close()
    damage(segments(tmp_path)[0])
    log = open_keyed(tmp_path)
    assert [log.keys.newest(key) for key in KEYS] == list(range(12))
    log.close()


def damage(segment):
    content = bytearray(segment.read_bytes())
    content[-3] ^= 1
    segment.write_bytes(content)


def test_keys_that_damage_may_hide_are_unknown_until_the_repair(tmp_path):
    intact = filled(tmp_path / "intact")
    filled(tmp_path / "log").close()
    damage(broken := segments(tmp_path / "log")[1])
    broken.with_suffix(".keys").unlink()
    log = open_keyed(tmp_path / "log")
    assert [log.keys.newest(key) for key in KEYS] == [UNKNOWN_OFFSET] * 6 + list(range(6, 12))
    assert log.keys.newest(b"new") == UNKNOWN_OFFSET
    assert not log.keys.is_complete

    offset = append(log, [KEYS[0]])
    assert log.keys.newest(KEYS[0]) == offset
    payload, _ = intact.reader.read_batches(3, 1, 1)
    assert log.repair.fill(3, [ReplicaBatchRange(3, 6, ReceivedBatches(payload, 3))]) == []
    assert log.keys.is_complete
    check(log)
    log.close()
    intact.close()


def test_files_show_no_hash_of_an_encrypted_or_erased_key(tmp_path):
    plain = filled(tmp_path / "plain")
    table = KeyTable(STREAM.bytes)
    table.add(plain.segments.sealed[0].open())
    hashes = [table.dump()[at : at + 8] for at in (-48, -32, -16)]

    def found(directory):
        return sum(any(each in path.read_bytes() for path in directory.iterdir()) for each in hashes)

    assert found(tmp_path / "plain") == 3
    plain.erasure.erase([1], DiskBandwidthThrottle(0))
    assert found(tmp_path / "plain") == 2
    filled(tmp_path / "encrypted", encryption=True).close()
    assert found(tmp_path / "encrypted") == 0
    plain.close()


def test_a_failed_write_leaves_the_table_unchanged(tmp_path):
    log = open_keyed(tmp_path)
    append(log, KEYS[:2])
    limits, handler = resource.getrlimit(resource.RLIMIT_FSIZE), signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    resource.setrlimit(resource.RLIMIT_FSIZE, (segments(tmp_path)[0].stat().st_size + 10, limits[1]))
    try:
        with pytest.raises(OSError, match=f"Errno {errno.EFBIG}"):
            append(log, [KEYS[0], KEYS[2], KEYS[0]])
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
        signal.signal(signal.SIGXFSZ, handler)
    check(log)
    log.close()


def test_a_log_that_becomes_keyed_finds_its_older_records(tmp_path):
    log = open_keyed(tmp_path, keyed=False, segment_max_bytes=500)
    for _ in range(3):
        append(log, KEYS)
    log.configure(LogOptions(keyed=True, segment_max_bytes=500))
    append(log, KEYS[:2])
    assert log.keys.newest(KEYS[0]) == UNKNOWN_OFFSET
    assert log.key_index.is_outdated()
    log.key_index.refresh()
    append(log, KEYS[1:4])
    check(log)
    log.truncation.truncate(36)  # removes records that have no link
    check(log)
    log.close()


def test_purged_and_erased_records_do_not_count(tmp_path):
    log = filled(tmp_path)
    log.hide((7,), purged=2)
    assert [log.keys.newest(KEYS[number]) for number in (1, 2, 7, 8)] == [-1, 2, -1, 8]
    log.close()


def test_the_first_key_of_another_partition_is_found(tmp_path):
    candidates = [b"%d" % number for number in range(99)]
    own = [key for key in candidates if partition_of_key(key, 5) == 3]
    log = open_keyed(tmp_path, keyed=False)
    append(log, [*own, None])
    assert log.reader.first_misplaced(0, 5) == (-1, len(own) + 1)
    append(log, [own[0], next(key for key in candidates if key not in own)])
    assert log.reader.first_misplaced(0, 5)[0] == len(own) + 2
    log.close()


@pytest.mark.parametrize("seed", range(100))
def test_damaged_log_can_be_truncated_at_any_offset(scratch, seed):
    choices = random.Random(seed)
    options = {"segment_max_bytes": 600, "encryption": seed % 2 == 0}
    log = open_keyed(scratch, **options)
    for key in KEYS * 2:
        append(log, [key])
    log.close()
    for file in segments(scratch):
        content = file.read_bytes()
        first = choices.randrange(SEGMENT_HEADER, len(content) + 1)
        end = min(len(content), first + choices.choice((1, 200, 600)))
        file.write_bytes(content[:first].ljust(end, b"?") + content[end:])
        if choices.random() < 0.5:
            file.with_suffix(".index").unlink()
    log = open_keyed(scratch, **options)
    offset = choices.randrange(log.next_offset)
    try:
        assert log.truncation.truncate(offset) == offset
        assert append(log, KEYS[:1]) == offset
    finally:
        log.close()
