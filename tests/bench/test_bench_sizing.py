"""`liftbridge-bench` with an application's events, and against running clusters with TLS and tokens."""

import json
import re
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from bench_support import bench, run_of
from granting import granting_server
from harness import Nats, Server, run_command
from secured import MODEL, Files
from servers import NO_FAILOVER, Servers

from liftbridge.bench import events, failures, main, messages, running
from liftbridge.bench.errors import BenchError
from liftbridge.bench.target import PublishWorkload
from liftbridge.client import sync
from liftbridge.protocol.keys import partition_of_key

SMALL = ["--messages", 600, "--repeat", 1]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Servers(tmp_path_factory.mktemp("cluster"), 3, NO_FAILOVER) as servers:
        yield [server.address for server in servers.all]


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    """A server with TLS and a policy, and the directory with its CA and the token files."""
    files = Files(tmp_path_factory.mktemp("secured"))
    files.model.write_text(MODEL.replace("r.obj == p.obj && r.act == p.act", "keyMatch(r.act, p.act)"))
    creating = ("Fetch*", "CreateStream", "RecordSubject")
    files.write_policy(
        "p, sizer, *, *",
        *(f"p, creator, *, {action}" for action in creating),
        *(f"p, writer, *, {action}" for action in (*creating, "Publish", "DeleteStream")),
    )
    for name in ("sizer", "creator", "writer"):
        files.put(name, files.add_token(name))
        (files.directory / name).chmod(0o600)
    config = files.config(**{"tls.client.authz.tokens": str(files.tokens)})
    with Server(files.directory / "server", config) as server:
        yield server, files.directory


def login(secured, name="sizer"):
    server, directory = secured
    return ["--server", server.address, "--tls-ca", directory / "ca.pem", "--token-file", directory / name]


def streams_of(address):
    with sync.connect(address) as client:
        return [name for name in client.metadata().streams if name.startswith("bench-")]


@pytest.mark.parametrize(("count", "keys"), [(1, 5), (100, 7), (100, 1000)])
def test_messages_of_each_partition_are_predicted(count, keys):
    expected = Counter(partition_of_key(messages.key(serial % keys), 4) for serial in range(count))
    load = PublishWorkload(count, 100, partitions=4, keys=keys)
    assert load.messages_by_partition() == [expected[partition] for partition in range(4)]


@pytest.mark.parametrize(
    ("named", "more"), [(3, ["--ack-policy", "all"]), (1, ["--rate", 20_000]), (3, ["--keys", 2])]
)
def test_each_subscriber_gets_the_events_of_all_partitions(tmp_path, cluster, named, more):
    arguments = ["--partitions", 6, "--replicas", 3, "--publishers", 4, "--subscribers", 2, *more]
    result, run = run_of(tmp_path, "mixed", *SMALL, "--server", ",".join(cluster[:named]), *arguments)
    assert result["settings"].items() >= {"partitions": 6, "replicas": 3, "via": "batches"}.items()
    assert (run["acks"], run["delivered"]) == (600, 1200)
    assert run["delivery_p50_us"] > 0
    assert streams_of(cluster[0]) == []


def test_servers_are_started_for_the_replicas(tmp_path):
    result, run = run_of(tmp_path, "e2e", *SMALL, "--replicas", 2, "--partitions", 2, "--sync", "never")
    assert (result["settings"]["replicas"], run["delivered"]) == (2, 600)


def test_single_replica_and_created_streams_are_reported(tmp_path, cluster):
    out, err = bench("publish", *SMALL, "--via", "batches", "--server", cluster[1], cwd=tmp_path)
    assert "replicas 1" in out
    assert "measuring 1 replica in a cluster of 3 servers" in err
    assert "are forwarded" in err
    created = re.findall(r"created stream (\S+) \(partitions 1, replicas 1\)", err)
    assert created == re.findall(r"removed stream (\S+)", err) != []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_stream_has_the_events_and_is_removed_after_a_signal(tmp_path, cluster, number):
    file = tmp_path / "events"
    payloads = [b'{"a": 1}', b"x" * 300, b"y"]
    file.write_bytes(b"\r\n".join(payloads) + b"\n\n")
    arguments = ["--payloads", file, "--keys", "2", "--header", "region=eu", "--publishers", "1"]
    command = [sys.executable, "-m", "liftbridge.bench.main", "mixed", *arguments, "--rate", "100"]
    command += ["--replicas", "3", "--server", ",".join(cluster)]
    with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
        try:
            name = next(
                found[1] for line in process.stderr if (found := re.search(r"created stream (\S+)", line))
            )
            with sync.connect(cluster[0]) as client, client.subscribe(name, start="earliest") as stored:
                assert len(client.stream(name).partitions[0].replicas) == 3
                for serial, message in zip(range(6), stored, strict=False):
                    assert message.key == messages.key(serial % 2)
                    assert message.value[messages.STAMP_BYTES :] == payloads[serial % 3]
                    assert message.headers["region"] == b"eu"
            process.send_signal(number)
            assert process.wait(60) == 130
            assert f"removed stream {name}" in process.stderr.read()
        finally:
            process.kill()
    assert streams_of(cluster[0]) == []


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--replicas", 4], "only 3 are available; start those that `liftbridge cluster status`"),
        (["--keys", 1, "--size", 2_000_000, "--messages", 1], "; choose a smaller --size"),
        (["--keys", 1, "--size", 5_000_000, "--messages", 1], "; choose a smaller --size"),
        (["--nats", "127.0.0.1:1"], "cannot publish through NATS at 127.0.0.1:1"),
    ],
)
def test_failed_run_leaves_no_stream(tmp_path, cluster, arguments, text):
    _, err = bench("mixed", "--server", cluster[0], *arguments, cwd=tmp_path, status=1)
    assert text in err
    assert streams_of(cluster[0]) == []


@pytest.mark.parametrize(
    "arguments",
    [
        ["mixed", "--partitions", 3, "--size", 20_000],
        ["e2e", "--via", "async"],
        ["e2e", "--via", "nats"],
        ["publish", "--via", "grpc", "--window", 1],
        ["publish", "--via", "batches", "--ack-policy", "none"],
        ["subscribe", "--batches"],
        ["ingest"],
    ],
)
def test_workloads_run_with_tls_and_a_token(tmp_path, secured, arguments):
    _, run = run_of(tmp_path, *arguments, *SMALL, *login(secured), "--nats", secured[0].nats_url)
    assert run["messages_per_second"] > 0


def test_context_is_used_only_if_it_is_named(tmp_path, secured, monkeypatch):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    for words in (["save", "staging", *map(str, login(secured))], ["use", "staging"]):
        assert run_command("context", *words, environment={"XDG_CONFIG_HOME": str(tmp_path)}).status == 0
    arguments = ["publish", "--via", "batches", "--sync", "never", "--json", *SMALL]
    for more, policy in (["--context", "staging"], "as the running server has it"), ([], "never"):
        out, _ = bench(*arguments, *more, cwd=tmp_path)
        assert json.loads(out)["results"][0]["settings"]["sync"] == policy


@pytest.mark.parametrize(("flags", "text"), [(2, "connect with --tls"), (4, "--token-file")])
def test_missing_credentials_are_explained(tmp_path, secured, flags, text):
    _, err = bench("publish", *login(secured)[:flags], cwd=tmp_path, status=1)
    assert text in err


def test_stream_that_cannot_be_removed_is_named(tmp_path, secured):
    _, err = bench("publish", "--via", "batches", *login(secured, "creator"), cwd=tmp_path, status=1)
    assert re.search(r"stream (\S+) was not removed: .* `liftbridge stream delete \1`", err)
    assert re.search("PERMISSION_DENIED: .*; ask an administrator for the role manage", err)


def test_denied_subscription_is_explained(tmp_path, secured):
    _, err = bench("mixed", "--via", "batches", *login(secured, "writer"), cwd=tmp_path, status=1)
    assert re.search(
        f"at server {secured[0].address} .* PERMISSION_DENIED: .*; ask an administrator for the role manage",
        err,
    )


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGKILL])
def test_lost_server_is_named(tmp_path, number):
    with Server(tmp_path / "server") as server:
        address = server.address
        command = [
            sys.executable,
            "-m",
            "liftbridge.bench.main",
            "mixed",
            "--via",
            "batches",
            "--rate",
            "100",
        ]
        command += ["--server", address]
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as process:
            try:
                name = re.search(r"created stream (\S+)", process.stderr.readline())[1]
                with sync.connect(address) as client, client.subscribe(name, start="earliest") as stored:
                    next(iter(stored))
                server.stop(number)
                assert process.wait(60) == 1
                error = process.stderr.read().splitlines()[-1]
            finally:
                process.kill()
    assert f"server {address} failed after" in error
    assert error.endswith(failures.INTERRUPTED)


def test_change_of_leader_has_no_advice_for_applications():
    failure = failures.Failure.of_status(
        14, "partition 7 of stream 'a' has another leader now; subscribe again"
    )
    assert failure.with_advice().endswith(f"has another leader now; {failures.INTERRUPTED}")


def test_nats_with_a_login_is_explained(tmp_path, cluster):
    with Nats(tmp_path / "nats", "authorization { token: secret }") as nats:
        _, err = bench("ingest", "--server", cluster[0], "--nats", nats.url, cwd=tmp_path, status=1)
    assert "Authorization Violation" in err
    assert "--via batches" in err


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        (["--keys", "5", "--via", "nats"], "need PublishBatches"),
        (["--keys", "5", "--against", "jetstream"], "need PublishBatches"),
        (["--replicas", "3", "--against", "jetstream"], "`replicate --against`"),
        (["--partitions", "5000"], "must be at most 10,000"),
        (["--payloads", "missing"], "check the path"),
        (["--payloads", "/dev/null"], "has no payloads"),
        (["--tls"], "name it with --server or --context"),
        (["--server", "127.0.0.1:1", "--server-pid", "1", "--server-pid", "2"], "more process ids"),
    ],
)
def test_contradictory_options_fail_before_the_run(arguments, text, capsys):
    assert main.main(["mixed", *arguments]) == 1
    assert text in capsys.readouterr().err


def test_indented_json_is_not_cut_into_payloads(tmp_path, capsys):
    (tmp_path / "events.json").write_text('[\n  {"a": 1},\n  {"a": 2}\n]\n')
    assert main.main(["mixed", "--payloads", str(tmp_path / "events.json")]) == 1
    assert "is one JSON document" in capsys.readouterr().err


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_payloads_do_not_depend_on_how_the_file_was_saved(tmp_path, encoding):
    (tmp_path / "events").write_bytes("caf\u00e9\r\n \t\r\n\r\n a\u2028b \r\n".encode(encoding))
    options = main.parser().parse_args(["mixed", "--payloads", str(tmp_path / "events")])
    load = events.applied(options, PublishWorkload(10, 100))
    assert load.payloads == ("caf\u00e9".encode(), " a\u2028b ".encode())


@pytest.mark.parametrize(
    ("line", "text"),
    [
        (b"caf\xe9", "events: line 3 is not UTF-8"),
        (b"x" * 2_000_000, r"line 3 of events \(2,000,000 bytes"),
    ],
    ids=["encoding", "size"],
)
def test_unusable_payload_is_found_before_the_run(tmp_path, cluster, line, text):
    (tmp_path / "events").write_bytes(b"a\n\n" + line)
    _, err = bench("mixed", "--payloads", "events", "--server", cluster[0], cwd=tmp_path, status=1)
    assert re.search(text, err)
    assert "created stream" not in err


def test_payload_that_the_server_refuses_is_named(tmp_path, cluster):
    (tmp_path / "events").write_bytes(b"a\n\n" + b"x" * 1_048_550)
    _, err = bench("mixed", "--payloads", "events", "--server", cluster[0], cwd=tmp_path, status=1)
    assert "shorten line 3 of events (1,048,550 bytes)" in err


@pytest.mark.parametrize(
    ("quota", "limit", "arguments"),
    [
        ("quotas.client.publish.messages", 100, ["mixed", "--rate", 5000]),
        ("quotas.stream.publish.bytes", 25_000, ["publish"]),
    ],
)
def test_quota_that_slows_the_run_is_named(tmp_path, quota, limit, arguments):
    with Server(tmp_path / "server", {quota: limit}) as server:
        load = ["--via", "batches", "--window", 20, "--messages", 250, "--repeat", 1, "--json"]
        out, err = bench(*arguments, *load, "--server", server.address, cwd=tmp_path)
    assert json.loads(out)["results"][0]["runs"][0]["acks"] == 250
    assert f"per second ({quota})" in err
    assert ("of the 5,000 messages/s of --rate" in err) == ("--rate" in arguments)


def test_missed_rate_is_reported_without_access_to_the_status(tmp_path, secured):
    arguments = ["--via", "batches", "--rate", 100_000_000, *SMALL, *login(secured, "writer")]
    _, err = bench("publish", *arguments, cwd=tmp_path)
    assert "of the 100,000,000 messages/s of --rate" in err
    assert "a quota may be the cause" in err


@pytest.mark.parametrize(
    ("workload", "alternative"),
    [
        ("publish", "--via batches"),
        ("mixed", "--via batches"),
        ("subscribe", "--batches"),
        ("ingest", "liftbridge-bench publish --via batches"),
    ],
)
def test_context_needs_the_address_of_nats(tmp_path, monkeypatch, capsys, workload, alternative):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    assert main.main([workload, "--context", "staging"]) == 1
    assert f"--nats HOST:PORT, or publish over gRPC with `{alternative}`" in capsys.readouterr().err


def test_only_loopback_servers_imply_a_local_nats():
    def check(*arguments):
        running.check_nats(main.parser().parse_args(["publish", *arguments]), "nats")

    check("--server", "localhost,127.0.0.1:9293", "--server", "[::1]:9294")
    check("--server", "broker.invalid", "--nats", "nats.invalid")
    with pytest.raises(BenchError, match="--nats HOST:PORT"):
        check("--server", "localhost,broker.invalid")


def test_grants_of_the_manual_are_sufficient(tmp_path):
    manual = (Path(__file__).parents[2] / "docs/operations/deployment.md").read_text()
    with granting_server(tmp_path) as granting:
        client = granting.client(*re.findall(r"liftbridge grant bench (\w+) '(.*)'", manual))
        arguments = [*SMALL, "--server", granting.server.address, *granting.flags(client)]
        _, err = bench("mixed", "--partitions", 2, "--rate", 100_000_000, *arguments, cwd=tmp_path)
        bench("subscribe", "--batches", *arguments, cwd=tmp_path)
    assert "could not be read" not in err
