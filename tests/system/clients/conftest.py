"""What the clients need: a server, an environment with an old protobuf, gufo's tests, and a program in Go."""

import hashlib
import os
import shutil
import subprocess
import sys
import tarfile
import venv
from importlib.metadata import version
from pathlib import Path

import pytest
from build_cache import cached
from harness import Server

# python-liftbridge's generated code works with protobuf below 4 only, and it asks pkg_resources for its
# version, which setuptools 81 no longer has.
REQUIREMENTS = ("python-liftbridge==0.0.7", "protobuf<4", "grpcio<2", "setuptools<81")
INSTALL_SECONDS = 540


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("clients")) as running:
        yield running
        assert "Traceback" not in running.log


@pytest.fixture(scope="module")
def api(server):
    return server.api()


def pip(python, *arguments):
    command = [python, "-m", "pip", "--quiet", "--disable-pip-version-check", *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=INSTALL_SECONDS)
    assert done.returncode == 0, (
        f"pip could not fetch a client, which the first run does over the "
        f"network:\n{done.stdout}{done.stderr}"
    )


@pytest.fixture(scope="session")
def python_liftbridge():
    """The interpreter of an environment with python-liftbridge; made at the first run and kept."""

    def install(target):
        venv.create(target / "venv", clear=True, with_pip=True)
        pip(target / "venv" / "bin" / "python", "install", *REQUIREMENTS)

    digest = hashlib.sha256(repr((sys.version, sys.base_prefix, REQUIREMENTS)).encode()).hexdigest()[:12]
    return cached(f"python-liftbridge-{digest}", install) / "venv" / "bin" / "python"


@pytest.fixture(scope="session")
def gufo_tests():
    """The tests of the installed gufo-liftbridge, from its sources; fetched at the first run and kept."""
    name = f"gufo_liftbridge-{version('gufo-liftbridge')}"

    def fetch(target):
        wanted = f"gufo-liftbridge=={version('gufo-liftbridge')}"
        pip(
            sys.executable,
            "download",
            "--no-deps",
            "--no-binary",
            "gufo-liftbridge",
            "--dest",
            target,
            wanted,
        )
        with tarfile.open(target / f"{name}.tar.gz") as archive:
            (target / "test_client.py").write_bytes(
                archive.extractfile(f"{name}/tests/test_client.py").read()
            )

    return cached(name, fetch)


@pytest.fixture(scope="session")
def nats_go():
    """A program with nats.go that publishes to JetStream; built once and kept. Skips the test without Go."""
    if shutil.which("go") is None:
        pytest.skip("go is not installed: apt install golang")
    sources = Path(__file__).parent / "nats_go"

    def build(target):
        done = subprocess.run(
            ["go", "build", "-buildvcs=false", "-o", target / "publisher", "."],
            cwd=sources,
            env=os.environ | {"CGO_ENABLED": "0"},
            capture_output=True,
            text=True,
            timeout=INSTALL_SECONDS,
        )
        assert done.returncode == 0, (
            "Go could not build the program that publishes to JetStream; nats.go is fetched once, "
            f"at the first run, over the network:\n{done.stderr}"
        )

    inputs = [subprocess.check_output(["go", "version"]), *map(Path.read_bytes, sorted(sources.iterdir()))]
    return cached(f"nats-go-{hashlib.sha256(b''.join(inputs)).hexdigest()[:12]}", build) / "publisher"
