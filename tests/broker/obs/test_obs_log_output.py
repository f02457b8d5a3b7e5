"""A reader of the log that stalls never blocks the writer."""

import os

from liftbridge.broker.obs.log_output import MAX_BACKLOG_BYTES, LogOutput


def test_lines_beyond_the_backlog_are_dropped_whole_counted_and_reported(caplog):
    lines = [f"{number:099}\n" for number in range(MAX_BACKLOG_BYTES // 40)]
    reading, writing = os.pipe()
    with open(reading) as reader, open(writing, "w"):
        output = LogOutput(writing)
        for line in lines:
            output.write(line)
        writer = output._writer
        kept = len(lines) - output.dropped
        assert MAX_BACKLOG_BYTES // 100 < kept < len(lines)
        assert [reader.readline() for _ in range(kept)] == lines[:kept]
        writer.join()
        assert caplog.messages == [
            f"{output.dropped} lines of this log were dropped, because its reader was too slow"
        ]
        output.write("again\n")
        assert reader.readline() == "again\n"


def test_line_that_is_longer_than_a_pipe_does_not_block_and_is_not_overtaken():
    reading, writing = os.pipe()
    with open(reading) as reader, open(writing, "w"):
        output = LogOutput(writing)
        output.write("x" * 200_000 + "\n")
        output.write("next\n")
        assert (len(reader.readline()), reader.readline()) == (200_001, "next\n")
