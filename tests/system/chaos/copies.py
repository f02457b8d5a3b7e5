"""Copies a stream with the export and the restore that backups use."""

import logging
from contextlib import nullcontext

from liftbridge.backup import copy
from liftbridge.backup.plan import RestoreOptions


class _LoggingReporter:
    def note(self, text):
        logging.getLogger("chaos.copies").info("%s", text)

    def progress(self, total, label):
        return nullcontext(lambda _: None)


async def copy_stream(client, name, new_name):
    options = RestoreOptions(name=new_name, subjects=[f"{new_name}.*"], what="copy")
    await copy.copy_stream(client, name, client, options, _LoggingReporter(), 30)
