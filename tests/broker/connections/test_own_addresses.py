"""The addresses that a server announces to clients and other servers."""

import pytest

from liftbridge.broker.connections import own_addresses
from liftbridge.broker.connections.own_addresses import find_own_addresses


@pytest.fixture(autouse=True)
def machine(monkeypatch):
    """A machine with two interfaces, and a name."""
    monkeypatch.setattr(own_addresses, "machine_addresses", lambda: ["127.0.0.1", "10.0.0.5", "192.168.1.5"])
    monkeypatch.setattr(own_addresses, "host_names", lambda: ["broker-5"])


def test_default_addresses_start_with_the_one_used_for_nats():
    found = find_own_addresses(
        bound=("0.0.0.0", 9292), client=None, cluster_host=None, outgoing=["", "127.0.0.1", "192.168.1.5"]
    )
    hosts = ["192.168.1.5", "10.0.0.5", "broker-5", "localhost"]
    assert found.servers == tuple((host, 9292) for host in hosts)
    assert found.client == ("192.168.1.5", 9292)
    assert found.dialled


def test_configured_hosts_come_first():
    found = find_own_addresses(
        bound=("0.0.0.0", 9292), client=("public.example", 9292), cluster_host="inner.example"
    )
    assert found.client == ("public.example", 9292)
    assert found.servers[:3] == (("inner.example", 9292), ("public.example", 9292), ("10.0.0.5", 9292))
    assert found.published[0] == "public.example:9292"
    assert not found.dialled


def test_other_servers_try_the_mapped_port_first_and_then_the_machine():
    found = find_own_addresses(bound=("", 9292), client=("public.example", 443), cluster_host=None)
    assert found.client == ("public.example", 443)
    assert found.servers[:2] == (("public.example", 443), ("10.0.0.5", 9292))


@pytest.mark.parametrize("host", ["inner.example", None])
def test_the_port_for_servers_may_be_mapped_too(host):
    found = find_own_addresses(
        bound=("", 9292), client=("public.example", 443), cluster_host=host, cluster_port=19292
    )
    assert found.servers[0] == (host or "public.example", 19292)


def test_a_server_without_ipv6_announces_no_ipv6(monkeypatch):
    monkeypatch.setattr(own_addresses, "machine_addresses", lambda: ["10.0.0.5", "fd00::5"])
    everywhere = find_own_addresses(bound=("", 9292), client=None, cluster_host=None)
    assert [host for host, _ in everywhere.servers] == ["10.0.0.5", "fd00::5", "broker-5", "localhost"]
    found = find_own_addresses(bound=("0.0.0.0", 9292), client=None, cluster_host=None, outgoing=["fd00::5"])
    assert [host for host, _ in found.servers] == ["10.0.0.5", "broker-5", "localhost"]


def test_server_bound_to_one_address_announces_only_it():
    found = find_own_addresses(bound=("127.0.0.2", 9292), client=None, cluster_host=None)
    assert found.servers == (("127.0.0.2", 9292),)
    assert (found.client, found.dialled) == (("127.0.0.2", 9292), False)


@pytest.mark.parametrize("bound", ["127.0.0.1", "::1", "localhost"])
def test_loopback_address_is_announced_unless_servers_have_their_own(bound):
    public = ("public.example", 443)
    found = find_own_addresses(bound=(bound, 9292), client=public, cluster_host=None)
    assert found.servers == (public, (bound, 9292))
    found = find_own_addresses(bound=(bound, 9292), client=public, cluster_host=None, cluster_port=443)
    assert found.servers == (public,)


def test_addresses_in_the_certificate_come_first(monkeypatch, tmp_path):
    monkeypatch.setattr(own_addresses, "certificate_names", lambda _: {"broker-5", "localhost"})
    found = find_own_addresses(
        bound=("0.0.0.0", 9292), client=None, cluster_host=None, certificate=tmp_path / "cert.pem"
    )
    assert [host for host, _ in found.servers] == ["broker-5", "localhost", "10.0.0.5", "192.168.1.5"]
