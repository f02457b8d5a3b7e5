"""Bugs with which a change of a queue's leader repeats a job or a dead letter."""

from planted_bug import Bug, Edit

_JOBS = "test_virtual_consumers.py::test_jobs_keep_their_state_when_leaders_are_paused_and_killed"
_TABLE = "core/queues/table.py"

QUEUE_FAILOVERS = (
    Bug(
        "new-leader-delivers-a-confirmed-job",
        [
            Edit(
                "core/queues/stored.py",
                "    jobs.changed_pages.clear()\n    state.spans.changed_parts.clear()\n    return state",
                "    state.ahead |= jobs.plain | jobs.tracked.keys()\n"
                "    state.next = min((state.next, *jobs.plain, *jobs.tracked))\n"
                "    jobs.changed_pages.clear()\n    state.spans.changed_parts.clear()\n    return state",
            )
        ],
        run=_JOBS,
    ),
    Bug(
        "done-confirmed-before-the-write",
        [
            Edit(
                "core/queues/leases.py",
                "self._unconfirmed[call] = request.sequence",
                "call.confirmed, self.updates[call] = request.sequence, None",
            )
        ],
        run=_JOBS,
    ),
    Bug(
        "old-leader-confirms-jobs",
        [
            Edit(
                _TABLE,
                "        if request.kind != Request.READ and fence.epoch > asked.epoch:\n",
                "        if request.kind == Request.WRITE and asked.run != fence.run:\n"
                "            return Answer(), []\n"
                "        if request.kind != Request.READ and fence.epoch > asked.epoch:\n",
            )
        ],
        run="test_virtual_queue_failovers.py::test_deposed_leader_confirms_no_job",
    ),
    Bug(
        "dead-letter-stored-again",
        [
            Edit(
                "core/queues/core.py",
                "return min(self._jobs.tracked[offset].since for offset in offsets)",
                "return 1 << 62",
            )
        ],
        run="test_virtual_queue_failovers.py::"
        "test_dead_letter_is_stored_once_if_the_leader_dies_before_it_has_recorded_it",
    ),
)
