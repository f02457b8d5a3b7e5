"""A short run of `make chaos KIND=nats`, its schedule and its check."""

from __future__ import annotations

import itertools
import sys

import pytest

from chaos.nats_failures import (
    COMPANIONS,
    FROZEN_KILLED,
    KILLED,
    KINDS,
    USER,
    Fault,
    NatsCluster,
    NatsFailures,
    schedule,
)
from chaos.shop import AUDIT, DEVICES, ORDERS, History


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.skipif(sys.platform != "linux", reason="the proxies look into /proc")
def test_nothing_is_lost_when_a_server_fails_with_its_nats_server(tmp_path):
    with NatsCluster(tmp_path) as cluster, cluster.connect() as client:
        run = NatsFailures(cluster, client, seed=1)
        run.run([Fault(1, FROZEN_KILLED, USER)])
    assert not run.verdict.findings, run.summary()
    assert run.done.total() == 1
    assert run.verdict.counts["acked orders"]
    assert run.verdict.counts["confirmed plain messages"]


@pytest.mark.parametrize("seed", range(3))
def test_twenty_faults_hit_each_nats_server_in_each_way(seed):
    steps = schedule(seed, faults=20, restarts=10)
    faults = [step for step in steps if step is not None]
    assert (len(faults), len(steps)) == (20, 30)
    assert {fault.kind for fault in faults} == set(KINDS)
    hit = {(fault.nats, fault.manner == KILLED, fault.companion) for fault in faults}
    assert hit == set(itertools.product(range(3), (True, False), COMPANIONS))


@pytest.mark.parametrize(
    ("stream", "values", "finding", "exposed"),
    [
        (DEVICES, "p-0 p-1 p-2 p-3", "", ""),
        (DEVICES, "p-0 p-2", "1 plain messages lost", ""),
        (DEVICES, "p-1 p-0 p-2", "1 plain messages out of order", ""),
        (DEVICES, "p-0 p-1 p-2 p-2", "1 plain messages stored twice", ""),
        (DEVICES, "p-0 p-1 p-2 p-4", "1 plain messages never published", ""),
        (DEVICES, "p-0 p-1", "", "1 plain messages lost"),
        (ORDERS, "order-0", "1 orders lost", ""),
        (AUDIT, "order-1 p-0 p-1 p-2", "1 orders lost", ""),
        (AUDIT, "order-0 order-1 order-1 p-0 p-1 p-2", "", "1 orders stored twice"),
    ],
)
def test_only_exposed_messages_are_excused(stream, values, finding, exposed):
    history = History(
        orders=dict.fromkeys([b"order-0", b"order-1"], (1, 2)),
        plain=dict.fromkeys([b"p-0", b"p-1", b"p-2"], (1, 2)),
        unconfirmed={b"p-3"},
        exposed={b"order-1": 2, b"p-2": 2},
    )
    stored = {
        (ORDERS, 0): [*history.orders],
        (DEVICES, 0): [*history.plain],
        (AUDIT, 0): [*history.orders, *history.plain],
    }
    verdict = history.check(stored | {(stream, 0): values.encode().split()}, lambda _: "a step")
    for lines, expected in (verdict.findings, finding), (verdict.exposed, exposed):
        assert [line.partition(" (")[0] for line in lines] == ([f"{stream}: {expected}"] if expected else [])
