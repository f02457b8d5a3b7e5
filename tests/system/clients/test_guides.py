"""The examples that the guides show in Go, Java and TypeScript do what the pages say.

docs/generate.py keeps the pages equal to the programs. tests/client runs the examples in Python.
"""

import json
import re
import subprocess

import client_builds
import pytest
from harness import Server
from waiting import until

from liftbridge.client import NotFoundError, sync

GUIDES = "".join(page.read_text("utf-8") for page in sorted(client_builds.ROOT.glob("docs/guides/*.md")))
EXAMPLES = re.findall(r"(?m)^<!-- example: (\S+) -->$", GUIDES)
TRACEPARENT = b"00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"

# The streams that the examples expect, with their messages. A colon ends the key.
KEYED = {"accounts": ["ann:100", "ann:-30", "ann:5"], "balances": ["ann:[1000, 2]"], "totals": []}
PLAIN = {
    "alarms": ["old", "fire"],
    "bills": ["ann:charge", "ann:refund", "bob:charge"],
    "checkouts": [],
    "clicks": ["ann:home", "ann:cart"],
    "emails": [],
    "invoices": [],
    "letters": ["one", "two"],
    "links": ["/first"],
    "orders.eu": ["tea"],
    "payments": ["ann:5", "ann:7"],
    "readings": ["21.5"],
    "receipts": [],
    "shop": [],
    "tasks": ["sweep"],
}
PRINTED = [
    *["receipt at offset 0"] * 2,
    "reading 21.5",
    "sold kettle",
    "alarm fire",
    *["assigned tasks 0", "task sweep"],
    *["printed one", "printed two"],
    *["fetched /first", "fetched /second"],
    "inserted cart",
    "orders.eu has tea",
    *["sent to ann@example.org", "sent to bob@example.org"],
    *["ann charge", "ann refund", "bob charge"],
]
STORED = {
    "purchases": [b"one", b"two"],
    "receipts": [b"paid"],
    "views": [b"HOME", b"CART"],
    "orders": [b"placed", b"paid", b"shipped"],
    "emails.dead": [b"nobody"],
    "invoices": [b"kettle"],
}


def prepare(client):
    for stream, messages in (PLAIN | KEYED).items():
        client.create_stream(stream, keyed=stream in KEYED)
        for key, _, value in (each.encode().rpartition(b":") for each in messages):
            client.publish(stream, value, key=key)
    client.set_cursor("pager", "alarms", 0, 0)
    client.publish("shop", b"toaster", headers={"region": b"us"})
    client.publish("shop", b"kettle", headers={"region": b"eu"})
    client.publish("checkouts", b"kettle", headers={"traceparent": TRACEPARENT})


def read(client, stream):
    with client.subscribe(stream, start="earliest", stop="latest") as messages:
        return list(messages)


@pytest.mark.timeout(client_builds.BUILD_SECONDS)
@pytest.mark.parametrize("language", client_builds.LANGUAGES)
def test_examples_of_the_guides_print_and_store_their_results(language, tmp_path):
    def printed():
        return output.read_text().split("\n")[:-1]

    def values(stream):
        return [message.value for message in read(client, stream)]

    def eventually(condition):
        until(
            condition,
            120,
            alive=lambda: process.poll() is None,
            retry_on=NotFoundError,
            describe=lambda: output.read_text() + errors.read_text(),
        )

    examples, expected = list(EXAMPLES), list(PRINTED)
    if language == "java":  # its subscriptions have no filter
        examples.remove("filter")
        expected.remove("sold kettle")
    command = client_builds.guides_command(language)
    output, errors = tmp_path / "output", tmp_path / "errors"
    with (
        Server(tmp_path / "server", {"cursors.stream.partitions": 1}) as server,
        sync.connect(server.address) as client,
        output.open("w") as stdout,
        errors.open("w") as stderr,
    ):
        prepare(client)
        with subprocess.Popen([*command, server.address, *examples], stdout=stdout, stderr=stderr) as process:
            try:
                eventually(lambda: "fetched /first" in printed())
                client.publish("links", b"/second")  # it arrives only if the paused partition is resumed
                eventually(lambda: len(printed()) > len(expected))
                eventually(lambda: all(sorted(values(name)) == sorted(STORED[name]) for name in STORED))
                eventually(lambda: len(values("totals")) == len(values("balances")) == 2)
                eventually(lambda: values("locks")[-1:] == [b""])
                eventually(lambda: client.fetch_cursor("pager", "alarms", 0) == 1)
            finally:
                process.kill()

        (purchase,) = (each for each in read(client, "purchases") if each.key == b"customer 7")
        lines = printed()
        assert sorted(lines) == sorted([*expected, f"stored in partition {purchase.partition}"])
        assert lines.index("ann charge") < lines.index("ann refund")
        assert values("orders") == STORED["orders"]
        assert json.loads(values("balances")[-1]) == [1005, 3]
        total = b"12" if language == "java" else b'{"total":12,"counted":{"0":1}}'
        assert values("totals")[-1] == total
        assert read(client, "invoices")[0].headers["traceparent"] == TRACEPARENT
