"""A worker process of the queue workload, which logs what it does with each job.

    python queue_worker.py STYLE STREAM EVENT_FILE CA_FILE ADDRESS...

The style `loop` waits for each confirmation, and `work` does not. An empty CA_FILE disables TLS. Each event
is one unbuffered line, so a kill loses none: its name, a system-wide monotonic time, and the job's value.
"""

from __future__ import annotations

import os
import random
import sys
import threading
import time
from contextlib import suppress

from liftbridge.client import JobLostError, sync, tls_context

GROUP = "workers"
LEASE_SECONDS = 2.0
MAX_DELIVER = 3
# The value of a bad job ends with one of these.
FAILS, REJECTED, CRASHES = BAD = b"-fails", b"-rejected", b"-crashes"
REQUESTED, FINISHED, CONFIRMED = b"requested", b"finished", b"confirmed"


def main(style: str, stream: str, event_file: str, ca_file: str, *addresses: str) -> None:
    """Handle jobs until the process is killed."""
    events = os.open(event_file, os.O_WRONLY | os.O_APPEND)

    def record(event: bytes, job: sync.Job, when: int) -> None:
        os.write(events, b"%s %d %s\n" % (event, when, job.value))

    def handle(job: sync.Job) -> None:
        if job.value.endswith(CRASHES):
            os._exit(1)
        elif job.value.endswith(FAILS):
            job.retry("bad job")
        elif job.value.endswith(REJECTED):
            job.reject("bad job")
        else:
            time.sleep(random.uniform(0, 0.02))
            record(FINISHED, job, time.monotonic_ns())

    settings = {"group": GROUP, "lease": LEASE_SECONDS, "max_deliver": MAX_DELIVER, "retry_delay": 0.2}
    with sync.connect(*addresses, tls=tls_context(ca=ca_file) if ca_file else None) as client:
        if style == "work":
            client.work(stream, handle, **settings)
            return
        with client.queue(stream, **settings) as jobs:
            # The time is taken before the request for a job. A later time would prove nothing, because the
            # process can be frozen just after it has received the job, while another worker finishes it.
            requested = time.monotonic_ns()
            for job in jobs:
                record(REQUESTED, job, requested)
                with suppress(JobLostError):
                    handle(job)
                    if not job.value.endswith(BAD):
                        job.done()
                        record(CONFIRMED, job, time.monotonic_ns())
                requested = time.monotonic_ns()


def _exit_with_parent() -> None:
    os.read(0, 1)  # the parent never writes to this pipe
    os._exit(0)


if __name__ == "__main__":
    threading.Thread(target=_exit_with_parent, daemon=True).start()
    main(*sys.argv[1:])
