"""Runs the drivers of the libraries in sdk/, and compares what they report with the stored log.

A driver uses only its library's public API, and is started as `driver MODE key=value ...`. Every mode takes
`servers` and `stream`, and optionally the files `ca`, `cert`, `key` and `tokenfile`.

    mode       further arguments                            output
    produce    compression, buffer, timeout_ms              acked VALUE PARTITION OFFSET,
                                                            failed VALUE REASON CLASS
    subscribe  partition, start (earliest, new, an offset)  got PARTITION OFFSET KEY VALUE HEADER
    consume    group, id, delay_ms, fail, from              the same
    work       group, concurrency, delay_ms, fail, reject   did PARTITION OFFSET VALUE, raised VALUE

With `partition=all`, a subscription names none, which the library for Java does not allow.

A producer reads lines `KEY VALUE [N]`. It repeats VALUE in the header `value`, and pads the value with a
space and N bytes. The end of the input stops a driver, which then prints `closed`. After a fatal error, it
prints `error REASON CLASS` and exits with status 1.
"""

import subprocess
import threading
import zlib
from collections import Counter
from contextlib import ExitStack, suppress
from typing import NamedTuple

import client_builds
from calls import read_all
from waiting import until

# Seconds after which a test gives up. It covers a failover, a library's own timeouts and a loaded machine.
PATIENCE = 120
KEYS = 13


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
        messages = {f"v{number}": f"{key_prefix}{number % KEYS}" for number in numbers}
        self.sent |= messages
        end = f" {padding}\n" if padding else "\n"
        self._process.stdin.write("".join(f"{key} {value}{end}" for value, key in messages.items()))
        self._process.stdin.flush()
        return list(messages)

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


def stored(api, stream, partitions=1):
    """Return the records of a stream, ordered by partition and offset."""

    def record(message):
        value, header = message.value.partition(b" ")[0], message.headers.get("value", b"-")
        return Record(message.partition, message.offset, *map(bytes.decode, (message.key, value, header)))

    return [record(each) for partition in range(partitions) for each in read_all(api, stream, partition)]


def violations(producer, log, partitions=1):
    """Return how a log breaks a producer's promises: for each kind of violation, the first values."""
    acked = {value: (int(partition), int(offset)) for value, partition, offset in producer.said("acked")}
    results = Counter(line[0] for verb in ("acked", "failed") for line in producer.said(verb))
    copies, by_value = Counter(each.value for each in log), {each.value: each for each in log}
    order, newest, reordered = {value: place for place, value in enumerate(producer.sent)}, {}, []
    for each in log:
        if order.get(each.value, -1) < newest.get(each.key, -1):
            reordered.append(each.value)
        newest[each.key] = order.get(each.value, -1)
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
        "wrong partition": [
            each.value for each in log if each.partition != zlib.crc32(each.key.encode()) % partitions
        ],
    }
    return {kind: values[:10] for kind, values in found.items() if values}
