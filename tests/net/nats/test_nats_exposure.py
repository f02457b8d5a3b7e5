"""Detection of NATS servers on which anybody can publish."""

import pytest
from nats_connections import connected, start

USER = "{ user: u, password: p }"
GUEST = "no_auth_user: g\nauthorization: {{ users: [ {}, {{ user: g, password: g, permissions: {} }} ] }}"


@pytest.mark.parametrize(
    ("config", "is_open"),
    [
        ("", True),
        (f"authorization: {USER}", False),
        (GUEST.format(USER, '{ publish: { deny: "ns.>" } }'), False),
        (GUEST.format(USER, '{ subscribe: { deny: ">" } }'), True),
    ],
    ids=["no-login", "login", "guests-may-not", "guests-may"],
)
async def test_server_open_to_anybody_is_detected(tmp_path, config, is_open):
    with start(tmp_path, config) as nats:
        url = nats.url.replace("://", "://u:p@")
        async with connected(url) as connection:
            assert await connection.is_open_to_anybody("ns.check") == is_open
            assert connection.connected
