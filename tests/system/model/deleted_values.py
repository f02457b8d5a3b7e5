"""The step of the model test that deletes, expires and erases keys, in a stream of its own."""

import random

import trio
from chaos.changing_values import CHANGES, ChangingValues
from s3_server import BUCKET

from liftbridge.client import connect


def change_values(site, name, seed):
    """Compare the stream, a full and an incremental backup, and a promoted mirror with the model."""
    chance = random.Random(seed)
    values = ChangingValues(name, chance)
    targets = {"full": site.server.directory / f"{name}.backup", "incremental": f"s3://{BUCKET}/{name}"}

    def call(where, method, *arguments):
        async def connected():
            async with connect(where.server.address) as client:
                await method(client, *arguments)

        trio.run(connected)

    call(site, values.create, 1)
    site.other.command("mirror", "create", name, "--from", site.name)
    for _ in range(2):
        site.command("backup", name, "--no-encryption", "-o", targets["incremental"])
        for change in chance.sample(CHANGES, len(CHANGES)):
            call(site, values.step, change)
    call(site.other, values.check_mirror, name)
    call(site, values.check, name)
    for kind, target in targets.items():
        site.command("backup", name, "--no-encryption", "-o", target)
        site.other.command("restore", target, "--as", f"{name}-{kind}", "--subject", f"{name}-{kind}.*")
        call(site.other, values.check, f"{name}-{kind}")
    trio.run(values.check_files, [site.server.data_dir, site.other.server.data_dir])
    assert not values.findings, values.findings
    site.client.delete_stream(name)
    for copy in name, *(f"{name}-{kind}" for kind in targets):
        site.other.client.delete_stream(copy)
