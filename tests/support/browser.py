"""A real browser on the console or the manual, which fails a test for whatever the page does wrong.

It needs the package playwright (`pip install --group browser`) and a Chromium: that of the system, or the one
that `playwright install chromium` brings.
"""

from __future__ import annotations

import contextlib
import itertools
import shutil
from collections.abc import Iterator
from typing import Any

from suites import require_extended

WIDE, NARROW = (1280, 860), (390, 844)
_TIMEOUT_MS = 60_000
_NAMES = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")


def missing() -> str:
    """Why there is no browser; empty if there is one."""
    require_extended("a browser")
    try:
        from playwright.sync_api import sync_playwright
    except ImportError:
        return "playwright is not installed: pip install --group browser"
    if _program() is None:
        with sync_playwright() as playwright:
            if not shutil.which(playwright.chromium.executable_path):
                return "there is no Chromium: apt install chromium, or playwright install chromium"
    return ""


def _program() -> str | None:
    return next(filter(None, map(shutil.which, _NAMES)), None)


@contextlib.contextmanager
def chromium() -> Iterator[Any]:
    """A browser without a window."""
    require_extended("a browser")
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        # The sandbox needs rights that containers lack, and the only page is ours.
        # A renderer for each tab, and an emulated GPU, would cost more than the tests.
        flags = ["--no-sandbox", "--process-per-site", "--disable-gpu", "--disable-software-rasterizer"]
        running = playwright.chromium.launch(executable_path=_program(), args=flags)
        try:
            yield running
        finally:
            running.close()


@contextlib.contextmanager
def page_of(browser: Any, url: str, size: tuple[int, int] = WIDE, **options: Any) -> Iterator[Any]:
    """A page in a window of its own, on which nothing may go wrong."""
    with browser.new_context(viewport=_viewport(size), **options) as context, Tab(context, url) as tab:
        yield tab.load()


class Tab:
    """A tab for the site at `url`. An error in its log or a request to another host fails the test."""

    def __init__(self, context: Any, url: str) -> None:
        self.page = context.new_page()
        self._url = url
        self._faults: list[str] = []
        self._tolerated: list[str] = []
        self._starts = itertools.count()
        self.page.set_default_timeout(_TIMEOUT_MS)
        self.page.on("console", self._check_log)
        self.page.on("request", self._check_request)
        self.page.on("pageerror", lambda error: self._faults.append(str(error)))
        self.page.on("dialog", lambda dialog: self._faults.append(f"dialog: {dialog.message}"))

    def __enter__(self) -> Tab:
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        self.page.close()
        if failure is None:
            assert self._faults == []

    def load(self, route: str = "") -> Any:
        """Load the document and all its files, and return the page."""
        self.page.goto(f"{self._url}#/{route}" if route else self._url)
        return self.page

    def unmount(self) -> None:
        """Remove the application from the document, which discards its state and stops its requests."""
        self.page.evaluate(
            """async () => {
                (await import("./lib.js")).render(null, document.getElementById("app"));
                localStorage.clear();
            }"""
        )

    @contextlib.contextmanager
    def at(self, route: str, size: tuple[int, int] = WIDE, color_scheme: str = "light") -> Iterator[Any]:
        """Start the application afresh in the loaded document, and yield the page.

        That takes a fifth of the time of a reload, and a twentieth of that of a new window.
        """
        self.resize(size)
        self.page.emulate_media(color_scheme=color_scheme)
        try:
            # A module runs once for each URL.
            self.page.evaluate(
                "async ([route, number]) => { location.hash = route; await import(`./app.js?${number}`); }",
                [f"#/{route}", next(self._starts)],
            )
            yield self.page
        finally:
            self.page.unroute_all(behavior="wait")
            self.unmount()
            faults, self._faults, self._tolerated = self._faults, [], []
        assert faults == []

    @contextlib.contextmanager
    def expect_notice(self, text: str) -> Iterator[None]:
        """Wait after the block for a notice. The page records it, because it disappears after six seconds."""
        self.page.evaluate(
            """() => {
                const notices = document.querySelector(".notices");
                notices.dataset.shown = "";
                const record = () => (notices.dataset.shown += notices.textContent);
                new MutationObserver(record).observe(notices, { childList: true });
            }"""
        )
        yield
        self.page.locator(f'.notices[data-shown*="{text}"]').wait_for(state="attached")

    def resize(self, size: tuple[int, int]) -> None:
        if self.page.viewport_size != _viewport(size):
            self.page.set_viewport_size(_viewport(size))

    def tolerate(self, status: int) -> None:
        """Accept responses with this status for the rest of the test. Chromium logs each as an error."""
        self._tolerated.append(f"responded with a status of {status}")

    def tolerate_outage(self) -> None:
        """Accept requests that get no response for the rest of the test."""
        self._tolerated.append("net::ERR_")

    def _check_log(self, entry: Any) -> None:
        tolerated = any(text in entry.text for text in self._tolerated)
        if entry.type in ("error", "warning") and not tolerated:
            self._faults.append(entry.text)

    def _check_request(self, request: Any) -> None:
        if not request.url.startswith((self._url.partition("#")[0], "data:", "blob:")):
            self._faults.append(f"requests {request.url}")


def _viewport(size: tuple[int, int]) -> dict[str, int]:
    return {"width": size[0], "height": size[1]}
