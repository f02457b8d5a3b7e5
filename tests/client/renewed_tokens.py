"""Helpers for tests in which tokens change while a client runs."""

import contextlib
import os
import signal

from calls import until

from liftbridge.admin.token_updates import change_token_file
from liftbridge.protocol import token_file as tokens

ACTIONS = (
    "FetchMetadata",
    "FetchPartitionMetadata",
    "CreateStream",
    "RecordSubject",
    "Publish",
    "PublishToSubject",
    "Subscribe",
    "JoinConsumerGroup",
)
RULES = [f"p, joe, *, {action}" for action in ACTIONS]


@contextlib.contextmanager
def _reloaded(servers, entries):
    """Let the servers load a token file with so many entries after the block, and wait for that.

    The number identifies the reload, because servers also log one after each change of the policy.
    """
    line = f"tokens are in force: {entries} entries"
    before = {server: server.log.count(line) for server in servers}
    yield
    for server in servers:
        os.kill(server.pid, signal.SIGHUP)  # by itself, it takes two seconds to notice
    until(lambda: all(server.log.count(line) > count for server, count in before.items()))


def issue(files, *servers, name="joe"):
    """A token that the servers know."""
    with _reloaded(servers, len(tokens.read(files.tokens)) + 1):
        return files.add_token(name)


def revoke(files, *servers, keep):
    """Remove all tokens but one."""
    digest = tokens.digest_of(keep)
    with _reloaded(servers, 1):
        change_token_file(
            files.tokens, lambda entries: tuple(each for each in entries if each.digest == digest)
        )


def write(path, text):
    new = path.with_suffix(".new")
    new.write_text(text)
    os.replace(new, path)
