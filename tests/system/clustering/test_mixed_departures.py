"""A server verifies a remaining replica on 0.6.0, too, before it deletes its own."""

from contextlib import suppress

import pytest
import released
from calls import read_all
from operating import Operator
from servers import Servers, until

from liftbridge.client import AckPolicy, Move, sync

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]  # the released version may have to be built first


def files_with(server, value):
    found = []
    for path in server.data_dir.glob("streams/*/0/*.log"):
        with suppress(FileNotFoundError):
            found += [path] * (value in path.read_bytes())
    return found


def test_copy_stays_until_a_damaged_released_replica_is_upgraded(tmp_path):
    servers = Servers(tmp_path, 2, {"clustering.session.timeout": "60s"})
    old, new = servers.all
    old.environment = released.environment(released.RELEASES["0.6.0"])
    with servers, sync.connect(new.address) as client:
        for name in "intact", "damaged":
            client.create_stream(name, replication_factor=2, min_isr=1)
            servers.wait_in_sync(name, 2)
            for value in f"{name} value".encode(), b"last":
                client.publish(name, value, ack_policy=AckPolicy.ALL)
        (path,) = files_with(old, b"damaged value")
        with path.open("r+b") as file:
            file.seek(path.read_bytes().index(b"damaged value"))
            file.write(b"X")
        client.cluster.reassign([Move(name, 0, (old.server_id,)) for name in ("intact", "damaged")])
        until(lambda: not files_with(new, b"intact value"))
        until(lambda: f"{old.server_id} lacks the offsets 0 to 0" in str(Operator(old).Status()))
        assert files_with(new, b"damaged value")
        old.stop()
        old.environment = {}
        old.start()
        until(lambda: not files_with(new, b"damaged value"))
        assert [each.value for each in read_all(old.api(), "damaged")] == [b"damaged value", b"last"]
