"""Live views: what a page gets between two questions, and when a view ends."""

import json

import anyio
import httpx2 as httpx
from calls import TIMEOUT, create, publish, publish_many, until
from console_support import OURS, PASSWORD, started, wait_for_cluster, write_passwords

from liftbridge.console.tail import BATCH_MESSAGES, LiveTailSessionRegistry


def values(news):
    return [message["value"]["text"] for message in news["messages"]]


def test_each_question_gets_what_is_new(console, stubs):
    create(stubs, "live", partitions=2)
    first, other = ({"stream": "live", "view": name, "text": "y"} for name in "ab")
    assert console.get("news", **first) == {"messages": [], "left_out": 0, "problems": [], "begun": True}
    for number, value in enumerate((b"yes", b"no", b"yet")):
        publish(stubs, "live", value, partition=number % 2)
    found = []
    until(lambda: found.extend(values(console.get("news", **first))) or len(found) == 2)
    assert sorted(found) == ["yes", "yet"]
    assert console.get("news", **first)["begun"] is False
    assert console.get("news", **other)["begun"] is True


def test_a_fast_stream_leaves_out_its_oldest_messages(console, stubs):
    create(stubs, "fast")
    console.get("news", stream="fast", view="a")
    count = BATCH_MESSAGES + 20
    publish_many(stubs, "fast", [b"%d" % number for number in range(count)])
    console.get("messages", stream="fast", back=1)
    news = [console.get("news", stream="fast", view="a")]
    until(lambda: news.append(console.get("news", stream="fast", view="a")) or has(news, count))
    assert values(next(each for each in reversed(news) if each["messages"]))[-1] == str(count - 1)


def has(news, count):
    return sum(each["left_out"] + len(each["messages"]) for each in news) == count


def test_a_deleted_stream_is_told(console, stubs):
    create(stubs, "short")
    console.get("news", stream="short", view="a")
    console.do("delete-stream", name="short")
    until(lambda: console.get("news", stream="short", view="a")["problems"])


def test_an_answer_without_an_end_ends_when_its_user_is_revoked(shared, stubs, tmp_path):
    create(stubs, "watched")
    file = write_passwords(tmp_path / "people", "ann", "bob")
    with (
        started(shared.address, "--auth-file", str(file)) as (url, _),
        httpx.Client(headers=OURS, timeout=TIMEOUT) as http,
    ):
        assert http.post(f"{url}api/login", json={"name": "ann", "password": PASSWORD}).status_code == 200
        wait_for_cluster(url, http)
        with http.stream("GET", f"{url}api/tail", params={"stream": "watched"}) as response:
            lines = response.iter_lines()
            assert json.loads(next(lines))["messages"] == []
            write_passwords(file, "bob")
            assert list(lines) == []
        assert http.get(f"{url}api/news", params={"stream": "watched", "view": "a"}).status_code == 401


class Silent:
    """A feed without messages."""

    def __init__(self, running):
        self._running = running

    async def run(self):
        self._running.append(self)
        try:
            await anyio.sleep_forever()
        finally:
            self._running.remove(self)

    async def wait_opened(self):
        pass

    def take(self):
        return {"messages": []}


async def test_a_page_that_asks_again_gets_the_same_view(autojump_clock):
    """It gives up after a while, and the console still works on its first question."""
    running = []

    async def begin():
        await anyio.sleep(60)
        return Silent(running)

    live = LiveTailSessionRegistry()
    async with live.running(), anyio.create_task_group() as questions:
        for _ in range(2):
            questions.start_soon(live.news, "view", begin)
        await anyio.sleep(61)
        assert len(running) == 1
