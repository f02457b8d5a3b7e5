"""The pages as JSON: overview, streams, one stream."""

import pytest
from calls import TIMEOUT, create, until
from console_support import CONFIG, nobody, opened
from harness import Server

from liftbridge.proto import api_pb2

pytestmark = pytest.mark.quick


def publish(stubs, stream, count, partition=0, **fields):
    for number in range(count):
        request = api_pb2.PublishRequest(stream=stream, partition=partition, value=b"%d" % number, **fields)
        stubs.Publish(request, timeout=TIMEOUT)


@pytest.mark.direct_only
def test_the_overview_says_that_all_is_well(tmp_path):
    # Other tests leave dead jobs and groups without members on the shared server.
    with Server(tmp_path, CONFIG) as server, opened(server.address) as console:
        # The first poll may have seen the internal streams before they had leaders.
        found = until(lambda: (overview := console.get("overview"))["level"] == "good" and overview)
        assert (found["findings"], found["undone_work"]) == ([], False)
        assert [each["id"] for each in found["servers"]] == [server.server_id]
        assert found["servers"][0]["controller"]
        assert found["totals"]["servers"] == 1
        assert console.get("health")["level"] == "good"


def test_streams_are_searched_sorted_and_cut_into_pages(console, stubs):
    for number in range(5):
        create(stubs, f"page-{number}", subject=f"shop.{number}.page")
    publish(stubs, "page-3", 2)
    console.do("pause-stream", name="page-4")  # waits for a new look
    found = console.get("streams", search="SHOP. page", first=1, count=2)
    assert found["found"] == 5
    assert [row["name"] for row in found["rows"]] == ["page-1", "page-2"]
    by_size = console.get("streams", search="page-", order="messages", down=1)["rows"]
    assert by_size[0]["name"] == "page-3"
    assert by_size[0]["messages"] == 2
    paused = next(row for row in by_size if row["name"] == "page-4")
    assert paused["paused"] == 1
    assert paused["problem"] is None
    assert console.get("streams", search="__cursors")["found"] == 0
    assert console.get("streams", search="__cursors", internal=1)["found"] == 1


def test_one_stream_has_its_partitions_and_settings(console, stubs):
    create(stubs, "wide", partitions=3)
    publish(stubs, "wide", 4, partition=1)
    console.do("readonly-stream", name="wide", partitions=[2])
    found = console.get("stream", name="wide", first=1, count=1)
    assert found["stream"]["messages"] == 4
    assert found["stream"]["oldest"]
    assert found["partitions"]["found"] == 3
    (row,) = found["partitions"]["rows"]
    assert (row["id"], row["first"], row["next"]) == (1, 0, 4)
    assert row["in_sync"] == row["replicas"]
    special = console.get("stream", name="wide", troubled=1)["partitions"]["rows"]
    assert [row["id"] for row in special] == [2]


def test_a_console_without_passwords_has_no_login(console):
    assert "no login" in console.post("login", 404, name="ann", password="x")["error"]
    assert console.post("logout") == {}


def test_a_search_for_a_partition_or_a_start_that_cannot_exist(console, stubs):
    name = create(stubs)
    assert "no partition 7" in console.get("messages", 404, stream=name, partition=7)["error"]
    assert "soon" in console.get("messages", 400, stream=name, start="soon")["error"]
    assert "outside the range" in console.get("messages", 400, stream=name, start="2300-01-01")["error"]


def test_a_stream_that_does_not_exist(console):
    found = console.get("stream", 404, name="<b>nothing</b>")
    assert "<b>nothing</b>" in found["error"]


@pytest.mark.parametrize(
    ("page", "parameters", "word"),
    [
        ("streams", {"first": "x"}, "first"),
        ("streams", {"count": 100000}, "between"),
        ("streams", {"order": "colour"}, "cannot be sorted"),
        ("streams", {"search": "x" * 5000}, "longer"),
        ("stream", {}, "name"),
        ("messages", {"stream": "nothing-there"}, "nothing-there"),
        ("message", {"stream": "a", "partition": -1, "offset": 0}, "partition"),
    ],
)
def test_bad_parameters_are_named(console, page, parameters, word):
    response = console.http.get(f"/api/{page}", params=parameters)
    assert response.status_code in (400, 404)
    assert word in response.json()["error"]


def test_a_cluster_that_does_not_answer_is_named_with_the_reason():
    with nobody() as address, opened(address) as console:
        found = console.get("overview", 503)
        assert address in found["error"]
        assert found["advice"]
        assert console.get("session")["servers"] == [address]
