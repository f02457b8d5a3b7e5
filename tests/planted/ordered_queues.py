"""Bugs in ordered queues. No test is named for them, because the search must notice them."""

from planted_bug import Bug, Edit

ORDERED_QUEUES = (
    Bug(
        "retry-frees-its-key",
        [
            Edit(
                "core/queues/leases.py",
                "        if after_ms:\n",
                "        if after_ms:\n            self._order.finish({offset})\n",
            )
        ],
    ),
    Bug(
        "new-leader-forgets-the-keys-of-open-jobs",
        [Edit("core/queues/stored.py", "state.order.add_without_keys([*jobs.plain, *jobs.tracked])", "pass")],
    ),
)
