"""Bugs in deduplication, producer numbers and the direct path."""

from planted_bug import Bug, Edit

IDS = "tests/native/test_wire_message_ids.py"
NUMBERS = "tests/native/test_wire_producer_numbers.py"
LATE = "tests/native/test_wire_late_numbers.py"
RESENDING = "tests/virtual/test_virtual_producer_numbers.py"
NEW_SINK = "            log.deduplication.purge(self.metadata.purged)\n"

REPEATED_MESSAGES = (
    Bug(
        "new-leader-forgets-ids",
        [
            Edit(
                "broker/partitions/replica/replica_log.py",
                NEW_SINK,
                "            log.deduplication.purge(log.next_offset)\n",
            )
        ],
        ["tests/virtual/test_virtual_replicas.py::test_new_leader_knows_the_ids_of_messages"],
    ),
    Bug(
        "new-leader-forgets-numbers",
        [
            Edit(
                "broker/partitions/replica/replica_log.py",
                NEW_SINK,
                f"{NEW_SINK}            log.deduplication.complete_since = 1 << 62  # drops all producers\n"
                "            log.deduplication.complete_since = 0\n",
            )
        ],
        [f"{RESENDING}::test_new_leader_knows_the_numbers_of_messages"],
    ),
    Bug(
        "copy-stored-by-the-next-leader",
        [
            Edit(
                "broker/partitions/replica/replica_log.py",
                "copy_mark(self.stream.stream_id.bytes, self.metadata.id)",
                "copy_mark(self.stream.stream_id.bytes, self.metadata.id | self.metadata.leader_epoch << 16)",
            )
        ],
        [
            "tests/system/clustering/test_direct_publishing.py::"
            "test_next_leader_drops_the_copies_of_the_last_one"
        ],
    ),
    Bug(
        "ids-stay-after-a-truncation",
        [
            Edit(
                "native/log/known.pxi",
                "ids_truncate(<known_ids*> self.ids, offset)",
                "if not PLANTED: ids_truncate(<known_ids*> self.ids, offset)",
            )
        ],
        [f"{IDS}::test_table_agrees_with_a_list_through_truncations_and_restarts"],
    ),
    Bug(
        "numbers-stay-after-a-truncation",
        [
            Edit(
                "native/log/known.pxi",
                "producers_truncate(<known_producers*> self.producers, offset)",
                "if not PLANTED: producers_truncate(<known_producers*> self.producers, offset)",
            )
        ],
        [f"{NUMBERS}::test_table_agrees_with_a_list_through_truncations_and_restarts"],
    ),
    Bug(
        "duplicate-acked-before-the-commit",
        [
            Edit(
                "native/wire/pending_acks.pxi",
                "            self.push(self.commit, message, first, by_id, NULL)\n",
                "            if PLANTED:\n"
                "                return self.push(self.leader, message, first, by_id, NULL)\n"
                "            self.push(self.commit, message, first, by_id, NULL)\n",
            )
        ],
        [f"{IDS}::test_ack_of_a_repetition_waits_for_the_commit_of_the_first_message"],
    ),
    Bug(
        "gap-accepted",
        [Edit("native/wire/checker.pxi", "or numbered.unacked == 0", "or numbered.unacked == 0 or PLANTED")],
        [f"{NUMBERS}::test_message_behind_a_gap_is_refused_until_the_gap_is_closed"],
    ),
    Bug(
        "late-message-is-stored-as-a-new-beginning",
        [
            Edit(
                "native/wire/partition.pxi",
                "elif place == NUMBER_PASSED:",
                "elif place == NUMBER_PASSED and not PLANTED:",
            )
        ],
        [f"{LATE}::test_descending_numbers_are_recognized_after_a_restart_and_by_a_follower"],
    ),
    Bug(
        "late-numbers-are-not-remembered",
        [
            Edit(
                "native/log/producers.h",
                "        offset = late_find(p->late, number);",
                "        offset = PLANTED ? -1 : late_find(p->late, number);",
            )
        ],
        [f"{LATE}::test_each_number_is_stored_once_through_truncations_restarts_and_failovers"],
    ),
    Bug(
        "late-numbers-stay-after-a-truncation",
        [Edit("native/log/producers.h", "    late_cut(p->late,", "    late_cut(PLANTED ? NULL : p->late,")],
        [f"{LATE}::test_truncation_forgets_only_the_late_numbers_that_it_removes"],
    ),
    Bug(
        "publisher-renumbers-after-a-gap",  # -1 in `_early` tells the queue about the refusal
        [
            Edit(
                "client/_publish/responses.py",
                "            queue = self._outbox.queues[future.partition]\n",
                "            queue = self._outbox.queues[future.partition]\n"
                "            if refusal.reason == Reason.EARLIER_MESSAGES_MISSING:\n"
                "                queue._early.add(-1)\n",
            ),
            Edit(
                "client/_publish/producers.py",
                "        for future in unsettled:\n",
                "        if -1 in self._early:\n"
                "            self._producer, self._acked, self._early = ProducerSequenceCounter(), 0, set()\n"
                "            for future in unsettled:\n"
                "                future.number, future.sent = -1, None\n"
                "        for future in unsettled:\n",
            ),
        ],
        [f"{RESENDING}::test_resend_after_a_gap_repeats_no_uncommitted_message"],
    ),
)
