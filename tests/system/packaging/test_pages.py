"""Commands and configurations in the documentation work.

The Python examples run in tests/client/test_client_docs.py.
"""

from __future__ import annotations

import os
import re
import uuid
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import yaml
from harness import Server
from log_helpers import Record, batch, segments
from pages import Block, Reader, blocks
from rounds import soak
from secured import Files, all_rules
from starter import AVAILABLE

from liftbridge.broker.config import load
from liftbridge.client import NotFoundError, Outgoing, PermissionDeniedError, sync
from liftbridge.log import Log, LogOptions

ROOT = Path(__file__).parents[3]
PAGES = [
    "README.md",
    "docs/guides/command-line.md",
    "docs/guides/consume.md",
    "docs/guides/keyed-streams.md",
    "docs/guides/publish.md",
    "docs/operations/log-files.md",
    "docs/operations/security.md",
    "docs/operations/streams.md",
]
MASTER_KEY = "0123456789abcdef"
LOG = uuid.UUID("b39da94b-0b14-4e3e-8e17-672b17cd2319")  # in docs/operations/log-files.md

pytestmark = pytest.mark.skipif(not AVAILABLE, reason="commands are forks")


@pytest.fixture
def server(tmp_path):
    config = {"cursors.stream.partitions": 1, "activity.stream.enabled": True}
    environment = {"LIFTBRIDGE_ENCRYPTION_KEY": MASTER_KEY}
    with Server(tmp_path / "server", config, environment=environment) as running:
        yield running


@pytest.fixture
def client(server):
    with sync.connect(server.address) as connected:
        yield connected


@pytest.fixture
def reader(tmp_path, server, client):
    """A user with access to the server of the page."""
    home = tmp_path / "home"
    nats = tmp_path / "nats.conf"
    nats.write_text("host: 127.0.0.1\nport: -1\n")
    replaced = {
        ".venv/bin/liftbridge": "liftbridge",
        "liftbridge dev": "liftbridge dev --port 0 --nats-port 0 --without-console",
        "--embedded-nats ": f"--embedded-nats-config {nats} ",
        "nats://nats-1:4222,nats://nats-2:4222": server.nats_url,
        "/var/lib/liftbridge": str(home / "lib"),
        "/etc/liftbridge": str(home / "work"),
        # The servers of a context have no TLS here.
        "logs-1:9292,logs-2:9292 --tls-ca ca.pem --tls-cert me.pem --tls-key me.key": server.address,
        "logs-1:9292": server.address,
        "127.0.0.1:9292": server.address,
        "restore orders.backup": "restore orders.backup --as restored",
        "IP:10.0.0.1": "IP:127.0.0.1",
        "rsa:3072": soak("ec -pkeyopt ec_paramgen_curve:P-256", "rsa:3072"),  # RSA keys take long
        "--signal reload": f"--signal reload={server.nats_pid}",
    }
    variables = {
        "LIFTBRIDGE_CLIENT_SERVER": server.address,
        "LIFTBRIDGE_LISTEN": "127.0.0.1:0",
        "LIFTBRIDGE_CLUSTERING_NAMESPACE": "page",  # for the servers that the page starts
    }

    def publish():
        with suppress(NotFoundError):  # the command reads another stream
            client.publish("orders", b"one more", key=b"customer-7", headers={"trace": b"abc"})

    with ExitStack() as secured:

        def prepared(words):
            """For the server that the certificates of docs/operations/security.md are for."""
            name = "logs-1.example.org:9292"
            if name in words:
                config = yaml.safe_load((home / "work" / "liftbridge.yaml").read_text())
                with_tls = secured.enter_context(Server(tmp_path / "secured", config))
                words = [with_tls.address if word == name else word for word in words]
            return words

        with Reader(home, replaced, variables, publish, prepared) as ready:
            yield ready


def make_orders(client):
    """The streams that the examples are about, with messages and the position of a group."""
    missing = {"orders", "copy"}.difference(client.metadata().streams)
    for name in sorted(missing):
        client.create_stream(name, f"shop.{name}.*", partitions=3)
    with client.publisher("orders") as publisher:
        publisher.send_batch(
            Outgoing(b"one", b"customer-7", partition=0) for _ in range(1100 if "orders" in missing else 10)
        )
    client.set_cursor("__group:billing", "orders", 0, 1000)


def make_damaged_log(data):
    """A data directory with three messages, of which the second is damaged."""
    directory = data / "streams" / str(LOG) / "0"
    log = Log.open(directory, stream_id=LOG, partition=0, options=LogOptions())
    sizes = []
    for number in range(3):
        log.writer.append(
            batch([Record(b"order %d" % (number + 1), 1_797_778_590_000_000_000, subject=b"orders")]),
            epoch=14,
        )
        log.writer.sync()
        sizes.append(segments(directory)[0].stat().st_size)
    log.close()
    with segments(directory)[0].open("r+b") as file:
        file.seek(sizes[1] - 1)
        last = file.read(1)
        file.seek(sizes[1] - 1)
        file.write(bytes([last[0] ^ 1]))


def check_quick_start(reader, printed, shown):
    """Run the commands printed by `make run`. The last one has the output shown in the README."""
    commands = [
        line.strip() for line in printed.text.splitlines() if line.startswith("    .venv/bin/liftbridge")
    ]
    assert len(commands) == 3
    said = reader.run(printed._replace(text="".join(f"$ {command}\n" for command in commands)))
    assert said.splitlines()[-1] == shown.text.splitlines()[-1]


@pytest.mark.soak
@pytest.mark.parametrize("page", PAGES)
def test_documented_commands_work(page, reader, client):
    found = [block for block in blocks(ROOT / page) if not block.excuse]
    folder = reader.folder
    (folder / "orders.txt").write_text("customer-7:one\ncustomer-8:two\n")
    if page == "README.md":
        check_quick_start(reader, *list(blocks(ROOT / page))[:2])
    if page == "docs/operations/log-files.md":
        make_damaged_log(folder / "data")
    if configurations := [block for block in found if block.kind == "yaml"]:
        (folder / "liftbridge.yaml").write_text(reader.adapted(configurations[0].text))
    for block in found:
        if block.kind == "console":
            if "stream create orders" in block.script:
                with suppress(NotFoundError):
                    client.delete_stream("orders")
            else:
                make_orders(client)
            reader.run(block)


def test_program_of_the_readme_publishes_and_reads(server, capsys):
    (program,) = (block for block in blocks(ROOT / "README.md") if block.kind == "python")
    exec(program.text.replace("127.0.0.1:9292", server.address), {})
    assert capsys.readouterr().out == "0 apple\n1 pear\n2 plum\n"


def test_commands_in_the_migration_table_work(reader, client):
    page = (ROOT / "docs" / "migrating.md").read_text(encoding="utf-8")
    rows = page.partition("## The same tasks with other commands")[2].split("\n| ")[2:]
    commands = [re.split(r" (?<!\\)\| ", row)[1].strip("`").replace("\\|", "|") for row in rows]
    assert len(commands) >= 30
    (reader.folder / "orders.txt").write_text("customer-7:one\ncustomer-8:two\n")
    for command in commands:
        make_orders(client)
        reader.run(Block(0, "console", f"$ liftbridge {command}", ""))


def test_policy_of_the_migration_page_lets_a_client_read_but_not_publish(tmp_path):
    (policy,) = (block for block in blocks(ROOT / "docs" / "migrating.md") if block.kind == "csv")
    files = Files(tmp_path)
    files.write_policy(*policy.text.splitlines(), *all_rules("admin", "orders"))
    config = files.config()
    del config["tls.client.authz.model"]  # the page shows none
    with Server(tmp_path / "server", config) as server:
        with sync.connect(server.address, tls=files.context("admin")) as admin:
            admin.create_stream("orders")
            admin.publish("orders", b"one")
        with sync.connect(server.address, tls=files.context("billing")) as billing:
            with billing.subscribe("orders", start="earliest", stop="latest") as messages:
                assert [message.value for message in messages] == [b"one"]
            with pytest.raises(PermissionDeniedError):
                billing.publish("orders", b"two")


@pytest.mark.parametrize("page", PAGES)
def test_documented_configurations_load(tmp_path, page):
    """The server accepts the YAML of the pages."""
    for number, block in enumerate(blocks(ROOT / page)):
        if block.kind == "yaml":
            (tmp_path / "cluster-secret").write_text("a secret of a cluster\n")
            (tmp_path / "cluster-secret-2").write_text("the next secret of a cluster\n")
            file = tmp_path / f"{number}.yaml"
            file.write_text(block.text.replace("/etc/liftbridge", str(tmp_path)))
            load(str(file), {}, {name: text for name, text in os.environ.items() if "LIFTBRIDGE" not in name})


def written_blocks(page):
    """The blocks of a page, except those that docs/generate.py copies from the programs in examples/.

    tests/system/clients/test_guides.py runs those programs.
    """
    copied = re.findall(r"(?ms)^<!-- example: \S+ -->$.*?^<!-- end of example -->$", page.read_text("utf-8"))
    return [
        block
        for block in blocks(page)
        if not any(f"{block.kind}\n{block.text}```" in each for each in copied)
    ]


def test_nearly_all_code_blocks_are_run():
    found = [block for page in PAGES for block in written_blocks(ROOT / page)]
    assert len([block for block in found if block.excuse]) <= 5
    # Those without a language are output.
    run = {"console", "python", "py", "yaml", ""}
    assert [block for block in found if block.kind not in run and not block.excuse] == []
