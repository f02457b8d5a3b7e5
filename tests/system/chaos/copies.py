"""Copies a stream directly, or through a backup file."""

import io
import logging
from contextlib import nullcontext

from liftbridge.backup import copy
from liftbridge.backup.export import StreamExporter
from liftbridge.backup.file_format import BackupWriter, read_blocks
from liftbridge.backup.plan import RestoreOptions
from liftbridge.backup.restore import StreamRestorer


class _LoggingReporter:
    def note(self, text):
        logging.getLogger("chaos.copies").info("%s", text)

    def progress(self, total, label):
        return nullcontext(lambda _: None)


async def copy_stream(client, name, new_name):
    options = RestoreOptions(name=new_name, subjects=[f"{new_name}.*"], what="copy")
    await copy.copy_stream(client, name, client, options, _LoggingReporter(), 30)


async def back_up_and_restore(client, name, new_name):
    async def write(block):
        writer.write(block)

    async def read():
        return next(blocks, None)

    writer = BackupWriter(file := io.BytesIO())
    export = StreamExporter(client, [name], write, _LoggingReporter())
    await export.run()
    if fault := export.fault(deletions=True):
        raise fault
    writer.end()
    file.seek(0)
    blocks = read_blocks(file, name)
    options = RestoreOptions(name=new_name, subjects=[f"{new_name}.*"])
    await StreamRestorer(options, _LoggingReporter(), client, 30).run(read)
