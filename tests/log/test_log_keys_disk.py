"""After a power loss a keyed log has all of an append or none, and its index agrees with its records."""

import random
import shutil
import uuid

import pytest
from disk.machine import CALLS, plan
from disk.powerloss import Disk, Kind, Order, materialise, tree_of
from disk.torture import ROUNDS, SEED, case, print_seed
from disk.verdicts import judge
from harness import Server
from keyed_helpers import KEYRING, KEYS, MASTER_KEY, append, check, open_keyed
from log_helpers import SEGMENT_HEADER, read_all, segments, shared_with
from rounds import soak

from liftbridge.client import sync
from liftbridge.log import Log, LogOptions

pytestmark = pytest.mark.slow

CODINGS = {
    "plain": {},
    "compressed": {"compression": "zstd"},
    "encrypted": {"encryption": True},
    "both": {"compression": "lz4", "encryption": True},
}


# Appends as a real server stores them.


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    environment = {"LIFTBRIDGE_ENCRYPTION_KEY": MASTER_KEY}
    with Server(tmp_path_factory.mktemp("server"), environment=environment) as running:
        yield running


class StoredAppend:
    """The files of a partition before an append, and the bytes that the append has added to its segment."""

    def __init__(self, server, stream, values, settings):
        self.settings = settings
        with sync.connect(server.address) as client:
            client.create_stream(stream, keyed=True, **settings)
            self.stream_id = uuid.UUID(str(client.cluster.contents([stream])[stream, 0].stream_id))
            directory = server.data_dir / "streams" / str(self.stream_id) / "0"
            after = client.append(stream, KEYS[0], [b"first", b"second"], after=None).offset
            client.append(stream, KEYS[1], [b"other"], after=None)
            self.before = tree_of(directory)
            client.append(stream, KEYS[0], values, after=after)
        (segment,) = segments(directory)
        self.name, self.content = segment.name, segment.read_bytes()
        old = self.before[self.name].ljust(len(self.content), b"\0")
        changed = [at for at in range(SEGMENT_HEADER, len(old)) if old[at] != self.content[at]]
        self.positions = range(changed[0], changed[-1] + 1)

    def torn(self, at):
        """Yield the segment cut at a byte, with zeros from there on, and with zeros up to there."""
        yield self.content[:at]
        yield self.content[:at].ljust(len(self.content), b"\0")
        yield self.content[: self.positions.start].ljust(at + 1, b"\0") + self.content[at + 1 :]

    def recover(self, content, directory):
        """Open the log with this segment, check its index, and return its values."""
        materialise(self.before | {self.name: content}, directory)
        options = LogOptions(keyed=True, **self.settings)
        log = Log.open(
            directory,
            stream_id=self.stream_id,
            partition=0,
            options=options,
            keyring=KEYRING,
            power_lost=True,
            shared=shared_with(),
        )
        values = [each.value for each in read_all(log)]
        assert (log.damage, log.next_offset) == ((), len(values))
        check(log)
        append(log, KEYS[:2])  # its links must lead to the records that are left
        check(log)
        log.close()
        shutil.rmtree(directory)
        return values


@pytest.mark.soak
@pytest.mark.parametrize("size", ["small", "large"])
@pytest.mark.parametrize("coding", CODINGS)
def test_append_that_is_cut_at_any_byte_is_gone_as_a_whole(server, scratch, coding, size):
    """The large append is many times the size at which the server otherwise begins another batch."""
    chance, (count, length) = random.Random(SEED), {"small": (3, 8), "large": (200, 1000)}[size]
    values = [chance.randbytes(length) + b"compressible" * 4 for _ in range(count)]
    stored = StoredAppend(server, f"{coding}-{size}", values, CODINGS[coding])
    earlier = [b"first", b"second", b"other"]
    assert stored.recover(stored.content, scratch / "log") == earlier + values
    positions = stored.positions if size == "small" else chance.sample(stored.positions, soak(10, 2000))
    for at in positions:
        for number, content in enumerate(stored.torn(at)):
            with case(f"byte {at}, variant {number}"):
                assert stored.recover(content, scratch / "log") == earlier
    print(f"{3 * len(positions)} cuts")


# The files of the index.

OPTIONS = {"segment_max_bytes": 300, "compact": True, "compact_min_dirty_ratio": 0}
# Each step that writes, replaces or removes a file of the index. After the truncation, other keys take the
# place of the removed ones in segments of the same names and sizes.
RUN = """
from keyed_helpers import KEYS, NOW, append, open_keyed
from liftbridge.log import DiskBandwidthThrottle

log = open_keyed(Path("log").absolute(), **{options!r})
throttle = DiskBandwidthThrottle(0)

def write(*numbers):
    for number in numbers:
        append(log, [KEYS[number]] * 3)
        log.key_index.refresh()
    log.writer.sync()

write(0, 1, 2, 0, 3, 4, 5)
log.truncation.truncate(9)
write(6, 1, 7, 8)
log.erasure.erase([6, 7, 8], throttle)
log.compaction.compact(NOW + 1, log.next_offset, throttle)
log.key_index.refresh()
write(0, 9)
log.retention.drop_before(15)
log.key_index.refresh()
log.close()
"""


def recover(directory, options):
    for _ in range(2):  # the second opening reads the files that the first has written
        log = open_keyed(directory, power_lost=True, **options)
        assert (log.damage, log.next_offset % 3) == ((), 0)
        check(log)
        append(log, [KEYS[0]] * 3)
        check(log)
        log.close()


@pytest.mark.soak
@pytest.mark.timeout(100 * ROUNDS + 20)
@pytest.mark.parametrize("coding", ["plain", "both"])
@pytest.mark.parametrize("order", Order, ids=lambda order: order.value)
def test_index_agrees_with_the_log_after_power_loss_at_every_moment(machine, scratch, order, coding):
    print_seed()
    root, left, options = scratch / "root", scratch / "left", OPTIONS | CODINGS[coding]
    root.mkdir()
    disk = Disk(root)
    events = machine.run("code", root, plan(CALLS), code=RUN.format(options=options)).events
    for kind in (Kind.CREATE, Kind.RENAME, Kind.UNLINK):
        assert sum(event.kind is kind and ".keys" in event.name for event in events) > 3, kind
    for number, event in enumerate(events):
        disk.apply(event)
        # In the short form, the orders take turns.
        for again in range(soak(order is list(Order)[number % len(Order)], 4 * ROUNDS)):
            with case(f"event {number}, {again}"):
                tree = disk.lose_power(f"{SEED} {number} {again}", order)
                judge(left, ("keys", options), lambda: recover(left / "log", options), tree)
    print(f"{len(events)} events")


@pytest.mark.soak
@pytest.mark.parametrize("coding", ["plain", "both"])
def test_index_file_that_is_missing_cut_or_damaged_at_any_byte_is_rebuilt(scratch, coding):
    options = {"segment_max_bytes": 1, **CODINGS[coding]}
    log = open_keyed(scratch, **options)
    for keys in (KEYS[:6], KEYS[4:], KEYS[:1]):
        append(log, keys)
    log.key_index.refresh()
    log.close()
    file = sorted(scratch.glob("*.keys"))[-1]
    content = file.read_bytes()
    harmed = [None, content + content, bytes(len(content))]
    for at in range(0, len(content), soak(7, 1)):
        harmed += [content[:at], content[:at] + bytes([content[at] ^ 1 << at % 8]) + content[at + 1 :]]
    for number, replacement in enumerate(harmed):
        file.unlink()
        if replacement is not None:
            file.write_bytes(replacement)
        with case(f"harm {number}"):
            log = open_keyed(scratch, **options)
            check(log)
            log.close()
            assert file.read_bytes() != replacement
    print(f"{len(harmed)} files")
