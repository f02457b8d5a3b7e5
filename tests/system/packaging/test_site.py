"""The manual as a site: it builds without a warning, fits the screen, and needs no other host."""

import functools
import http.server
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from browser import NARROW, WIDE, chromium, missing, page_of

pytest.importorskip("material", reason="the theme is not installed: pip install --group docs")

ROOT = Path(__file__).parents[3]
WIDTH_OF_TABLES = "Math.max(...[...document.querySelectorAll('tr')].map(row => row.scrollWidth))"


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("site")
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--site-dir", folder], cwd=ROOT, check=True)
    return folder


@pytest.fixture(scope="module")
def page(site):
    """A tab at the start page. An error in its log or a request to another host fails the tests."""
    if reason := missing():
        pytest.skip(reason)
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=site)
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server, chromium() as browser:
        threading.Thread(target=server.serve_forever).start()
        url = f"http://127.0.0.1:{server.server_port}/"
        try:
            with page_of(browser, url, base_url=url, reduced_motion="reduce") as opened:
                yield opened
        finally:
            server.shutdown()


def visit(page, path, size=WIDE):
    page.set_viewport_size({"width": size[0], "height": size[1]})
    page.goto(path)


def test_quick_start_is_that_of_the_readme_with_highlighting(site):
    assert 'href="quick-start.html#quick-start"' in (site / "index.html").read_text(encoding="utf-8")
    text = (site / "quick-start.html").read_text(encoding="utf-8")
    assert '<span class="gp">$ </span>make' in text
    assert "When to choose it" not in text


@pytest.mark.parametrize("size", [WIDE, NARROW], ids=["desktop", "phone"])
@pytest.mark.parametrize("name", ["configuration", "metrics"])
def test_tables_fit_without_scrolling_sideways(page, name, size):
    visit(page, f"reference/{name}.html", size)
    assert (
        0 < page.evaluate(WIDTH_OF_TABLES) <= page.evaluate("document.querySelector('article').clientWidth")
    )
    assert page.evaluate("document.documentElement.scrollWidth") <= size[0]


def test_search_is_in_view_on_arrival_and_finds_methods_and_keys(page):
    visit(page, "internals/testing.html#virtual-cluster")
    search = page.get_by_role("textbox", name="Search")
    box = search.bounding_box()
    assert 0 <= box["y"] <= WIDE[1] - box["height"]
    for query, anchor in ("fetch_cursor", "clientfetch_cursor"), ("streams.scrub.rate", "streams"):
        search.fill(query)
        search.press("End")  # the theme searches when a key is released
        page.locator(f'.md-search-result a[href$="#{anchor}"]').first.wait_for(state="attached")
        assert query in page.locator(".md-search-result__item").first.text_content()
