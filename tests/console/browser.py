"""A real browser on the console's page, which fails a test for whatever the page does wrong.

It needs the package playwright (`pip install --group browser`) and a Chromium: that of the system, or the one
that `playwright install chromium` brings.
"""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Iterator
from typing import Any

WIDE, NARROW = (1280, 860), (390, 844)
_NAMES = ("chromium", "chromium-browser", "google-chrome", "google-chrome-stable")


def missing() -> str:
    """Why there is no browser; empty if there is one."""
    try:
        from playwright.sync_api import sync_playwright
    except ImportError:
        return "playwright is not installed: pip install --group browser"
    with sync_playwright() as playwright:
        if _program() is None and not shutil.which(playwright.chromium.executable_path):
            return "there is no Chromium: apt install chromium, or playwright install chromium"
    return ""


def _program() -> str | None:
    return next(filter(None, map(shutil.which, _NAMES)), None)


@contextlib.contextmanager
def chromium() -> Iterator[Any]:
    """A browser without a window."""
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
    """A page on which nothing may go wrong: no error in its console, no request to another host."""
    faults: list[str] = []
    width, height = size
    context = browser.new_context(viewport={"width": width, "height": height}, **options)
    page = context.new_page()
    page.set_default_timeout(15_000)
    page.on("console", lambda said: faults.append(said.text) if said.type in ("error", "warning") else None)
    page.on("pageerror", lambda error: faults.append(str(error)))
    page.on("dialog", lambda dialog: faults.append(f"dialog: {dialog.message}"))
    page.on(
        "request", lambda request: None if _ours(request.url, url) else faults.append(f"asks {request.url}")
    )
    try:
        page.goto(url)
        yield page
        assert faults == [], faults
    finally:
        context.close()


def _ours(asked: str, url: str) -> bool:
    return asked.startswith((url.partition("#")[0], "data:", "blob:"))
