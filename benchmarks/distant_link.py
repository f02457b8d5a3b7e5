"""A link with delay and limited bandwidth between two network namespaces, for kernels without netem.

A child process carries the IP packets between two tunnel devices, so handshakes, slow start, socket buffers
and losses are those of real TCP. This needs Linux with root or user namespaces, util-linux and iproute2.

Invariant: the namespaces reach only each other.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import subprocess
import sys
import time
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

NEAR, FAR = "10.0.0.1", "10.0.0.2"
QUEUE_SECONDS = 0.1  # what the link holds before it drops packets
_ISOLATED = "DISTANT_LINK_ISOLATED"
# From linux/if_tun.h. With segmentation offload, a packet has up to 64 KiB, so Python is fast enough.
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_TUN_WITH_OFFLOAD_HEADER = 0x0001 | 0x1000 | 0x4000
_CHECKSUM_AND_SEGMENTATION = 0x01 | 0x02
_MAX_PACKET_BYTES = 70_000


def isolate() -> None:
    """Restart this program in a network namespace of its own, unless that has happened."""
    if _ISOLATED not in os.environ:
        environment = {
            name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")
        }
        command = ["unshare", "-n" if os.geteuid() == 0 else "-rn", sys.executable, *sys.orig_argv[1:]]
        os.execvpe(command[0], command, environment | {_ISOLATED: "1"})
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


@contextmanager
def distant_link(round_trip: float, bytes_per_second: float) -> Iterator[list[str]]:
    """Give this namespace the address `NEAR`, and yield the prefix that runs a command at `FAR`."""
    near = _open_tunnel(NEAR, FAR)
    command = ["unshare", "-n", sys.executable, __file__, *map(str, (near, round_trip, bytes_per_second))]
    with subprocess.Popen(command, pass_fds=[near], stdout=subprocess.PIPE) as carrier:
        os.close(near)
        try:
            if not carrier.stdout.readline():
                raise SystemExit("the distant end of the link has not started")
            yield ["nsenter", f"--net=/proc/{carrier.pid}/ns/net"]
        finally:
            carrier.kill()


def _open_tunnel(address: str, peer: str) -> int:
    tunnel = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(tunnel, _TUNSETIFF, struct.pack("16sH22x", b"distant", _TUN_WITH_OFFLOAD_HEADER))
    fcntl.ioctl(tunnel, _TUNSETOFFLOAD, _CHECKSUM_AND_SEGMENTATION)
    for command in (f"address add {address} peer {peer} dev distant", "link set distant txqueuelen 20000 up"):
        subprocess.run(["ip", *command.split()], check=True)
    # Every kernel has Reno, and no connection may profit from what an earlier one has learned.
    for name, value in ("tcp_congestion_control", "reno"), ("tcp_no_metrics_save", "1"):
        Path("/proc/sys/net/ipv4", name).write_text(value)
    return tunnel


class _Direction:
    def __init__(self, source: int, target: int, delay: float, rate: float) -> None:
        self.source = source
        self._target = target
        self._delay = delay
        self._rate = rate
        self._free_at = 0.0
        self._packets: deque[tuple[float, bytes]] = deque()

    def move_packets(self) -> float:
        """Take the packets that were sent, deliver those that are due, and return when the next one is."""
        now = time.monotonic()
        with suppress(BlockingIOError):
            while packet := os.read(self.source, _MAX_PACKET_BYTES):
                if self._free_at < now + QUEUE_SECONDS:
                    self._free_at = max(self._free_at, now) + len(packet) / self._rate
                    self._packets.append((self._free_at + self._delay, packet))
        while self._packets and self._packets[0][0] <= now:
            os.write(self._target, self._packets.popleft()[1])
        return self._packets[0][0] if self._packets else now + 1


def _carry(near: int, round_trip: float, rate: float) -> None:
    far = _open_tunnel(FAR, NEAR)
    directions = [_Direction(near, far, round_trip / 2, rate), _Direction(far, near, round_trip / 2, rate)]
    print("ready", flush=True)
    while True:
        due = min([direction.move_packets() for direction in directions])
        select.select([near, far], [], [], max(due - time.monotonic(), 0))


if __name__ == "__main__":
    _carry(int(sys.argv[1]), float(sys.argv[2]), float(sys.argv[3]))
