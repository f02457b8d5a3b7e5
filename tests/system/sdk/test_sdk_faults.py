"""No library loses, repeats or reorders a message while servers are killed, frozen or restarted.

Each fixture takes all languages through one fault, and its test reports the outcome for one of them.
"""

import os
import signal
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
from deploy_tools import program
from harness import freeze
from ports import free_port
from proxies import HAPROXY, NGINX, documented, fix_ports, running
from sdk_pipelines import FullPipeline, Pipeline, Relays, Together, partition_led_by, wait_in_sync
from servers import SLOW_FAILOVER, Servers


@pytest.fixture(name="servers", scope="module")
def _servers(tmp_path_factory):
    servers = Servers(tmp_path_factory.mktemp("cluster"), 3, {"cursors.stream.partitions": 1} | SLOW_FAILOVER)
    fix_ports(servers.all)
    with servers:
        yield servers


@contextmanager
def pipelines(languages, servers, directory, addresses, member_delay_ms=0, kind=Pipeline):
    """Start the drivers. Each subscription reads a partition that the first server leads, if there is one."""

    def begin(pipeline):
        pipeline.begin(partition_led_by(servers, pipeline.stream, servers[0]), member_delay_ms)

    wait_in_sync(servers)
    api, listed = servers.any_api(), ",".join(addresses)
    with Together(languages, lambda each: kind(each, directory, api, 3, servers=listed)) as together:
        together.each(begin)
        together.each(Pipeline.catch_up)
        together.each(kind.prepare)
        wait_in_sync(servers)
        yield together


@contextmanager
def proxy(kind, servers, relays, directory):
    behind = [
        SimpleNamespace(address=address, config=server.config)
        for server, address in zip(servers.all, relays.addresses, strict=True)
    ]
    with running(documented(kind)[0], free_port(), behind, directory / "proxy") as address:
        yield address


@contextmanager
def killed(server):
    server.kill()
    try:
        yield
    finally:
        server.start()


@contextmanager
def frozen(server):
    freeze(server.pid)
    try:
        yield
    finally:
        os.kill(server.pid, signal.SIGCONT)


def run_through(fault, together, servers, relays, kind=Pipeline):
    """The first server has all calls. It fails with messages in flight, and returns after the drivers end."""
    relays.open_all()
    together.each(kind.send, 1000)
    with fault(servers[0]), servers.client(servers[1]) as api:
        together.each(kind.send)
        together.each(kind.catch_up)
        together.each(kind.send)
        together.each(kind.finish, api)
    return together


def with_several_addresses(fault, languages, servers, directory):
    with Relays(servers.all) as relays:
        relays.routes = {servers[0]: servers[0]}
        with pipelines(languages, servers, directory, relays.addresses[::-1], kind=FullPipeline) as together:
            return run_through(fault, together, servers, relays, FullPipeline)


def behind_a_proxy(kind, fault, languages, servers, directory):
    with Relays(servers.all) as relays, proxy(kind, servers, relays, directory) as address:
        relays.routes = dict.fromkeys(servers.all, servers[0])
        with pipelines(languages, servers, directory, [address]) as together:
            return run_through(fault, together, servers, relays)


@pytest.fixture(name="after_freeze", scope="module")
def _after_freeze(languages, servers, tmp_path_factory):
    return with_several_addresses(frozen, languages, servers, tmp_path_factory.mktemp("freeze"))


def test_library_continues_while_its_server_stays_frozen(language, after_freeze):
    after_freeze.report(language)


@pytest.fixture(name="after_freeze_behind_haproxy", scope="module")
def _after_freeze_behind_haproxy(languages, servers, tmp_path_factory):
    """nginx has no health checks, so it would send a third of the new calls to the frozen server."""
    program("haproxy")
    return behind_a_proxy(HAPROXY, frozen, languages, servers, tmp_path_factory.mktemp("haproxy"))


def test_library_continues_while_its_server_stays_frozen_behind_a_proxy(
    language, after_freeze_behind_haproxy
):
    after_freeze_behind_haproxy.report(language)


@pytest.fixture(name="after_kill_behind_nginx", scope="module")
def _after_kill_behind_nginx(languages, servers, tmp_path_factory):
    program("nginx")
    return behind_a_proxy(NGINX, killed, languages, servers, tmp_path_factory.mktemp("nginx"))


@pytest.mark.exhaustive
def test_library_continues_when_its_server_is_killed_behind_a_proxy(language, after_kill_behind_nginx):
    after_kill_behind_nginx.report(language)


@pytest.fixture(name="after_kill", scope="module")
def _after_kill(languages, servers, tmp_path_factory):
    return with_several_addresses(killed, languages, servers, tmp_path_factory.mktemp("kill"))


def test_library_continues_when_its_server_is_killed(language, after_kill):
    after_kill.report(language)


@pytest.fixture(name="after_rolling_restart", scope="module")
def _after_rolling_restart(languages, servers, tmp_path_factory):
    """The members are slow, so they have uncommitted records when their server stops."""
    directory, addresses = tmp_path_factory.mktemp("restart"), [each.address for each in servers.all]
    with pipelines(languages, servers, directory, addresses, member_delay_ms=10) as together:
        for server in servers.all:
            together.each(Pipeline.send, 300)
            assert server.stop() == 0
            together.each(Pipeline.send)
            server.start()
            together.each(Pipeline.catch_up)
            wait_in_sync(servers)
        together.each(lambda pipeline: pipeline.finish(servers.any_api(), member_may_repeat=False))
    return together


def test_member_repeats_nothing_and_the_rest_continues_in_a_rolling_restart(language, after_rolling_restart):
    after_rolling_restart.report(language)
