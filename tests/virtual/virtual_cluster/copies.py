"""Copies a stream with the export and the restore that backups use."""

from contextlib import nullcontext

from liftbridge.backup import copy
from liftbridge.backup.plan import RestoreOptions
from virtual_cluster.world import world


class _LoggingReporter:
    def note(self, text):
        world.log(text, "backup")

    def progress(self, total, label):
        return nullcontext(lambda _: None)


async def copy_stream(client, name, new_name):
    options = RestoreOptions(name=new_name, subjects=[new_name], what="copy")
    await copy.copy_stream(client, name, client, options, _LoggingReporter(), 30)
