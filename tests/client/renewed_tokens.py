"""Helpers for tests in which tokens change while a client runs."""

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


def issue(files, server, name="joe"):
    """A token that the server knows."""
    before = server.log.count("tokens are in force")
    token = files.add_token(name)
    until(lambda: server.log.count("tokens are in force") > before)
    return token


def revoke(files, server, *, keep):
    """Remove all tokens but one."""
    before = server.log.count("tokens are in force")
    digest = tokens.digest_of(keep)
    tokens.change(files.tokens, lambda entries: tuple(each for each in entries if each.digest == digest))
    until(lambda: server.log.count("tokens are in force") > before)


def write(path, text):
    new = path.with_suffix(".new")
    new.write_text(text)
    os.replace(new, path)
