"""Short runs of `make chaos` with real servers and all kinds of faults.

Every client has to recover, but only `make chaos` and tests/virtual limit how long that takes.
"""

from __future__ import annotations

import sys

import pytest
from rounds import soak
from servers import SLOW_FAILOVER

from chaos.chaos import SNAPSHOTS, TIMED, Chaos
from chaos.network import Network
from chaos.progress import ACKS
from liftbridge.broker.timeouts import FailureDetectionTimeouts

SECONDS = soak(6.0, 45.0)
PATIENCE = 180.0
CONFIG = {"streams.sync.policy": "always", **SNAPSHOTS}

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="the proxies look into /proc"),
    pytest.mark.timeout(900),
    pytest.mark.long,
]


@pytest.mark.soak
def test_servers_lose_no_acked_message_under_random_faults(tmp_path):
    network = Network(tmp_path, 3, CONFIG)
    with network:
        chaos = Chaos(network, seed=1, profile="everything", pause=soak(0.05, 0.01))
        chaos.first_starts, chaos.trouble.calm = soak(0, 2), soak(0.5, 1)
        chaos.patience = chaos.timed.patience = PATIENCE
        chaos.run(SECONDS)
        chaos.stop()
    logs = "\n".join(server.log for server in network.all)
    assert not chaos.findings, "\n".join([*chaos.findings[:20], logs])
    summary = chaos.summary()
    assert summary["faults"]
    for what in ("acked", "read", "compared", "cursor: operations", "name: operations"):
        assert summary["counts"][what], what
    for what in ("acked with ids", "acked with numbers", "jobs: finished", "results of latest"):
        assert summary["counts"][what], what
    for what in ("acked appends", "conflicts", "reads of keys", "tables"):
        assert summary["counts"][what], what
    for what in ("stubs: acked with numbers", "stubs: acked without numbers"):
        assert summary["counts"][what], what


@pytest.mark.exhaustive
def test_clients_recover_while_the_leader_is_cut_off(tmp_path):
    fault = "only_clients:leader"
    with Network(tmp_path, 3, CONFIG | SLOW_FAILOVER) as network:
        chaos = Chaos(network, seed=1, profile=TIMED, pause=0.2, queue=False, timed_faults=[fault])
        chaos.first_starts = 0
        chaos.patience = chaos.timed.patience = PATIENCE
        chaos.run(0)
        chaos.stop()
    assert not chaos.findings, "\n".join(chaos.findings[:20])
    measured = chaos.timed.times.summary()[fault]
    assert measured["count"] == 1
    # No other server may lead before the lease has expired, so a shorter outage means that the fault missed.
    assert measured["seconds"][ACKS]["longest"] >= FailureDetectionTimeouts.lease
