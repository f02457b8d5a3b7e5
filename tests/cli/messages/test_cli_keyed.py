"""The commands for keyed streams, and the warnings about streams that remove more than expected."""

import pytest
from calls import fresh
from cli_support import advised, cli, line_of, started
from harness import Server

from liftbridge.client import partition_of_key, sync

pytestmark = pytest.mark.quick


@pytest.fixture
def name(shared):
    cli(shared, "stream", "create", created := fresh(), "--keyed", "--partitions", "4")
    return created


@pytest.mark.one_address
def test_append_and_history(shared, name):
    first = cli(shared, "append", name, "ann", "a", "b", "--after", "none", "--header", "h=1", "--json")
    assert [(each["partition"], each["offset"]) for each in first.documents] == [
        (partition_of_key(b"ann", 4), 1)
    ]
    for after in "none", "0":
        assert (
            "liftbridge history" in cli(shared, "append", name, "ann", "x", "--after", after, status=12).err
        )
    assert cli(shared, "append", name, "ann", "c", "--after", "1").out.endswith("at offset 2\n")
    cli(shared, "append", name, "ann", "d")
    assert cli(shared, "history", name, "ann", "--raw").out == "a\nb\nc\nd\n"
    assert cli(shared, "get", name, "ann").out == "d\n"
    documents = cli(shared, "history", name, "ann", "--json")
    assert [(each.get("continued"), each.get("headers")) for each in documents.documents[:3]] == [
        (True, {"h": "1"}),
        (None, {"h": "1"}),
        (None, None),
    ]
    cli(shared, "publish", "--stream", name, "--input", "json", stdin=documents.out.encode())
    cli(shared, "history", name, "bob", status=3)


def test_history_comes_in_parts_and_says_that_its_beginning_is_gone(shared, name):
    def history(*flags):
        return list(map(int, cli(shared, "history", name, "ann", "--raw", *flags).out.split()))

    lines = "".join(f"{number}\n" for number in range(2000))
    cli(shared, "publish", "--stream", name, "--key", "ann", stdin=lines.encode())
    assert history("--reverse") == history()[::-1] == list(range(1999, -1, -1))
    assert history("--from", "5", "--count", "1001") == list(range(5, 1006))
    assert history("--from", "5", "-n", "2", "--reverse") == [5, 4]
    assert "removed" not in cli(shared, "history", name, "bob", status=3).err
    with sync.connect(shared.address) as client:
        client.cluster.purge_stream(name, before_offset=1000)
        for flags in (), ("--reverse",):
            assert cli(shared, "history", name, "ann", *flags).err.count("offset 1000 were removed") == 1
        client.cluster.purge_stream(name, everything=True)
    assert "may have been removed" in cli(shared, "history", name, "ann", status=3).err


@pytest.mark.parametrize(
    "words",
    [
        ("append", "ann", "v", "--after", "first"),
        ("append", "k" * 1025, "v"),
        ("history", ""),
        ("subscribe", "--from", "latest-per-key", "--reverse"),
        ("subscribe", "--from", "latest-per-key", "--to", "3"),
        ("subscribe", "--from", "latest-per-key", "--group", "g"),
    ],
)
def test_wrong_arguments_are_usage_errors(shared, words):
    cli(shared, words[0], "any", *words[1:], status=2)


def test_publish_and_subscribe_find_the_partitions_of_keys(shared, name, tmp_path):
    lines = "".join(f"{key}={key}{number}\n" for number in range(2) for key in "abcdef")
    assert not cli(shared, "publish", "--stream", name, "--key-separator", "=", stdin=lines.encode()).err
    wrong = (partition_of_key(b"a", 4) + 1) % 4
    cli(shared, "publish", "--stream", name, "refused", "--key", "a", "--partition", str(wrong), status=1)
    assert cli(shared, "subscribe", name, "--key", "a", "--until-end", "--raw").out == "a0\na1\n"

    current, latest = [f"{key}1" for key in "abcdef"], ("--from", "latest-per-key")
    assert (
        sorted(cli(shared, "subscribe", name, "-a", *latest, "--until-end", "--raw").out.split()) == current
    )
    with started(shared, "subscribe", name, "-a", *latest, "--raw") as process:
        assert "changes follow" in line_of(process.stderr)
        cli(shared, "append", name, "a", "a2")
        printed = [line_of(process.stdout).strip() for _ in range(7)]
        assert [*sorted(printed[:6]), printed[6]] == [*current, "a2"]

    pytest.importorskip("pyarrow")
    table = cli(shared, "table", name, *latest, "--to", "-", "--format", "csv", "--column", "value")
    assert sorted(table.out.replace('"', "").split()[1:]) == ["a2", *current[1:]]
    cli(None, "table", name, *latest, "--to", "-", "--format", "csv", "--source", str(tmp_path), status=2)


@pytest.mark.direct_only
def test_compaction_with_retention_is_a_warning(shared):
    assert not cli(shared, "stream", "create", fresh(), "--compact-enabled").err
    created = cli(
        shared, "stream", "create", name := fresh(), "--compact-enabled", "--retention-max-age", "7d"
    )
    assert "retention still deletes the only value of a key 7d after" in created.err
    assert not cli(shared, *advised(created.err, "stream edit")).err
    assert (
        "--retention-max-bytes 0" in cli(shared, "stream", "edit", name, "--retention-max-bytes", "1GB").err
    )
    assert not cli(shared, "stream", "create", fresh(), "--compact-enabled", "--keyed").err


def test_limits_that_a_keyed_stream_inherits_are_a_warning(tmp_path):
    limits = {"retention.max.bytes": 2000, "retention.max.messages": 10, "compact.enabled": True}
    with Server(tmp_path, {f"streams.{key}": value for key, value in limits.items()}) as server:
        warning = cli(server, "stream", "create", "new", "--keyed").err
        assert "limit of 2,000 bytes and limit of 10 messages and compaction" in warning
        assert not cli(server, *advised(warning, "stream edit")).err
        cli(server, "stream", "create", "old", "--retention-max-bytes", "1GB", "--compact-enabled")
        assert "server's limit of 10 messages, so" in cli(server, "stream", "edit", "old", "--keyed").err


def test_pipe_copies_to_a_keyed_stream_with_other_partitions(shared, name):
    lines = "".join(f"k{number % 10}={number}\n" for number in range(30))
    cli(shared, "publish", "--stream", name, "--key-separator", "=", stdin=lines.encode())
    cli(shared, "stream", "create", copy := fresh(), "--keyed", "--partitions", "7")
    dump = cli(shared, "subscribe", name, "-a", "--until-end", "--json").out
    cli(shared, "publish", "--stream", copy, "--input", "json", stdin=dump.encode())
    assert cli(shared, "history", copy, "k3", "--raw").out.split() == ["3", "13", "23"]
