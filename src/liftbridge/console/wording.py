"""Phrases that several pages of the console share."""

from collections.abc import Sequence


def counted(count: int, word: str) -> str:
    """Format a count with thousands separators and its noun: `1 server`, `2 servers`."""
    return f"{count:,} {word}{'' if count == 1 else 's'}"


def sentence_start(stream: str, partitions: Sequence[int], *, past: bool = False) -> str:
    """Return the start of a sentence, such as `Partition 1 of orders is` or `Stream orders is`."""
    one, several = ("was", "were") if past else ("is", "are")
    if not partitions:
        return f"Stream {stream} {one}"
    numbers = ", ".join(map(str, partitions[:5])) + (", …" if len(partitions) > 5 else "")
    word, verb = ("Partition", one) if len(partitions) == 1 else ("Partitions", several)
    return f"{word} {numbers} of {stream} {verb}"
