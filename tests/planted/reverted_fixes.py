"""Bugs that bring back how servers once failed when they were stale, cut off or stuck.

No scenario is named for them, because they measure the search: the matrix or a random run must find each.
"""

from planted_bug import Bug, Edit

REVERTED_FIXES = (
    Bug(
        "stuck-disk-keeps-serving",
        [Edit("broker/cluster/fitness.py", "seconds >= self._cluster.timeouts.stuck_disk", "False")],
    ),
)
