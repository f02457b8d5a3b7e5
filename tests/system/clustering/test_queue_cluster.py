"""Work queues whose leader is upgraded and rolled back."""

from __future__ import annotations

import pytest
import released
from calls import publish_many
from harness import Server
from queue_calls import Worker, call, fail, filled, wait_figures

CONFIG = {"cursors.stream.partitions": 1}


@pytest.mark.timeout(900)  # the released version may have to be built first
def test_state_of_the_previous_release_is_used_and_rolled_back(tmp_path):
    old = released.environment()
    server = Server(tmp_path / "server", CONFIG | {"queues.max.open.jobs": 100})
    server.environment = old

    def restart(environment):
        assert server.stop() == 0
        server.environment = environment
        return server.start().api()

    with server:
        api = server.api()
        stream = filled(api, 4)
        with Worker(api, stream, 2) as worker:
            worker.jobs(2)
            worker.settle(
                reject=fail(0, reason="ann-at-example"), retry=fail(1, after_ms=3_600_000), credit=0
            )
            wait_figures(api, stream, dead_letters=1)
            worker.leave()
        api = restart({})
        assert [job.reason for job in call(api, "ListDeadJobs", stream=stream, group="g").jobs] == [
            "ann-at-example"
        ]
        publish_many(api, stream, [b"late"] * 200, headers={"Liftbridge-Delay": b"1h"})
        with Worker(api, stream, lease_ms=10_000, retry_delay_ms=1) as doomed:
            doomed.tell(start=doomed.offsets(2))
        wait_figures(api, stream, delayed=201, suspects=2, waiting=2)
        api = restart(old)
        wait_figures(api, stream, delayed=201, waiting=2, dead=1)
        wait_figures(restart({}), stream, delayed=201, waiting=2, dead=1)
