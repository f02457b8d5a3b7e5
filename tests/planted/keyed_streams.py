"""Bugs in keyed streams. No test is named for them, because the search must notice them."""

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
    ),
    Bug("index-kept-at-a-truncation", [Edit("log/truncation.py", "keys.undo(offset)", "pass")]),
    Bug(
        "first-change-missing-after-the-current-values",
        [
            Edit(
                "broker/partitions/reading/current_values.py",
                "changes(caught_up, None)",
                "changes(caught_up + 1, None)",
            )
        ],
    ),
)
