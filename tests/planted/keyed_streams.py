"""Bugs in keyed streams."""

from planted_bug import Bug, Edit

KEYED_STREAMS = (
    Bug(
        "condition-ignored",
        [
            Edit(
                "native/wire/checker.pxi",
                "            envelope.append.after == newest[0] or (",
                "            PLANTED or envelope.append.after == newest[0] or (",
            )
        ],
        run="test_virtual_keyed_streams.py::"
        "test_index_forgets_an_append_that_was_truncated segment_bytes=1000000",
    ),
    Bug(
        "index-kept-at-a-truncation",
        [Edit("log/truncation.py", "keys.undo(offset)", "pass")],
        run="test_virtual_keyed_streams.py::"
        "test_index_forgets_an_append_that_was_truncated segment_bytes=1000000",
    ),
    Bug(
        "first-change-missing-after-the-current-values",
        [
            Edit(
                "broker/partitions/reading/current_values.py",
                "changes(caught_up, None)",
                "changes(caught_up + 1, None)",
            )
        ],
        [
            "tests/system/server/test_server_keys.py::"
            "test_latest_per_key_has_the_current_values_and_then_the_changes"
        ],
    ),
)
