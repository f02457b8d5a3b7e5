"""The layout of the frames in which messages travel to their leader, and their results back.

These are formats between servers of different releases, so they must never change.
"""

import struct

from lane_cluster import NOW

from liftbridge.proto import api_pb2

PART_HEADER = struct.Struct("<16s5Q6I4B")
MESSAGE_RUN = struct.Struct("<2q5I4B")
RESULT_HEADER = struct.Struct("<Qq3I")
OUTCOME_RANGE = struct.Struct("<2q2IB")
ANSWERED, PERMANENT_ERROR, RETRYABLE_ERROR, INTERRUPTED = range(4)
# Release 0.9.0 has one of these for each message instead of runs and ranges.
OLD_ENTRY = struct.Struct("<2Q4I")
OLD_OUTCOME = struct.Struct("<2qIB")


def result(attempt_id, status, outcomes, errors, outcome_layout=OUTCOME_RANGE):
    encoded = [api_pb2.PublishAsyncError(**error).SerializeToString() for error in errors]
    return (
        RESULT_HEADER.pack(attempt_id, NOW, status, len(outcomes), len(errors))
        + b"".join(outcome_layout.pack(*outcome) for outcome in outcomes)
        + b"".join(struct.pack("<I", len(error)) + error for error in encoded)
    )
