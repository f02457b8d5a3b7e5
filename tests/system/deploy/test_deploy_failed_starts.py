"""What systemd gets from a server that fails to start: the priority of the reason, and the exit status."""

import os
import re
import socket
from pathlib import Path

import no_sync
import pytest
from deploy_tools import DEPLOY
from harness import START_SECONDS, start_command

UNIT = (DEPLOY / "deb" / "debian" / "liftbridge.service").read_text()
NO_RESTART = [
    int(each) for each in re.search(r"^RestartPreventExitStatus=(.*)", UNIT, re.MULTILINE)[1].split()
]
AUTHORIZATION = "tls.client.authz: {enabled: true, model: absent.conf, policy: absent.csv, tokens: absent}"


def start(directory, setting, nats="listen: 127.0.0.1:-1"):
    """Run a server whose standard error it takes for the journal. Return its status and its last line."""
    (directory / "nats.conf").write_text(nats)
    (directory / "liftbridge.yaml").write_text(setting)
    with (directory / "journal").open("w") as journal, Path(os.devnull).open("r+") as nothing:
        file = os.fstat(journal.fileno())
        process = start_command(
            ["-c", "liftbridge.yaml", "--nc", "nats.conf"],
            {"JOURNAL_STREAM": f"{file.st_dev}:{file.st_ino}", **no_sync.SWITCH},
            (nothing.fileno(), nothing.fileno(), journal.fileno()),
            directory,
        )
    try:
        status = process.wait(START_SECONDS)
    finally:
        process.kill()
    return status, (directory / "journal").read_text().splitlines()[-1]


@pytest.mark.parametrize(
    ("setting", "reason"),
    [
        ("data.dir: data\nstreams.retention.max.agee: 7d", "agee"),
        (f"data.dir: data\n{AUTHORIZATION}", "absent"),
        ("data.dir: nats.conf/data", "cannot be used"),
        ("data.dir: data\nclustering.server.id: logs.example.org", "dots"),
        ("data.dir: data\nlogging.format: json", "max_payloat"),
    ],
    ids=["key", "authorization", "directory", "server id", "NATS"],
)
def test_a_wrong_configuration_is_an_error_that_prevents_restarts(tmp_path, setting, reason):
    status, line = start(tmp_path, f"listen: 127.0.0.1:0\n{setting}", "listen: 127.0.0.1:-1\nmax_payloat: 1")
    assert line.startswith("<2>") and reason in line
    assert status in NO_RESTART


@pytest.mark.parametrize("wanted_by", ["server", "NATS"])
def test_a_busy_port_is_an_error_that_allows_restarts(tmp_path, wanted_by):
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        own, nats = (port, -1) if wanted_by == "server" else (0, port)
        status, line = start(
            tmp_path, f"data.dir: data\nlisten: 127.0.0.1:{own}", f"listen: 127.0.0.1:{nats}"
        )
    assert line.startswith("<2>") and "already in use" in line
    assert status == 1 and status not in NO_RESTART
