"""Measures how fast the disk under the data directory makes small appends durable.

With the sync policy `always`, no ack can be faster than one sync, so every result reports the sync
latency. The measurement does what a log does in the worst case: it appends a little, waits until that is
on disk, and repeats.
"""

from __future__ import annotations

import os
import tempfile
import time
from pathlib import Path

from liftbridge.bench.report import percentile

SAMPLES = 200
APPEND_BYTES = 4096

# macOS has no fdatasync; its fsync is the nearest, and does not flush the drive's cache either.
_sync = getattr(os, "fdatasync", os.fsync)


def probe(directory: Path, samples: int = SAMPLES) -> dict[str, float]:
    """Time `samples` appends with fdatasync in `directory`, and return the percentiles. This blocks.

    Raises OSError if nothing can be written there.
    """
    times = []
    data = os.urandom(APPEND_BYTES)
    with tempfile.TemporaryFile(dir=directory, buffering=0) as file:
        for _ in range(samples):
            start = time.perf_counter_ns()
            file.write(data)
            _sync(file.fileno())
            times.append((time.perf_counter_ns() - start) / 1000)
    return {
        "fdatasync_p50_us": percentile(times, 50),
        "fdatasync_p99_us": percentile(times, 99),
        "samples": samples,
        "append_bytes": APPEND_BYTES,
    }
