"""How soon the libraries in sdk/ leave a frozen server, and how many jobs their workers do at a distance.

    python benchmarks/libraries.py [--languages go java typescript] [--milliseconds 100] [--only frozen]

It runs the drivers of tests/system/sdk against servers with the default settings, and needs the packages of
the tests. A relay on loopback leads all calls to one of three servers, which is then frozen with SIGSTOP. A
role has left that server when it has dealt with messages that were sent after the freeze. That includes the
failover of the server's partitions and a queue's wait for its previous workers. The readers get those
messages from the producer, so their figures are upper bounds.

The worker has one handler and jobs of 10 ms, and a relay delays its traffic. Its rate is that of the second
half of the jobs.
"""

from __future__ import annotations

import argparse
import sys
import tempfile
import time
from pathlib import Path

from tables import machine_line, table

from liftbridge.bench import machine

sys.path += [str(Path(__file__).parents[1] / "tests" / each) for each in ("support", "system", "system/sdk")]
from batch_calls import numbers, publish_batch
from calls import create
from client_builds import LANGUAGES
from harness import Server, freeze
from sdk_drivers import Drivers
from sdk_pipelines import CLIENT, Pipeline, Relays, partition_led_by, wait_in_sync
from servers import Servers

CONFIG = {"cursors.stream.partitions": 1}
ROLES = "producer", "subscription", "member", "worker"
JOBS = 1500
JOB_MILLISECONDS = 10


def seconds_to_leave(language: str, directory: Path) -> list[float]:
    """Return the seconds from the freeze until each role has caught up."""
    with Servers(directory, 3, CONFIG) as servers, Relays(servers.all) as relays:
        relays.routes = {servers[0]: servers[0]}
        with Pipeline(
            language, directory, servers.any_api(), 3, servers=",".join(relays.addresses)
        ) as pipeline:
            pipeline.begin(partition_led_by(servers, pipeline.stream, servers[0]))
            pipeline.catch_up()
            wait_in_sync(servers)
            relays.open_all()
            freeze(servers[0].pid)
            began, seconds = time.monotonic(), {}
            pipeline.send()

            def have_all_left() -> bool:
                for driver, has_caught_up in pipeline.waits().items():
                    if driver not in seconds and has_caught_up():
                        seconds[driver] = time.monotonic() - began
                    if pipeline.producer not in seconds:
                        break  # its acks say what the others have to read
                return len(seconds) == len(ROLES)

            pipeline.producer.wait(have_all_left)
            with servers.client(servers[1]) as api:
                pipeline.finish(api)
            return [seconds[driver] for driver in pipeline.waits()]


def jobs_per_second(language: str, directory: Path, round_trip: float) -> float:
    """Return the rate of a worker with one handler."""
    with (
        Server(directory, CONFIG) as server,
        Relays([server]) as relay,
        Drivers(language, directory) as drivers,
    ):
        stream = create(api := server.api())
        publish_batch(api, stream, numbers(JOBS))
        relay.slow(CLIENT, server.server_id, delay=round_trip / 2)
        relay.slow(server.server_id, CLIENT, delay=round_trip / 2)
        worker = drivers.start(
            "work", servers=relay.addresses[0], stream=stream, group="workers", delay_ms=JOB_MILLISECONDS
        )

        def reach(count: int) -> tuple[int, float]:
            worker.wait(lambda: len(worker.lines) >= count)
            return len(worker.lines), time.monotonic()

        # The end of the queue would fall between two polls.
        (first, began), (last, ended) = reach(JOBS // 2), reach(JOBS - 50)
        return (last - first) / (ended - began)


def main() -> None:
    """Print a table for each of the two figures."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--languages", nargs="+", choices=LANGUAGES, default=LANGUAGES)
    parser.add_argument("--milliseconds", type=float, default=100, help="the round trip of the worker")
    parser.add_argument("--only", choices=["frozen", "distant"])
    options = parser.parse_args()
    print(machine_line(machine.describe()))
    with tempfile.TemporaryDirectory() as directory:
        if options.only != "distant":
            rows = [
                [each, *(f"{seconds:.1f}" for seconds in seconds_to_leave(each, Path(directory, each)))]
                for each in options.languages
            ]
            print(table(["seconds to leave a frozen server", *ROLES], rows), flush=True)
        if options.only != "frozen":
            round_trip = options.milliseconds / 1000
            rows = [
                [each, f"{jobs_per_second(each, Path(directory, f'distant-{each}'), round_trip):.1f}"]
                for each in options.languages
            ]
            print(table([f"worker at {options.milliseconds:g} ms", "jobs of 10 ms a second"], rows))


if __name__ == "__main__":
    main()
