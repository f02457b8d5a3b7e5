"""Checks what the workers of a queue have done against the guarantees of docs/reference/queue-protocol.md.

* Every acked good job is done, unless its workers died so often that it used up its deliveries.
* No job is delivered after a worker has received its confirmation.
* Every acked bad job has a dead letter, and no job has two.

This module reads no clock. The times of events only have to be in order.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Any

from .queue_worker import BAD, CONFIRMED, FINISHED, MAX_DELIVER, REQUESTED

Event = tuple[bytes, int, bytes]  # name, time and job


def check_jobs(acked: Iterable[bytes], events: Sequence[Event], letters: Sequence[Any]) -> list[str]:
    """Compare the acked jobs with the workers' events and the dead letters, and return the violations."""
    finished = {job for name, _, job in events if name == FINISHED}
    confirmed: dict[bytes, float] = {}
    for name, when, job in events:
        if name == CONFIRMED:
            confirmed[job] = min(when, confirmed.get(job, math.inf))
    dead = Counter(letter.value for letter in letters)
    found = [
        f"job {job!r} was delivered after its confirmation"
        for name, when, job in events
        if name == REQUESTED and when > confirmed.get(job, math.inf)
    ]
    found += [f"job {job!r} has {count} dead letters" for job, count in dead.items() if count > 1]
    for letter in letters:
        deliveries = int(letter.headers["Liftbridge-Dead-Deliveries"])
        if not letter.value.endswith(BAD) and deliveries < MAX_DELIVER:
            found.append(f"good job {letter.value!r} is dead after {deliveries} deliveries")
    for job in acked:
        if job not in dead and job not in finished:
            found.append(f"job {job!r} " + ("has no dead letter" if job.endswith(BAD) else "was not done"))
    return found
