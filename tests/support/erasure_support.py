"""Finds the bytes of messages in the files of servers, and runs commands about single messages."""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

import trio
from harness import Server, run_command

from liftbridge import client as lc
from liftbridge._log import BatchCodec
from liftbridge.log.encryption_keys import MasterKeyring, key_of
from liftbridge.log.layout import BATCH_MAGIC, HEADER_BLOCK, parse_batch_header, parse_header_block

KEY = {"LIFTBRIDGE_ENCRYPTION_KEY": "0123456789abcdef0123456789abcdef"}
# Runs several commands in one process, which imports the libraries for tables only once.
RUN_COMMANDS = """
import json, sys
from liftbridge.cli.main import main
for sys.argv[1:] in json.loads(sys.argv[1]):
    assert main() == 0, sys.argv
"""


def secret() -> bytes:
    """A value that is nowhere yet."""
    return b"secret-" + os.urandom(12).hex().encode()


def command(server, *words, status=0):
    """Run a command against a server, and check its status."""
    done = run_command(
        *map(str, words), environment={**os.environ, "LIFTBRIDGE_CLIENT_SERVER": server.address}
    )
    assert done.status == status, done.err
    return done


def files_with(where: Server | Path, text: bytes) -> list[Path]:
    """The files that have a text, as it is or in a compressed or encrypted batch."""
    found = []
    for parent, _, names in os.walk(where.data_dir if isinstance(where, Server) else where):
        for path in [Path(parent, name) for name in names]:
            with suppress(FileNotFoundError):  # a server replaces files
                content = path.read_bytes()
                if text in content or any(text in body for body in _opened(path, content)):
                    found.append(path)
    return found


def _opened(path: Path, content: bytes) -> list[bytes]:
    """The records of the compressed and encrypted batches in a file."""
    if not content.startswith(b"LBSEGMNT"):
        return []
    block, bodies, at = content[:HEADER_BLOCK], [], HEADER_BLOCK
    segment, wrapped = parse_header_block(block), key_of(block, path)
    key = None if wrapped is None else MasterKeyring.load(KEY).unwrap(wrapped, path)
    codec = BatchCodec(segment.stream_id, segment.partition, data_key=key)
    while content.startswith(BATCH_MAGIC, at):
        header = parse_batch_header(content[at : at + 100])
        if header.encrypted or header.codec != "none":
            names = "attributes base_offset epoch count last_delta base_timestamp max_timestamp raw_length"
            fields = {name: getattr(header, name) for name in names.split()}
            bodies.append(codec.decode(content[at + 80 : at + header.length], **fields))
        at += header.length
    return bodies


def back_up_here(server: Server, url: str, *streams: str, keep: int | None = None) -> None:
    """Make a backup to a bucket in this process, which saves the start of a command."""
    from liftbridge.backup.objects.pruning import KeepPolicy
    from liftbridge.backup.objects.upload import back_up
    from liftbridge.cli.common.output import TerminalReporter

    async def run() -> None:
        async with lc.connect(server.address) as client:
            policy = None if keep is None else KeepPolicy(keep)
            reporter = TerminalReporter(lambda _: None)
            await back_up(url, client, streams, reporter, full=False, keep=policy, deletions=True)

    trio.run(run)
