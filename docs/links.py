"""Check the links of every Markdown file in the repository.

This reports each relative link whose file or heading does not exist, and then exits with status 1. Anchors
follow GitHub's rules.
"""

from __future__ import annotations

import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import unquote

DOCS = Path(__file__).resolve().parent
ROOT = DOCS.parent
IGNORED_FOLDERS = {"build", "data", "dist", "mutants", "node_modules"}
FENCED_CODE = re.compile(r"^ *(```|~~~).*?^ *\1", re.MULTILINE | re.DOTALL)
# The first alternative consumes code spans, so that their contents are not mistaken for links.
LINK = re.compile(r"`[^`\n]*`|\[(?P<text>[^\[\]]*)\]\((?![a-z]+:)(?P<target>[^)\s]+)\)")


def documents(folder: Path) -> Iterator[Path]:
    """Yield the Markdown files below a folder, without build output and hidden folders."""
    for path in sorted(folder.iterdir()):
        if path.suffix == ".md":
            yield path
        elif path.is_dir() and not path.name.startswith(".") and path.name not in IGNORED_FOLDERS:
            yield from documents(path)


def prose(document: Path) -> str:
    """Return a document with its code blocks blanked out, keeping the line numbers."""
    return FENCED_CODE.sub(lambda code: "\n" * code[0].count("\n"), document.read_text(encoding="utf-8"))


def anchors(document: Path) -> set[str]:
    """Return the anchors of a document's headings. Repeated headings get the suffixes -1, -2 and so on."""
    headings = re.findall(r"^#+ (.+)$", prose(document), re.MULTILINE)
    titles = (re.sub(r"\]\([^)]*\)", "", heading).lower() for heading in headings)
    counts = Counter(re.sub(r"[^\w\- ]", "", title).replace(" ", "-") for title in titles)
    return {f"{name}-{n}" if n else name for name, count in counts.items() for n in range(count)}


def broken_links(document: Path) -> Iterator[str]:
    """Yield the line number and a description of each broken link."""
    text = prose(document)
    for link in LINK.finditer(text):
        if not link["target"]:
            continue
        line = text.count("\n", 0, link.start()) + 1
        path, _, anchor = unquote(link["target"]).partition("#")
        target = document.parent / path if path else document
        if not target.exists():
            yield f"{line}: {link['target']}: no such file"
        elif anchor and target.suffix == ".md" and anchor not in anchors(target):
            yield f"{line}: {link['target']}: no such heading"


if __name__ == "__main__":
    problems = [f"{each.relative_to(ROOT)}:{text}" for each in documents(ROOT) for text in broken_links(each)]
    sys.exit("\n".join(problems) or 0)
