"""Measures the CPU time that the servers and the load generator use.

If the server shares the machine with the load generator, the rate depends on both, but CPU microseconds per
message depend on the server alone. The times come from the kernel's per-process CPU clock
(`clock_getcpuclockid`), which has nanosecond resolution (/proc has 10 ms) and includes threads that have
exited. It excludes child processes, so the server's time does not include its embedded nats-server.
"""

from __future__ import annotations

from collections.abc import Mapping

from liftbridge.bench._load import process_cpu_ns


class CpuMeter:
    """A meter of the CPU time of several processes, keyed by name. A pid of None is an unknown process."""

    def __init__(self, pids: Mapping[str, int | None]) -> None:
        self._pids = dict(pids)
        self._start = self._read()

    def used(self) -> dict[str, float | None]:
        """Return the CPU seconds used by each process since this meter was made; None where unknown."""
        now = self._read()
        used: dict[str, float | None] = {}
        for name, before in self._start.items():
            after = now[name]
            used[name] = None if before is None or after is None else after - before
        return used

    def _read(self) -> dict[str, float | None]:
        return {name: cpu_seconds(pid) for name, pid in self._pids.items()}


def cpu_figures(
    pids: Mapping[str, int | None], used: Mapping[str, float | None], messages: int, generator_ns: int
) -> dict[str, float | None]:
    """Return the CPU microseconds per message of each process, of all servers, and of the load generator.

    `pids` and `used` map each process name to its id and its CPU seconds, or to None if unknown.
    """
    known = [used[name] for name, pid in pids.items() if pid is not None]
    servers = [seconds for seconds in known if seconds is not None]
    seconds = {
        **used,
        "all": sum(servers) if servers and len(servers) == len(known) else None,
        "generator": generator_ns / 1e9,
    }
    return {
        f"{name}_cpu_us_per_message": None if spent is None else spent * 1e6 / messages
        for name, spent in seconds.items()
    }


def cpu_seconds(pid: int | None) -> float | None:
    """Return the CPU time of a process; None if there is no process or the system does not report it."""
    if pid is None:
        return None
    try:
        return process_cpu_ns(pid) / 1e9
    except OSError:
        return None
