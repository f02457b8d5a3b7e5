"""The kinds of files in a data directory, and the kinds of damage that the searches do to them.

Invariants:
- A kind of file that a directory does not have is left alone, so the same cases apply to every version.
- A file is changed in place, so a running server that has it open sees the change.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterable, Sequence
from pathlib import Path

from liftbridge.log.layout import BATCH_MAGIC, HEADER_BLOCK
from virtual_cluster.world import world

Backup = dict[Path, bytes]  # the files of a data directory at some time

DAMAGES = ("deleted", "cut", "flip-start", "flip-middle", "flip-end", "older")
# Patterns below the directory of a log. A field is the name of a segment without its suffix.
LOG_FILES = {
    "first-segment": ("{first}.log",),
    "middle-segment": ("{middle}.log",),
    "last-segment": ("{last}.log",),
    "segment-and-index": ("{last}.log", "{last}.index"),
    "segment-and-manifest": ("{last}.log", "{last}.index"),
    "indexes": ("*.index",),
    "directory": ("*",),
    "notes": ("start", "start.copy", "compaction", "erased", "incomplete", "producers"),
    "derived": ("*.keys", "*.summary"),
}
# Patterns below the data directory.
WRITE_AHEAD = "write-ahead"  # needs a power failure to matter, and so has its own cases
_MANIFEST = ("manifest", "manifest.*", "replicas")
SERVER_FILES = {
    "segment-and-manifest": _MANIFEST,
    "manifest": _MANIFEST,
    "server-files": ("revision", "boot", "clock", "liftbridge"),
    WRITE_AHEAD: (WRITE_AHEAD,),
    "metadata": ("metadata/journal-*", "metadata/snapshot-0*"),
}
FILES = tuple(each for each in LOG_FILES | SERVER_FILES if each != WRITE_AHEAD)


def back_up(directory: Path) -> Backup:
    files = (path for path in sorted(directory.rglob("*")) if path.is_file() and path.name != "reserve")
    return {path: path.read_bytes() for path in files}


def damage_files(
    directory: Path, logs: Iterable[Path], file: str, damage: str, backups: Sequence[Backup]
) -> None:
    """Damage one kind of file of the data directory `directory`, or of each of its `logs`."""
    logs = list(logs)
    patterns = [pattern for log in logs for pattern in _log_patterns(log, file)]
    patterns += [directory / pattern for pattern in SERVER_FILES.get(file, ())]
    paths = [path for each in patterns for path in sorted(each.parent.glob(each.name)) if path.is_file()]
    if not paths:
        world.log(f"{directory} has no file of the kind {file}")
    elif damage == "older":
        _restore(paths, patterns, backups)
    elif (file, damage) == ("directory", "deleted"):
        for log in logs:
            world.log(f"delete {log}")
            shutil.rmtree(log)
    else:
        for path in paths:
            _damage_file(path, damage)


def _log_patterns(log: Path, file: str) -> list[Path]:
    segments = sorted(log.glob("*.log"))
    names = [path.stem for path in segments if BATCH_MAGIC in path.read_bytes()]
    if not (names := names or [path.stem for path in segments]):
        return []
    fields = {"first": names[0], "middle": names[len(names) // 2], "last": names[-1]}
    return [log / pattern.format(**fields) for pattern in LOG_FILES.get(file, ())]


def _damage_file(path: Path, damage: str) -> None:
    if damage == "deleted":
        world.log(f"delete {path}")
        path.unlink()
        return
    content = bytearray(path.read_bytes())
    if not (end := len(content.rstrip(b"\0"))):
        return
    start = HEADER_BLOCK if (path.suffix == ".log" or path.name == WRITE_AHEAD) and end > HEADER_BLOCK else 0
    middle = start + int((end - start) * world.choices.uniform(0.25, 0.75))
    if damage == "cut":
        # A segment that is cut between two batches looks complete.
        if start and world.choices.random() < 0.5:
            middle = max(start, content.rfind(BATCH_MAGIC, 0, middle))
        world.log(f"cut {path} from {end} to {middle} bytes")
        del content[middle:]
    else:
        first = world.choices.choice((0, start)) + world.choices.randrange(min(32, end - start))
        position = {"flip-start": first, "flip-middle": middle, "flip-end": end - 1}[damage]
        world.log(f"flip a bit at byte {position} of {end} in {path}")
        content[position] ^= 1
    path.write_bytes(content)


def _restore(paths: Sequence[Path], patterns: Sequence[Path], backups: Sequence[Backup]) -> None:
    """Replace the files with those of one backup, if possible one with another version of the first file."""
    current = {path: path.read_bytes() for path in paths}
    versions = [
        {path: content for path, content in backup.items() if any(path.match(str(each)) for each in patterns)}
        for backup in backups
    ]
    versions = [version for version in versions if version and version != current]
    if not versions:
        world.log(f"there is no older copy of {paths[0]}")
        return
    preferred = [each for each in versions if each.get(paths[0], current[paths[0]]) != current[paths[0]]]
    version = world.choices.choice(versions if len(paths) > 3 else preferred or versions)
    for path in sorted(current.keys() | version.keys()):
        if path not in version:
            world.log(f"delete {path}, which the older copy lacks")
            path.unlink()
        elif version[path] != current.get(path):
            world.log(f"restore an older copy of {path}")
            path.write_bytes(version[path])
