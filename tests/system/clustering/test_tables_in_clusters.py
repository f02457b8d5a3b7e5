"""Tables of replicated streams."""

from __future__ import annotations

from calls import partition_metadata
from servers import SLOW_FAILOVER, Servers, until

from liftbridge.client import Outgoing, sync


def test_table_has_what_was_acked_and_survives_the_death_of_a_leader(tmp_path):
    from table_support import orders, publish, read  # slow to import

    with (
        Servers(tmp_path, 3, SLOW_FAILOVER) as servers,
        sync.connect(*map(servers.address, servers.all)) as client,
    ):
        client.create_stream("orders", partitions=3, replication_factor=3)
        publish(client, "orders", orders(30, 3))
        assert read(client.table("orders")).num_rows == 30

        publish(client, "orders", [Outgoing(bytes(100_000), partition=0)] * 200)
        leader = servers.leader_of("orders", 0)
        # A table waits only two seconds for commits, which may not be enough to replicate 20 MB.
        api = leader.api()
        until(lambda: partition_metadata(api, "orders").highWatermark == 209, alive=servers.alive)
        table = client.table("orders")

        def kill(_):
            table.on_progress = None
            leader.kill()

        table.on_progress = kill
        found = read(table).to_pydict()
    rows = list(zip(found["partition"], found["offset"], strict=True))
    assert sorted(rows, key=lambda row: row[0]) == [
        (number, offset) for number, count in enumerate((210, 10, 10)) for offset in range(count)
    ]
