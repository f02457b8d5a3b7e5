"""The addresses at which a server tries to reach the others."""

from types import SimpleNamespace

import pytest

from liftbridge.broker.cluster.discovery import ServerAnnouncement
from liftbridge.broker.cluster.known_servers import ServerAddressBook

FAR, NEAR = ("192.0.2.1", 9292), ("localhost", 9293)


@pytest.mark.parametrize(("is_loopback_only", "addresses"), [(False, (FAR, NEAR)), (True, (NEAR,))])
def test_server_on_loopback_does_not_follow_an_unregistered_server_to_another_machine(
    is_loopback_only, addresses
):
    discovery = SimpleNamespace(announced={"guest": ServerAnnouncement("guest", None, *FAR, others=(NEAR,))})
    book = ServerAddressBook(SimpleNamespace(server_id="own"), discovery, is_loopback_only=is_loopback_only)
    book.state = SimpleNamespace(brokers={"own": SimpleNamespace(addresses=("127.0.0.1:9292",))})
    assert book.by_server("guest") == addresses
