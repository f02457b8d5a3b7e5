"""What an operator hears when servers or the majority are lost, or a server cannot be reached."""

import json
import urllib.error
import urllib.request

from calls import TIMEOUT
from operating import Operator
from ports import free_port
from servers import NO_FAILOVER, Servers, until


def readiness(port: int) -> tuple[int, dict]:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/readyz", timeout=TIMEOUT) as response:
            return response.status, json.load(response)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


def warnings(server, text: str) -> list[str]:
    return [line for line in server.log.splitlines() if " WARN " in line and text in line]


def test_lost_server_and_lost_majority_are_reported_until_they_return(tmp_path):
    servers, port = Servers(tmp_path, 3), free_port()
    servers[0].config["http.listen"] = f"127.0.0.1:{port}"
    with servers:
        last = servers[0]
        until(lambda: all(each.votes for each in Operator(last).Status().brokers))
        servers.crash(servers[2])
        for server in last, servers[1]:
            until(lambda server=server: warnings(server, "server s2 is down"))
        until(lambda: readiness(port)[0] == 200)

        servers[1].kill()
        until(lambda: warnings(last, "no connection to s1, s2; start s1, s2"))
        status, body = readiness(port)
        assert status == 503
        assert "cannot change metadata" in body["reasons"][0]
        assert [each.cause for each in Operator(last).broker("s0").problems].count("no_controller") == 1

        servers[2].start()
        until(lambda: readiness(port)[0] == 200)
        last.wait_log("server s2 is back")
        assert len(warnings(last, "server s2 is down")) == 1

        # A server that starts without a majority warns, too.
        last.kill()
        servers[2].kill()
        servers[1].spawn()
        until(lambda: warnings(servers[1], "no controller with a majority"))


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
