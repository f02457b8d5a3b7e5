"""Helpers for tests in which tokens change while a client runs."""

import contextlib
import os

from calls import until

from liftbridge.protocol import token_file as tokens

ACTIONS = (
    "FetchMetadata",
    "FetchPartitionMetadata",
    "CreateStream",
    "RecordSubject",
    "Publish",
    "PublishToSubject",
    "Subscribe",
)
RULES = [f"p, joe, *, {action}" for action in ACTIONS]
POLL_INTERVAL = 0.05
# For `Server(prepare=...)`. Otherwise a server takes two seconds to notice each change.
QUICK_RELOAD = f"from liftbridge.util import file_watch; file_watch.POLL_INTERVAL = {POLL_INTERVAL}"


@contextlib.contextmanager
def _reloaded(servers, entries):
    """Wait after the block until the servers have loaded a token file with so many entries.

    The number identifies the reload, because servers also log one after each change of the policy.
    """
    line = f"tokens are in force: {entries} entries"
    before = {server: server.log.count(line) for server in servers}
    yield
    until(lambda: all(server.log.count(line) > count for server, count in before.items()))


def issue(files, *servers, name="joe"):
    """A token that the servers know."""
    with _reloaded(servers, len(tokens.read(files.tokens)) + 1):
        return files.add_token(name)


def revoke(files, *servers, keep):
    """Remove all tokens but one."""
    digest = tokens.digest_of(keep)
    with _reloaded(servers, 1):
        tokens.change(files.tokens, lambda entries: tuple(each for each in entries if each.digest == digest))


def write(path, text):
    new = path.with_suffix(".new")
    new.write_text(text)
    os.replace(new, path)
