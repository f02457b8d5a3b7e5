"""The short test of each released wheel: every extension, compiled dependency and program works.

It needs only pytest and this folder (`[tool.cibuildwheel]` in pyproject.toml).
"""

import importlib
import os
import subprocess
import sysconfig
from importlib import metadata, resources
from pathlib import Path

import pytest

from liftbridge.cli.commands import COMMANDS, module_of
from liftbridge.client.sync import connect
from liftbridge.testing import Server

SCRIPTS = Path(sysconfig.get_path("scripts"))
VALUES = [b'{"number": %d, "text": "%s"}' % (number, b"text " * 100) for number in range(50)]


def run(program, *arguments):
    return subprocess.run(
        [SCRIPTS / program, *arguments], stdout=subprocess.PIPE, check=True, timeout=100
    ).stdout


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with Server(tmp_path_factory.mktemp("server"), {"streams.sync.policy": "always"}) as server:
        yield server.address


@pytest.mark.parametrize("compression", ["none", "lz4", "zstd"])
def test_messages_are_stored_and_read(address, compression):
    with connect(address) as client:
        client.create_stream(compression, compression=compression)
        with client.publisher(compression) as publisher:
            for value in VALUES:
                publisher.send(value)
        assert client.table(compression, value="json").__arrow_c_stream__() is not None
    printed = run(
        "liftbridge", "subscribe", compression, "--until-end", "--format", "%s\\n", "--server", address
    )
    assert printed.splitlines() == VALUES


def test_compiled_dependencies_work():
    from cryptography.hazmat.primitives.ciphers.aead import AESGCM

    cipher, nonce = AESGCM(os.urandom(32)), os.urandom(12)
    assert cipher.decrypt(nonce, cipher.encrypt(nonce, b"text", None), None) == b"text"
    importlib.import_module("nkeys")


def test_programs_and_their_files_are_installed():
    for module in (*map(module_of, COMMANDS), "liftbridge.bench._load", "liftbridge.console.serving"):
        importlib.import_module(module)
    assert b"usage" in run("liftbridge-bench", "--help")
    assert resources.files("liftbridge.console").joinpath("static/vendor/preact.js").is_file()
    assert metadata.entry_points(group="pytest11", name="pytest_liftbridge")
