"""The commands for keyed streams work through nginx, with TLS, a token and three replicas."""

import pytest
from calls import until
from harness import run_command
from ports import free_port
from proxies import NGINX, documented, fix_ports, running
from secured import Files, all_rules
from servers import NO_FAILOVER, Servers

from liftbridge.client import sync


@pytest.fixture(name="command")
def _command(tmp_path):
    """Runs a command through the proxy, and returns its output."""

    class SecuredServers(Servers):
        def wait_members(self, count):
            with sync.connect(self[0].address, tls=files.context("ann")) as client:
                until(lambda: len(client.metadata().brokers) == count, alive=self.alive)

    def run(line):
        done = run_command(*line.split(), "--server", address, "--tls-ca", ca, "--token-file", str(token))
        assert done.status == 0, done.err
        return done.out.split()

    files, port, token = Files(tmp_path / "files"), free_port(), tmp_path / "token"
    ca = str(files.directory / "ca.pem")
    files.write_policy(*all_rules("ann", "carts", "copy"))
    token.touch(mode=0o600)
    token.write_text(files.add_token("ann"))
    settings = files.config(
        tls_client_authz_tokens=str(files.tokens),
        clustering_tls_ca=ca,
        external_addresses=f"*=127.0.0.1:{port}",
    )
    servers = SecuredServers(tmp_path, 3, settings | NO_FAILOVER)
    fix_ports(servers.all)
    config, tls = documented(NGINX)
    tls = tls.replace("/etc/nginx/tls", str(files.directory)).replace("logs.example.org", "localhost")
    config = config.replace("listen 9292 http2;", tls).replace("grpc://", "grpcs://")
    with servers, running(config, port, servers.all, tmp_path / "proxy") as address:
        yield run


def test_stream_becomes_keyed_and_is_copied_and_read_in_ranges(command):
    command("stream create carts --partitions 3 --replication-factor 3")
    command("publish --stream carts 0 --key ann --partitioner key --ack all")
    command("stream edit carts --keyed")
    command("append carts ann 1 2 3 --after 0")
    command("stream copy carts copy --partitions 5")
    for stream in "carts", "copy":
        assert command(f"history {stream} ann --raw --from 1 --count 2") == ["1", "2"]
        assert command(f"history {stream} ann --raw --reverse --count 2") == ["3", "2"]


def test_key_expires(command):
    command("stream create carts --keyed --compact-enabled --compact-tombstones --replication-factor 3")
    for key, ttl in ("ann", "1h"), ("bob", "1s"):
        command(f"publish --stream carts {key} --key {key} --header Nats-TTL={ttl} --ack all")
    until(lambda: command("subscribe carts --from latest-per-key --until-end --raw") == ["ann"])
