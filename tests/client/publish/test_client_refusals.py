"""A refused message does not fail its neighbours."""

import pytest
from calls import create, read_all
from harness import Server
from relay import Relay

import liftbridge.client as lc
from liftbridge.client import sync

BEYOND_RETENTION = lc.Outgoing(b"", headers={"Liftbridge-Delay": b"720h"})


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("server") / "server") as server:
        yield server


@pytest.mark.parametrize(("count", "period"), [(5000, 100), (600, 2)])
def test_neighbours_of_refused_messages_are_stored_in_order(shared, count, period):
    name = create(shared.api(), retentionMaxAge={"value": 24 * 3600 * 1000})
    jobs = [BEYOND_RETENTION if n % period == 1 else b"job %d" % n for n in range(count)]
    with (
        Relay(shared.address) as relay,
        sync.connect(relay.address) as client,
        client.publisher(name, max_in_flight=2000) as publisher,
    ):
        futures = publisher.send_batch(jobs)
        with pytest.raises(lc.PublishError):
            publisher.flush()
    assert [each.error is not None for each in futures] == [job is BEYOND_RETENTION for job in jobs]
    assert [each.value for each in read_all(shared.api(), name)] == [
        job for job in jobs if isinstance(job, bytes)
    ]
    assert relay.requests.count(b"job ") < 4 * count  # not once more for each refusal
