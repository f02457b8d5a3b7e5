"""MkDocs hooks that adapt the pages, which are written to be read on GitHub, to the site.

The site contains only docs/. It takes its quick start from the README and its icon from the console, so that
each has one source.
"""

from __future__ import annotations

import itertools
import os
import re
import textwrap
from pathlib import Path
from typing import Any

from links import DOCS, LINK, ROOT
from mkdocs.structure.files import File, Files

README = ROOT / "README.md"
ICON = ROOT / "src" / "liftbridge" / "console" / "static" / "icon.svg"
QUICK_START = "quick-start.md"
# Only long names get places to break, so that a column is never narrower than a short one.
LONG_CODE = re.compile(r"(?<=<code>)[^<]{17,}")
# A block of Python, followed by the same example in other languages as docs/generate.py writes it.
EXAMPLE = re.compile(
    r"(?ms)^(```python\n(?:(?!^```).)*```\n)\n<!-- example: \S+ -->\n(.*?)^<!-- end of example -->$"
)
OTHER_LANGUAGE = re.compile(r"(?s)<details><summary>(\w+)</summary>\n\n(.*?)\n</details>")


def on_files(files: Files, config: Any) -> Files:
    """Add the files whose sources are outside docs/."""
    section = re.search(r"(?ms)^#(# Quick start\n.*?)^## ", README.read_text(encoding="utf-8"))
    if not section:
        raise SystemExit("README.md needs a section '## Quick start', which becomes a page of the site")
    files.append(File.generated(config, QUICK_START, content=section[1]))
    files.append(File.generated(config, config.theme["logo"], abs_src_path=str(ICON)))
    return files


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Make links relative to the page, and replace those to files outside the site with their paths.

    The languages of an example become tabs.
    """
    if page.file.src_uri.startswith("internals/"):  # users who search should find the manual
        page.meta["search"] = {"exclude": True}
    location = DOCS / page.file.src_uri
    source = README if page.file.src_uri == QUICK_START else location

    def replace(link: re.Match[str]) -> str:
        if not link["target"]:
            return link[0]
        path, mark, anchor = link["target"].partition("#")
        target = (source.parent / path).resolve() if path else source
        if (target, anchor) == (README, "quick-start"):
            target = DOCS / QUICK_START
        if target.is_relative_to(DOCS):
            relative = Path(os.path.relpath(target, location.parent)).as_posix()
            return f"[{link['text']}]({relative}{mark}{anchor})"
        path = target.relative_to(ROOT).as_posix()
        return f"`{path}`" if path.endswith(link["text"].strip("`")) else f"{link['text']} (`{path}`)"

    return EXAMPLE.sub(as_tabs, LINK.sub(replace, markdown))


def as_tabs(example: re.Match[str]) -> str:
    """Return an example with a tab for each language. GitHub has no tabs, and folds the languages instead."""
    blocks = [("Python", example[1]), *OTHER_LANGUAGE.findall(example[2])]
    return "\n".join(f'=== "{language}"\n\n{textwrap.indent(code, "    ")}' for language, code in blocks)


def on_page_content(html: str, **_: Any) -> str:
    """Prepare the tables for site.css: let long names wrap, and label each cell with its column's heading."""

    def adapt(table: re.Match[str]) -> str:
        headings = re.findall(r"<th\b[^>]*>(.*?)</th>", table[0])
        labels = itertools.cycle(re.sub(r"<[^>]*>", "", each).replace('"', "&quot;") for each in headings)
        labelled = re.sub(r"<td\b", lambda _: f'<td data-label="{next(labels)}"', table[0])
        return LONG_CODE.sub(lambda code: re.sub(r"(?<=\w[._/,=|])(?=\w)", "<wbr>", code[0]), labelled)

    return re.sub(r"(?s)<table>.*?</table>", adapt, html)
