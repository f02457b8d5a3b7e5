"""What an operator hears when a server cannot be reached at the address that it advertises."""

from ports import free_port
from servers import NO_FAILOVER, Servers


def test_server_is_found_where_it_listens_or_its_address_is_named(tmp_path):
    servers, wrong = Servers(tmp_path, 2, NO_FAILOVER), free_port()
    for server in servers.all:
        server.config |= {"host": "127.0.0.1", "port": wrong}
    with servers:
        first, third = servers[0], servers._make(2)
        servers[1].stop()
        first.stop()
        first.config["clustering.port"] = wrong
        first.start()
        third.config["nats.servers"] = servers.nats_urls()
        servers.all.append(third)
        third.spawn()
        third.wait_log(f"s0 does not answer at 127.0.0.1:{wrong}")
        assert "set clustering.host and clustering.port there" in third.log
        first.stop()
        first.grpc_port = first.config["clustering.port"] = free_port()
        first.start()
        third.wait_up()
