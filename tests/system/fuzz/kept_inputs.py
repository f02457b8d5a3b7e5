"""The inputs that are kept for each fuzz target: one archive in `corpus` per target."""

from __future__ import annotations

import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path

CORPUS = Path(__file__).parent / "corpus"


def archive(target: str) -> Path:
    """Return the archive of a target."""
    return CORPUS / f"{target}.zip"


def read(target: str) -> Iterator[tuple[str, bytes]]:
    """Yield the name and content of each input."""
    with zipfile.ZipFile(archive(target)) as file:
        for name in file.namelist():
            yield name, file.read(name)


def write(target: str, inputs: Mapping[str, bytes]) -> None:
    """Replace the inputs of a target. The same inputs give the same archive."""
    with zipfile.ZipFile(archive(target), "w") as file:
        for name in sorted(inputs):
            entry = zipfile.ZipInfo(name)  # without the time
            entry.compress_type = zipfile.ZIP_DEFLATED
            file.writestr(entry, inputs[name], compresslevel=9)


def extract(target: str, directory: Path) -> Path:
    """Write the inputs into a directory, as libFuzzer needs them. Returns the directory."""
    directory.mkdir(parents=True, exist_ok=True)
    if archive(target).exists():
        for name, data in read(target):
            (directory / name).write_bytes(data)
    return directory
