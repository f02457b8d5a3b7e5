"""Saves the tokens and grants of a cluster in the header of a backup, and restores them from there.

Invariant: they are restored only on request, because a backup may have grants that were removed since, and
may be restored into a cluster that its clients must not use.

Tests: tests/cli/access/test_cli_stored_access.py.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

from liftbridge.admin.deferred import lc
from liftbridge.admin.errors import CommandError
from liftbridge.protocol.reasons import Reason
from liftbridge.util.formatting import counted

if TYPE_CHECKING:
    from liftbridge.proto import backup_pb2, cluster_pb2


async def saved_access(client: lc.Client, note: Callable[[str], None]) -> bytes:
    """Return the value of `Header.access`. It is empty, with a note, if the client may not export it."""
    if not (await client.cluster.status()).stores_access:
        return b""
    try:
        exported = await client.cluster._export_access()
    except lc.RpcError as error:
        if error.reason not in (Reason.PERMISSION_DENIED, Reason.FAILED_PRECONDITION):
            raise
        note(f"the backup lacks the tokens and grants: {error.message}")
        return b""
    for warning in exported.warnings:
        note(warning)
    return exported.access.SerializeToString()


def access_in(header: backup_pb2.Header) -> cluster_pb2.StoredAccess:
    """Return the tokens and grants of a backup. Raises CommandError if it has none."""
    from liftbridge.proto import cluster_pb2

    if not header.access:
        raise CommandError(
            "this backup has no tokens and grants; an administrator's `backup --all` saves them"
        )
    return cluster_pb2.StoredAccess.FromString(header.access)


def counts_of(access: cluster_pb2.StoredAccess) -> tuple[str, dict[str, int]]:
    """Return the numbers of valid tokens and of grants, as a text and as a document."""
    from liftbridge.core.metadata.access import StoredToken

    now = time.time()
    tokens = sum(StoredToken.decode(token).is_valid(now) for token in access.tokens)
    grants = len(access.grants)
    return f"{counted(tokens, 'token')} and {counted(grants, 'grant')}", {"tokens": tokens, "grants": grants}


async def restore_access(client: lc.Client, access: cluster_pb2.StoredAccess) -> list[str]:
    """Add tokens and grants to a cluster, and return the warnings."""
    return await client.cluster._restore_access(access)
