"""Bugs in reads from followers."""

from planted_bug import Bug, Edit

FOLLOWER_READS = (
    Bug(
        "follower-read-past-the-high-watermark",
        [
            Edit(
                "broker/partitions/reading/subscriptions.py",
                "        limit = partition.replica_log.high_watermark + 1\n",
                "        limit = partition.replica_log.high_watermark + 1\n"
                "        if subscription.followed_epoch is not None:\n"
                "            limit = log.next_offset\n",
            )
        ],
        run="test_virtual_follower_reads.py::test_member_that_begins_to_read_gets_no_uncommitted_message",
    ),
    Bug(
        "follower-sends-past-the-high-watermark",
        [
            Edit(
                "native/replication/delivery.pxi",
                "        limit = replica_log.high_watermark + 1\n",
                "        limit = replica_log.high_watermark + 1\n"
                "        if PLANTED and not leads:\n"
                "            limit = (<object> replica_log).log.next_offset\n",
            )
        ],
        run="test_virtual_commits.py::test_follower_delivers_a_message_only_when_it_is_committed",
    ),
)
