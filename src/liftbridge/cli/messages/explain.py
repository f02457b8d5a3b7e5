"""`liftbridge explain`: prints the history of one message, and states which parts of it are unknown."""

from __future__ import annotations

import argparse
from collections.abc import Iterator

from liftbridge.admin.deferred import lc
from liftbridge.admin.formatting import plain
from liftbridge.admin.values import check_text
from liftbridge.cli.common.output import CommandOutput
from liftbridge.cli.common.parsing import CommandParser, argument, integer
from liftbridge.cli.common.session import add_client_action, completes
from liftbridge.util.formatting import counted, time_as_text
from liftbridge.util.quantities import INT64_MAX

_FORGOTTEN = "the time is no longer known"
_STATES = {
    "expired": "the message has expired",
    "erased": "the message was erased",
    "purged": "the message was purged",
    "removed": "the log begins after this offset; retention removes the oldest messages",
    "empty": "there is no message; compaction or an erasure has removed it, or a restore has left it out",
    "damaged": "the message is damaged; `liftbridge cluster status` has details",
    "unknown": "no replica can tell",
}
_COPIES = {
    "absent": "has no message there",
    "behind": "has not got this far",
    "damaged": "is damaged there",
    "unknown": "not known",
}


def parser() -> argparse.ArgumentParser:
    top = CommandParser(
        prog="liftbridge explain",
        description="Show the history of one message: its sizes, when it was stored, synced and committed, "
        "which replicas have it, and which groups and cursors have passed it.",
        epilog="Servers remember sync and commit times only for recent messages, and only until they "
        "restart.",
    )
    completes(top.add_argument("stream", type=argument(check_text), help="name of the stream"), "stream")
    top.add_argument("offset", type=integer(0, INT64_MAX - 1), help="offset of the message")
    top.add_argument(
        "--partition",
        "-p",
        type=integer(0),
        metavar="N",
        help="partition of the message; required if the stream has several",
    )
    top.add_argument("--resume", action="store_true", help="resume the partition if it is paused")
    add_client_action(top, _explain)
    return top


async def _explain(options: argparse.Namespace, client: lc.Client, output: CommandOutput) -> None:
    from dataclasses import asdict  # imported late, since --help does not need it

    found = await client.cluster.explain(
        options.stream, options.offset, partition=options.partition, resume=options.resume
    )
    is_unknown = any(copy.state == "unknown" for copy in found.replicas)
    paused = is_unknown and (await client.stream(found.stream)).partitions[found.partition].paused
    output.document(asdict(found))
    output.line(output.bold(f"offset {found.offset} in partition {found.partition} of {plain(found.stream)}"))
    for label, text in (*_message_rows(found), *_replica_rows(found, paused=paused), *_reader_rows(found)):
        output.line(f"{label:<14}{plain(text)}")


def _message_rows(found: lc.MessageHistory) -> Iterator[tuple[str, str]]:
    message = found.message
    if message is None:
        yield "state", _STATES.get(found.state, found.state)
        return
    yield "subject", message.subject
    headers = f"{counted(message.headers, 'header')} of {counted(message.header_bytes, 'byte')}"
    yield "sizes", f"key {message.key_bytes}, value {counted(message.value_bytes, 'byte')}; {headers}"
    forms = [f"{message.batch_stored_bytes} on disk"]
    forms += [message.compression] * (message.compression != "none") + ["encrypted"] * message.encrypted
    yield (
        "batch",
        f"{counted(message.batch_messages, 'message')} of {message.batch_bytes} bytes; {', '.join(forms)}",
    )
    yield "leader epoch", str(message.leader_epoch)
    yield "stored", time_as_text(message.timestamp)
    if not found.committed:
        yield "committed", "not yet, as far as the replicas that answer know"
    else:
        yield "committed", _time(found.committed_time, found) or f"yes; {_FORGOTTEN}"


def _replica_rows(found: lc.MessageHistory, *, paused: bool) -> Iterator[tuple[str, str]]:
    for copy in found.replicas:
        role = "leader" if copy.leader else "in sync" if copy.in_sync else "not in sync"
        if copy.file is None:
            text = ": ".join(filter(None, (_COPIES.get(copy.state, copy.state), copy.reason)))
            if paused and copy.state == "unknown":
                text += "; --resume opens it"
        else:
            what = "has another message" if copy.state == "different" else "has it"
            if found.message is None:
                what = "still has its bytes"
            time = _time(copy.synced_time, found)
            synced = (
                "not synced yet" if not copy.synced else f"synced {time}" if time else f"synced; {_FORGOTTEN}"
            )
            text = f"{what} in {copy.file}, {synced}"
        yield "replica", f"{copy.broker} ({role}): {text}"


def _reader_rows(found: lc.MessageHistory) -> Iterator[tuple[str, str]]:
    for kind, readers in (("group", found.groups), ("cursor", found.cursors)):
        for each in readers:
            if each.position is None:
                yield kind, f"{each.name}: has stored no position"
            else:
                where = f"at offset {each.position}" if each.position >= 0 else "before the oldest message"
                yield kind, f"{each.name}: {'has passed it' if each.passed else 'has not passed it'}, {where}"
    for reason in found.incomplete:
        yield "incomplete", reason
    if not (found.groups or found.cursors or found.incomplete):
        yield "readers", "no group or cursor has a position in this partition"


def _time(time: int | None, found: lc.MessageHistory) -> str:
    """Format a time and how long after the message's timestamp it is. Return an empty string for None."""
    if time is None:
        return ""
    if found.message is None:
        return time_as_text(time)
    return f"{time_as_text(time)} ({(time - found.message.timestamp) / 1e6:+.2f} ms)"
