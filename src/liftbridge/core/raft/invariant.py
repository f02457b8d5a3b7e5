"""The exception for a violated Raft invariant.

It is an exception and not an assertion, because it must be raised even if Python runs without assertions. A
node that continued could lose what it has acknowledged.
"""

from __future__ import annotations


class InvariantError(Exception):
    """A Raft invariant is violated, because of a bug or because a disk or peer returned wrong data.

    The node has to stop. Its stored data has not changed, so it can be restarted.
    """
