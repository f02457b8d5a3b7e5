"""Two clusters of three servers with mirrors, under faults in both and on the connection between them.

    tests/python -m chaos.mirrors [--seed N] [--minutes 30]

Publishers write to two streams of the source all the time. `orders` keeps everything, and gets more
partitions. `trimmed` is purged on both sides. The mirrors of both last for the whole run. More mirrors of
`orders` are created and promoted in the middle of the faults. The last round promotes the lasting
mirrors, while the publishers go on.

After each round everything heals, and the mirrors are compared with the source offset by offset, the lasting
ones on every replica. A promoted one has to have everything up to its reported offset, and to continue right
behind it.

It ends at the first round with findings, and leaves data and logs. SIGTERM or Ctrl-C end the faults, and the
run ends after its checks.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import random
import shutil
import signal
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial, wraps
from pathlib import Path
from typing import Any

import grpc
import harness
from calls import drain
from mirroring import column, stored_form, write_sources
from operating import Operator
from servers import metadata, until

from chaos import faults
from chaos.faults import Trouble
from chaos.network import Network
from chaos.proxy import Proxies
from liftbridge.proto import api_pb2

ROUND_SECONDS = 1800.0
# Between two purges, and between two promotions.
STEP_SECONDS = 90.0
MIRROR = "mirror"
ORDERS, TRIMMED = "orders", "trimmed"
MOST_PARTITIONS = 4
BURST = 20  # messages that a publisher sends at once
BURST_SECONDS = 5.0

PROFILE = "mirrors"

Content = dict[int, tuple[Any, ...]]


def _with_recovery(fault: faults.Fault) -> faults.Fault:
    """A fault that lasts until all servers are up again. Otherwise little would be published and copied on a
    machine where they start slowly."""

    @wraps(fault)
    def steps(place: faults.Place) -> faults.Steps:
        yield from fault(place)
        end = time.monotonic() + place.longest
        while not all(server.is_up for server in place.network.all) and time.monotonic() < end:
            yield faults.LOOK_SECONDS

    return steps


faults.PROFILES[PROFILE] = (
    {_with_recovery(each): n for each, n in faults.PROFILES["everything"][0].items()},
    1,
)


class Run:
    """A run on two clusters. `link` has the proxies through which the target reaches the source."""

    def __init__(self, source: Network, target: Network, link: Proxies, options: argparse.Namespace) -> None:
        self.findings: list[str] = []
        self.counts: Counter[str] = Counter()
        self._source, self._target, self._link = source, target, link
        self._patience, self._pause = options.patience, options.pause
        self._chance = random.Random(options.seed)
        self._troubles = {
            side: Trouble(network, random.Random(f"{options.seed} {side}"), PROFILE)
            for side, network in (("source", source), ("target", target))
        }
        for trouble in self._troubles.values():
            trouble.calm = options.calm
        self._partitions = {ORDERS: 2, TRIMMED: 1}
        self._acked: dict[tuple[str, int, int], bytes] = {}
        self._originals: dict[tuple[str, int], Content] = {}  # of the source, at the end of a round
        self._over = threading.Event()
        self._numbers = itertools.count()
        self._begun = time.monotonic()

    def end(self) -> None:
        """No more faults; the round that goes on is the last."""
        self._over.set()
        for trouble in self._troubles.values():
            trouble.over.set()

    def _left(self, end: float) -> float:
        """Seconds until the faults end."""
        return 0 if self._over.is_set() else max(0, end - time.monotonic())

    def run(self, seconds: float) -> None:
        """Rounds with so many seconds of faults in all, or until something is found."""
        for name, partitions in self._partitions.items():
            request = api_pb2.CreateStreamRequest(name=name, subject=name, partitions=partitions)
            self._source.any_api().CreateStream(request, timeout=self._patience)
            self._insist(self._target, "CreateMirror", stream=name, source="eu")
        rounds = max(1, round(seconds / ROUND_SECONDS))
        for number in range(1, rounds + 1):
            self._round(seconds / rounds, last=number == rounds)
            self.counts["rounds"] += 1
            self._say(f"round {number}: {len(self.findings)} findings")
            if self.findings or self._over.is_set():
                break
        for side, trouble in self._troubles.items():
            self.findings += [f"{side}: {each}" for each in trouble.findings]
        for server in (*self._source.all, *self._target.all):
            if "Traceback" in server.log:
                self.findings.append(f"{server.directory} has failed: see its log")

    def _round(self, seconds: float, *, last: bool) -> None:
        end = time.monotonic() + seconds
        with ThreadPoolExecutor(4) as pool, self._publishing():
            work = [
                pool.submit(trouble.run, ORDERS, seconds, partial(self._say_of, side))
                for side, trouble in self._troubles.items()
            ]
            work += [pool.submit(self._break_link, end), pool.submit(self._change_streams, end)]
            promoted = self._create_and_promote(end)
            extras = list(promoted)
            for each in work:
                each.result()
            self._heal()
            if last:
                promoted |= {name: self._promote(name, catch_up_ms=20_000) for name in (ORDERS, TRIMMED)}
        self._originals.clear()
        for name in (ORDERS, TRIMMED, *extras):
            self._compare(name, TRIMMED if name == TRIMMED else ORDERS, promoted.get(name))
        for name in extras:
            self._target.any_api().DeleteStream(
                api_pb2.DeleteStreamRequest(name=name), timeout=self._patience
            )

    def _create_and_promote(self, end: float) -> dict[str, list[int]]:
        """Create mirrors and promote them, one after the other. Returns their last offsets."""
        promoted = {}
        while left := self._left(end):
            name = f"promoted{self.counts['promotions']}"
            self._insist(self._target, "CreateMirror", stream=name, source="eu", source_stream=ORDERS)
            self._over.wait(min(left, STEP_SECONDS) * self._chance.uniform(0.3, 0.7))
            promoted[name] = self._promote(name)
            self._over.wait(min(self._left(end), STEP_SECONDS))
        return promoted

    # -- clients

    @contextlib.contextmanager
    def _publishing(self) -> Iterator[None]:
        over = threading.Event()
        with ThreadPoolExecutor() as pool:
            work = [pool.submit(self._publish, server, over) for server in self._source.all]
            try:
                yield
            finally:
                over.set()
        for each in work:
            each.result()

    def _publish(self, server: harness.Server, over: threading.Event) -> None:
        """Publish through one server. Now and then grpcio never ends a call, so each has a thread."""
        while not over.wait(self._pause):
            burst = threading.Thread(target=self._try_burst, args=(server,), daemon=True)
            burst.start()
            burst.join(4 * BURST_SECONDS)
            self.counts["calls that grpcio never ended"] += burst.is_alive()

    def _try_burst(self, server: harness.Server) -> None:
        try:
            self._publish_burst(server)
        except Exception as error:  # such as an ack for no message; it would end only this thread
            self.findings.append(f"a publisher through {server.server_id} has failed: {error!r}")

    def _publish_burst(self, server: harness.Server) -> None:
        sent = {each.correlationId: each for each in (self._message() for _ in range(BURST))}
        with self._source.client(server) as api, contextlib.suppress(grpc.RpcError):
            for response in api.PublishAsync(iter(sent.values()), timeout=BURST_SECONDS):
                if not response.HasField("asyncError"):
                    each = sent[response.ack.correlationId]
                    self._acked[each.stream, each.partition, response.ack.offset] = each.value

    def _message(self) -> api_pb2.PublishRequest:
        number = next(self._numbers)
        stream = TRIMMED if number % 5 == 0 else ORDERS
        return api_pb2.PublishRequest(
            stream=stream,
            partition=number % self._partitions[stream],
            key=b"%d" % (number % 7),
            value=b"%d" % number * (number % 50 + 1),
            headers={"number": b"%d" % number},
            correlationId=str(number),
            ackPolicy=api_pb2.ALL,
        )

    def _insist(self, network: Network, method: str, **fields: Any) -> Any:
        """Make a call of an operator, at one server after the other until it works."""
        end = time.monotonic() + self._patience
        for server in itertools.cycle(network.all):
            try:
                return getattr(Operator(server), method)(**fields)
            except grpc.RpcError as error:  # noqa: PERF203 (a pause follows)
                if error.code() == grpc.StatusCode.ALREADY_EXISTS:
                    return None
                assert time.monotonic() < end, f"{method} {fields}: {error.details()}"
                self._say(f"{method} at {server.server_id}: {error.details()}")
                time.sleep(3)
        return None

    def _change_streams(self, end: float) -> None:
        while self._left(end) > STEP_SECONDS and not self._over.wait(STEP_SECONDS):
            network = self._chance.choice([self._source, self._source, self._target])
            self._insist(network, "PurgeStream", stream=TRIMMED, everything=True)
            self.counts["purges"] += 1
            if (more := self._partitions[ORDERS] + 1) <= MOST_PARTITIONS and self._chance.random() < 0.3:
                self._insist(self._source, "AddPartitions", stream=ORDERS, partitions=more)
                self._partitions[ORDERS] = more

    def _promote(self, name: str, **fields: Any) -> list[int]:
        found = self._insist(self._target, "PromoteMirror", stream=name, **fields).partitions
        self._say(f"{name} is promoted: {[(each.last_offset, each.missing) for each in found]}")
        self.counts["promotions"] += 1
        return [each.last_offset for each in found]

    def _break_link(self, end: float) -> None:
        """Faults between the clusters, of some servers or of all, in one direction or in both."""
        chance, link = random.Random(self._chance.random()), self._link
        while left := self._left(end):
            names = chance.sample(self._source.names, chance.choice([1, 3, 3]))
            ways = [way for name in names for way in ((MIRROR, name), (name, MIRROR))]
            changes: dict[str, Callable[[str, str], object]] = {
                "cut": link.cut,
                "swallow": link.swallow,
                "reset": link.reset,
                "slow": partial(link.slow, delay=0.15, rate=50_000),
            }
            kind = chance.choice(list(changes))
            for way in chance.choice([ways, ways, ways[::2], ways[1::2]]):
                changes[kind](*way)
            self.counts[f"link: {kind}"] += 1
            self._say(f"link: {kind} {names}")
            self._over.wait(min(left, chance.choice([0.3, 1, 3, 8, 25])))
            link.heal_all()
            self._over.wait(min(self._left(end), chance.choice([1, 4, 10, 20])))

    # -- checks

    def _heal(self) -> None:
        def in_sync(network: Network) -> bool:
            return all(server.is_up for server in network.all) and all(
                len(partition.isr) == 3
                for server in network.all
                for stream in metadata(server.api()).streamMetadata
                if not stream.name.startswith("__")
                for partition in stream.partitions.values()
            )

        self._say("waiting for three replicas in sync in each partition")
        for network in (self._source, self._target):
            until(partial(in_sync, network), self._patience)

    def _compare(self, name: str, original: str, promoted: list[int] | None) -> None:
        """Compare a mirror with the source."""

        def committed(network: Network, stream: str) -> list[int]:
            """The last offsets, when all leaders answer and have committed everything."""

            def settled() -> list[int] | None:
                ends, nexts = (column(network[0], stream, each) for each in ("high_watermark", "next"))
                whole = len(ends) == self._partitions[original]
                same = nexts == {number: end + 1 for number, end in ends.items()}
                return [end for _, end in sorted(ends.items())] if whole and same else None

            return until(settled, self._patience)

        def caught_up() -> list[int] | None:
            ends = committed(self._source, original)
            return ends if ends == committed(self._target, name) else None

        ends = until(caught_up, self._patience) if promoted is None else promoted
        for number, last in enumerate(ends):
            if (original, number) not in self._originals:
                leader, end = (
                    self._source.leader_of(original, number),
                    committed(self._source, original)[number],
                )
                self._originals[original, number] = self._content(leader, original, number, end)
            wanted = {at: each for at, each in self._originals[original, number].items() if at <= last}
            # Whatever was acked is in `orders`. So a mirror that equals it has no gap.
            if original == ORDERS and list(wanted) != list(range(last + 1)):
                self.findings.append(f"{original}/{number} of the source does not reach offset {last}")
            lasting = name == original
            for server in self._target.all if lasting else [self._target.leader_of(name, number)]:
                found = self._content(server, name, number, last)
                self._compare_replica(
                    f"{name}/{number} on {server.server_id}", found, wanted, original, number
                )
            if promoted is not None:
                request = api_pb2.PublishRequest(stream=name, partition=number, value=b"own")
                api = self._target.any_api()
                until(partial(api.Publish, request, timeout=10), self._patience)
                # An attempt without an ack may have been stored, too.
                leader = self._target.leader_of(name, number)
                behind = self._content(leader, name, number, last + 1, first=last + 1)
                if [(at, each[3]) for at, each in behind.items()] != [(last + 1, b"own")]:
                    self.findings.append(
                        f"{name}/{number} was promoted at {last}, and continues with {behind}"
                    )

    def _compare_replica(
        self, where: str, found: Content, wanted: Content, original: str, number: int
    ) -> None:
        # In a purged stream, each side may have older messages than the other.
        first = (
            0
            if original == ORDERS
            else max(min(found, default=sys.maxsize), min(wanted, default=sys.maxsize))
        )
        offsets = [each for each in found.keys() | wanted.keys() if each >= first]
        wrong = [each for each in offsets if found.get(each) != wanted.get(each)]
        wrong += [
            at for at, each in found.items() if self._acked.get((original, number, at), each[3]) != each[3]
        ]
        self.counts["compared"] += len(found)
        if wrong:
            self.findings.append(f"{where} differs at {len(wrong)} offsets, first at {min(wrong)}")

    def _content(
        self, server: harness.Server, stream: str, number: int, last: int, first: int = 0
    ) -> Content:
        """What a replica has up to an offset."""
        request = api_pb2.SubscribeRequest(
            stream=stream,
            partition=number,
            startPosition=api_pb2.OFFSET,
            startOffset=first,
            stopPosition=api_pb2.STOP_OFFSET,
            stopOffset=last,
            readISRReplica=True,
        )

        def read() -> tuple[Content] | None:
            own_log = [("liftbridge-forwarded", "")]  # so that it is not forwarded
            messages, status = drain(
                server.api().Subscribe(request, metadata=own_log, timeout=self._patience)
            )
            if status not in (grpc.StatusCode.RESOURCE_EXHAUSTED, grpc.StatusCode.INVALID_ARGUMENT):
                return None
            return ({each.offset: stored_form(each) for each in messages[1:]},)

        return {} if last < 0 else until(read, self._patience)[0]

    def _say(self, text: str) -> None:
        print(f"{time.monotonic() - self._begun:7.1f} {text}", flush=True)

    def _say_of(self, side: str, text: str) -> None:
        self._say(f"{side}: {text}")

    def summary(self) -> dict[str, Any]:
        """What was done, checked and found."""
        return {
            "seconds": round(time.monotonic() - self._begun),
            "faults": {side: sum(trouble.done.values()) for side, trouble in self._troubles.items()},
            "counts": {**self.counts, "acked": len(self._acked)},
            "findings": self.findings[:20],
        }


def _clusters(directory: Path, link: Proxies) -> tuple[Network, Network]:
    """A source, and a target that reaches it through the link only."""
    source = Network(directory / "source", 3)
    addresses = {}
    for server in source.all:

        def where(server: harness.Server = server) -> tuple[str, int] | None:
            return None if server.process is None else ("127.0.0.1", server.grpc_port)

        addresses[server.server_id] = f"127.0.0.1:{link.listen(server.server_id, where, MIRROR)}"
    for server in source.all:
        server.config["external.addresses"] = [f"{name}={address}" for name, address in addresses.items()]
    config = write_sources(directory / "sources.yaml", eu={"servers": list(addresses.values())})
    return source, Network(directory / "target", 3, config)


def main() -> int:
    """Run as the command line says; the exit status says whether anything was found."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 30))
    parser.add_argument("--minutes", type=float, default=30, help="of faults; healing and checks add to it")
    parser.add_argument("--pause", type=float, default=1, help="seconds between bursts of a publisher")
    parser.add_argument("--calm", type=float, default=3, help="how many times as long between faults")
    parser.add_argument("--patience", type=float, default=420, help="seconds until all has to be well again")
    options = parser.parse_args()
    until.__defaults__ = (options.patience,)  # also for the helpers that wait
    harness.START_SECONDS = faults.STOP_SECONDS = options.patience
    directory = Path(tempfile.mkdtemp(prefix="liftbridge-mirrors-"))
    print(f"seed {options.seed}, in {directory}", flush=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with Proxies(dict) as link:
        source, target = _clusters(directory, link)
        with source, target:
            run = Run(source, target, link, options)
            for number in (signal.SIGINT, signal.SIGTERM):
                signal.signal(number, lambda *_: run.end())
            try:
                run.run(60 * options.minutes)
            finally:
                print(json.dumps(run.summary(), indent=2))
                for server in (*source.all, *target.all):
                    (server.directory / "log").write_text(server.log)
    if run.findings:
        print(f"{len(run.findings)} findings; data and logs are in {directory}")
        return 1
    shutil.rmtree(directory)
    print("nothing found")
    return 0


if __name__ == "__main__":
    sys.exit(main())
