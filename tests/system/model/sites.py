"""The real side of the model test: two single servers that may mirror each other, and an S3 server.

The servers have different defaults and master keys, so a setting that a copy does not carry over shows up as
a difference. Commands run in this process, which saves the start of a Python for each.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import json
import os
import tempfile
from datetime import timedelta
from unittest import mock

from harness import Server
from mirroring import write_sources
from ports import free_port
from s3_server import S3

from liftbridge.cli.commands import module_of
from liftbridge.client import Options, sync

# Seconds after which a call or a wait has failed. Only failing runs wait so long.
TIMEOUT = 45.0

DEFAULTS = {
    "east": {
        "retention_max_age": timedelta(0),
        "retention_max_bytes": 0,
        "dedup_window": timedelta(hours=1),
        "compression": "none",
        "encryption": True,
    },
    "west": {
        "retention_max_age": timedelta(days=3),
        "retention_max_bytes": 1 << 30,
        "dedup_window": timedelta(hours=2),
        "compression": "lz4",
        "encryption": False,
    },
}


@contextlib.contextmanager
def _captured(descriptor):
    """Commands write to file descriptors, and not to `sys.stdout`."""
    saved = os.dup(descriptor)
    with tempfile.TemporaryFile("w+", encoding="utf-8") as file:
        os.dup2(file.fileno(), descriptor)
        try:
            yield file
        finally:
            os.dup2(saved, descriptor)
            os.close(saved)


def _text_of(file):
    file.seek(0)
    return file.read()


class Site:
    """A cluster of one server, with a client."""

    other: Site

    def __init__(self, directory, name, port, sources):
        self.name = name
        self.defaults = DEFAULTS[name]
        config = {"listen": f"127.0.0.1:{port}", "cursors.stream.partitions": 1, **sources}
        config["streams.compact.min.dirty.percent"] = 0
        for setting, value in self.defaults.items():
            text = f"{value.total_seconds():.0f}s" if isinstance(value, timedelta) else value
            config[f"streams.{setting.replace('_', '.')}"] = text
        self.server = Server(directory / name, config, environment={"LIFTBRIDGE_ENCRYPTION_KEY": name * 8})
        self.client = None
        self._lines_checked = 0

    def start(self):
        self.server.start()
        options = Options(timeout=TIMEOUT, ack_timeout=TIMEOUT, retry_timeout=TIMEOUT)
        self.client = sync.connect(self.server.address, options=options)

    def stop(self, *, kill):
        self.client.close()
        if kill:
            self.server.kill()
        else:
            assert self.server.stop() == 0

    def close(self):
        if self.client is not None:
            self.client.close()
        self.server.close()
        self.server.directory.mkdir(parents=True, exist_ok=True)
        (self.server.directory / "server.log").write_text(self.server.log)

    def command(self, name, *words):
        """Run `liftbridge NAME WORDS --json` against this server. Returns the last object that it prints."""
        words = [*map(str, words), "--json", "--server", self.server.address, "--timeout", str(TIMEOUT)]
        options = importlib.import_module(module_of(name)).parser().parse_args(words)
        with _captured(1) as out, _captured(2) as err, contextlib.redirect_stderr(err):
            status = options.run(options)
            printed, errors = _text_of(out), _text_of(err)
        gc.unfreeze()  # a command expects its process to exit
        assert status == 0, f"liftbridge {name} exits with {status}: {errors}arguments: {' '.join(words)}"
        return json.loads((printed.splitlines() or ["{}"])[-1])

    def check_log(self):
        lines = self.server.lines[self._lines_checked :]
        self._lines_checked += len(lines)
        assert not any("Traceback" in line for line in lines), f"{self.name} logged:\n{''.join(lines)}"

    def delete_streams(self, keep=None):
        for name in sorted(self.client.metadata().streams):
            if not name.startswith("__") and name not in (keep, f"{keep}.dead"):
                with contextlib.suppress(sync.NotFoundError):  # dead letters may go with their stream
                    self.client.delete_stream(name)


@contextlib.contextmanager
def two_sites(directory):
    """Yields the sites by name. Commands reach the S3 server during the block."""
    directory.mkdir(parents=True, exist_ok=True)
    ports = {name: free_port() for name in DEFAULTS}
    addresses = {name: {"servers": [f"127.0.0.1:{port}"]} for name, port in ports.items()}
    sources = write_sources(directory / "sources.yaml", **addresses)
    east, west = (Site(directory, name, port, sources) for name, port in ports.items())
    east.other, west.other = west, east
    with contextlib.ExitStack() as stack:
        storage = stack.enter_context(S3())
        kept = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("AWS_", "LIFTBRIDGE_CLIENT"))
        }
        variables = {**kept, **storage.variables, "NO_PROXY": "127.0.0.1"}
        stack.enter_context(mock.patch.dict(os.environ, variables, clear=True))
        for site in (east, west):
            stack.callback(site.close)
            site.start()
        yield {"east": east, "west": west}
