"""Two servers never get the same port, although neither listens yet."""

import socket
import subprocess
import sys
from pathlib import Path

import pytest
from ports import PORTS, free_port

# No other test takes these.
OWN = range(PORTS.stop, PORTS.stop + 40)


def test_port_is_given_once():
    ports = OWN[:10]
    assert sorted(free_port(ports) for _ in ports) == list(ports)
    with pytest.raises(AssertionError, match="are taken"):
        free_port(ports)


def test_another_process_gets_other_ports():
    ports = OWN[10:20]
    ours = {free_port(ports) for _ in range(9)}
    program = f"import ports; print(ports.free_port({ports}))"
    theirs = subprocess.check_output([sys.executable, "-c", program], cwd=Path(__file__).parent)
    assert {*ours, int(theirs)} == set(ports)


def test_port_with_a_listener_is_not_given():
    with socket.create_server(("127.0.0.1", OWN[20])):
        assert free_port(OWN[20:22]) == OWN[21]
