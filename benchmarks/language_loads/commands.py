"""`liftbridge publish` and `liftbridge subscribe` beside kcat. Their start counts, as it does for a user."""

from __future__ import annotations

import resource
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from typing import IO

from common import Turn, serve


def _children_cpu() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@dataclass
class _Commands:
    address: str

    def pipelined(self, turn: Turn) -> None:
        """Publish a file that has a key, a colon and a value in each line."""
        with tempfile.NamedTemporaryFile(dir=".") as file:
            lines = (
                b"%b:%b\n" % (key, value.hex()[: turn.size].encode())
                for key, value in turn.messages(turn.count)
            )
            file.writelines(lines)
            file.flush()
            self._time(turn, self._publish(turn, file.name), sys.stderr)

    def subscribe(self, turn: Turn) -> None:
        """Write the values of all partitions to a file, each followed by a newline."""
        with tempfile.TemporaryFile(dir=".") as file:
            self._time(turn, self._subscribe(turn), file)
            if (written := file.seek(0, 2)) != turn.count * (turn.size + 1):
                sys.exit(f"the command has printed {written} bytes for {turn.count} messages")

    def _time(self, turn: Turn, command: list[str], output: IO[bytes]) -> None:
        wall, cpu = time.perf_counter(), _children_cpu()
        subprocess.run(command, stdin=subprocess.DEVNULL, stdout=output, check=True)
        turn.response = f"{turn.count} 0 {time.perf_counter() - wall} {_children_cpu() - cpu}"


class Liftbridge(_Commands):
    def _command(self, *arguments: str) -> list[str]:
        return [sys.executable, "-m", "liftbridge.cli.main", *arguments, f"--server={self.address}"]

    def _publish(self, turn: Turn, path: str) -> list[str]:
        return self._command("publish", "--stream", turn.stream, "--key-separator=:", f"--file={path}")

    def _subscribe(self, turn: Turn) -> list[str]:
        return self._command("subscribe", turn.stream, "--raw", f"--count={turn.count}")


class Kafka(_Commands):
    def _command(self, turn: Turn, *arguments: str) -> list[str]:
        return ["kcat", "-q", "-b", self.address, "-t", turn.stream, *arguments]

    def _publish(self, turn: Turn, path: str) -> list[str]:
        return self._command(turn, "-P", "-K:", "-Xenable.idempotence=true", "-l", path)

    def _subscribe(self, turn: Turn) -> list[str]:
        # By default, kcat pauses for a second whenever its buffer is full, and for half a second at the end.
        settings = (
            "queued.min.messages=10000000",
            "queued.max.messages.kbytes=2000000",
            "fetch.wait.max.ms=10",
        )
        return self._command(turn, "-C", f"-c{turn.count}", *(f"-X{each}" for each in settings))


if __name__ == "__main__":
    serve({"liftbridge": Liftbridge, "kafka": Kafka})
