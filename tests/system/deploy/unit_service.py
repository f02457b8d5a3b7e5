"""Starts the service of the Debian package without systemd: `unit_service.py [LISTEN [NATS]]`.

The administrator writes LISTEN for `listen`, and NATS for `host` in the file of NATS. The service
has the user, files, capabilities, socket families and memory rules of its unit. It has to report
that it is ready, to answer where it listens, to do what writes further files, and to end with 0. Its
ports are those of the package, so it needs a network of its own.
"""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from pods import INIT, PROGRAMS, SYSTEM_FILES, ip, other_user
from waiting import until

DEB = Path(__file__).parents[3] / "deploy" / "deb"
FAMILIES = {"AF_UNIX": 1, "AF_INET": 2, "AF_INET6": 10, "AF_NETLINK": 16}
SECONDS = 60


def settings():
    """The settings of the unit that are given once."""
    text = (DEB / "debian" / "liftbridge.service").read_text()
    return dict(re.findall(r"^(\w+)=(.*)$", text, re.MULTILINE))


def write_files(directory, listen, nats):
    """What the installation and the administrator have in /etc/liftbridge."""
    directory.mkdir()
    server = (DEB / "files" / "liftbridge.yaml").read_text()
    (directory / "liftbridge.yaml").write_text(re.sub(r"(?m)^listen: .*$", f"listen: {listen}", server))
    (directory / "nats-server.conf").write_text(
        re.sub(r"(?m)^host: .*$", f"host: {nats}", (DEB / "files" / "nats-server.conf").read_text())
    )
    (directory / "cluster-secret").write_text("0123456789abcdef0123456789abcdef")


def use(address):
    """Searches, erasures and dead letters write files that a start does not."""
    from liftbridge.client import sync  # slow to import, and not needed if the service fails to start

    with sync.connect(address) as client:
        client.create_stream("jobs", segment_max_bytes=200_000)
        for number in range(8):
            client.publish("jobs", bytes(90_000), key=b"%d" % number)
        assert client.latest("jobs", key=b"0").offset == 0
        client.cluster.delete_message("jobs", 0)
        assert client.latest("jobs", key=b"0") is None
        with client.queue("jobs", group="workers") as jobs:
            next(iter(jobs)).reject("on trial")
            until(lambda: client.cluster.queues("jobs", "workers")[0].dead == 1, SECONDS)


def is_ready(reports):
    with contextlib.suppress(BlockingIOError):
        return b"READY=1" in reports.recv(4096).split(b"\n")
    return False


def main(listen="127.0.0.1:9292", nats="127.0.0.1"):
    ip("link", "set", "lo", "up")
    unit = settings()
    with tempfile.TemporaryDirectory() as name, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as reports:
        directory = Path(name)
        directory.chmod(0o755)
        write_files(directory / "etc", listen, nats)
        for place in ("state", "tmp", "root"):
            (directory / place).mkdir()
        (directory / "hosts").write_text("127.0.0.1 localhost\n::1 localhost\n")
        reports.bind("\0liftbridge-reports")
        reports.setblocking(False)
        program, *arguments = unit["ExecStart"].split()
        families = unit.get("RestrictAddressFamilies")
        plan = {
            "root": str(directory / "root"),
            "mounts": [
                {"source": str(directory / source), "part": "", "target": target, "writable": writable}
                for source, target, writable in (
                    ("etc", "/etc/liftbridge", False),
                    ("state", "/var/lib/liftbridge", True),
                    ("tmp", "/tmp", True),
                )
            ],
            "hosts": str(directory / "hosts"),
            "hostname": "machine",
            "system": SYSTEM_FILES,
            "user": other_user(10002),
            "umask": int(unit["UMask"], 8),
            "families": families and [FAMILIES[each] for each in families.split()],
            "command": [str(PROGRAMS / Path(program).name), *arguments],
            "environ": {"PATH": "/usr/bin:/bin", "NOTIFY_SOCKET": "@liftbridge-reports"},
        }
        service = subprocess.Popen(
            ["unshare", "--mount", "--uts", sys.executable, INIT], stdin=subprocess.PIPE
        )
        try:
            service.stdin.write(json.dumps(plan).encode())
            service.stdin.close()
            until(lambda: is_ready(reports), SECONDS, alive=lambda: service.poll() is None)
            port = int(listen.rpartition(":")[2])
            hosts = ("127.0.0.1", "::1") if listen.startswith(":") else ("127.0.0.1",)
            for host in hosts:
                socket.create_connection((host, port), timeout=SECONDS).close()
            use(f"127.0.0.1:{port}")
            os.kill(service.pid, signal.SIGTERM)
            assert service.wait(SECONDS) == 0
        finally:
            with contextlib.suppress(ProcessLookupError):
                service.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])
