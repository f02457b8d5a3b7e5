"""A job that kills real workers, in a stream whose partitions have different leaders."""

import contextlib
import subprocess
import sys

from calls import TIMEOUT
from queue_support import GROUP
from servers import NO_FAILOVER, Servers, until

from liftbridge.client import sync

WORKER = """
import os, sys, time
from liftbridge.client.sync import connect

def handler(job):
    os.write(1, b"%s %d\\n" % (job.value, job.delivery))
    time.sleep(0.2 if job.value == b"kills" else 0.4)
    if job.value == b"kills":
        os._exit(9)

with connect(sys.argv[1]) as client:
    client.work("s", handler, group="g", concurrency=12, lease=3, max_deliver=2, retry_delay=0.01)
"""


def test_only_the_guilty_job_dies(tmp_path):
    with (
        Servers(tmp_path, 2, {**NO_FAILOVER, "cursors.stream.partitions": 1}) as servers,
        sync.connect(servers[0].address) as client,
        (tmp_path / "runs").open("wb") as runs,
        contextlib.ExitStack() as stack,
    ):
        client.create_stream("s", partitions=3)
        assert len({each.leader for each in client.stream("s").partitions.values()}) == 2
        for number in range(12):
            client.publish("s", b"kills" if number == 1 else b"good", partition=number % 3)
        workers = []

        def replace_the_dead():
            if not workers or workers[-1].poll() is not None:
                command = [sys.executable, "-c", WORKER, servers[0].address]
                workers.append(stack.enter_context(subprocess.Popen(command, stdout=runs)))
                stack.callback(workers[-1].kill)
            return [each.done + each.dead for each in client.cluster.queues("s")] == [12]

        until(replace_the_dead, 2 * TIMEOUT)
        assert [
            (job.partition, job.offset, job.deliveries) for job in client.cluster.dead_jobs("s", GROUP)
        ] == [(1, 0, 2)]
    assert set((tmp_path / "runs").read_text().splitlines()) == {"good 1", "kills 1", "kills 2"}
