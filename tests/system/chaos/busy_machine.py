"""A cluster on a machine whose processors and disk are overloaded must keep all its leaders.

    tests/python -m chaos.busy_machine [--minutes 20] [--gigabytes 4] [--directory DIR]

Three servers with default settings take messages from steady publishers. Beside them, two processes compute
without pause, and a third rewrites a large file on the same disk. The run fails if the Raft term or the
leader epoch of a partition has changed, so it also notices a leadership that has moved away and back.
"""

from __future__ import annotations

import argparse
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

from harness import Server
from ports import free_port
from servers import Servers
from waiting import until

from liftbridge.client import AckPolicy, LiftbridgeError, sync

STREAM = "steady"
SERVERS = 3
PARTITIONS = 6
PUBLISH_INTERVAL = 0.05
VALUE = bytes(1000)
BUSY_PROCESSES = 2

# Both programs exit when their input closes, so they do not outlive a run that is killed.
_EXIT_WITH_PARENT = """
import os, sys, threading
threading.Thread(target=lambda: (os.read(0, 1), os._exit(0)), daemon=True).start()
"""
_COMPUTE = "while True: pass"
# Prints a line for each GiB. Each pass fills the page cache, and then forces it to the disk.
_WRITE = """
block = os.urandom(1 << 20)
with open(sys.argv[1], "wb", buffering=0) as file:
    os.unlink(sys.argv[1])
    while True:
        file.seek(0)
        for _ in range(int(sys.argv[2])):
            for _ in range(1024):
                file.write(block)
            print(flush=True)
        os.fsync(file.fileno())
"""


class SteadyPublisher(threading.Thread):
    """Publishes to one partition, one message at a time, and measures how long acks take."""

    def __init__(self, client: sync.Client, partition: int) -> None:
        super().__init__(daemon=True)
        self.over = threading.Event()
        self.delays: list[float] = []
        self.errors: list[str] = []
        self._client = client
        self._partition = partition

    def run(self) -> None:
        while not self.over.wait(PUBLISH_INTERVAL):
            begin = time.monotonic()
            try:
                self._client.publish(STREAM, VALUE, partition=self._partition, ack_policy=AckPolicy.ALL)
            except LiftbridgeError as error:
                self.errors.append(repr(error))
            self.delays.append(time.monotonic() - begin)


@contextmanager
def _program(code: str, *arguments: object, output: Path | None = None) -> Iterator[subprocess.Popen[bytes]]:
    command = [sys.executable, "-c", _EXIT_WITH_PARENT + code, *map(str, arguments)]
    with ExitStack() as stack:
        file = None if output is None else stack.enter_context(output.open("wb"))
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=file))
        stack.callback(process.kill)
        yield process


def _metrics(server: Server) -> str:
    with urllib.request.urlopen(f"http://{server.config['http.listen']}/metrics", timeout=30) as response:
        return response.read().decode()


def leaderships(servers: Servers, client: sync.Client) -> dict[str, int]:
    """Return the Raft term of each server, and the epoch in which each partition stores a message now."""
    found = {}
    for partition in range(PARTITIONS):
        ack = client.publish(STREAM, VALUE, partition=partition, ack_policy=AckPolicy.ALL)
        stored = client.cluster.explain(STREAM, ack.offset, partition=partition).message
        found[f"the leader epoch of partition {partition}"] = stored.leader_epoch
    for server in servers.all:
        term = re.search(r"^liftbridge_metadata_term (\d+)", _metrics(server), re.MULTILINE)
        found[f"the Raft term of {server.server_id}"] = int(term[1])
    return found


def changes(before: Mapping[str, int], after: Mapping[str, int]) -> list[str]:
    """Return a finding for each difference between two results of `leaderships`."""
    return [f"{what} went from {old} to {after[what]}" for what, old in before.items() if after[what] != old]


def slowest_syncs(metrics: str) -> str:
    """Describe the highest occupied bucket in a server's histogram of sync times."""
    buckets = re.findall(r'^liftbridge_sync_seconds_bucket\{le="(.+)"\} (\d+)', metrics, re.MULTILINE)
    total = int(buckets[-1][1])
    for bound, count in reversed(buckets):
        if int(count) < total:
            return f"{total - int(count)} of {total} syncs took more than {bound} s"
    return f"all {total} syncs took at most {buckets[0][0]} s"


def _is_settled(client: sync.Client) -> bool:
    status = client.cluster.status()
    voters = sum(broker.votes for broker in status.brokers)
    return voters == SERVERS and not (status.offline or status.under_replicated or status.moving)


def _overload(directory: Path, seconds: float, gigabytes: int) -> list[str]:
    """Overload the machine for some time. Return a finding if a program has exited early."""
    written = directory / "written"
    with ExitStack() as stack:
        programs = [stack.enter_context(_program(_COMPUTE)) for _ in range(BUSY_PROCESSES)]
        writer = _program(_WRITE, directory / "ballast", gigabytes, output=written)
        programs.append(stack.enter_context(writer))
        time.sleep(seconds)
        exited = [program.returncode for program in programs if program.poll() is not None]
    print(f"the writer wrote {written.stat().st_size} GiB in {seconds:g} s")
    return [f"a program that should load the machine exited with status {status}" for status in exited]


def run(servers: Servers, directory: Path, seconds: float, gigabytes: int) -> list[str]:
    """Run the publishers on the overloaded machine, print the delays, and return the findings."""
    with sync.connect(*(server.address for server in servers.all)) as client:
        client.create_stream(STREAM, partitions=PARTITIONS)
        until(lambda: _is_settled(client))
        before = leaderships(servers, client)
        publishers = [SteadyPublisher(client, partition) for partition in range(PARTITIONS)]
        for publisher in publishers:
            publisher.start()
        try:
            findings = _overload(directory, seconds, gigabytes)
        finally:
            for publisher in publishers:
                publisher.over.set()
            for publisher in publishers:
                publisher.join()
        findings += changes(before, leaderships(servers, client))
    delays = sorted(delay for publisher in publishers for delay in publisher.delays)
    errors = [error for publisher in publishers for error in publisher.errors]
    print(f"{len(delays)} publishes, of which {len(errors)} failed", *sorted(set(errors))[:5], sep="\n  ")
    print(f"ack delay: median {delays[len(delays) // 2]:.3f} s, longest {delays[-1]:.3f} s")
    for server in servers.all:
        print(f"{server.server_id}: {slowest_syncs(_metrics(server))}")
    return findings


def main() -> int:
    """Run as the command line says. The exit status is 1 if a leader has changed."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--minutes", type=float, default=20)
    parser.add_argument("--gigabytes", type=int, default=4, help="the size of the file that is rewritten")
    # The system's temporary directory is often in memory.
    parser.add_argument(
        "--directory", type=Path, default=Path("build"), help="a directory on the disk to test"
    )
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    options.directory.mkdir(parents=True, exist_ok=True)
    directory = Path(tempfile.mkdtemp(prefix="busy-machine-", dir=options.directory)).resolve()
    print(f"{SERVERS} servers in {directory}", flush=True)
    servers = Servers(directory, SERVERS)
    for server in servers.all:
        server.config["http.listen"] = f"127.0.0.1:{free_port()}"
    try:
        with servers:
            findings = run(servers, directory, 60 * options.minutes, options.gigabytes)
    finally:
        for server in servers.all:
            (directory / f"{server.server_id}.log").write_text(server.log)
    if findings:
        print(*findings, f"data and logs are in {directory}", sep="\n")
        return 1
    shutil.rmtree(directory)
    print("neither the controller nor a partition leader has changed")
    return 0


if __name__ == "__main__":
    sys.exit(main())
