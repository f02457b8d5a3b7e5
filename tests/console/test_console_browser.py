"""The page in a real Chromium: every page, on a wide and on a narrow screen, without an error."""

from __future__ import annotations

import codecs
import contextlib
import json
import re

import pytest
from browser import NARROW, WIDE, Tab
from calls import TIMEOUT, create, nullable, publish, read_all, until
from console_support import PASSWORD, started, wait_for_cluster
from queue_support import GROUP, counted, filled, with_jobs_in_each_state

from liftbridge.admin.command_line import CommandLine
from liftbridge.admin.health import HealthFinding
from liftbridge.admin.token_updates import change_token_file
from liftbridge.client import sync
from liftbridge.console.findings import finding_document
from liftbridge.proto import api_pb2
from liftbridge.protocol import token_file as tokens

CONNECTIONS_PER_HOST = 6
HOSTILE = "<img src=x onerror=alert(1)>"
PAGES = {
    "overview": "All is well",
    "streams": "shop-orders",
    "stream?name=shop-orders": "customer-1",
    "stream?name=shop-orders&tab=partitions": "Leader",
    "stream?name=shop-orders&tab=readers": "shop-readers",
    "stream?name=shop-orders&tab=settings": "Keep messages for",
    "message?stream=shop-orders&partition=0&offset=0": "customer-1",
    "groups": "shop-readers",
    "group?id=shop-readers": "Positions",
    "queues": "shop-mails",
    "queue?stream=shop-mails&group=senders": "next attempt at",
    "events": "Stream shop-orders was created",
    "cluster": "controller",
}


@pytest.fixture(scope="module")
def url(shared, stubs):
    """A console with something to show."""
    create(stubs, "shop-orders", partitions=2)
    for number in range(4):
        value = b'{"customer": "customer-1", "total": 12345678901234567890}'
        publish(
            stubs, "shop-orders", value, key=b"customer-1", partition=number % 2, headers={"trace": b"abc"}
        )
    publish(stubs, "shop-orders", HOSTILE.encode(), key=HOSTILE.encode(), headers={HOSTILE: HOSTILE.encode()})
    position = api_pb2.SetCursorRequest(
        stream="shop-orders", partition=0, cursorId="__group:shop-readers", offset=0
    )
    stubs.SetCursor(position, timeout=TIMEOUT)
    with sync.connect(shared.address) as client:
        with_jobs_in_each_state(client, "shop-mails", "senders")
    with started(shared.address, "--allow-changes") as (found, _):
        wait_for_cluster(found)
        yield found


@pytest.fixture(scope="module")
def tab(window, url):
    """The tab that most tests share."""
    with Tab(window, url) as opened:
        opened.load().get_by_text("All is well").first.wait_for()
        opened.unmount()
        yield opened


@pytest.mark.parametrize("name", PAGES)
def test_each_page_shows_its_data_without_an_error(tab, name):
    with tab.at(name, NARROW) as page:
        for size in (NARROW, WIDE):
            tab.resize(size)
            page.get_by_text(PAGES[name]).first.wait_for()
            assert page.evaluate("document.documentElement.scrollWidth") <= size[0], "it scrolls sideways"


@pytest.mark.parametrize(("name", "label"), [("overview", "On disk"), ("stream?name=shop-orders", "Size")])
def test_sizes_say_that_they_count_one_replica(tab, name, label):
    with tab.at(name, NARROW) as page:
        page.get_by_text(f"{label} (one replica)").wait_for()


def test_dead_jobs_of_a_queue_are_retried(tab, shared):
    with sync.connect(shared.address) as client:
        name = with_jobs_in_each_state(client, group=HOSTILE)
    with tab.at("queues") as page:
        page.get_by_role("link", name=name).click()
        page.get_by_role("heading", name=HOSTILE).wait_for()
        page.get_by_role("button", name="Retry dead jobs").click()
        page.get_by_text(f"liftbridge queue retry {name} --group").wait_for()
        with tab.expect_notice("1 dead job sent back"):
            page.get_by_role("button", name="Retry", exact=True).click()
        page.get_by_role("button", name="Retry dead jobs").wait_for(state="detached")


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["wide", "narrow"])
def test_dead_job_is_shown_with_its_reason_and_retried_or_dropped(tab, shared, size):
    with sync.connect(shared.address) as client:
        name = filled(client, 3)
        with client.queue(name, group=GROUP) as jobs:
            for reason in (HOSTILE, "x" * 1000, "third"):
                next(jobs).reject(reason)
        counted(client, name, dead_letters=3)
        with tab.at("overview", size) as page:
            page.get_by_role("link", name=f"{name} · {GROUP}").click()
            page.get_by_role("cell", name=HOSTILE).wait_for()
            assert page.evaluate("document.documentElement.scrollWidth <= innerWidth")
            for verb, offset in (("Retry", 0), ("Drop", 1)):
                page.get_by_role("button", name=f"{verb} job 0/{offset}").click()
                page.get_by_text(f"--partition 0 --offset {offset}").wait_for()
                page.get_by_role("dialog").get_by_role("button", name=verb, exact=True).click()
                page.get_by_role("button", name=f"{verb} job 0/{offset}").wait_for(state="detached")
            for verb in ("Pause", "Resume"):
                page.get_by_role("button", name=f"{verb} queue").click()
                page.get_by_role("dialog").get_by_role("button", name=verb, exact=True).click()
            page.get_by_role("link", name="0/2").click()
            page.get_by_role("button", name="Publish again").click()
            page.get_by_text("This is a dead letter, so nothing is published").wait_for()
            page.get_by_role("button", name="Publish", exact=True).click()
            page.get_by_text("was sent back to the queue").wait_for()
        counted(client, name, waiting=2, dead=0, dead_letters=3, paused=False)


def test_a_message_is_published_and_shown(tab):
    with tab.at("streams") as page:
        page.get_by_role("button", name="New stream").click()
        page.get_by_label("Name", exact=True).fill("from-the-page")
        page.get_by_text("liftbridge stream create from-the-page").wait_for()
        page.get_by_role("button", name="Create").click()
        page.get_by_role("button", name="Publish").click()
        page.get_by_role("textbox", name="Value", exact=True).fill('{"hello": "world"}')
        page.get_by_role("dialog").get_by_role("button", name="Publish").click()
        page.get_by_role("link", name="Show it").click()
        page.get_by_text('"world"').wait_for()
        assert re.search(r"stream=from-the-page&partition=0&offset=0", page.url)


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["wide", "narrow"])
def test_settings_are_edited_and_shown(tab, stubs, size):
    name = create(stubs)
    with tab.at(f"stream?name={name}&tab=settings", size) as page:
        page.get_by_role("button", name="Change", exact=True).click()
        entry = page.get_by_role("button", name="Edit settings").first.bounding_box()
        assert 0 <= entry["x"] <= size[0] - entry["width"], "the menu is cut off"
        page.get_by_role("button", name="Edit settings").first.click()
        page.get_by_label("Keep messages for").fill("36h")
        page.get_by_text("--retention-max-age 36h").last.wait_for()
        copy = page.get_by_role("button", name="Copy the command").bounding_box()
        assert copy["x"] + copy["width"] <= size[0], "the command is wider than its dialog"
        page.get_by_role("button", name="Save").click()
        page.get_by_role("cell", name="1d12h", exact=True).first.wait_for()


def test_a_chosen_theme_replaces_that_of_the_browser(tab):
    with tab.at("overview", color_scheme="dark") as page:
        colours = []
        for _ in ("automatic", "light", "dark"):
            theme = page.get_by_title("Change the colours")
            theme.wait_for()
            colours.append(page.evaluate("getComputedStyle(document.body).backgroundColor"))
            theme.click()
        assert colours[0] == colours[2] != colours[1]


def test_a_problem_fits_a_narrow_screen(tab):
    words = "The server does not answer the others. " * 5
    command = CommandLine("cluster remove", ("a-server-with-a-long-name.example.org",))
    problem = finding_document(HealthFinding("away", "warn", "It is down", words, words, command), ())

    def add_problem(route):
        found = route.fetch()
        route.fulfill(response=found, json=found.json() | {"level": "warn", "findings": [problem]})

    tab.page.route("**/api/overview", add_problem)
    with tab.at("overview", NARROW) as page:
        copy = page.get_by_role("button", name="Copy the command")
        copy.wait_for()
        place = copy.bounding_box()
        assert place["x"] + place["width"] <= NARROW[0]


def test_long_subject_breaks_no_word_in_another_column(tab):
    def lengthen(route):
        found = route.fetch()
        rows = [found.json()["rows"][0] | {"subject": "x" * 200, "retention": "everything"}]
        route.fulfill(response=found, json=found.json() | {"rows": rows})

    lines = "td => { const it = new Range(); it.selectNodeContents(td); return it.getClientRects().length }"
    tab.page.route("**/api/streams?*", lengthen)
    with tab.at("streams", (1366, 900)) as page:
        assert page.get_by_role("cell", name="everything").evaluate(lines) == 1
        assert page.locator("table.streams").bounding_box()["width"] < 1366


def test_text_of_users_stays_text(tab):
    with tab.at("stream?name=shop-orders") as page:
        page.get_by_role("button", name=HOSTILE).click()
        page.get_by_role("cell", name=HOSTILE).first.wait_for()
        assert page.locator("main img").count() == 0


def test_binary_values_are_saved_as_they_are(tab, stubs, tmp_path):
    name, value = create(stubs), bytes(range(256)) * 100
    publish(stubs, name, value)
    with tab.at(f"message?stream={name}&partition=0&offset=0") as page:
        with page.expect_download() as download:
            page.get_by_role("button", name="Save the value").click()
        assert download.value.suggested_filename == f"{name}-0-0.bin"
        download.value.save_as(tmp_path / "saved")
    assert (tmp_path / "saved").read_bytes() == value


def exported(page, form):
    page.get_by_label("Format").select_option(form)
    with page.expect_download() as download:
        page.get_by_role("dialog").get_by_role("button", name="Export").click()
    return download.value


def test_what_a_search_finds_is_exported(tab, stubs):
    name = create(stubs)
    values = ["Grüße 😀" * 30_000, "=1+1", "a\nb"]  # the first is cut into several chunks on its way
    for value in values:
        publish(stubs, name, value.encode(), key=b"wanted")
    publish(stubs, name, b"other")
    with tab.at(f"stream?name={name}&key=wanted&start=earliest") as page:
        page.get_by_role("button", name="Export").click()
        file = exported(page, "jsonl")
        assert file.suggested_filename == f"{name}.jsonl"
        assert [json.loads(line)["value"] for line in file.path().read_bytes().splitlines()] == values
        data = exported(page, "csv").path().read_bytes()
        assert data.startswith(codecs.BOM_UTF8 + b"stream,partition,")
        assert all(value.encode() in data for value in (values[0], ",'=1+1,", '"a\nb"'))
        page.get_by_text("3 messages saved as").wait_for()


def test_a_period_with_removed_messages_is_marked(tab, shared, stubs):
    name = create(stubs)
    for value in (b"purged", b"kept"):
        publish(stubs, name, value)
    with sync.connect(shared.address) as client:
        client.cluster.purge_stream(name, before_offset=1)
    with tab.at(f"stream?name={name}&start=2020-01-01T00:00:00Z") as page:
        page.get_by_text("is not covered in partition 0").wait_for()
        page.get_by_role("button", name="Export").click()
        exported(page, "jsonl")
        page.get_by_role("dialog").get_by_text("is not covered in partition 0").wait_for()


def test_an_export_that_is_cut_off_saves_nothing(tab):
    half = json.dumps({"text": "{}\n", "count": 1, "scanned": 1}) + "\n"
    downloads = []
    with tab.at("stream?name=shop-orders") as page:
        page.on("download", lambda download: downloads.append(download))
        page.route(
            "**/api/export*", lambda route: route.fulfill(body=half, content_type="application/x-ndjson")
        )
        page.get_by_role("button", name="Export").click()
        page.get_by_role("dialog").get_by_role("button", name="Export").click()
        page.get_by_text("cut off, so nothing is saved").wait_for()
        page.unroute("**/api/export*")
        complete = exported(page, "jsonl")  # a download of the first export would have come before it
    assert downloads == [complete]


def test_a_message_is_published_again(tab, stubs):
    name = create(stubs)
    publish(stubs, name, b"try me", headers={"Nats-Msg-Id": b"1", "Nats-TTL": b"1h"})
    with tab.at(f"stream?name={name}") as page:
        page.get_by_role("button", name="try me").click()
        page.get_by_role("button", name="Publish again").click()
        page.get_by_text("Its time to live, 1h, begins again").wait_for()
        page.get_by_role("dialog").get_by_role("button", name="Publish", exact=True).click()
        page.get_by_role("link", name="Show it").click()
        page.get_by_role("heading", name="Message 1").wait_for()
    assert [each.value for each in read_all(stubs, name)] == [b"try me"] * 2


def test_a_key_is_appended_to_and_its_history_is_one_click_away(tab, stubs):
    name = create(stubs, partitions=3, keyed=nullable(True))
    for key, value in (b"ann", b"opened"), (b"bob", b"unrelated"):
        publish(stubs, name, value, key=key)
    with tab.at(f"stream?name={name}") as page:
        page.get_by_role("button", name="Publish").click()
        page.get_by_role("textbox", name="Value", exact=True).fill("closed")
        page.get_by_label("Key", exact=True).fill("ann")
        page.get_by_label("Only after").fill("none")
        page.get_by_text(f"liftbridge append {name} ann closed --after none").wait_for()
        tab.tolerate(409)
        page.get_by_role("dialog").get_by_role("button", name="Publish").click()
        page.get_by_text("Look at the key's history").wait_for()
        page.get_by_label("Only after").fill("0")
        page.get_by_role("dialog").get_by_role("button", name="Publish").click()
        page.get_by_role("link", name="Show it").wait_for()
        page.keyboard.press("Escape")
        rows = page.locator(".messages > li")
        rows.filter(has_text="closed").filter(has_text=name).get_by_role("link", name="History").click()
        page.get_by_text("unrelated").wait_for(state="detached")
        rows.first.get_by_text("opened").wait_for()
        assert [text.split() for text in rows.locator(".what").all_inner_texts()] == [
            ["ann", "opened"],
            ["ann", "closed"],
        ]
        assert page.get_by_label("Key", exact=True).input_value() == "ann"


def test_a_keyed_stream_is_marked_and_lists_its_current_values(tab, stubs):
    on = nullable(True)
    name = create(stubs, partitions=3, keyed=on, compactEnabled=on, compactTombstones=on)
    for value in b"old", b"new":
        for number in range(60):
            publish(stubs, name, value, key=b"k%d" % number)
    publish(stubs, name, b"", key=b"k7")
    with tab.at(f"stream?name={name}") as page:
        page.get_by_role("heading").get_by_text("keyed", exact=True).wait_for()
        page.get_by_label("Where to begin").select_option(label="Current values")
        rows = page.locator(".messages .what")
        rows.first.get_by_text("k0").wait_for()
        publish(stubs, name, b"changed", key=b"k0")
        page.get_by_role("button", name="More keys").click()
        rows.get_by_text("changed").wait_for()
        expected = [[f"k{number}", "new" if number else "changed"] for number in range(60) if number != 7]
        assert [text.split() for text in rows.all_inner_texts()] == expected


def test_the_warnings_of_a_new_stream_are_shown(tab):
    with tab.at("streams") as page:
        page.get_by_role("button", name="New stream").click()
        page.get_by_label("Name", exact=True).fill("warned")
        page.get_by_role("dialog").get_by_text("Settings", exact=True).click()
        page.get_by_label("Keep only the newest message of each key").select_option(index=1)
        page.get_by_label("Keep messages for").fill("7d")
        page.get_by_role("dialog").get_by_role("button", name="Create").click()
        page.get_by_role("alert").get_by_text("stream edit warned --retention-max-age 0").wait_for()
        page.get_by_role("button", name="Continue").click()
        page.get_by_role("heading", name="warned", exact=True).wait_for()


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["wide", "narrow"])
def test_a_group_shows_its_lost_and_skipped_messages(tab, shared, stubs, size):
    name = create(stubs)
    with sync.connect(shared.address) as client:
        for _ in range(6):
            client.publish(name, b"event")
        client.set_cursor(f"__group:{name}", name, 0, 0)
        client.cluster.purge_stream(name, before_offset=3)
        client.cluster.skip_message(name, partition=0, offset=4)
    with tab.at(f"groups?search={name}", size) as page:
        page.get_by_text("2 lost").wait_for()
        page.get_by_role("link", name=name).first.click()
        page.get_by_text("removed 2 messages that this group had not read").wait_for()
        page.get_by_text("skips 4").wait_for()
        assert page.evaluate("document.documentElement.scrollWidth") <= size[0], "it scrolls sideways"


def test_a_group_is_deleted(tab, stubs):
    name = create(stubs)
    cursor = {"stream": name, "cursorId": "__group:forgotten"}
    stubs.SetCursor(api_pb2.SetCursorRequest(offset=0, **cursor), timeout=TIMEOUT)
    with tab.at(f"stream?name={name}&tab=readers") as page:
        page.get_by_role("link", name="forgotten").click()
        page.get_by_role("button", name="Delete").click()
        page.get_by_text("liftbridge group delete forgotten").wait_for()
        tab.tolerate(404)  # the page polls the group until it has the response to the deletion
        page.get_by_role("button", name="Delete for good").click()
        page.get_by_role("link", name="shop-readers").wait_for()
        assert not page.get_by_role("link", name="forgotten").count()
    assert stubs.FetchCursor(api_pb2.FetchCursorRequest(**cursor), timeout=TIMEOUT).offset == -1


def test_large_numbers_are_exact_in_every_browser(window, url, stubs):
    """Some do not tell how a number was written, and round it."""
    name = create(stubs)
    publish(stubs, name, b'{"id": 12345678901234567890, "text": "\\"7\\" 1.50", "price": -1.50}')
    with Tab(window, url) as other:
        other.page.add_init_script(
            "const parse = JSON.parse;"
            "JSON.parse = (text, revive) => parse(text, revive && function (key, value) {"
            "  return revive.call(this, key, value); })"
        )
        page = other.load(f"message?stream={name}&partition=0&offset=0")
        for shown in ("12345678901234567890", r'"\"7\" 1.50"', "-1.50"):
            page.get_by_text(shown, exact=True).wait_for()


def test_steps_between_messages_pass_over_gaps(tab, shared, stubs):
    """Purges, compaction and expiry leave them."""
    name = create(stubs, segmentMaxBytes=nullable(1024))
    # The last messages fill further segments, so that none with the key `k` is in the active one.
    keys = [b"first", *[b"k"] * 15, *(b"%d" % number for number in range(8))]
    for key in keys:
        publish(stubs, name, b"x" * 300, key=key)
    first, second = 0, 15
    # Changed settings take effect at once, and the next compaction is minutes away.
    with sync.connect(shared.address) as client:
        client.cluster.edit_stream(name, compact_enabled=True)
    until(lambda: [message.offset for message in read_all(stubs, name)[:2]] == [first, second])
    with tab.at(f"message?stream={name}&partition=0&offset={first}") as page:
        page.get_by_role("heading", name=f"Message {first}").wait_for()
        page.get_by_role("button", name="Newer message").click()
        page.get_by_text(f"next one, {second}").wait_for()
        page.get_by_role("button", name="Newer message").click()
        page.get_by_role("heading", name=f"Message {second + 1}").wait_for()
        page.get_by_role("button", name="Older message").click()
        page.get_by_role("heading", name=f"Message {second}").wait_for()
        page.get_by_role("button", name="Older message").click()
        page.get_by_role("heading", name=f"Message {first}").wait_for()


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["wide", "narrow"])
def test_filters_match_exactly_or_in_part(tab, size):
    with tab.at("stream?name=shop-orders&key=customer", size) as page:
        page.get_by_text("searched, and none matches").wait_for()
        page.get_by_label("How filters match").select_option("part")
        page.get_by_text("customer-1").first.wait_for()
        assert page.evaluate("document.documentElement.scrollWidth") <= size[0]


def is_live_poll(response):
    """After the first such response, a live view misses no message."""
    return "/api/news" in response.url


def test_new_messages_appear_in_more_live_tabs_than_a_browser_has_connections(window, url, tab, stubs):
    name = create(stubs)
    route = f"stream?name={name}&live=1"
    with tab.at(route) as first, contextlib.ExitStack() as others:
        first.wait_for_event("response", is_live_poll)
        first.get_by_text("New messages appear").wait_for()
        pages = [first]
        for _ in range(CONNECTIONS_PER_HOST):
            other = others.enter_context(Tab(window, url))
            with other.page.expect_response(is_live_poll):
                pages.append(other.load(route))
        publish(stubs, name, b"for everybody")
        for page in pages:
            page.get_by_text("for everybody").wait_for()


def test_marks_that_turn_the_direction_of_text_are_escaped(tab, stubs):
    turning = "\u202egnp.exe"
    create(stubs, "turned", subject="turned")
    publish(stubs, "turned", turning.encode(), key=turning.encode())
    with tab.at("stream?name=turned") as page:
        page.get_by_text("\\u202egnp.exe").first.wait_for()
        assert "\u202e" not in page.inner_text("body")


def test_keys(tab):
    with tab.at("overview") as page:
        page.get_by_text("All is well").first.wait_for()
        page.keyboard.press("g")
        page.keyboard.press("s")
        page.get_by_role("heading", name="Streams").wait_for()
        page.get_by_role("link", name="shop-orders").first.wait_for()
        page.keyboard.press("/")
        page.keyboard.insert_text("shop-ord")
        page.wait_for_url("**search=shop-ord")
        page.keyboard.press("Escape")


def test_the_login(window, shared, tmp_path):
    file = tmp_path / "people"
    change_token_file(file, lambda _: (tokens.with_password("ann", tokens.NEVER, PASSWORD)[0],))
    with started(shared.address, "--auth-file", str(file)) as (url, _), Tab(window, url) as tab:
        page = tab.load()
        page.get_by_label("Name").fill("ann")
        page.get_by_label("Password").fill(PASSWORD)
        page.get_by_role("button", name="Log in").click()
        page.get_by_text("All is well").first.wait_for()
        page.get_by_text("Read-only").wait_for()
        tab.tolerate(401)  # a poll may follow the logout
        page.get_by_role("button", name="Log out").click()
        page.get_by_label("Password").wait_for()


@pytest.mark.parametrize("size", [NARROW, WIDE])
@pytest.mark.direct_only
def test_publishers_and_free_space_are_shown(tab, stubs, size):
    name = create(stubs)
    publish(stubs, name, b"x")
    with tab.at(f"stream?name={name}&tab=readers", size) as page:
        page.get_by_role("cell", name="grpc-python").wait_for()
        page.get_by_text("0% from NATS, 100% through gRPC").wait_for()
        assert page.evaluate("document.documentElement.scrollWidth") <= size[0], "it scrolls sideways"
    with tab.at("cluster", size) as page:
        page.get_by_text(re.compile(r"\d \wiB of [\d.]+ \wiB")).wait_for()


def test_count_of_messages_omits_gaps_or_is_marked_as_a_bound(tab, shared, stubs):
    erased, expiring = create(stubs), create(stubs)
    for _ in range(3):
        publish(stubs, erased, b"x")
        publish(stubs, expiring, b"x", headers={"Nats-TTL": b"1h"})
    with sync.connect(shared.address) as client:
        client.cluster.delete_message(erased, 1)
    for name, shown in ((erased, "2"), (expiring, "≤ 3")):
        with tab.at(f"stream?name={name}") as page:
            page.locator(".facts dd").first.filter(has_text=re.compile(f"^{shown}$")).wait_for()


def test_dialog_cannot_be_confirmed_while_it_lacks_the_plan_of_its_fields(tab, stubs):
    name = create(stubs)
    for _ in range(3):
        publish(stubs, name)
    with tab.at(f"stream?name={name}") as page:
        page.get_by_role("button", name="Change", exact=True).click()
        page.get_by_role("button", name="Purge messages").click()
        page.get_by_text("There is nothing to remove").wait_for()
        held = []
        page.route("**/api/preview/*", lambda route: held.append(route))
        with page.expect_request("**/api/preview/*"):
            page.get_by_label("What to remove").select_option("all")
        page.get_by_text("Checking what this would do").wait_for()
        assert page.get_by_text("There is nothing to remove").count() == 0
        assert page.get_by_role("button", name="Remove messages").is_disabled()
        page.locator("form.change").evaluate("form => form.requestSubmit()")
        held[0].continue_()
        page.get_by_text("Up to 3 messages").wait_for()
        publish(stubs, name)
        with tab.expect_notice("Up to 3 messages"):
            page.get_by_role("button", name="Remove messages").click()
    assert [each.offset for each in read_all(stubs, name)] == [3]


def test_edit_shows_what_it_removes_and_asks_again_if_that_grows(tab, stubs):
    name = create(stubs)
    for _ in range(3):
        publish(stubs, name, b"x", key=b"k")
    tab.tolerate(409)
    with tab.at(f"stream?name={name}&tab=settings") as page:
        page.get_by_role("button", name="Edit settings").click()
        page.get_by_label("Keep only the newest message").select_option("yes")
        page.get_by_text("Up to 2 messages").wait_for()
        publish(stubs, name, b"x", key=b"k")
        page.get_by_role("button", name="Save and remove messages").click()
        page.get_by_text("Nothing was changed").wait_for()
        page.get_by_text("Up to 3 messages").wait_for()
        with page.expect_response("**/api/do/edit-stream*") as saved:
            page.get_by_role("button", name="Save and remove messages").click()
        assert saved.value.status == 200


def test_token_in_the_url_opens_the_console_and_leaves_the_address_bar(window, shared, tmp_path):
    (file := tmp_path / "token").write_text("a-token-of-the-cluster")
    file.chmod(0o600)
    with started(shared.address, "--token-file", str(file)) as (url, _):
        plain = url.partition("?")[0]
        with Tab(window, plain) as opened:
            page = opened.load()
            page.get_by_text("This console needs its token").wait_for()
            page.goto(url)
            page.get_by_role("link", name="Streams").first.wait_for()
            assert page.url == plain
            page.reload()
            page.get_by_role("link", name="Streams").first.wait_for()
