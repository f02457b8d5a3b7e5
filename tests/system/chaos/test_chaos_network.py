"""A run reports servers that exit or do not recover."""

from __future__ import annotations

import os
import random
import signal
import sys

import pytest
from servers import described, until

from chaos import chaos
from chaos.clients import Scene
from chaos.faults import Trouble
from chaos.network import Network

pytestmark = [
    pytest.mark.skipif(sys.platform != "linux", reason="the proxies look into /proc"),
    pytest.mark.timeout(300),
]


@pytest.fixture
def network(tmp_path):
    with Network(tmp_path, 3, machines=False) as made:
        yield made


def test_run_detects_servers_that_do_not_recover(network):
    run = chaos.Chaos(network, 1, "network")
    scene = Scene(network, "chaos1", 1, 0.01)
    assert run.create(scene.stream)
    assert run.heal([scene])
    assert network.proxies.passed("s0", "nats") > 0
    assert network.proxies.passed("s1", "s0") + network.proxies.passed("s0", "s1") > 0

    for name in ("s0", "s1"):
        network.proxies.cut("s2", name)
        network.proxies.cut(name, "s2")
    until(lambda: "s2" not in described(network.api(network[0]), scene.stream).isr)
    run.patience = 0.5
    assert not run.heal([scene])
    assert [finding.endswith("0.5 seconds after the last fault") for finding in run.findings] == [True]
    network.proxies.heal_all()
    run.patience = chaos.HEAL_SECONDS
    assert run.heal([scene])

    os.kill(network[1].pid, signal.SIGKILL)
    network[1].process.wait()
    trouble = Trouble(network, random.Random(1), "network")
    trouble.run(scene.stream, 0, print)
    assert trouble.findings == ["s1 has ended by itself"]
    assert run.heal([scene])
