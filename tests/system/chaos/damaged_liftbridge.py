"""Three Liftbridge servers whose files `disk_faults.py` damages, with publishers and readers meanwhile.

A server is whole again when its replicas are in sync, the reader of `liftbridge log verify` finds no damage
in the partitions that were hit, and the server gives the damaged offsets.
"""

from __future__ import annotations

import contextlib
import re
import shutil
import signal
import urllib.request
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import grpc
from harness import Server
from ports import free_port
from servers import Servers, described, metadata, until

from chaos.clients import Scene, at_work, piece, produce_all, read_anywhere
from chaos.file_damage import Damage, Globs
from chaos.history import Held, History
from liftbridge.log.inspect import InspectionFinding, LogInspector
from liftbridge.proto import api_pb2

KIB = 1024
STREAMS = {
    "always": {"syncPolicy": "always"},
    "never": {"syncPolicy": "never"},
    "keyed": {"compactEnabled": api_pb2.NullableBool(value=True)},
    "compressed": {"compression": "zstd"},
    "small": {"segmentMaxBytes": api_pb2.NullableInt64(value=32 * KIB)},
}
COMMON = {
    "replicationFactor": 3,
    "segmentMaxBytes": api_pb2.NullableInt64(value=256 * KIB),
    "cleanerInterval": api_pb2.NullableInt64(value=2000),
}
CONFIG = {
    "clustering.raft.snapshot.threshold": 16,
    "streams.scrub.interval": "2s",
    "streams.scrub.rate": 0,
}
FILES: Globs = {
    "segment": ["streams/*/*/*.log"],
    "index": ["streams/*/*/*.index"],
    "note": ["streams/*/*/start", "streams/*/*/compaction", "liftbridge", "boot", "clock", "replicas"],
    "journal": ["metadata/journal-*"],
    "snapshot": ["metadata/snapshot-0*"],
    "partition": ["streams/*/*"],
}
VALUE_BYTES = 250
FILL_SECONDS = 60.0
READ_SECONDS = 30.0
SCRUB_SECONDS = 6.0  # after which readers find what nothing else has found: active segments are not scrubbed
FOUND = re.compile(r'^liftbridge_log_damage_found_total\{by="(\w+)"\} (\S+)$', re.MULTILINE)
WARNING = re.compile(r"^\S+ (WARN|ERROR) ")
LOST_OFFSETS = re.compile(r"with the offsets \d+ to (\d+)")


class Liftbridge(Servers):
    """The cluster.

    Attributes:
        files: where a server has which kind of file, below its data directory.
        reads_memory: whether a running server may look whole while its files are not. Files are checked here.
        histories: what clients have seen, by stream.
        found: damaged ranges by what has found them, as servers that were stopped have counted them.
    """

    name = "Liftbridge"
    reads_memory = False
    files = FILES

    def __init__(self, directory: Path, seed: int, pause: float) -> None:
        super().__init__(directory, 3, CONFIG)
        for server in self.all:
            server.config["http.listen"] = f"127.0.0.1:{free_port()}"
        self.found: Counter[str] = Counter()
        self._scenes = {name: Scene(self, name, seed, pause, VALUE_BYTES) for name in STREAMS}
        self._directories: dict[str, Scene] = {}  # by the UUID that a stream has on disk

    @property
    def histories(self) -> Mapping[str, History]:
        """What clients have seen, by stream."""
        return {name: scene.history for name, scene in self._scenes.items()}

    @property
    def names(self) -> Sequence[str]:
        """Of the servers."""
        return [server.server_id for server in self.all]

    def root(self, name: str) -> Path:
        """The directory of a server's data."""
        return self.named(name).data_dir

    def keep_logs(self) -> None:
        """Store what each server has said in a file `log` beside its data."""
        for server in self.all:
            (server.directory / "log").write_text(server.log)

    # -- clients

    def fill(self, count: int) -> None:
        """Create the streams, with so many messages in each."""
        known = {path.name for path in self[0].data_dir.glob("streams/*")}
        for stream, settings in STREAMS.items():
            fields = {"name": stream, "subject": stream, **COMMON, **settings}
            self.any_api().CreateStream(api_pb2.CreateStreamRequest(**fields), timeout=READ_SECONDS)
            until(lambda stream=stream: len(described(self.any_api(), stream).isr) == len(self.all))
            scene = self._scenes[stream]
            found = {path.name for path in self[0].data_dir.glob("streams/*")}
            self._directories |= dict.fromkeys(found - known, scene)
            known = found
            values = [scene.value("filler", number) for number in range(count)]
            for value in values:
                scene.history.sends(value)
            requests = (
                api_pb2.PublishRequest(
                    stream=stream,
                    key=b"%d" % number,
                    value=value,
                    ackPolicy=api_pb2.ALL,
                    correlationId=str(number),
                )
                for number, value in enumerate(values)
            )
            for response in self.any_api().PublishAsync(requests, timeout=FILL_SECONDS):
                assert not response.HasField("asyncError"), response.asyncError
                scene.history.acks(values[int(response.ack.correlationId)], response.ack.offset)

    @contextlib.contextmanager
    def clients(self) -> Iterator[None]:
        """Publishers and readers of every stream, for a block."""
        with contextlib.ExitStack() as working:
            for scene in self._scenes.values():
                working.enter_context(at_work(scene, [produce_all, read_anywhere]))
            yield

    # -- servers

    def stop_server(self, name: str, number: int) -> str:
        """End a server by a signal; returns what was wrong with its end."""
        server = self.named(name)
        if server.process is None or server.process.poll() is not None:
            server.process = None
            return ""
        self._take_counts(server)
        status = server.stop(number)
        return "" if number == signal.SIGKILL or status == 0 else f"{name} stopped with status {status}"

    def _take_counts(self, server: Server) -> None:
        """Add what a server has counted since it started."""
        with contextlib.suppress(OSError):  # it may have been too short a time
            with urllib.request.urlopen(
                f"http://{server.config['http.listen']}/metrics", timeout=5
            ) as answer:
                for finder, count in FOUND.findall(answer.read().decode()):
                    self.found[finder] += int(float(count))

    def start_server(self, name: str) -> None:
        """Start a server, and do not wait."""
        self.named(name).spawn()

    def replace_disk(self, name: str) -> None:
        """Give a server an empty disk, as an operator does who knows of no other remedy."""
        self.stop_server(name, signal.SIGKILL)
        server = self.named(name)
        shutil.rmtree(server.data_dir)
        server.config["clustering.raft.bootstrap.seed"] = False
        server.spawn()

    def problem(self, name: str, damages: Sequence[Damage], seconds: float = 0) -> str:
        """Why a server is not whole so long after these damages, "" when it is."""
        server = self.named(name)
        if server.process is None or server.process.poll() is not None:
            return f"it has ended: {''.join(server.lines[-3:])}"
        if not server.is_up:
            return "it does not serve clients"
        try:
            if problem := self._out_of_sync(name):
                return problem
            if seconds > SCRUB_SECONDS:
                self._read_damaged(server, damages)
            if not (problem := self._damage_left(server, damages)):
                self._read_damaged(server, damages)
        except grpc.RpcError as error:
            return f"{error.code().name}: {error.details()}"
        return problem

    def mark(self, name: str) -> int:
        """Where the log of a server ends now."""
        return len(self.named(name).lines)

    def damaged(self, name: str, damages: Sequence[Damage]) -> Sequence[Path]:
        """The partitions in which data was hit, as `liftbridge log verify` sees it."""
        server = self.named(name)
        return [path for path in self._partitions(server, damages) if _damage_in(path)]

    def unreported(self, name: str, damaged: Sequence[Path], mark: int) -> Sequence[str]:
        """Damaged partitions of which a server has not warned since `mark`."""
        said = "".join(line for line in self.named(name).lines[mark:] if WARNING.search(line))
        names = {path: self._directories.get(path.parent.name) for path in damaged}
        return [
            str(path)
            for path, scene in names.items()
            if path.parent.name not in said and (scene is None or f"{scene.stream}/" not in said)
        ]

    def _out_of_sync(self, name: str) -> str:
        for server in self.running():
            for stream in metadata(self._api(server)).streamMetadata:
                for number, partition in stream.partitions.items():
                    if name in partition.replicas and name not in partition.isr:
                        return f"{stream.name}/{number} is out of sync"
        return ""

    def _damage_left(self, server: Server, damages: Sequence[Damage]) -> str:
        found = map(_damage_in, self._partitions(server, damages))
        return next((f"{each.path} [{each.kind}]: {each.text}" for each in found if each), "")

    def _read_damaged(self, server: Server, damages: Sequence[Damage]) -> None:
        """Read what was damaged. The history notes what is not as others have read it."""
        for directory in self._partitions(server, damages):
            scene = self._directories.get(directory.parent.name)
            if scene is None:
                continue
            bases = sorted(int(path.stem) for path in directory.glob("*.log"))
            hit = {
                int(each.path.stem)
                for each in damages
                if each.target == "segment" and each.path.parent == directory
            }
            for first in hit or {0}:
                last = min((base - 1 for base in bases if hit and base > first), default=scene.history.newest)
                for message in piece(self._api(server), scene.stream, first, last, READ_SECONDS):
                    scene.history.reads(first, message)
                    first = message.offset + 1

    def _partitions(self, server: Server, damages: Sequence[Damage]) -> Sequence[Path]:
        """The directories of partitions in which something was damaged."""
        found = set()
        for damage in damages:
            if damage.target == "disk":
                return sorted(server.data_dir.glob("streams/*/*"))
            if damage.path.parts[0] == "streams":
                found.add(server.data_dir.joinpath(*damage.path.parts[:3]))
        return sorted(found)

    def replicas(self, stream: str) -> tuple[str, Mapping[str, Mapping[int, Held]]]:
        """Who leads a stream, and what each server gives to readers of it."""
        newest = described(self.any_api(), stream).newestOffset
        return self.leader_of(stream).server_id, {
            name: self._content(name, stream, newest) for name in self.names
        }

    def _content(self, name: str, stream: str, newest: int) -> Mapping[int, Held]:
        found: dict[int, Held] = {}
        offset = 0
        while offset <= newest:
            try:
                for message in piece(self._api(self.named(name)), stream, offset, newest, READ_SECONDS):
                    found[message.offset] = Held.of(message)
                    offset = message.offset + 1
            except grpc.RpcError as error:  # noqa: PERF203 - once for each damaged place
                lost = LOST_OFFSETS.search(str(error.details()))
                self.histories[stream].fails(f"{name} does not give {stream} {offset}: {error.details()}")
                offset = max(int(lost[1]) if lost else 0, offset) + 1
        return found


def _damage_in(directory: Path) -> InspectionFinding | None:
    """What `liftbridge log verify` finds first in the directory of a partition."""
    if not directory.exists():
        return InspectionFinding("missing", True, directory, "the partition has no directory", "")
    return next(
        (
            item
            for item in LogInspector(directory, live=True).items()
            if isinstance(item, InspectionFinding) and item.damage
        ),
        None,
    )
