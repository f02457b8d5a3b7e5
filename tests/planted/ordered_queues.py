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
        [
            "tests/core/queues/test_queue_order.py::"
            "test_retried_dead_jobs_run_after_the_current_job_and_before_the_waiting_ones"
        ],
    ),
)
