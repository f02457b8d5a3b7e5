"""A server warns if its embedded NATS server is configured so that other machines can publish there.

It runs in a network of its own, which nobody can reach. An address beside the loopback's makes it look open.
"""

import shutil
import subprocess

import pytest
from harness import Server

IN_A_NETWORK = (
    "unshare",
    "--map-root-user",
    "--net",
    "sh",
    "-c",
    'ip link set lo up && ip address add 192.0.2.1/32 dev lo && exec "$@"',
    "sh",
)
# The same in a process that is running. The server does not start if any step fails.
ENTER_A_NETWORK = """
import ctypes, os, pathlib, subprocess
CLONE_NEWUSER, CLONE_NEWNET = 0x10000000, 0x40000000
maps = {"setgroups": "deny", "uid_map": f"0 {os.geteuid()} 1", "gid_map": f"0 {os.getegid()} 1"}
if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWUSER | CLONE_NEWNET):
    raise OSError(ctypes.get_errno(), "unshare")
for name, text in maps.items():
    pathlib.Path("/proc/self", name).write_text(text)
subprocess.run("ip link set lo up && ip address add 192.0.2.1/32 dev lo", shell=True, check=True)
"""
WARNING = "other machines can reach the embedded NATS server, and anybody may publish there"


@pytest.fixture(scope="module", autouse=True)
def _networks():
    if not shutil.which("unshare") or not shutil.which("ip"):
        pytest.skip("there is no unshare or ip: apt install util-linux iproute2")
    if subprocess.run([*IN_A_NETWORK, "true"], capture_output=True, check=False).returncode:
        pytest.skip("this user may not create a network namespace")


@pytest.mark.parametrize(
    ("nats", "warned"),
    [
        ("host: 0.0.0.0", True),
        ("host: 127.0.0.1", False),
        ("", False),
        ("host: 0.0.0.0\nauthorization: { user: u, password: p }", False),
    ],
    ids=["open", "loopback", "default", "login"],
)
def test_embedded_nats_open_to_other_machines_causes_a_warning(tmp_path, nats, warned):
    file = tmp_path / "exposed.conf"
    file.write_text(f"port: -1\n{nats}\n")
    config = {"nats.embedded.config": str(file)}
    if "user" in nats:
        config |= {"nats.user": "u", "nats.password": "p"}
    with Server(tmp_path / "server", config, embedded=False, prepare=ENTER_A_NETWORK) as server:
        if warned:
            server.wait_log(WARNING)
        assert server.stop() == 0
        server.wait_log("stopped")
        assert (WARNING in server.log) == warned
        assert f"listens on nats://{'0.0.0.0' if '0.0.0.0' in nats else '127.0.0.1'}:" in server.log
