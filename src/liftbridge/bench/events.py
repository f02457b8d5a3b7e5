"""The options that make the messages of `e2e` and `mixed` resemble an application's events.

Only `PublishBatches` is used for partitions, keys, headers and payloads, so each of them implies
`--via batches`. The load determines how many messages each partition gets, which subscribers then check.
"""

from __future__ import annotations

import argparse
import json
import os
from dataclasses import replace
from pathlib import Path

from liftbridge.admin.errors import unreadable_file_error
from liftbridge.bench import common, output
from liftbridge.bench.errors import BenchError
from liftbridge.bench.messages import STAMP_BYTES
from liftbridge.bench.target import PublishWorkload
from liftbridge.util.limited_files import utf8_text

DEFAULT_KEYS = 100_000
# Each subscriber has a connection and a thread for each partition.
MAX_SUBSCRIPTIONS = 10_000
# Each publisher keeps an encoded copy of all payloads.
MAX_FILE_BYTES = 64 << 20
# The default limit of a message with its envelope. Servers do not tell clients their actual limit.
MAX_MESSAGE_BYTES = 1 << 20


def add_arguments(parser: argparse.ArgumentParser) -> None:
    group = parser.add_argument_group("events; each of these implies --via batches")
    group.add_argument("--partitions", type=common.positive, default=1, help="chosen by the key (1)")
    group.add_argument(
        "--keys",
        type=common.positive,
        help=f"different keys of 16 bytes, used in rotation (none; {DEFAULT_KEYS} with several partitions)",
    )
    group.add_argument(
        "--header",
        type=_header,
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="a header of each message; may be repeated",
    )
    group.add_argument(
        "--payloads",
        type=output.expanded_path,
        metavar="FILE",
        help=f"use its lines in rotation instead of --size, each behind a {STAMP_BYTES}-byte timestamp",
    )


def applied(options: argparse.Namespace, load: PublishWorkload) -> PublishWorkload:
    """Return the load with the events that the options describe. Raises BenchError and CommandError."""
    keys = options.keys or (DEFAULT_KEYS if options.partitions > 1 else 0)
    if not (keys or options.header or options.payloads):
        return load
    if options.via not in (None, "batches") or options.against:
        raise BenchError(
            "--partitions, --keys, --header and --payloads need PublishBatches; leave out --via and --against"
        )
    if options.partitions * options.subscribers > MAX_SUBSCRIPTIONS:
        raise BenchError(f"--partitions times --subscribers must be at most {MAX_SUBSCRIPTIONS:,}")
    load = replace(
        load, via="batches", partitions=options.partitions, keys=keys, headers=tuple(options.header)
    )
    if options.payloads is None:
        return load
    lines = _read_payloads(options.payloads)[: load.messages]
    number, longest = max(lines, key=lambda line: len(line[1]))
    largest = f"line {number} of {options.payloads} ({len(longest):,} bytes)"
    if STAMP_BYTES + len(longest) >= MAX_MESSAGE_BYTES:
        raise BenchError(
            f"{largest} does not fit into a message of {MAX_MESSAGE_BYTES >> 20} MiB; shorten or remove it. "
            "If the servers accept larger messages, measure them with --size instead of --payloads"
        )
    payloads = tuple(payload for _, payload in lines)
    size = STAMP_BYTES + round(sum(map(len, payloads)) / len(payloads))
    return replace(load, payloads=payloads, size=size, largest_payload=largest)


def settings_of(load: PublishWorkload) -> dict[str, int]:
    """Return the number of keys, headers and payloads, where the load has any."""
    counts = {"keys": load.keys, "headers": len(dict(load.headers)), "payloads": len(load.payloads)}
    return {name: count for name, count in counts.items() if count}


def _read_payloads(path: Path) -> list[tuple[int, bytes]]:
    """Return the lines that are not blank, in UTF-8 and with their line numbers."""
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise unreadable_file_error(path, error) from error
    if len(data) > MAX_FILE_BYTES:
        raise BenchError(f"{path} is larger than {MAX_FILE_BYTES >> 20} MiB; take a sample with `head`")
    try:
        text = utf8_text(data)
    except ValueError as error:
        raise BenchError(f"{path}: {error}") from error
    payloads = [(number, line.encode()) for number, line in enumerate(text.split("\n"), 1) if line.strip()]
    if len(payloads) > 1 and _is_one_json_document(text):
        raise BenchError(
            f"{path} is one JSON document, but each line is a payload; for an array, use the output of "
            "`jq -c '.[]'`, and for an object that of `jq -c .`"
        )
    if not payloads:
        raise BenchError(f"{path} has no payloads; write one on each line")
    return payloads


def _header(text: str) -> tuple[str, bytes]:
    name, separator, value = text.partition("=")
    if not (name and name.isprintable() and separator):
        raise argparse.ArgumentTypeError(f"{text!r} is not a header; write NAME=VALUE")
    return name, os.fsencode(value)


def _is_one_json_document(text: str) -> bool:
    try:
        json.loads(text)
    except (ValueError, RecursionError):
        return False
    return True
