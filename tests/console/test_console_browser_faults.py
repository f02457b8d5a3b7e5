"""The page in a real Chromium while something is wrong, with unusual input, and as it is deployed."""

from __future__ import annotations

import contextlib
import json
import re
import shlex

import proxies
import pytest
import trustme
from browser import NARROW, Tab
from calls import TIMEOUT, create, publish, publish_many, read_all
from console_support import PASSWORD, environment, started, wait_for_cluster, write_passwords
from granting import granting_server
from harness import run_command
from ports import free_port
from servers import NO_FAILOVER, Servers

from liftbridge.admin.health import findings_of
from liftbridge.client import ClusterStatus, StuckGroup, sync
from liftbridge.console.findings import finding_document
from liftbridge.proto import api_pb2

LAPTOP = (1280, 800)


@pytest.fixture(scope="module")
def tab(window, shared):
    """The tab that most tests share."""
    with started(shared.address, "--allow-changes") as (url, _), Tab(window, url) as opened:
        wait_for_cluster(url)
        opened.load().get_by_text("All is well").first.wait_for()
        opened.unmount()
        yield opened


def visit(page, route):
    page.evaluate("route => { location.hash = route; }", f"#/{route}")


def choose(page, entry):
    page.get_by_role("button", name="Change", exact=True).click()
    page.locator(".menu").get_by_role("button", name=entry).click()


def dialog_button(page, name):
    return page.get_by_role("dialog").get_by_role("button", name=name, exact=True)


def wait_stale(page):
    page.get_by_role("alert").get_by_text("Out of date: this is the state at").wait_for()
    page.wait_for_function(
        """() => {
            const part = document.querySelector("main .stale > :not(.current)");
            return part && getComputedStyle(part).filter === "grayscale(1)";
        }"""
    )
    page.locator(".health.good, .verdict.good, .badge.good").first.wait_for(state="detached")


def is_in_sight(locator):
    """Return whether the top and the bottom of an element are neither scrolled away nor covered."""
    return locator.evaluate(
        """element => {
            const { left, top, bottom, width } = element.getBoundingClientRect();
            const at = (y) => document.elementFromPoint(left + width / 2, y);
            return [top + 2, bottom - 2].every((y) => element.contains(at(y)));
        }"""
    )


# -- stale data ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("route", ["overview", "cluster", "streams", "groups", "queues", "events"])
def test_page_looks_stale_while_the_console_is_unreachable(tab, route):
    tab.tolerate_outage()
    with tab.at(route) as page:
        page.locator("main .loaded").wait_for(state="attached")
        page.route("**/api/**", lambda request: request.abort())
        poll_now = "document.dispatchEvent(new Event('visibilitychange'))"
        page.evaluate(poll_now)
        page.get_by_role("alert").get_by_text("The console does not answer").wait_for()
        wait_stale(page)
        page.get_by_text("All is well").last.wait_for(state="detached")
        page.unroute("**/api/**")
        page.evaluate(poll_now)
        page.locator(".stale").wait_for(state="detached")


def test_page_of_a_deleted_stream_drops_its_messages(tab, stubs):
    name = create(stubs)
    publish(stubs, name, b"soon gone")
    tab.tolerate(404)
    with tab.at(f"stream?name={name}") as page:
        page.get_by_text("soon gone").wait_for()
        stubs.DeleteStream(api_pb2.DeleteStreamRequest(name=name), timeout=TIMEOUT)
        page.get_by_text("soon gone").wait_for(state="detached")
        page.get_by_text("It may have been deleted.", exact=True).wait_for()


def test_paused_stream_does_not_claim_to_be_empty(tab, shared, stubs):
    name = create(stubs, partitions=2)
    publish(stubs, name, b"still here", partition=1)
    tab.tolerate(409)
    with sync.connect(shared.address) as client, tab.at(f"stream?name={name}") as page:
        page.get_by_text("still here").wait_for()
        client.pause_stream(name, [1])
        page.get_by_text("Some partitions cannot be read").wait_for()
        client.pause_stream(name, [0])
        page.get_by_text("It keeps its messages").wait_for()
        assert page.locator(".facts dd").first.inner_text().removeprefix("≤ ") == "1"
        choose(page, "Resume")
        dialog_button(page, "Resume").click()
        page.get_by_text("still here").wait_for()


def test_member_that_has_left_is_not_named_as_stuck(tab):
    """A server needs minutes to call a group stuck, so tests/virtual checks when it does and stops."""
    stuck = StuckGroup("billing", "orders", 0, "", 7, 130)
    status = ClusterStatus("id", "a", (), 1, 1, 0, 0, 0, 0, (), 1, stuck_groups=(stuck,))
    findings = [finding_document(each, ()) for each in findings_of(status)]

    def add_findings(route):
        found = route.fetch()
        route.fulfill(response=found, json=found.json() | {"level": "warn", "findings": findings})

    tab.page.route("**/api/overview", add_findings)
    with tab.at("overview") as page:
        page.get_by_text(re.compile(r"^The group has committed nothing .* has just left\.$")).wait_for()


def test_events_list_purges_and_edits(tab, shared, stubs):
    name = create(stubs)
    publish_many(stubs, name, [b"x"] * 3)
    with sync.connect(shared.address) as client:
        client.cluster.purge_stream(name, before_offset=2)
        client.cluster.edit_stream(name, retention_max_messages=10)
    with tab.at(f"events?kind=streams&search={name}") as page:
        page.get_by_role("link", name=f"Partition 0 of {name} was purged before offset 2").wait_for()
        page.get_by_role("link", name=f"{name} was edited: changed retention-max-messages").wait_for()


# -- input ---------------------------------------------------------------------------------------------


def test_search_ignores_escapes_and_case_and_shows_collapsed_filters(tab, stubs):
    name = create(stubs)
    publish(stubs, name, json.dumps({"city": "Köln"}).encode(), key=b"first")
    publish(stubs, name, "ÜBER".encode(), key=b"second")
    with tab.at(f"stream?name={name}") as page:
        keys = page.locator(".messages b")

        def wait_only(shown, hidden):
            keys.get_by_text(shown).wait_for()
            keys.get_by_text(hidden).wait_for(state="detached")
            assert keys.all_inner_texts() == [shown]

        keys.get_by_text("second").wait_for()
        page.get_by_label("Search in values").fill("Köln")
        wait_only("first", "second")
        page.get_by_label("Search in values").fill("über")
        wait_only("second", "first")
        page.get_by_role("button", name="Filters").click()
        page.get_by_label("Key", exact=True).fill("first")
        page.get_by_text("No messages here").wait_for()
        page.get_by_role("button", name="Filters 1").click()
        page.get_by_label("Active filters").get_by_text("Key: first").wait_for()
        page.get_by_role("button", name="Clear filters").click()
        wait_only("second", "first")


def test_reset_takes_no_offset_for_a_time_and_counts_only_changes(tab, shared, stubs):
    name = create(stubs, partitions=2)
    with sync.connect(shared.address) as client:
        for partition, position in enumerate((4, 1)):
            publish_many(stubs, name, [b"x"] * 6, partition=partition)
            client.set_cursor(f"__group:{name}", name, partition, position)
    tab.tolerate(400)
    with tab.at(f"group?id={name}") as page:
        page.get_by_role("button", name="Reset positions").click()
        page.get_by_label("Continue with").select_option("offset")
        page.get_by_label(re.compile("^Offset")).fill("5")
        page.get_by_text("1 position would change").wait_for()
        assert page.locator(".plan li strong").all_inner_texts() == [f"{name}/1"]
        page.get_by_label("Continue with").select_option("time")
        time = page.get_by_label("Time", exact=True)
        assert time.input_value() == ""
        assert dialog_button(page, "Reset").is_disabled()
        assert page.locator(".outcome").inner_text() == ""
        time.fill("0450-01-01T00:00")
        page.get_by_role("dialog").get_by_text("write a year from 1678").wait_for()
        time.fill("2020-01-01T00:00")
        page.get_by_text("2 positions would change").wait_for()


def test_headers_that_would_be_dropped_are_refused(tab, stubs):
    name = create(stubs)
    tab.tolerate(400)
    with tab.at(f"stream?name={name}") as page:
        page.get_by_role("button", name="Publish").click()
        for number in range(2):
            page.get_by_role("button", name="Add a header").click()
            page.get_by_label("Header value").nth(number).fill(str(number))
        names = page.get_by_label("Header", exact=True)
        names.first.fill("trace")
        for second, refusal in (("", "has no name"), ("trace", "two values"), ("subject", "server sets")):
            names.last.fill(second)
            page.get_by_role("alert").get_by_text(refusal).wait_for()
            assert dialog_button(page, "Publish").is_disabled()
        names.last.fill("span")
        dialog_button(page, "Publish").click()
        page.get_by_role("link", name="Show it").wait_for()
    (message,) = read_all(stubs, name)
    assert (message.headers["trace"], message.headers["span"]) == (b"0", b"1")


def test_second_click_publishes_nothing_however_late_it_comes(tab, stubs):
    name = create(stubs)
    with tab.at(f"stream?name={name}") as page:
        page.get_by_role("button", name="Publish").click()
        page.get_by_role("textbox", name="Value", exact=True).fill("once")
        page.get_by_text(f"liftbridge publish {name} once").wait_for()
        dialog_button(page, "Publish").dblclick()
        page.get_by_text("at offset 0").wait_for()
        assert dialog_button(page, "Publish").is_disabled()
        page.locator("form.change").evaluate("form => form.requestSubmit()")
        dialog_button(page, "Publish once more").evaluate("button => { button.click(); button.click(); }")
        page.get_by_text("at offset 1").wait_for()
        page.get_by_role("textbox", name="Value", exact=True).fill("other")
        dialog_button(page, "Publish").click()
        page.get_by_text("at offset 2").wait_for()
    assert [each.value for each in read_all(stubs, name)] == [b"once", b"once", b"other"]


@pytest.mark.parametrize("size", [LAPTOP, NARROW], ids=["laptop", "phone"])
def test_error_and_plan_of_a_long_dialog_are_in_sight(tab, stubs, size):
    name = create(stubs)
    publish_many(stubs, name, [b"x"] * 3, key=b"k")
    tab.tolerate(400)
    with tab.at(f"stream?name={name}", size) as page:
        choose(page, "Edit settings")
        page.get_by_label("Keep messages for").fill("soon")
        assert is_in_sight(page.get_by_role("alert").filter(has_text="is not a duration"))
        assert is_in_sight(page.get_by_label("Keep messages for"))
        page.get_by_label("Keep messages for").fill("")
        page.get_by_label("Keep only the newest message").select_option("yes")
        assert is_in_sight(page.get_by_text("Up to 2 messages"))
        assert is_in_sight(dialog_button(page, "Save and remove messages"))


# -- a cluster that loses its servers ------------------------------------------------------------------


@pytest.mark.timeout(600)
def test_cluster_loses_one_server_and_then_all(window, tmp_path):
    """The steps share one test, because each needs the state that the previous one leaves."""
    with Servers(tmp_path, 3, NO_FAILOVER) as servers:
        victim = servers[2]
        address = victim.address
        with started(address, "--allow-changes", "--timeout", "30") as (url, _), Tab(window, url) as tab:
            for status in (409, 503, 504):
                tab.tolerate(status)
            wait_for_cluster(url)
            page = tab.load("streams")
            create_with_replicas(tab)
            api = servers[0].api()
            create(api, "single", partitions=3, replicationFactor=1)
            for partition in range(3):
                servers.wait_in_sync("orders", 3, partition)
                publish_many(api, "orders", [b"order"] * 100, partition=partition, ackPolicy=api_pb2.ALL)
                publish(api, "single", b"in partition %d" % partition, partition=partition)
            (lost,) = (number for number in range(3) if servers.leader_of("single", number) is victim)

            with totals_shown(page, "303") as totals:
                victim.kill()
                page.get_by_role("heading", name="s2 is down").wait_for()
                page.get_by_text("No leader reports on 1 partition now").wait_for()
            assert totals == {"303"}
            check_finding_of_down_server(page, address)
            check_stream_with_offline_partition(page, lost)

            visit(page, "overview")
            page.get_by_role("heading", name="s2 is down").wait_for()
            for server in list(servers.running()):
                server.kill()
            titles = {
                "overview": "Overview",
                "streams": "Streams",
                "stream?name=orders&tab=settings": "orders",
            }
            for route, title in titles.items():
                visit(page, route)
                page.wait_for_function("name => document.title.includes(name)", arg=title)
                wait_stale(page)


def create_with_replicas(tab):
    page = tab.page
    page.get_by_role("button", name="New stream").click()
    page.get_by_label("Name", exact=True).fill("orders")
    page.get_by_label(re.compile("^Partitions")).fill("3")
    assert page.get_by_label(re.compile("^Replicas")).input_value() == ""
    page.get_by_text("The stream gets 3 copies on different servers").wait_for()
    with tab.expect_notice("with 3 replicas"):
        dialog_button(page, "Create").click()
    page.get_by_role("heading", name="orders").wait_for()

    visit(page, "streams")
    page.get_by_role("button", name="New stream").click()
    page.get_by_label("Name", exact=True).fill("overruled")
    page.get_by_label(re.compile("^Replicas")).fill("1")
    page.get_by_text("A single copy is unavailable while its server is down").wait_for()
    page.get_by_role("dialog").get_by_text("Settings", exact=True).click()
    page.get_by_label(re.compile("^Durability")).select_option("replicated")
    page.get_by_text("overrules 1").wait_for()
    dialog_button(page, "Create").click()
    page.get_by_role("alert").get_by_text("has 3 replicas instead of 1").wait_for()
    dialog_button(page, "Continue").click()
    page.get_by_role("heading", name="overruled", exact=True).wait_for()


@contextlib.contextmanager
def totals_shown(page, first):
    """Wait for a total on the overview, and collect all that it shows during the block."""
    visit(page, "overview")
    tile = page.locator(".tile", has_text="Stored").locator("dd")
    tile.filter(has_text=re.compile(f"^{first}")).wait_for()
    tile.evaluate(
        """element => {
            window.totals = [];
            const record = () => totals.push(element.firstChild.textContent);
            new MutationObserver(record).observe(element, { subtree: true, characterData: true });
            record();
        }"""
    )
    totals = set()
    yield totals
    totals.update(text.removeprefix("≤ ") for text in page.evaluate("totals"))


def check_finding_of_down_server(page, dead_address):
    finding = page.locator(".finding", has=page.get_by_role("heading", name="s2 is down"))
    command = finding.locator("code").filter(has_not_text=dead_address).inner_text()
    words = shlex.split(command)
    assert words[:5] == ["liftbridge", "cluster", "remove", "s2", "--server"]
    assert "orders" in run_command("stream", "list", *words[4:], environment=environment()).out
    finding.get_by_role("link", name="orders, 3 partitions").click()
    page.get_by_title("not in sync").first.wait_for()


def check_stream_with_offline_partition(page, lost):
    visit(page, "stream?name=single")
    page.get_by_text(f"Partition {lost}: no server leads it").wait_for()
    for number in {0, 1, 2} - {lost}:
        page.get_by_text(f"in partition {number}", exact=True).wait_for()
    choose(page, "Purge messages")
    refusal = page.get_by_role("dialog").get_by_role("alert").inner_text()
    assert f"partition {lost} of stream 'single' cannot be asked, because nobody leads it" in refusal
    dialog_button(page, "Cancel").click()


# -- deployments ---------------------------------------------------------------------------------------


@pytest.fixture
def pair(tmp_path):
    """A file with a certificate and its key."""
    file = tmp_path / "pair.pem"
    trustme.CA().issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(str(file))
    file.chmod(0o600)
    return str(file)


@contextlib.contextmanager
def behind_nginx(url, pair, directory):
    """Yield the URL of a console behind the manual's `location` block, with TLS ending at the proxy."""
    (location,) = proxies.documented("The console")
    location = location.replace("http://127.0.0.1:8292", url.rstrip("/"))
    port = free_port()
    tls = f"listen 127.0.0.1:{port} ssl; ssl_certificate {pair}; ssl_certificate_key {pair};"
    with proxies.started(f"events {{}} http {{ server {{ {tls} {location} }} }}", port, directory):
        yield f"https://127.0.0.1:{port}/logs/"


@pytest.mark.parametrize("has_proxy", [False, True], ids=["https", "nginx"])
def test_login_live_view_and_export_work_over_https(window, shared, stubs, pair, tmp_path, has_proxy):
    name = create(stubs)
    flags = ["--allow-changes", "--auth-file", str(write_passwords(tmp_path / "people", "ann"))]
    flags += [] if has_proxy else ["--https-cert", pair, "--https-key", pair]
    with contextlib.ExitStack() as stack:
        url, console = stack.enter_context(started(shared.address, *flags))
        if has_proxy:
            url = stack.enter_context(behind_nginx(url, pair, tmp_path / "nginx"))
        context = stack.enter_context(window.browser.new_context(ignore_https_errors=True))
        tab = stack.enter_context(Tab(context, url))
        tab.tolerate(503)  # the console may still be connecting
        page = tab.load(f"stream?name={name}&live=1")
        page.get_by_label("Name").fill("ann")
        page.get_by_label("Password").fill(PASSWORD)
        with page.expect_response(lambda response: "/api/news" in response.url and response.ok):
            page.get_by_role("button", name="Log in").click()
        assert [(each["secure"], each["httpOnly"]) for each in context.cookies()] == [(True, True)]
        publish(stubs, name, b"from a program")
        page.get_by_text("from a program").wait_for()

        page.get_by_role("button", name="Publish").click()
        page.get_by_role("textbox", name="Value", exact=True).fill("from the page")
        dialog_button(page, "Publish").click()
        page.get_by_role("link", name="Show it").wait_for()
        page.keyboard.press("Escape")
        page.get_by_role("button", name="Export").click()
        with page.expect_download() as download:
            dialog_button(page, "Export").click()
        lines = download.value.path().read_bytes().splitlines()
        assert [json.loads(line)["value"] for line in lines] == ["from the page", "from a program"]

        page.keyboard.press("Escape")
        tab.tolerate(502)
        tab.tolerate_outage()
        console.kill()
        cause = "A proxy has answered instead" if has_proxy else "The console does not answer"
        page.locator(".outdated").get_by_text(cause).wait_for()
        wait_stale(page)


def test_console_shows_and_does_what_the_roles_of_its_token_allow(window, tmp_path):
    with granting_server(tmp_path) as cluster:
        for stream in ("orders", "salaries"):
            cluster.admin.create_stream(stream, stream)
            cluster.admin.publish(stream, f"one of the {stream}".encode())
        name = cluster.client(("observe", "*"), ("consume", "orders"))
        flags = ("--allow-changes", *cluster.flags(name))
        with started(cluster.server.address, *flags) as (url, _), Tab(window, url.partition("?")[0]) as tab:
            for status in (403, 409, 503):
                tab.tolerate(status)
            page = tab.page
            page.goto(url)
            page.get_by_role("heading", name="All is well").wait_for()
            visit(page, "events")
            page.get_by_text("Stream salaries was created").wait_for()
            visit(page, "stream?name=orders")
            page.get_by_text("one of the orders").wait_for()

            page.get_by_role("button", name="Publish").click()
            page.get_by_text(f"--token-file {cluster.token_file(name)}").wait_for()
            dialog_button(page, "Publish").click()
            page.get_by_role("dialog").get_by_text("An administrator has to allow this").wait_for()
            page.keyboard.press("Escape")

            visit(page, "stream?name=salaries")
            page.get_by_role("alert").get_by_text(f"grant {name} consume salaries").wait_for()
            assert "one of the" not in page.inner_text("main")
