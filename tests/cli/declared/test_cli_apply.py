"""`liftbridge apply` and `liftbridge export`, for streams, queues and mirrors."""

import itertools
import threading
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path

import pytest
import yaml
from calls import TIMEOUT, create, fresh, publish_many, until
from cli_support import CONFIG, cli, line_of, started
from harness import Server
from mirroring import write_sources
from pages import blocks
from queue_support import with_jobs_in_each_state
from servers import NO_FAILOVER, Servers

from liftbridge.admin.declared.cluster_file import read_cluster_file
from liftbridge.client import sync
from liftbridge.protocol.stream_settings import SETTINGS

DIFFERENT = 13


def apply(server, content, *flags, status=0):
    text = content if isinstance(content, str) else yaml.safe_dump(content, sort_keys=False)
    return cli(server, "apply", "-f", "-", *flags, stdin=text.encode(), status=status)


def converge(server, content, *flags):
    """Apply a file that differs from the cluster, and check that nothing differs afterwards."""
    shown = apply(server, content, "--dry-run", status=DIFFERENT).out.splitlines()
    done = apply(server, content, *flags)
    assert sorted(done.out.splitlines()[:-1]) == sorted(shown[:-1])
    assert apply(server, content, "--dry-run").out == apply(server, content).out == "no changes\n"
    return done


@pytest.fixture(scope="module")
def client(shared):
    with sync.connect(shared.address) as connected:
        yield connected


def definition(client, name):
    return client.cluster.definitions().streams.get(name)


@pytest.mark.quick
def test_stream_gets_exactly_the_settings_of_the_file(shared, client):
    name = fresh()
    first = {"subject": [name, f"old.{name}"], "retention-max-age": "7d", "compression": "lz4"}
    converge(
        shared, {"streams": {name: first | {"queues": {"g": {"max-deliver": 3}, "h": {"ordered": True}}}}}
    )
    second = {"subject": [name, f"new.{name}"], "partitions": 2, "retention-max-age": "1w", "min-isr": 1}
    done = converge(shared, {"streams": {name: second | {"queues": {"g": {"retry-delay": "2s"}}}}})
    assert done.out.splitlines() == [
        f"~ stream {name}",
        f"    subject: {name}, old.{name} -> {name}, new.{name}",
        "    partitions: 1 -> 2",
        "    compression: lz4 -> (default)",
        "    queue g: max-deliver: 3 -> (left to the workers)",
        "    queue g: retry-delay: (left to the workers) -> 2s",
        f"    ! New messages on old.{name} are no longer recorded.",
        "applied 1 change",
    ]
    assert f"does not mention queue h of stream {name}" in done.err
    found = definition(client, name)
    assert (found.subjects, found.partitions) == ((name, f"new.{name}"), 2)
    assert found.stored.overrides() == {"retention_max_age": timedelta(days=7)}
    assert found.queues == {"g": {"retry_delay": 2}, "h": {"ordered": True}}
    assert f"does not mention stream {name}," in apply(shared, "streams: {}", "--dry-run").err
    assert f"`partitions: 2` of stream {name}" in converge(shared, {"streams": {name: {}}}).err


def test_each_value_of_each_setting_converges_when_it_is_given_changed_and_removed(shared):
    values = {"size": [0, "10GB"], "number": [0, 1], "duration": ["0s", "2m"], "switch": [False, True]}
    cases = {
        fresh(): (name.replace("_", "-"), pair)
        for name, setting in SETTINGS.items()
        if not setting.fixed and name != "keyed"
        for pair in itertools.permutations(values.get(setting.kind) or setting.words, 2)
    }
    for step in 0, 1:
        converge(shared, {"streams": {name: {key: pair[step]} for name, (key, pair) in cases.items()}})
    assert apply(shared, cli(shared, "export").out).out == "no changes\n"
    converge(shared, {"streams": dict.fromkeys(cases)})
    exported = yaml.safe_load(cli(shared, "export").out)["streams"]
    assert not any(exported[name] for name in cases)


@pytest.mark.quick
def test_mistakes_that_depend_on_the_cluster_are_all_found_before_any_change(shared, stubs, client):
    name, new = create(stubs, partitions=2), fresh()
    lines = ["partitions: 1", "subject: other", "encryption: true", "group: g"]
    text = f"streams:\n  {new}:\n  {name}:\n" + "".join(f"    {line}\n" for line in lines)
    text += "  wide: {replication-factor: 3}\n  strict: {min-isr: 2}\n"
    *mistakes, summary = apply(shared, text, "--dry-run", status=2).err.splitlines()
    assert [each.split(":")[1] for each in mistakes] == ["4", "5", "6", "7", "8", "9"]
    assert "nothing was changed, because stdin has 6 mistakes" in summary
    apply(shared, text, status=2)
    assert definition(client, new) is None


@pytest.mark.quick
def test_change_that_deletes_messages_needs_consent(shared, stubs, client):
    name, new = create(stubs), fresh()
    publish_many(stubs, name, [b"x"] * 10, key=b"k")
    content = {"streams": {new: None, name: {"compact-enabled": True}}}
    assert "needs --yes" in apply(shared, content, "--dry-run", status=DIFFERENT).out
    assert f"! Up to 9 messages of stream '{name}'" in apply(shared, content, status=1).out
    assert (definition(client, new), definition(client, name).in_effect.compact_enabled) == (None, False)
    converge(shared, content, "--yes")


def test_dead_letter_stream_is_left_to_the_servers_and_edited_once_it_exists(shared, client):
    name = fresh()
    content = {"streams": {name: None, f"{name}.dead": {"retention-max-age": "90d"}}}
    assert "is created with its first dead letter" in converge(shared, content).err
    assert definition(client, f"{name}.dead") is None
    client.publish(name, b"job")
    with client.queue(name, group="g") as jobs:
        next(jobs).reject("bad")
    until(lambda: definition(client, f"{name}.dead"))
    converge(shared, content)
    assert definition(client, f"{name}.dead").in_effect.retention_max_age == timedelta(days=90)


def test_refused_stream_does_not_hold_up_the_others(shared, client):
    refused, fine = fresh(), fresh()
    done = apply(shared, {"streams": {refused: {"encryption": True}, fine: None}}, status=1)
    assert f"stream {refused} in line 2 has failed: this server has no master key" in done.err
    assert done.out == f"+ stream {fine}\n"


def test_next_run_completes_a_killed_one(shared, client, tmp_path):
    content = {"streams": {fresh(): {"queues": {"g": {"max-deliver": 2}}} for _ in range(60)}}
    (tmp_path / "cluster.yaml").write_text(text := yaml.safe_dump(content))
    with started(shared, "apply", "-f", str(tmp_path / "cluster.yaml")) as process:
        assert line_of(process.stdout).startswith("+ stream")
    apply(shared, text)
    streams = client.cluster.definitions().streams
    assert all(streams[name].queues == {"g": {"max_deliver": 2}} for name in content["streams"])


def test_run_continues_when_nobody_reads_its_output(shared, client):
    names = [fresh() for _ in range(20)]
    with started(shared, "apply", "-f", "-") as process:
        process.stdout.close()
        process.stdin.write(yaml.safe_dump({"streams": dict.fromkeys(names)}).encode())
        process.stdin.close()
        assert process.wait(TIMEOUT) == 0
    assert client.cluster.definitions().streams.keys() >= set(names)


def test_example_of_the_manual_prints_what_it_shows(shared):
    file, session, more = blocks(Path(__file__).parents[3] / "docs/operations/declared-state.md")
    printed = apply(shared, file.text).out + apply(shared, file.text).out
    shown = [line for line in session.text.splitlines() if not line.startswith("$")]
    assert sorted(printed.splitlines()) == sorted(shown)
    assert len(read_cluster_file(more.text).grants) == 2


@pytest.mark.quick
def test_export_has_no_difference_and_recreates_the_streams(tmp_path):
    with Server(tmp_path / "a", CONFIG) as first, sync.connect(first.address) as client:
        assert cli(first, "export").out == "streams: {}\n"
        client.create_stream("no", ["*.a,b", "on"], retention_max_bytes=1_234_567, compact_max_goroutines=2)
        client.create_stream("010", "devices.*", partitions=2, key_from_subject=2, nats_zero_suffix=False)
        client.create_stream("1:30", group="null", replication_factor=1, dedup_window=timedelta(0))
        client.cluster.edit_queue("no", "1e3 ü: #", retry_delay=0.001, ordered=False)
        client.pause_stream("no")
        jobs = with_jobs_in_each_state(client)
        text = cli(first, "export").out
        assert list(yaml.safe_load(text)["streams"]) == sorted(["no", "010", "1:30", jobs])
        done = apply(first, text)
        assert (done.out, done.err) == ("no changes\n", "")
        assert apply(first, cli(first, "export", "--json").out).out == "no changes\n"
    with Server(tmp_path / "b", CONFIG) as second:
        converge(second, text)
        assert cli(second, "export").out == text


def test_mirror_declares_only_what_it_does_not_follow(shared, client, tmp_path):
    name = fresh()
    source = {"retention-max-age": "9d", "compression": "lz4", "queues": {"g": {"max-deliver": 4}}}
    apply(shared, {"streams": {name: source}})
    config = CONFIG | write_sources(tmp_path / "sources.yaml", eu={"servers": [shared.address]})
    with Server(tmp_path / "target", config) as target, sync.connect(target.address) as copy:
        mirrors = {"copy": {"from": "eu", "stream": name, "retention-max-age": "30d"}, name: {"from": "eu"}}
        converge(target, {"mirrors": mirrors})
        until(lambda: definition(copy, "copy").queues == {"g": {"max_deliver": 4}})
        assert yaml.safe_load(cli(target, "export").out)["mirrors"] == mirrors
        assert "is a mirror" in cli(target, "queue", "edit", "copy", "-g", "g", "--ordered", status=1).err
        del mirrors["copy"]["retention-max-age"]
        assert "adopt its source's limits" in apply(target, {"mirrors": mirrors}, status=1).out
        mirrors[name]["compression"] = "lz4"
        converge(target, {"mirrors": mirrors}, "--yes")
        assert "is a mirror" in apply(target, {"streams": {name: None}}, status=2).err
        assert "cannot be changed" in apply(target, {"mirrors": {name: {"from": "us"}}}, status=2).err
        cli(target, "mirror", "promote", name)
        assert "is an ordinary stream" in apply(target, {"mirrors": mirrors}, status=2).err


def test_changes_under_load_lose_nothing_even_while_a_server_is_down(tmp_path):
    steps = [
        {"replication-factor": 2, "queues": {"g": {"ordered": True}}},
        {"replication-factor": 3, "compression": "zstd", "queues": {"g": {"ordered": False}}},
        {"subject": ["s", "more"], "partitions": 2, "nats-copies": False, "queues": {"g": {"ordered": True}}},
    ]
    acked, handled, stop = [], set(), threading.Event()
    with Servers(tmp_path, 3, CONFIG | NO_FAILOVER) as servers, ThreadPoolExecutor() as pool:
        with sync.connect([each.address for each in servers.all]) as client:

            def publish():
                while not stop.is_set():
                    value = b"%d" % len(acked)
                    client.publish("s", value, key=value[-1:])
                    acked.append(value)

            def work():
                with client.queue("s", group="g") as jobs:
                    for job in jobs:
                        handled.add(job.value)
                        job.done()
                        if job.value == b"end":
                            return

            def wait_for_more():
                count = len(handled)
                until(lambda: len(handled) > count + 50)

            # The second server is not the controller, so it places all of these before any is committed.
            apply(servers[1], {"streams": dict.fromkeys(["s", *"abcdefgh"])})
            streams = client.metadata(["s", *"abcdefgh"]).streams.values()
            assert len({each.partitions[0].leader for each in streams}) == 3
            tasks = pool.submit(publish), pool.submit(work)
            try:
                for step in steps:
                    wait_for_more()
                    converge(servers[1], {"streams": {"s": step}})
                    cli(servers[1], "cluster", "status", "--wait")
                servers[2].stop()
                converge(servers[1], {"streams": {"s": {"retention-max-age": "1d"}, "new": None}})
                wait_for_more()
            finally:
                stop.set()
            tasks[0].result()
            until(lambda: handled.issuperset(acked))
            client.publish("s", b"end")
            tasks[1].result()
