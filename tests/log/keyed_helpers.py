"""What the tests of keyed logs share, above all the comparison of the index with the records."""

from log_helpers import STREAM, messages, read_all, shared_with

from liftbridge._log import BatchBuilder, ReceivedBatches, RecordFilter
from liftbridge.log import Log, LogOptions, MasterKeyring
from liftbridge.log.encryption_keys import MasterKey
from liftbridge.log.search import FilteredLogReader

MASTER_KEY = "0123456789abcdef"
KEYRING = MasterKeyring(MasterKey.of(MASTER_KEY.encode(), "test"))
KEYS = [b"key %d" % number for number in range(12)]
NOW = 1_800_000_000 * 10**9


def open_keyed(directory, *, keyed=True, power_lost=False, **options):
    directory.mkdir(exist_ok=True)
    options = LogOptions(keyed=keyed, **options)
    return Log.open(
        directory,
        stream_id=STREAM,
        partition=3,
        options=options,
        keyring=KEYRING,
        power_lost=power_lost,
        shared=shared_with(),
    )


def append(log, keys, value=b"value"):
    builder = BatchBuilder()
    builder.linked = log.options.keyed
    for key in keys:
        builder.add_record(value=value, timestamp=NOW, key=key)
    return log.writer.append(builder, max(1, log.last_epoch))


def replicate(source, target):
    while target.next_offset < source.next_offset:
        payload, _ = source.reader.read_batches(target.next_offset, target.last_epoch)
        received = ReceivedBatches(payload, target.next_offset)
        target.writer.append_batches(received, len(received))


def search(log, keys, *, reverse):
    """Return the offsets that a filter by keys finds, and how many reads that took."""
    reader, found, reads = FilteredLogReader(RecordFilter(keys=keys), keys=keys), [], 0
    offset = log.next_offset - 1 if reverse else log.start_offset
    while log.start_offset <= offset < log.next_offset:
        bound = log.start_offset if reverse else log.next_offset
        frames, offset = reader.read(log.reader, offset, bound, b"", reverse=reverse)
        found += [each.offset for each in messages(frames)]
        reads += 1
    return sorted(found), reads


def check(log):
    stored = read_all(log)
    for key in KEYS:
        offsets = [each.offset for each in stored if each.key == key]
        assert log.keys.newest(key) == max(offsets, default=-1), key
        assert search(log, [key], reverse=True)[0] == offsets
    newest = {each.key: each.offset for each in stored if each.key}
    assert list(log.keys.offsets(0, log.next_offset, tombstones=True)) == sorted(newest.values())
    some = [each.offset for each in stored if each.key in KEYS[:2]]
    assert search(log, KEYS[:2], reverse=False)[0] == search(log, KEYS[:2], reverse=True)[0] == some
