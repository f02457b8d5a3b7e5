"""The table of commands. `main.py` dispatches through it, and `--help` and shell completion list it.

Each command is a module with a function `parser()`. The parser that it returns sets `options.run` to the
function that executes the command. Modules are imported on demand, so that a command that sends one request
does not load the server.
"""

from __future__ import annotations

# Each command's module below `liftbridge.cli` and its summary, in the order of `--help`.
COMMANDS = {
    "dev": ("servers.dev", "start a local server with NATS, for development"),
    "console": ("monitoring.console", "serve the web console for a cluster"),
    "stream": ("streams.stream", "create, list, inspect, edit, pause and delete streams"),
    "apply": (
        "declared.apply",
        "create and edit streams, queues, mirrors and grants from a file",
    ),
    "export": ("declared.export", "print the file for `apply` that describes a cluster"),
    "publish": ("messages.publish.command", "publish a message, or the lines of a file"),
    "append": ("messages.append", "store messages of one key atomically, optionally on a condition"),
    "subscribe": ("messages.subscribe", "print the messages of a stream"),
    "get": ("messages.get", "print the newest message of a key or subject"),
    "history": ("messages.history", "print the messages of one key"),
    "explain": ("messages.explain", "show the history of one message: times, replicas, readers"),
    "table": ("messages.table", "write a stream to a Parquet, Arrow or CSV file"),
    "cursor": ("consumers.cursor", "read and set cursors (stored consumer positions)"),
    "group": ("consumers.group", "inspect consumer groups and their lag, and reset their positions"),
    "queue": ("consumers.queue", "inspect and edit work queues, and retry or drop their jobs"),
    "backup": ("transfer.backup", "back up streams and consumer positions to a file or object storage"),
    "restore": ("transfer.restore", "restore streams from a backup, with the same offsets"),
    "mirror": ("transfer.mirror", "mirror a stream from another cluster, and promote the mirror"),
    "cluster": ("clusters.cluster", "set up a cluster, check its health, remove servers, move replicas"),
    "top": ("monitoring.top", "show streams and their message rates"),
    "events": ("monitoring.events", "print stream and consumer group events"),
    "context": ("access.context", "save and select named connections"),
    "token": ("access.token", "create, list, rotate and revoke the tokens of clients"),
    "grant": ("access.grant", "give a client a role on streams, or take it away"),
    "grants": ("access.grants", "list the roles of clients"),
    "policy-rules": ("access.policy_rules", "print the rules that a policy lacks for streams and groups"),
    "may": ("access.may", "show whether a client may do something, and why"),
    "nats-permissions": ("access.nats_permissions", "print the users and permissions that NATS needs"),
    "import": ("transfer.importing", "import the data of the original Liftbridge server"),
    "recover": ("servers.recover", "make a cluster of one from a surviving data directory"),
    "log": ("logs.log", "verify, dump and repair log files; no server is needed"),
    "cheat": ("shell.cheat", "print examples of the most common commands"),
    "completion": ("shell.completion", "print a completion script for bash, zsh or fish"),
}

SHELLS = ("bash", "zsh", "fish")
"""The shells for which a completion script can be generated."""

# Aliases of commands. `SHORT_ACTIONS` in `common/parsing.py` has the aliases of actions.
SHORT_COMMANDS = {
    "pub": ("publish",),
    "sub": ("subscribe",),
    "ls": ("stream", "list"),
    "rm": ("stream", "delete"),
}


def module_of(command: str) -> str:
    """Return the name of the module that implements a command."""
    return f"liftbridge.cli.{COMMANDS[command][0]}"
