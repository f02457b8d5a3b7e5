"""Damage to the files of a server, as disks, file systems and people cause it: chosen by dice, then done.

A fault has a kind (`KINDS`) and hits a kind of file (`SHARES`); each system says where it has such files.
The dice of a fault depend on the seed and its number alone, so a seed repeats the choice, whatever happened
before. Files differ from run to run, so a place is a share of the files that are there, and of their bytes.

Invariant: a fault that changes nothing does not count, and others are tried in its place.
"""

from __future__ import annotations

import random
import shutil
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

PAGE_BYTES = 4096
# How often what is hit; `partition` is the whole directory of one.
SHARES = {"segment": 12, "index": 3, "note": 2, "journal": 2, "snapshot": 1, "partition": 2}
MOST_ATTEMPTS = 50

Globs = Mapping[str, Sequence[str]]
"""Patterns of the files of each kind, below the directory of a server."""


@dataclass(frozen=True)
class Damage:
    """What was done: `kind` of damage to a file or directory that is a `target`."""

    kind: str
    target: str
    path: Path
    place: str = ""

    def __str__(self) -> str:
        return f"{self.kind}: {self.path}{self.place}"


def flip_bits(path: Path, chance: random.Random, earlier: Path) -> str | None:
    """Flip one to three bits, anywhere."""
    content = bytearray(path.read_bytes())
    if not content:
        return None
    places = sorted(chance.randrange(len(content)) for _ in range(chance.choice([1, 1, 1, 2, 3])))
    for place in places:
        content[place] ^= 1 << chance.randrange(8)
        _overwrite(path, place, bytes([content[place]]))
    return f", bytes {places}"


def zero_pages(path: Path, chance: random.Random, earlier: Path) -> str | None:
    """Replace one to four pages by zeros."""
    content = path.read_bytes()
    if not content:
        return None
    start = chance.randrange(len(content)) // PAGE_BYTES * PAGE_BYTES
    lost = content[start : start + PAGE_BYTES * chance.randint(1, 4)]
    if not any(lost):
        return None
    _overwrite(path, start, bytes(len(lost)))
    return f", {len(lost)} bytes from {start} on"


def cut(path: Path, chance: random.Random, earlier: Path) -> str | None:
    """Cut the file off somewhere."""
    size = path.stat().st_size
    if not size:
        return None
    end = chance.randrange(size)
    with path.open("r+b") as file:
        file.truncate(end)
    return f", {end} of {size} bytes left"


def remove(path: Path, chance: random.Random, earlier: Path) -> str | None:
    """Remove the file or directory."""
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
    return ""


def restore(path: Path, chance: random.Random, earlier: Path) -> str | None:
    """Put back what an earlier copy has in its place."""
    if path.is_dir():
        if not earlier.is_dir():
            return None
        shutil.rmtree(path)
        shutil.copytree(earlier, path)
        return ""
    if not earlier.is_file() or (content := earlier.read_bytes()) == path.read_bytes():
        return None
    with path.open("r+b") as file:  # as who writes into the file that a server has open
        file.write(content)
        file.truncate()
    return ""


KINDS = {
    "flipped bits": flip_bits,
    "zeroed pages": zero_pages,
    "truncated file": cut,
    "missing file": remove,
    "earlier copy": restore,
}
OF_DIRECTORIES = ("missing file", "earlier copy")


def _overwrite(path: Path, place: int, content: bytes) -> None:
    with path.open("r+b", buffering=0) as file:
        file.seek(place)
        file.write(content)


def some_target(chance: random.Random) -> str:
    """A kind of file."""
    (found,) = chance.choices(list(SHARES), list(SHARES.values()))
    return found


def damage(
    chance: random.Random, root: Path, earlier: Path, files: Globs, *, only: str = "", running: bool
) -> Damage | None:
    """Damage something below `root`, of which `earlier` is a copy from before: of a kind if possible.

    Directories of partitions are replaced only while nobody uses them. None if nothing is left to damage.
    """
    for attempt in range(MOST_ATTEMPTS):
        target = only if only and attempt < MOST_ATTEMPTS // 2 else some_target(chance)
        kind = chance.choice(list(KINDS) if target != "partition" else OF_DIRECTORIES)
        where = chance.random()
        found = sorted({path for pattern in files[target] for path in root.glob(pattern)})
        if not found or (target == "partition" and running):
            continue
        path = found[int(where * len(found))]
        place = KINDS[kind](path, chance, earlier / path.relative_to(root))
        if place is not None:
            return Damage(kind, target, path.relative_to(root), place)
    return None


def damage_disk(chance: random.Random, root: Path, earlier: Path) -> Damage:
    """Remove everything of a server that is stopped, or put back what it had before."""
    kind = chance.choice(OF_DIRECTORIES)
    KINDS[kind](root, chance, earlier)
    return Damage(kind, "disk", Path())
