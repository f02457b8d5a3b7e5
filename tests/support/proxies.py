"""Runs nginx and HAProxy with the configurations of docs/operations/proxies.md, in front of servers on
loopback."""

from __future__ import annotations

import contextlib
import re
import socket
import subprocess
from collections.abc import Iterator, Sequence
from pathlib import Path

from deploy_tools import program
from harness import Server
from ports import free_port
from waiting import until

PAGE = Path(__file__).parents[2] / "docs" / "operations" / "proxies.md"
TCP, HAPROXY, NGINX = "HAProxy as a TCP balancer", "HAProxy as an HTTP/2 proxy", "nginx"


def documented(heading: str) -> list[str]:
    """The code blocks of a section of the page."""
    section = PAGE.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)


def fix_ports(servers: Sequence[Server]) -> None:
    """Give servers that have not started a port for health checks, and ports that survive a restart."""
    for server in servers:
        server.config["listen"] = f"127.0.0.1:{free_port()}"
        server.config["http.listen"] = f"127.0.0.1:{free_port()}"


@contextlib.contextmanager
def running(config: str, port: int, servers: Sequence[Server], directory: Path) -> Iterator[str]:
    """Run a proxy on a port, with these servers in place of the documented ones. Yields its address."""
    address = f"127.0.0.1:{port}"
    config = re.sub(r"(bind :|listen )9292", lambda found: found[1].rstrip(":") + address, config)
    for number in (1, 2, 3):
        server = servers[(number - 1) % len(servers)]
        health = server.config["http.listen"].rpartition(":")[2]
        config = config.replace(
            f"10.0.0.{number}:9292 check port 9300", f"{server.address} check port {health}"
        )
        config = config.replace(f"10.0.0.{number}:9292", server.address)
    assert "10.0.0." not in config
    with started(config, port, directory):
        yield address


@contextlib.contextmanager
def started(config: str, port: int, directory: Path) -> Iterator[None]:
    """Run nginx or HAProxy with a configuration that listens on this port."""
    directory.mkdir(parents=True, exist_ok=True)
    file, log = directory / "proxy.conf", directory / "proxy.log"
    if config.startswith("events"):
        # Keep nginx out of the system's directories, and in one process.
        kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
        paths = "".join(f"{kind}_temp_path {directory / kind}; " for kind in kinds)
        config = config.replace("http {", f"http {{ access_log off; {paths}", 1)
        own = f"daemon off; master_process off; pid {directory / 'pid'}; error_log stderr;"
        command = [program("nginx"), "-e", "stderr", "-p", str(directory), "-g", own, "-c", str(file)]
    else:
        command = [program("haproxy"), "-db", "-f", str(file)]
    file.write_text(config)
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:

        def listens() -> bool:
            assert process.poll() is None, log.read_text()
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        try:
            until(listens)
            yield
        finally:
            process.kill()
