"""Runs the drivers of the four libraries, and compares what they report with the stored log.

A driver uses only its library's public API, and is started as `driver MODE key=value ...`. Every mode takes
`servers` and `stream`, and optionally the files `ca`, `cert`, `key` and `tokenfile`.

    mode       further arguments                            output
    produce    compression, buffer, timeout_ms, spread,     acked VALUE PARTITION OFFSET,
               job_delay_ms, hooks                          failed VALUE REASON CLASS
    subscribe  partition (or all), start, stop, delay_ms    got PARTITION OFFSET KEY VALUE HEADER
    consume    group, id, start, from, delay_ms, fail,      the same, and assigned, revoked or lost with
               concurrency, commit_each, block, streams,    STREAM PARTITION
               hooks
    work       group, concurrency, delay_ms, fail, reject,  did PARTITION OFFSET VALUE, raised VALUE
               fail_always, max_deliveries, retry_delay_ms,
               ordered, hooks
    keyed                                                   one line for each line of input
    create     partitions, retention_ms, retention_bytes, compact
    defaults                                                default NAME VALUE
    helper                                                  server ADDRESS, of the library's test server

The end of the input stops a driver, which then prints `closed`, as a subscription does at its `stop`. After a
fatal error, it prints `error REASON CLASS` and exits with status 1. The key `-` stands for no key. `start` is
`earliest`, `new`, an offset or `time:NANOSECONDS`, and `stop` is `latest`, an offset or such a time.

A producer reads lines `KEY VALUE [N]`. It repeats VALUE in the header `value`, and pads the value with a
space and N bytes.

A member answers the lines `pause P` and `resume P` with `paused P` and `resumed P`. With `commit_each`, it
commits each record, and prints `committed` or `uncommitted` with PARTITION OFFSET. With `block=P`, its
handler prints `blocked P` before the first record of that partition, and waits for the line `unblock`. With
`streams`, it prints `from STREAM PARTITION OFFSET VALUE` instead of `got`.

    input of `keyed`                       output
    append KEY any|none|OFFSET VALUE ...   appended OFFSET, conflict NEWEST_OFFSET, failed - REASON CLASS
    latest KEY                             latest OFFSET VALUE, latest none
    history KEY                            history VALUE ...

With `hooks`, a driver prints `hook published|handled MESSAGES ok|error` and `hook retry`. A producer gives
each message the header `traceparent` with `00-VALUE`, and a handler prints that of its first message as
`trace HEADER`.
"""

import subprocess
import threading
import zlib
from collections import Counter
from contextlib import ExitStack, suppress
from typing import NamedTuple

import client_builds
import pytest
from batch_calls import publish_batch
from calls import read_all
from waiting import until

# Seconds after which a test gives up. It covers a failover, a library's own timeouts and a loaded machine.
PATIENCE = 120
KEYS = 13
NO_KEY = "-"
# For the tests of how the libraries in sdk/ are built.
built_languages = pytest.mark.parametrize(
    "language",
    [
        pytest.param(each, marks=pytest.mark.timeout(client_builds.BUILD_SECONDS))
        for each in client_builds.LANGUAGES
    ],
)


class Record(NamedTuple):
    """A message, as the log has it or as a reader prints it."""

    partition: int
    offset: int
    key: str
    value: str
    header: str


class Driver:
    """A running driver, as a context manager that kills it."""

    def __init__(self, command, log, mode, **arguments):
        words = [*command, mode, *(f"{name}={value}" for name, value in arguments.items())]
        self.lines = []  # the words of each line of output
        self.sent = {}  # the key of each value, in the order of sending
        self._log = log
        with log.open("w") as errors:
            self._process = subprocess.Popen(
                words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=errors, text=True
            )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self):
        with self._process.stdout as output:
            for line in output:
                self.lines.append(line.split())

    def __enter__(self):
        return self

    def __exit__(self, *args):
        self.kill()
        with suppress(BrokenPipeError):
            self._process.stdin.close()

    def kill(self):
        self._process.kill()
        self._process.wait()
        self._reader.join()

    def describe(self):
        return f"{self._log.name} printed last: {self.lines[-5:]}\n{self._log.read_text()[-3000:]}"

    def wait(self, condition):
        """Wait for a condition that this driver has to make true."""
        return until(condition, PATIENCE, alive=self._reader.is_alive, describe=self.describe)

    def send(self, count=1, padding=0, key_prefix="key"):
        """Give a producer new messages, and return their values."""
        numbers = range(len(self.sent), len(self.sent) + count)
        keys = [NO_KEY] if key_prefix == NO_KEY else [f"{key_prefix}{number}" for number in range(KEYS)]
        messages = {f"v{number}": keys[number % len(keys)] for number in numbers}
        self.sent |= messages
        end = f" {padding}" if padding else ""
        self.tell(*(f"{key} {value}{end}" for value, key in messages.items()))
        return list(messages)

    def tell(self, *lines):
        self._process.stdin.write("".join(f"{line}\n" for line in lines))
        self._process.stdin.flush()

    def ask(self, line, verb):
        """Give it a line, and wait for one more line of output that begins with a word."""
        before = len(self.said(verb))
        self.tell(line)
        self.wait(lambda: len(self.said(verb)) > before)

    def said(self, verb):
        """Return the remaining words of the lines that begin with a word."""
        return [line[1:] for line in self.lines.copy() if line[:1] == [verb]]

    def failed(self):
        return {value: (reason, kind) for value, reason, kind in self.said("failed")}

    def answered(self):
        return len(self.said("acked")) + len(self.said("failed"))

    def wait_answered(self):
        self.wait(lambda: self.answered() >= len(self.sent))

    def got(self):
        return [Record(int(partition), int(offset), *rest) for partition, offset, *rest in self.said("got")]

    def did(self):
        return [(int(partition), int(offset), value) for partition, offset, value in self.said("did")]

    def end_input(self):
        self._process.stdin.close()

    def wait_exit(self):
        """Return the exit status and the last line."""
        self.wait(lambda: not self._reader.is_alive())
        return self._process.wait(PATIENCE), " ".join(self.lines[-1] if self.lines else [])

    def close(self):
        """Stop it in an orderly way."""
        self.end_input()
        assert self.wait_exit() == (0, "closed"), self.describe()


class Drivers(ExitStack):
    """Starts drivers of one language with common arguments, and ends them."""

    def __init__(self, language, directory, **common):
        super().__init__()
        self.language = language
        self.common = common
        self._command = client_builds.driver_command(language)
        self._directory = directory
        self._count = 0

    def start(self, mode, built=None, **arguments):
        command = client_builds.driver_command(self.language, built) if built else self._command
        self._count += 1
        log = self._directory / f"{self.language}-{mode}-{self._count}.log"
        return self.enter_context(Driver(command, log, mode, **self.common | arguments))


def add(api, stream, *values, partition=0):
    messages = [{"key": b"key", "value": each.encode()} for each in values]
    assert len(publish_batch(api, stream, messages, partition=partition).offsets) == len(values)


def values(driver):
    return [each.value for each in driver.got()]


def stored(api, stream, partitions=1):
    """Return the records of a stream, ordered by partition and offset."""

    def record(message):
        value, header = message.value.partition(b" ")[0], message.headers.get("value", b"-")
        key = message.key.decode() or NO_KEY
        return Record(message.partition, message.offset, key, value.decode(), header.decode())

    return [record(each) for partition in range(partitions) for each in read_all(api, stream, partition)]


def violations(producer, log, partitions=1, spread=False):
    """Return how a log breaks a producer's promises: for each kind of violation, the first values."""

    def is_misplaced(record):
        if record.key == NO_KEY:
            return record.partition != 0 and not spread
        return record.partition != zlib.crc32(record.key.encode()) % partitions

    acked = {value: (int(partition), int(offset)) for value, partition, offset in producer.said("acked")}
    results = Counter(line[0] for verb in ("acked", "failed") for line in producer.said(verb))
    copies, by_value = Counter(each.value for each in log), {each.value: each for each in log}
    order, newest, reordered = {value: place for place, value in enumerate(producer.sent)}, {}, []
    for each in log:
        if order.get(each.value, -1) < newest.get((each.partition, each.key), -1):
            reordered.append(each.value)
        newest[each.partition, each.key] = order.get(each.value, -1)
    found = {
        "not answered once": [value for value in producer.sent if results[value] != 1],
        "lost": [value for value in acked if value not in copies],
        "repeated": [value for value, count in copies.items() if count > 1],
        "reordered": reordered,
        "wrong offset": [value for value in acked if value in copies and by_value[value][:2] != acked[value]],
        "changed": [
            each.value
            for each in log
            if (each.key, each.header) != (producer.sent.get(each.value), each.value)
        ],
        "wrong partition": [each.value for each in log if is_misplaced(each)],
    }
    return {kind: values[:10] for kind, values in found.items() if values}
