"""Bugs in ordered queues."""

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
        ["tests/core/queues/test_queue_order.py::test_retry_holds_back_only_its_key"],
    ),
    Bug(
        "new-leader-forgets-the-keys-of-open-jobs",
        [Edit("core/queues/stored.py", "state.order.add_without_keys([*jobs.plain, *jobs.tracked])", "pass")],
        run="test_virtual_ordered_jobs.py::"
        "test_job_is_repeated_before_its_successor_if_its_worker_dies_with_the_leader",
    ),
)
