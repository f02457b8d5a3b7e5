"""If other machines can publish on the embedded NATS server, a server warns or, with logins, does not start.

It runs in a network of its own, which nobody can reach. An address beside the loopback's makes it look open.
"""

import shutil
import subprocess
from contextlib import closing

import pytest
from harness import Server
from secured import Files, all_rules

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


def authorizing_server(tmp_path, nats):
    """Return a server that requires a login for gRPC, and has the given NATS file."""
    files = Files(tmp_path / "files")
    files.write_policy(*all_rules("admin", "s"))
    file = tmp_path / "exposed.conf"
    file.write_text(f"port: -1\n{nats}\n")
    config = files.config() | {"nats.embedded.config": str(file)}
    if "token" in nats:
        config["nats.token"] = "secret"
    return Server(tmp_path / "server", config, embedded=False, prepare=ENTER_A_NETWORK)


@pytest.mark.parametrize(
    "nats", ["host: 0.0.0.0", "websocket { host: 0.0.0.0, port: 8080, no_tls: true }"], ids=["open", "block"]
)
def test_nats_file_that_bypasses_the_login_of_grpc_is_refused(tmp_path, nats):
    with closing(authorizing_server(tmp_path, nats)) as server:
        server.spawn()
        assert server.wait_end() != 0
        server.wait_log("listens on 0.0.0.0 and asks for no login")


@pytest.mark.parametrize(
    "nats",
    [
        "host: 127.0.0.1",
        "host: 0.0.0.0\nauthorization { token: secret }",
        "host: 0.0.0.0\nauthorization { users: [{user: guest}] }\nno_auth_user: guest",
    ],
    ids=["loopback", "login", "guests"],
)
def test_nats_file_that_is_closed_or_names_its_guests_is_accepted(tmp_path, nats):
    with authorizing_server(tmp_path, nats) as server:
        assert server.stop() == 0
