"""What the clients need: a server, an environment with an old protobuf, gufo's tests, and a program in Go."""

import client_builds
import pytest
from harness import Server


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("clients")) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def api(server):
    return server.api()


@pytest.fixture(scope="session")
def python_liftbridge():
    return client_builds.python_liftbridge()


@pytest.fixture(scope="session")
def gufo_tests():
    return client_builds.gufo_tests()


@pytest.fixture(scope="session")
def nats_go():
    return client_builds.nats_go()
